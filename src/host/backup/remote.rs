//! The objects in a cluster's folder of the bucket. Each history has a folder of its own.
//!
//! ```text
//! CLUSTER/HISTORY/backups/…, CLUSTER/HISTORY/archive/…    as on a master; encrypted ones end with .RECIPIENTS.age
//! CLUSTER/HISTORY/masters/MEMBER.json                     each master's record
//! CLUSTER/backups/…, CLUSTER/archive/…                    files without a history
//! ```
//!
//! Objects cannot be appended to, so the archive's growing file is stored as numbered blocks.

use std::path::Path;

use host_base::{Error, Result};
use jiff::Timestamp;
use raft::backup::history::Files;

use super::{
    age,
    bucket::{Bucket, Cause, Failed},
    folder::{Entry, RECORDS_DIR, member_ids},
    history::Seen,
    local::Record,
};

/// The size of a block, in bytes.
pub(super) const BLOCK_BYTES: u64 = 256 << 10;
/// The length of a history's ID.
const ID_LENGTH: usize = 8;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Object {
    /// The key below the cluster's folder.
    pub(super) key: String,
    pub(super) history: Option<String>,
    /// The file or block that it holds, with the object's size and time.
    pub(super) file: Entry,
    /// The ending that names its encryption; empty if it is plain.
    pub(super) suffix: String,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Remote {
    pub(super) objects: Vec<Object>,
    pub(super) records: Vec<Record>,
    /// The records that cannot be downloaded.
    pub(super) unread: Vec<Unread>,
    /// The time by the service's clock.
    pub(super) now: Option<Timestamp>,
}

#[derive(Clone, Debug)]
pub(super) struct Unread {
    pub(super) key: String,
    pub(super) cause: Cause,
    pub(super) why: String,
}

/// The key of a master's record.
pub(super) fn record_key(record: &Record) -> String {
    key_of_record(&record.history.id, &record.member)
}

fn key_of_record(history: &str, member: &str) -> String {
    format!("{history}/{RECORDS_DIR}/{member}.json")
}

/// Splits a block's key into its file and block number.
pub(super) fn split_block(key: &str) -> Option<(&str, u64)> {
    let (file, number) = key.rsplit_once('.')?;
    Files::is_growing(Path::new(file)).then_some((file, number.parse().ok()?))
}

impl Object {
    /// `None` for an object that is not Trireme's.
    pub(super) fn parse(entry: Entry) -> Option<Self> {
        let is_id = |name: &str| name.len() == ID_LENGTH && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        let inner = entry.key.split_once('/').filter(|(id, _)| is_id(id));
        let (name, suffix) = age::split_suffix(inner.map_or(entry.key.as_str(), |(_, rest)| rest));
        let file = Entry { key: name.into(), size: entry.size, modified: entry.modified };
        let object = Self {
            history: inner.map(|(id, _)| id.into()),
            suffix: suffix.into(),
            file,
            key: entry.key.clone(),
        };
        (object.is_record() || object.file.backup().is_some() || object.file.member().is_some())
            .then_some(object)
    }

    pub(super) fn is_record(&self) -> bool {
        self.history.is_some()
            && self.file.key.split_once('/').is_some_and(|(folder, _)| folder == RECORDS_DIR)
    }

    pub(super) fn is_in(&self, history: &str) -> bool {
        self.history.as_deref() == Some(history)
    }
}

impl Remote {
    /// Lists a cluster's folder, and reads the records of one history or of all.
    pub(super) fn read(bucket: &Bucket, history: Option<&str>) -> Result<Self> {
        let (entries, now) = bucket.list()?;
        let objects: Vec<Object> = entries.into_iter().filter_map(Object::parse).collect();
        let mut remote = Self { now, ..Self::default() };
        for object in objects.iter().filter(|one| one.is_record() && history.is_none_or(|id| one.is_in(id))) {
            let key = object.key.clone();
            let mut text = Vec::new();
            match bucket.get(&key, &mut text) {
                Ok(_) => {
                    remote.records.extend(Record::parse(&text).filter(|record| record_key(record) == key))
                }
                Err(Failed { cause, error, .. }) => {
                    remote.unread.push(Unread { key, cause, why: error.to_string() })
                }
            }
        }
        Ok(Self { objects, ..remote })
    }

    /// Fails if a master's own record may be intact, but cannot be read: it may show that the master is a copy. One that
    /// is lost, corrupt or in cold storage is written again.
    pub(super) fn require_record(&self, history: &str, member: &str) -> Result<()> {
        let is_hidden = |unread: &&Unread| {
            unread.key == key_of_record(history, member)
                && !matches!(unread.cause, Cause::Missing | Cause::Unusable)
        };
        self.unread.iter().find(is_hidden).map_or(Ok(()), |Unread { why, .. }| {
            Err(Error::Refused(format!(
                "{why}. If only this object fails, delete it: the master writes it again"
            )))
        })
    }

    pub(super) fn record(&self, history: &str, member: &str) -> Option<&Record> {
        self.records.iter().find(|record| record.history.id == history && record.member == member)
    }

    pub(super) fn seen(&self, history: &str, member: &str) -> Seen {
        Seen {
            history: history.into(),
            token: self.record(history, member).and_then(|record| record.token.clone()),
        }
    }

    /// The objects without a history that one continues; `records` are its records. A copy may have written such
    /// objects beside the original, so backups that no master claims count only if there is no sign of a copy.
    pub(super) fn inherited(&self, records: &[&Record]) -> Vec<&Object> {
        let Some(history) = records.iter().find(|record| record.is_upgraded).map(|record| &record.history)
        else {
            return Vec::new();
        };
        let is_same_store =
            |object: &Object| object.file.member().map(|folder| member_ids(folder).0 == history.store);
        let is_alone = self.objects.iter().all(|object| match &object.history {
            Some(id) => *id == history.id,
            None => is_same_store(object) != Some(false),
        });
        let is_claimed = |object: &Object| is_alone || records.iter().any(|record| record.has(&object.file));
        let earlier = self.objects.iter().filter(|object| object.history.is_none());
        earlier.filter(|object| is_same_store(object).unwrap_or_else(|| is_claimed(object))).collect()
    }
}
