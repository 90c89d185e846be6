//! The steps that bring a master's part of the bucket up to date. A pure function plans them.
//!
//! Invariants: it writes only into the master's history, and it uploads nothing that it would expire. The bucket has
//! its own retention, so a file that is lost on the host stays there.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use raft::backup::history::Files;

use super::{
    age::Cipher,
    catalog::UNNAMED,
    folder::{Entry, member_ids},
    local::{Local, Record},
    mirror::Declined,
    remote::{BLOCK_BYTES, Object, Remote, record_key, split_block},
    retention::{Owner, Retention},
};

/// Some implementations of age vary the size of the header by up to this.
const HEADER_SLACK: u64 = 1024;

/// The steps, in their order. Keys are relative to the cluster's folder.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct Plan {
    /// Objects past their retention. They are deleted first, to free space in a full bucket.
    pub(super) expired: Vec<String>,
    /// Whether the master's record is written. It precedes any upload.
    pub(super) has_record: bool,
    /// Local files and blocks, each with its object's key.
    pub(super) uploads: Vec<(Entry, String)>,
    /// The files and blocks that a restore of the latest time takes, each with its object's key.
    pub(super) needed: Vec<(Entry, String)>,
    /// Objects that other objects replace once all uploads have succeeded, and the needed ones were read back.
    pub(super) superseded: Vec<String>,
    /// Plain objects. Each is deleted once its encrypted successor was read back.
    pub(super) plain: Vec<Plain>,
}

/// A plain object.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Plain {
    pub(super) key: String,
    pub(super) size: u64,
    /// Whether its successor comes from a file that is as long, or is longer, as that of a block that has grown.
    pub(super) has_successor: bool,
}

impl Plan {
    /// The histories that still have plain objects after this plan.
    pub(super) fn left_plain(&self, remote: &Remote, declined: &Declined) -> BTreeSet<String> {
        let deleted =
            BTreeSet::from_iter(self.deletions().filter(|key| !declined.objects.contains_key(*key)));
        let left = remote.objects.iter().filter(|object| is_plain(object) && !deleted.contains(&object.key));
        left.map(|object| object.history.clone().unwrap_or_else(|| UNNAMED.into())).collect()
    }

    pub(super) fn deletions(&self) -> impl Iterator<Item = &String> {
        self.expired.iter().chain(&self.superseded).chain(self.plain.iter().map(|object| &object.key))
    }
}

pub(super) fn plan(local: &Local, remote: &Remote, owner: &Owner, cipher: &Cipher) -> Plan {
    let id = &owner.record.history.id;
    let record = &owner.record;
    let files = local.files_of(id);
    let retention = Retention::new(owner, &files, &remote.records, remote.now);
    let records: Vec<&Record> =
        remote.records.iter().filter(|one| one.history.id == *id).chain([record]).collect();
    let (earlier_archive, earlier_backups): (Vec<&Object>, Vec<&Object>) =
        remote.inherited(&records).into_iter().partition(|object| object.file.member().is_some());
    let held: Vec<&Object> =
        remote.objects.iter().filter(|one| one.is_in(id)).chain(earlier_backups).collect();
    let written = owner.policy.archive.and(record.archive.as_deref());
    let expired = |files: &[Entry]| -> BTreeSet<String> {
        let backups = retention.backups(files, u64::MAX).into_iter();
        backups.chain(retention.abandoned(files, written)).chain(retention.outdated(files)).collect()
    };

    let mut wanted = pieces(&files, owner);
    let unwanted = expired(&[files_of(&held), wanted.clone()].concat());
    wanted.retain(|piece| !unwanted.contains(&piece.key));
    let holder = |piece: &Entry| held.iter().find(|object| holds(object, piece, cipher));
    let with_key = |piece: &Entry| {
        let new = || format!("{id}/{}{}", piece.key, cipher.suffix);
        (piece.clone(), holder(piece).map_or_else(new, |object| object.key.clone()))
    };
    let uploads: Vec<_> = wanted.iter().filter(|piece| holder(piece).is_none()).map(with_key).collect();
    // A file that is shorter than its object must not replace that.
    let may_replace = |piece: &&Entry| {
        let is_longer = |object: &&Object| object.file.size > cipher.stored_size(piece.size) + slack(cipher);
        holder(piece).is_none_or(|object| object.is_in(id) && !is_longer(object))
    };
    let needed = latest(&wanted, owner).into_iter().filter(may_replace).map(with_key).collect();

    let mut old = keys_of(&held, &expired(&files_of(&held)));
    let earlier = files_of(&earlier_archive);
    let outlived = retention.abandoned(&earlier, None).into_iter().chain(retention.outdated(&earlier));
    old.extend(keys_of(&earlier_archive, &outlived.collect()));
    old.extend(retention.records(&files_of(&held)).into_iter().map(record_key));
    let is_replaced = |object: &Object| {
        if let Some(piece) = wanted.iter().find(|piece| piece.key == object.file.key) {
            let is_longer = object.file.size > cipher.stored_size(piece.size) + HEADER_SLACK;
            return object.suffix != cipher.suffix && !is_plain(object) && !is_longer;
        }
        object.file.member() == written && is_stale_block(&object.file.key, &wanted, &retention)
    };
    // An unread record may promise a longer retention.
    if remote.unread.iter().any(|unread| unread.key != record_key(record)) {
        let is_own = |file: &Entry| {
            file.member() == written && written.is_some()
                || file.backup().is_some_and(|one| one.host == record.host)
        };
        old.retain(|key| held.iter().any(|object| object.key == *key && is_own(&object.file)));
    }
    let stored = remote.record(id, &record.member).map(|stored| Record { token: None, ..stored.clone() });
    // An archive without a history stays, unless it would defeat the encryption.
    let replaceable = held.iter().chain(earlier_archive.iter().filter(|_| !cipher.is_plain()));
    let (replaced, mut kept): (Vec<&Object>, Vec<&Object>) = replaceable.partition(|one| is_replaced(one));
    kept.retain(|object| !old.contains(&object.key));
    Plan {
        superseded: replaced.iter().map(|object| object.key.clone()).collect(),
        plain: to_encrypt(&kept, &wanted, owner, cipher),
        has_record: !uploads.is_empty() || stored.as_ref() != Some(record),
        expired: old,
        uploads,
        needed,
    }
}

