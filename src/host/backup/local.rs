//! The files of a cluster's folder on this host, and the history that each belongs to.
//!
//! A backup names its history itself. A master's `Record` claims the rest: its archive folders, and the backups that
//! it made of its present store before it knew a history.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::ErrorKind,
};

use host_base::{Error, Result};
use host_config::backup::Policy;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{
    file,
    folder::{Entry, Folder, RECORDS_DIR, backups, by_member, member_ids},
    history::History,
};

/// A master's account of its part in a history, on its disk and in the bucket. It holds no secrets.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Record {
    pub(super) history: History,
    pub(super) host: String,
    pub(super) address: String,
    /// The ID of its store member.
    pub(super) member: String,
    /// The time of the record's last change.
    pub(super) updated: Timestamp,
    /// The token from the ledger, in the bucket only.
    pub(super) token: Option<String>,
    /// The archive folder that its store member writes.
    pub(super) archive: Option<String>,
    /// The archive folders and the backups that it claims.
    pub(super) claims: BTreeSet<String>,
    /// Whether it has continued backups without a history.
    pub(super) is_upgraded: bool,
    /// The periods that its backups and its archive cover. They still apply after it has left.
    pub(super) backup_seconds: u64,
    pub(super) archive_seconds: u64,
    pub(super) checked: Option<Checked>,
}

/// The last backup that was loaded successfully.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Checked {
    pub(super) key: String,
    pub(super) at: Timestamp,
    /// Whether the archive was replayed to a moment after it.
    pub(super) has_archive: bool,
}

/// The facts about this master that go into its record.
#[derive(Clone, Debug, Default)]
pub(super) struct Claimant {
    pub(super) host: String,
    pub(super) address: String,
    pub(super) member: String,
    /// The time at which its store's data directory was created.
    pub(super) born: Timestamp,
    /// The archive folder that its store member is writing now.
    pub(super) archive: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Local {
    /// The backups and the archive's files.
    pub(super) files: Vec<Entry>,
    pub(super) records: Vec<Record>,
    /// The history that each backup names: empty if it is unknown, and missing if it has none.
    pub(super) labels: BTreeMap<String, String>,
}

impl Record {
    /// The record's path below the cluster's folder.
    pub(super) fn key(&self) -> String {
        format!("{RECORDS_DIR}/{}-{}.json", self.history.id, self.member)
    }

    /// Parses a record. Its IDs become file names, so they must be hexadecimal.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let is_id = |id: &str| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        serde_json::from_slice::<Self>(text)
            .ok()
            .filter(|record| is_id(&record.history.id) && is_id(&record.member))
    }

    pub(super) fn text(&self) -> String {
        serde_json::to_string_pretty(self).expect("a Record is plain data")
    }

    /// Whether the record claims a file.
    pub(super) fn has(&self, file: &Entry) -> bool {
        self.claims.contains(file.member().unwrap_or(&file.key))
    }
}

impl Local {
    pub(super) fn read(folder: &Folder) -> Result<Self> {
        let (files, path) = (folder.entries()?, folder.path.join(RECORDS_DIR));
        let label = |key: &String| match file::unpack(&folder.path.join(key), None) {
            Ok((contents, _)) => Some((key.clone(), contents.history?)),
            Err(_) => Some((key.clone(), String::new())),
        };
        let labels = backups(&files).iter().filter_map(|backup| label(&backup.entry.key)).collect();
        let names = match fs::read_dir(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            listed => Some(listed.map_err(Error::file("read", &path))?),
        };
        let paths = names.into_iter().flatten().flatten().map(|entry| entry.path());
        let paths = paths.filter(|path| path.extension().is_some_and(|ending| ending == "json"));
        let records = paths.filter_map(|path| Record::parse(&fs::read(path).ok()?)).collect();
        Ok(Self { files, records, labels })
    }

    /// The ID of a file's history. A member's archive goes on through a recovery or a copy, and then belongs to the
    /// later history.
    pub(super) fn history_of(&self, file: &Entry) -> Option<&str> {
        let claimants =
            || self.records.iter().filter(|record| record.has(file)).map(|record| &record.history);
        let is_last = |one: &&History| claimants().all(|other| other.parent.as_ref() != Some(&one.id));
        let label = self.labels.get(&file.key).filter(|label| !label.is_empty());
        label
            .or_else(|| Some(&claimants().filter(is_last).max_by_key(|one| one.began)?.id))
            .map(String::as_str)
    }

    pub(super) fn files_of(&self, history: &str) -> Vec<Entry> {
        self.files.iter().filter(|file| self.history_of(file) == Some(history)).cloned().collect()
    }

    /// This master's record as it should be now.
    pub(super) fn claim(&self, history: &History, master: &Claimant, policy: &Policy) -> Record {
        let is_own = |record: &&Record| record.history.id == history.id && record.member == master.member;
        let earlier = self.records.iter().find(is_own).cloned().unwrap_or_default();
        let count = u64::try_from(policy.keep).unwrap_or(u64::MAX);
        let mut record = Record {
            history: history.clone(),
            host: master.host.clone(),
            address: master.address.clone(),
            member: master.member.clone(),
            archive: master.archive.clone().or(earlier.archive.clone()),
            backup_seconds: policy.interval.unwrap_or_default().as_secs().saturating_mul(count),
            archive_seconds: policy.archive.unwrap_or_default().as_secs(),
            ..earlier
        };
        record.claims.extend(master.archive.clone());
        // Earlier backups are of another store: the one before a restore, or the real one if this store is empty.
        let is_of_this_store = |made: Timestamp| made.as_second() >= master.born.as_second();
        for backup in backups(&self.files).iter().filter(|backup| self.history_of(backup.entry).is_none()) {
            if backup.host == master.host && is_of_this_store(backup.created_at) {
                record.claims.insert(backup.entry.key.clone());
                record.is_upgraded |=
                    history.parent.is_none() && !self.labels.contains_key(&backup.entry.key);
            }
        }
        for (folder, files) in by_member(&self.files) {
            let is_unclaimed = files.iter().all(|file| self.history_of(file).is_none());
            if record.is_upgraded && is_unclaimed && member_ids(folder).0 == history.store {
                record.claims.insert(folder.into());
            }
        }
        record
    }

    /// Replaces a record in memory, and dates it. Returns whether it has changed.
    pub(super) fn update(&mut self, record: &mut Record, now: Timestamp) -> bool {
        if self.records.contains(record) {
            return false;
        }
        record.updated = now;
        self.records.retain(|other| other.key() != record.key());
        self.records.push(record.clone());
        true
    }
}
