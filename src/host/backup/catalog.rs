//! A cluster's files on this host and in the bucket, grouped by history, and the choice of a history for a restore.
//!
//! Invariant: no history is chosen without the operator if it overlaps another, or may be a copy or an empty store.
//! Files without a history are grouped by the store that wrote them.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    folder::{Entry, by_member, member_ids},
    history::{Cause, REVISION_BUMP},
    local::{Local, Record},
    remote::{Object, Remote},
};

/// The ID of the backups that belong to no history, and the start of the IDs of such archives.
pub(super) const UNNAMED: &str = "unnamed";

/// The files of one history.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored {
    pub(super) id: String,
    parent: Option<String>,
    cause: Cause,
    pub(super) began: Timestamp,
    /// The time of its last write.
    pub(super) ended: Timestamp,
    masters: BTreeSet<String>,
    pub(super) local: Vec<Entry>,
    pub(super) remote: Vec<Object>,
    /// Local archive files that a later history has continued, and the time up to which they are this one's.
    pub(super) continued: (Vec<Entry>, Timestamp),
}

/// All histories, in the order in which they began.
#[derive(Debug)]
pub(super) struct Catalog(pub(super) Vec<Stored>);

impl Stored {
    pub(super) fn files(&self) -> impl Iterator<Item = &Entry> {
        self.local.iter().chain(self.remote.iter().map(|object| &object.file))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files().map(|file| file.size).sum()
    }

    pub(super) fn is_unnamed(&self) -> bool {
        self.id.starts_with(UNNAMED)
    }

    /// Derives the times and the origin from the files and the history's records.
    fn describe(&mut self, records: &[&Record]) {
        let history = records.first().map(|record| &record.history);
        let is_upgraded = records.iter().any(|record| record.is_upgraded);
        let bases: Vec<_> = self.files().filter_map(Entry::base).collect();
        self.parent = history.and_then(|history| history.parent.clone());
        self.cause = match history {
            Some(_) if is_upgraded => Cause::Unknown,
            Some(history) => history.cause,
            None if !self.is_unnamed() || bases.is_empty() => Cause::Unknown,
            None if bases.iter().any(|base| base.revision >= REVISION_BUMP) => Cause::Restore,
            None => Cause::NewStore,
        };
        // A store writes its first base before a master records the history. After a recovery or a copy, however,
        // the archive has bases of the history before.
        let has_own_bases = is_upgraded || matches!(self.cause, Cause::NewStore | Cause::Restore);
        let based = bases.iter().filter(|_| has_own_bases).map(|base| base.time);
        let uploaded = self.remote.iter().map(|object| object.file.modified);
        let began = history.map(|history| history.began).into_iter().chain(based).chain(uploaded).min();
        self.began = began.or_else(|| self.files().map(|file| file.modified).min()).unwrap_or_default();
        self.ended =
            self.files().map(|file| file.modified).fold(self.began.max(self.continued.1), Timestamp::max);
        self.masters = records.iter().map(|record| format!("{} ({})", record.host, record.address)).collect();
        if records.is_empty() {
            self.masters = self.files().filter_map(|file| Some(file.backup()?.host.to_owned())).collect();
        }
    }

    pub(super) fn to_json(&self, own: Option<&str>) -> Value {
        json!({
            "id": self.id,
            "isOwn": own == Some(&self.id),
            "parent": self.parent,
            "cause": self.cause,
            "began": self.began,
            "ended": self.ended,
            "bytes": self.bytes(),
            "masters": self.masters,
        })
    }

    /// A line of a list.
    fn line(&self) -> String {
        let parent = self.parent.as_deref().unwrap_or("a backup");
        let origin = match self.cause {
            Cause::NewStore => ", began with an empty store".into(),
            Cause::Restore => format!(", restored from {parent}"),
            Cause::Recover => format!(", recovered from {parent}"),
            Cause::Copy => format!(", began on a copy or a snapshot of a master of {parent}"),
            Cause::Unknown => String::new(),
        };
        let masters: String =
            self.masters.iter().map(|master| format!(", {}", master.escape_debug())).collect();
        format!(
            "  {}  {:.0} to {:.0}, {} MB{origin}{masters}",
            self.id,
            self.began,
            self.ended,
            self.bytes().div_ceil(1 << 20)
        )
    }
}

/// The ID for each archive folder that no history claims. A folder whose revisions begin below those of an earlier
/// one of its store is of a store that was made anew.
fn unnamed_ids(files: &[Entry]) -> BTreeMap<&str, String> {
    let folders = by_member(files);
    let id = |(folder, own): (&&str, &Vec<&Entry>)| {
        let (store, _, instance) = member_ids(folder);
        let first = own.iter().filter_map(|file| file.base()).min_by_key(|base| base.time);
        let same_store =
            files.iter().filter(|file| file.member().is_some_and(|other| member_ids(other).0 == store));
        let is_anew = same_store
            .filter_map(Entry::base)
            .any(|base| first.is_some_and(|first| base.time < first.time && base.revision > first.revision));
        format!("{UNNAMED}-{:.8}", if is_anew { instance } else { store })
    };
    folders.keys().copied().zip(folders.iter().map(id)).collect()
}

