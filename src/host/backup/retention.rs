//! Retention: pure functions that select the files of one history that a master may delete.
//!
//! Invariants:
//! - A master expires only its own files, and those of hosts that have left. Nobody uploads the latter again.
//! - Nothing expires unless the master's newest backup was loaded, and no archive file unless the archive was too.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use host_config::{
    backup::{DEFAULT_RETENTION, Policy},
    time::before,
};
use jiff::Timestamp;
use raft::backup::history::Files;

use super::{
    folder::{Backup, Entry, by_member, member_ids, newest_first},
    local::{Local, Record},
};

/// A master that applies its retention.
#[derive(Clone, Debug)]
pub(super) struct Owner {
    pub(super) record: Record,
    pub(super) policy: Policy,
    /// The host names of the store's members, by ID.
    pub(super) members: BTreeMap<String, String>,
    /// The time by the master's clock.
    pub(super) now: Timestamp,
}

/// The rules for one place: this host's folder, or the bucket.
pub(super) struct Retention<'a> {
    owner: &'a Owner,
    /// The records of the owner's history in that place.
    records: Vec<&'a Record>,
    /// The time from which ages are counted.
    pub(super) now: Timestamp,
    is_backup_good: bool,
    is_archive_good: bool,
}

impl Owner {
    /// This master's backups among files, newest first.
    pub(super) fn backups<'a>(&self, files: &'a [Entry]) -> Vec<Backup<'a>> {
        newest_first(files, self.now).into_iter().filter(|backup| backup.host == self.record.host).collect()
    }

    /// The keys of the files and records to delete from this host. Its backups may take `bytes`.
    pub(super) fn expired_locally(&self, local: &Local, bytes: u64) -> Vec<String> {
        let files = local.files_of(&self.record.history.id);
        let retention = Retention::new(self, &files, &local.records, None);
        let mut keys = retention.backups(&files, bytes);
        // The store applies the retention to the folder that it writes.
        keys.extend(retention.abandoned(&files, self.policy.archive.and(self.record.archive.as_deref())));
        keys.extend(retention.records(&files).into_iter().map(Record::key));
        keys
    }
}

impl<'a> Retention<'a> {
    /// `local` are the history's files on this host. `clock` is the time of the place, if it has a clock of its own.
    pub(super) fn new(
        owner: &'a Owner,
        local: &[Entry],
        records: &'a [Record],
        clock: Option<Timestamp>,
    ) -> Self {
        let newest = owner.backups(local).first().map(|backup| &backup.entry.key);
        let checked = owner.record.checked.as_ref().filter(|checked| Some(&checked.key) == newest);
        Self {
            owner,
            records: records.iter().filter(|record| record.history.id == owner.record.history.id).collect(),
            now: clock.map_or(owner.now, |clock| clock.min(owner.now)),
            is_backup_good: checked.is_some(),
            is_archive_good: checked
                .is_some_and(|checked| checked.has_archive || owner.policy.archive.is_none()),
        }
    }

    /// The owner's backups that exceed the count `keep` or the total size `bytes`, but never its newest; and those of
    /// hosts that have left, when they would have expired there.
    pub(super) fn backups(&self, files: &[Entry], bytes: u64) -> Vec<String> {
        let own = self.owner.backups(files);
        let Some(newest) = own.first().filter(|_| self.is_backup_good) else { return Vec::new() };
        let sums = own.iter().scan(0, |sum, backup| {
            *sum += backup.entry.size;
            Some(*sum)
        });
        let kept = sums.take_while(|sum| *sum <= bytes).count().min(self.owner.policy.keep).max(1);
        let is_left = |backup: &Backup<'_>| {
            let promised = self.promised(|record| record.host == backup.host, |record| record.backup_seconds);
            let is_old = backup.entry.modified < before(self.now, promised)
                && backup.entry.modified < newest.entry.modified;
            backup.host != self.owner.record.host && !self.is_member(backup.host) && is_old
        };
        let left = newest_first(files, self.owner.now).into_iter().filter(is_left);
        own.iter().skip(kept).copied().chain(left).map(|backup| backup.entry.key.clone()).collect()
    }

    /// The files of the archive folders that nobody has written for their retention: those of members that have left,
    /// and the owner's, except for the folder `written`.
    pub(super) fn abandoned(&self, files: &[Entry], written: Option<&str>) -> Vec<String> {
        let is_abandoned = |(folder, files): &(&str, Vec<&Entry>)| {
            let member = member_ids(folder).1;
            let since = before(
                self.now,
                self.promised(|record| record.member == member, |record| record.archive_seconds),
            );
            let is_ours = member == self.owner.record.member || !self.owner.members.contains_key(member);
            self.is_archive_good
                && is_ours
                && Some(*folder) != written
                && files.iter().all(|file| file.modified < since)
        };
        by_member(files)
            .into_iter()
            .filter(is_abandoned)
            .flat_map(|(_, files)| files)
            .map(|file| file.key.clone())
            .collect()
    }

    /// The files of the owner's archive folder that only moments before its retention need.
    pub(super) fn outdated(&self, files: &[Entry]) -> Vec<String> {
        let Some(since) = self.archive_start() else { return Vec::new() };
        let own = files
            .iter()
            .filter(|file| file.member().is_some() && file.member() == self.owner.record.archive.as_deref());
        let files = Files::new(own.map(|file| PathBuf::from(&file.key)));
        files.outdated(since).iter().map(|path| path.display().to_string()).collect()
    }

    /// The earliest moment that the owner's archive must keep; `None` if nothing of it may expire.
    pub(super) fn archive_start(&self) -> Option<Timestamp> {
        self.owner
            .policy
            .archive
            .filter(|_| self.is_archive_good)
            .map(|retention| before(self.now, retention))
    }

    /// The records of members that have left, and of which no file remains.
    pub(super) fn records(&self, files: &[Entry]) -> Vec<&'a Record> {
        let is_used = |record: &Record| {
            let is_its_backup = |file: &Entry| file.backup().is_some_and(|backup| backup.host == record.host);
            files
                .iter()
                .any(|file| record.has(file) || (is_its_backup(file) && !self.is_member(&record.host)))
        };
        let has_left =
            |record: &&Record| !self.owner.members.contains_key(&record.member) && !is_used(record);
        self.records.iter().copied().filter(has_left).collect()
    }

    fn is_member(&self, host: &str) -> bool {
        self.owner.members.values().any(|name| name == host)
    }

    /// The period that the matching records state or, if there are none, the owner's.
    fn promised(&self, matches: impl Fn(&Record) -> bool, seconds: fn(&Record) -> u64) -> Duration {
        let stated = self.records.iter().filter(|record| matches(record)).map(|record| seconds(record)).max();
        let periods = stated.into_iter().chain([seconds(&self.owner.record)]);
        periods.map(Duration::from_secs).find(|period| !period.is_zero()).unwrap_or(DEFAULT_RETENTION)
    }
}