fn is_plain(object: &Object) -> bool {
    object.suffix.is_empty() && !object.is_record()
}

/// The plain objects that are the owner's. The member with the lowest ID also takes those of masters that have left.
fn to_encrypt(kept: &[&Object], wanted: &[Entry], owner: &Owner, cipher: &Cipher) -> Vec<Plain> {
    let Owner { record, members, .. } = owner;
    let is_in_charge = |file: &Entry| {
        let by_name = |host: &str| members.iter().find(|(_, name)| *name == host).map(|(id, _)| id);
        let by_id = |folder| members.keys().find(|id| *id == member_ids(folder).1);
        let writer =
            file.backup().map_or_else(|| file.member().and_then(by_id), |backup| by_name(backup.host));
        writer.or(members.keys().next()) == Some(&record.member)
    };
    let plain = |object: &&Object| {
        let is_longer = |other: &&Object| {
            other.key.strip_suffix(&cipher.suffix) == Some(&object.key)
                && other.file.size > cipher.stored_size(object.file.size)
        };
        let is_source = |piece: &Entry| piece.key == object.file.key && piece.size >= object.file.size;
        let has_successor =
            kept.iter().any(is_longer) || object.is_in(&record.history.id) && wanted.iter().any(is_source);
        Plain { key: object.key.clone(), size: object.file.size, has_successor }
    };
    kept.iter()
        .filter(|object| !cipher.is_plain() && is_plain(object) && is_in_charge(&object.file))
        .map(plain)
        .collect()
}

fn files_of(objects: &[&Object]) -> Vec<Entry> {
    objects.iter().map(|object| object.file.clone()).collect()
}

/// The keys of the objects that hold these files.
fn keys_of(objects: &[&Object], files: &BTreeSet<String>) -> Vec<String> {
    objects
        .iter()
        .filter(|object| files.contains(&object.file.key))
        .map(|object| object.key.clone())
        .collect()
}

/// The owner's files as they are stored, the most urgent first: its newest backup, its archive, and its other backups.
fn pieces(files: &[Entry], owner: &Owner) -> Vec<Entry> {
    let mut backups = owner.backups(files).into_iter().map(|backup| backup.entry.clone());
    let mut pieces = Vec::from_iter(backups.next());
    let written = owner.policy.archive.and(owner.record.archive.as_deref());
    let own: Vec<&Entry> =
        files.iter().filter(|file| written.is_some() && file.member() == written).collect();
    let archived = Files::new(own.iter().map(|file| PathBuf::from(&file.key)));
    for file in
        archived.all().filter_map(|path| own.iter().find(|file| path.as_os_str() == file.key.as_str()))
    {
        let block = |number: u64| Entry {
            key: format!("{}.{number:05}", file.key),
            size: BLOCK_BYTES.min(file.size - number * BLOCK_BYTES),
            modified: file.modified,
        };
        if Files::is_growing(Path::new(&file.key)) {
            pieces.extend((0..file.size.div_ceil(BLOCK_BYTES)).map(block));
        } else {
            pieces.push((*file).clone());
        }
    }
    pieces.extend(backups);
    pieces
}

/// The pieces that a restore of the latest time takes.
fn latest<'a>(pieces: &'a [Entry], owner: &Owner) -> Vec<&'a Entry> {
    let file_of =
        |piece: &Entry| PathBuf::from(split_block(&piece.key).map_or(&*piece.key, |(file, _)| file));
    let archive =
        Files::new(BTreeSet::from_iter(pieces.iter().filter(|piece| piece.member().is_some()).map(file_of)));
    let files = archive.needed(None);
    let archived = pieces.iter().filter(|piece| files.contains(&&*file_of(piece)));
    owner.backups(pieces).first().map(|backup| backup.entry).into_iter().chain(archived).collect()
}

fn slack(cipher: &Cipher) -> u64 {
    if cipher.is_plain() { 0 } else { HEADER_SLACK }
}

/// Whether an object has a piece's contents. A whole file never grows, so if it is shorter than its object, the host's
/// copy is the damaged one.
fn holds(object: &Object, piece: &Entry, cipher: &Cipher) -> bool {
    let size = cipher.stored_size(piece.size);
    let fits = || {
        if split_block(&piece.key).is_some() {
            object.file.size == size
        } else {
            object.file.size + slack(cipher) >= size
        }
    };
    object.file.key == piece.key && object.suffix == cipher.suffix && fits()
}

/// Whether a block that the host no longer has is not needed: its file is complete, has begun anew, or is outdated.
fn is_stale_block(key: &str, wanted: &[Entry], retention: &Retention<'_>) -> bool {
    let Some(stem) = split_block(key).and_then(|(file, _)| file.strip_suffix(".part")) else { return false };
    let first = stem.rsplit('-').next().and_then(|index| index.parse::<i64>().ok()).unwrap_or(i64::MAX);
    let since = retention.archive_start();
    wanted.iter().any(|piece| {
        let is_same_file = piece.key.strip_prefix(stem).is_some_and(|rest| rest.starts_with(['-', '.']));
        is_same_file || piece.base().is_some_and(|base| base.index >= first && Some(base.time) <= since)
    })
}