impl Catalog {
    pub(super) fn new(local: &Local, remote: &Remote) -> Self {
        let mut records: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
        for record in local.records.iter().chain(&remote.records) {
            records.entry(&record.history.id).or_default().push(record);
        }
        let heirs: BTreeMap<&str, &str> = records
            .iter()
            .flat_map(|(id, records)| {
                remote.inherited(records).into_iter().map(move |object| (object.key.as_str(), *id))
            })
            .collect();
        let earlier =
            remote.objects.iter().filter(|object| object.history.is_none()).map(|object| &object.file);
        let unclaimed = local.files.iter().filter(|file| local.history_of(file).is_none());
        let unclaimed: Vec<Entry> = unclaimed.chain(earlier).cloned().collect();
        let unnamed = unnamed_ids(&unclaimed);
        let id = |known: Option<&str>, file: &Entry| -> String {
            known.or_else(|| Some(unnamed.get(file.member()?)?.as_str())).unwrap_or(UNNAMED).to_owned()
        };
        let mut all: BTreeMap<String, Stored> = BTreeMap::new();
        for file in &local.files {
            all.entry(id(local.history_of(file), file)).or_default().local.push(file.clone());
        }
        for object in &remote.objects {
            let known = object.history.as_deref().or(heirs.get(object.key.as_str()).copied());
            all.entry(id(known, &object.file)).or_default().remote.push(object.clone());
        }
        for record in &local.records {
            let (files, until) = &mut all.entry(record.history.id.clone()).or_default().continued;
            let is_continued = |file: &&Entry| {
                record.has(file) && local.history_of(file) != Some(record.history.id.as_str())
            };
            files.extend(local.files.iter().filter(is_continued).cloned());
            *until = record.updated.max(*until);
        }
        for (id, stored) in &mut all {
            stored.id.clone_from(id);
            stored.describe(records.get(id.as_str()).map_or(&[][..], Vec::as_slice));
        }
        let mut all: Vec<Stored> = all.into_values().collect();
        all.sort_by_key(|stored| stored.began);
        Self(all)
    }

    pub(super) fn get(&self, id: &str) -> Option<&Stored> {
        self.0.iter().find(|stored| stored.id == id)
    }

    /// The histories that can have an archive.
    fn timelines(&self) -> impl Iterator<Item = &Stored> {
        self.0.iter().filter(|stored| stored.id != UNNAMED)
    }

    /// Whether a history or one of its ancestors began beside an older one, or after one by no command: with
    /// an empty store, or on a copy of a disk.
    pub(super) fn is_doubtful(&self, stored: &Stored) -> bool {
        let ancestry = std::iter::successors(Some(stored), |one| self.get(one.parent.as_deref()?));
        ancestry.take(self.0.len()).any(|one| {
            let is_older =
                |other: &&Stored| other.began < one.began || one.parent.as_ref() == Some(&other.id);
            let is_rival = |other: &Stored| other.id != UNNAMED && other.ended >= one.began;
            let is_unasked = matches!(one.cause, Cause::NewStore | Cause::Copy);
            self.0.iter().filter(is_older).any(|other| is_unasked || is_rival(other))
        })
    }

    /// The histories in which to look for `time`, in order; `None` if the operator must choose. A second one follows
    /// the first, and has the moments from before its masters noticed that it had begun.
    pub(super) fn choose(&self, time: Option<Timestamp>) -> Option<Vec<&Stored>> {
        let (begun, later): (Vec<&Stored>, Vec<&Stored>) =
            self.timelines().partition(|stored| time.is_none_or(|time| stored.began <= time));
        let next = later.first().copied().filter(|next| !self.is_doubtful(next));
        let Some(last) = begun.iter().copied().max_by_key(|stored| stored.ended) else {
            return Some(Vec::from_iter(next.or(self.0.first())));
        };
        let since = time.filter(|time| *time <= last.ended).unwrap_or(last.began);
        let has_rival = begun.iter().any(|other| other.id != last.id && other.ended >= since);
        (!has_rival && !self.is_doubtful(last)).then(|| [last].into_iter().chain(next).collect())
    }

    /// The histories whose newest backup has the CAs that the hosts of `chosen` use now: itself, and those that
    /// plainly follow it.
    pub(super) fn successors<'a>(&'a self, chosen: &'a Stored) -> Vec<&'a Stored> {
        let follows = |other: &Stored| {
            other.began >= chosen.ended && !self.is_doubtful(other) && !self.is_doubtful(chosen)
        };
        let is_shared = |other: &Stored| other.id == UNNAMED && chosen.is_unnamed();
        self.0.iter().filter(|other| other.id == chosen.id || follows(other) || is_shared(other)).collect()
    }

    /// A line for each history; `own` is marked.
    pub(super) fn list(&self, own: Option<&str>) -> String {
        let mark = |stored: &Stored| if own == Some(stored.id.as_str()) { "  <- this host's" } else { "" };
        self.0.iter().map(|stored| format!("{}{}\n", stored.line(), mark(stored))).collect()
    }
}
