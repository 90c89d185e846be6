//! Reads a snapshot of etcd, and creates a member's data directory from its keys.
//!
//! Invariants:
//! - A key keeps its revisions, its version and its lease. Its history is not imported.
//! - A snapshot is read completely or not at all.

use super::{
    bolt::{self, Database, Pair},
    error::BackupError,
    file,
    flags::NewMember,
    target::Target,
};
use crate::{
    mvcc::{command::KeyValue, record, revision::Revision},
    storage::{
        codec,
        engine::Engine,
        schema::{KV, LEASE, META, STATE, Saved},
    },
};
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Seek, SeekFrom},
};

/// Bytes of records after which a batch is written.
const BATCH_BYTES: usize = 4 << 20;
/// The length of a revision in etcd's bucket `key`. That of a deletion has one more byte.
const REVISION_LEN: usize = 17;

/// Why bytes are not a usable snapshot of etcd. The text continues a sentence that begins with the file's name.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum EtcdSnapshotError {
    /// Another kind of file.
    #[error("is not a snapshot of etcd: give a file that etcdctl snapshot save has written")]
    Foreign,
    /// A snapshot of this store.
    #[error("is a snapshot of Trireme's store, not of etcd: trireme store snapshot restore reads it")]
    Own,
    /// The checksum is missing.
    #[error(
        "is cut short, or is a copy of etcd's database file: it does not end with a checksum. Save it again with \
         etcdctl snapshot save"
    )]
    Truncated,
    /// The checksum does not match.
    #[error("is damaged or cut short: its checksum does not match. Save it again with etcdctl snapshot save")]
    Checksum,
    /// The checksum matches, but the database is inconsistent.
    #[error("holds a damaged database: save a snapshot of another etcd member")]
    Damaged,
    /// The disk has failed.
    #[error("cannot be read: {0}")]
    Read(io::ErrorKind),
}

impl From<io::Error> for EtcdSnapshotError {
    fn from(error: io::Error) -> Self {
        Self::Read(error.kind())
    }
}

/// A key of etcd.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EtcdKey {
    /// The key. Bytes that are not UTF-8 are replaced.
    pub key: String,
    /// The record without its value.
    record: KeyValue,
    /// The offset and the length of the whole record in the file.
    place: (u64, usize),
}

/// The latest state in a snapshot of etcd. The values stay in the file.
#[derive(Debug)]
pub struct EtcdSnapshot {
    /// etcd's revision.
    pub revision: i64,
    /// The keys, in order.
    pub keys: Vec<EtcdKey>,
    /// The TTL of each lease.
    leases: BTreeMap<i64, i64>,
    file: File,
}

/// A value of etcd's bucket `lease`.
#[derive(Clone, PartialEq, Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

impl EtcdSnapshot {
    /// Reads the keys in a file that `etcdctl snapshot save` wrote. The file must not change from now on.
    ///
    /// # Errors
    /// If the file is of another kind, incomplete or damaged.
    pub fn open(mut file: File) -> Result<Self, EtcdSnapshotError> {
        let length = file.seek(SeekFrom::End(0))?;
        let head = bolt::read_at(&file, 0, length.min(file::BLOCK_LEN) as usize)?;
        if !bolt::is_bolt(&head) {
            return Err(if head.starts_with(file::MAGIC) {
                EtcdSnapshotError::Own
            } else {
                EtcdSnapshotError::Foreign
            });
        }
        if length % file::BLOCK_LEN != file::HASH_LEN {
            return Err(EtcdSnapshotError::Truncated);
        }
        let body = length - file::HASH_LEN;
        let mut hash = Sha256::new();
        for offset in (0..body).step_by(BATCH_BYTES) {
            hash.update(bolt::read_at(&file, offset, (body - offset).min(BATCH_BYTES as u64) as usize)?);
        }
        if hash.finalize()[..] != bolt::read_at(&file, body, file::HASH_LEN as usize)?[..] {
            return Err(EtcdSnapshotError::Checksum);
        }
        Self::read(file, body).ok_or(EtcdSnapshotError::Damaged)
    }

    fn read(file: File, length: u64) -> Option<Self> {
        let database = Database::open(&file, length)?;
        let main = |revision: &[u8]| revision.first_chunk().copied().map(i64::from_be_bytes);
        let (mut revision, mut live, mut leases) = (1, BTreeMap::new(), BTreeMap::new());
        database.bucket("key", |Pair { key: at, value, offset }| {
            let place = (offset, value.len());
            let record = KeyValue::decode(value).ok()?;
            // The copy frees the page.
            let record = KeyValue { key: Bytes::copy_from_slice(&record.key), value: Bytes::new(), ..record };
            revision = revision.max(main(&at)?);
            match at.len() {
                REVISION_LEN if record.version > 0 && Some(record.modified) == main(&at) => {
                    let key = String::from_utf8_lossy(&record.key).into_owned();
                    live.insert(record.key.clone(), EtcdKey { key, record, place })
                }
                length if length == REVISION_LEN + 1 => live.remove(&record.key),
                _ => return None,
            };
            Some(())
        })?;
        // A compaction may have removed the newest records, if they were deletions.
        database.bucket("meta", |Pair { key, value, .. }| {
            if key.ends_with(b"CompactRev") {
                revision = revision.max(main(&value)?);
            }
            Some(())
        })?;
        database.bucket("lease", |pair| {
            Lease::decode(pair.value).ok().map(|one| _ = leases.insert(one.id, one.ttl))
        })?;
        Some(Self { revision, keys: live.into_values().collect(), leases, file })
    }

    /// Reads the value of one of the keys.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn value(&self, key: &EtcdKey) -> io::Result<Bytes> {
        let (offset, length) = key.place;
        Ok(KeyValue::decode(bolt::read_at(&self.file, offset, length)?).map_err(io::Error::other)?.value)
    }

    /// Creates the data directory of a new cluster's member with the keys for which `value` gives a value to store.
    /// Leases start their TTL anew.
    ///
    /// # Errors
    /// If the directory exists or cannot be written, or `value` fails. It is then left as it was.
    pub fn import(
        &self,
        member: NewMember,
        value: impl Fn(&EtcdKey) -> io::Result<Option<Bytes>>,
    ) -> Result<(), BackupError> {
        let path = member.data_dir.clone();
        let target = Target::begin(member)?;
        self.fill(target.engine(), value).map_err(|source| BackupError::Write { path, source })?;
        target.finish().map(drop)
    }

    fn fill(&self, engine: &Engine, value: impl Fn(&EtcdKey) -> io::Result<Option<Bytes>>) -> io::Result<()> {
        // The number of keys so far that each revision has written.
        let mut written = BTreeMap::<i64, u32>::new();
        let mut batch = engine.batch();
        let mut bytes = 0;
        for key @ EtcdKey { record, .. } in &self.keys {
            let Some(value) = value(key)? else { continue };
            let sub = written.entry(record.modified).or_default();
            let at = Revision { main: record.modified, sub: *sub };
            *sub += 1;
            let ttl = self.leases.get(&record.lease);
            let lease = ttl.map_or(0, |_| record.lease);
            let encoded = record::encode(&KeyValue { value, lease, ..record.clone() });
            batch.put(KV, &at.to_bytes(), &encoded)?;
            if let Some(ttl) = ttl {
                batch.put(LEASE, &lease.to_be_bytes(), &codec::encode(ttl))?;
            }
            bytes += encoded.len();
            if bytes >= BATCH_BYTES {
                std::mem::replace(&mut batch, engine.batch()).write()?;
                bytes = 0;
            }
        }
        batch.put(META, STATE, &codec::encode(&Saved { revision: self.revision, ..Saved::default() }))?;
        batch.write()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{mvcc::command::RECOVERY_REVISION_BUMP, storage::schema};
    use proptest::{
        prelude::*,
        sample::Index,
        test_runner::{Config, RngSeed},
    };

    /// Written by etcd 3.4. It has a branch page, an overflow page and inline buckets. The last revision deleted
    /// a key and was then compacted.
    const FILE: &[u8] = include_bytes!("testdata/etcd.snapshot");
    const LEASE_ID: i64 = 7_587_899_890_987_932_950;

    fn parse(bytes: &[u8]) -> Result<EtcdSnapshot, EtcdSnapshotError> {
        let mut file = tempfile::tempfile().unwrap();
        io::Write::write_all(&mut file, bytes).unwrap();
        EtcdSnapshot::open(file)
    }

    #[test]
    fn the_keys_are_those_that_etcd_listed() {
        let snapshot = parse(FILE).unwrap();
        let row = |one @ EtcdKey { key, record, .. }: &EtcdKey| {
            let value = snapshot.value(one).unwrap();
            format!("{key} {} {} {} {}", value.len(), record.create, record.modified, record.version)
        };
        let rows: Vec<String> = snapshot.keys.iter().map(row).collect();
        assert_eq!(
            rows[..4],
            ["changed 1 3 4 2", "large 9000 18 18 1", "leased 1 19 19 1", "many/01 400 6 6 1"]
        );
        assert_eq!(rows[14..], ["many/12 400 17 17 1", "pair/a 1 20 20 1", "pair/b 1 20 20 1"]);
        assert_eq!((snapshot.revision, snapshot.leases), (22, [(LEASE_ID, 3600)].into()));
    }

    #[test]
    fn imported_keys_keep_their_revisions_and_leases() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        let snapshot = parse(FILE).unwrap();
        let value = |one: &EtcdKey| (one.key != "large").then(|| snapshot.value(one)).transpose();
        snapshot.import(NewMember::alone(data.clone()), value).unwrap();
        let (state, saved) = schema::load(&schema::open(&data.join("member")).unwrap()).unwrap();
        assert_eq!(
            (saved.revision, saved.compacted),
            (22 + RECOVERY_REVISION_BUMP, 22 + RECOVERY_REVISION_BUMP)
        );
        let live = |key: &str| {
            let live = state.index.live(key.as_bytes())?;
            Some((live.create, live.modified.main, live.modified.sub, live.lease))
        };
        let found = ["changed", "leased", "pair/b", "large"].map(live);
        assert_eq!(found, [Some((3, 4, 0, 0)), Some((19, 19, 0, LEASE_ID)), Some((20, 20, 1, 0)), None]);
        assert_eq!(state.leases.get(&LEASE_ID).map(|lease| lease.grant.ttl), Some(3600));
    }

    #[test]
    fn errors_distinguish_foreign_truncated_and_corrupt_files() {
        let check = |bytes: &[u8], expect| assert_eq!(parse(bytes).unwrap_err(), expect);
        check(b"", EtcdSnapshotError::Foreign);
        check(b"apiVersion: v1\nkind: Config\nclusters: []\n", EtcdSnapshotError::Foreign);
        check(b"trireme snapshot and more", EtcdSnapshotError::Own);
        check(&FILE[..FILE.len() - 32], EtcdSnapshotError::Truncated);
        check(&FILE[..8192 + 32], EtcdSnapshotError::Checksum);
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn a_damaged_file_is_rejected(cut in any::<Index>(), at in any::<Index>(), bit in 0..8) {
            prop_assert!(parse(&FILE[..cut.index(FILE.len())]).is_err());
            let mut changed = FILE.to_vec();
            changed[at.index(FILE.len())] ^= 1u8 << bit;
            prop_assert!(parse(&changed).is_err());
        }

        /// Changes the headers of pages and elements under a matching checksum, as a failing disk of etcd could.
        #[test]
        fn a_damaged_database_gives_an_error_or_consistent_keys(
            changes in prop::collection::vec((0..11usize, 0..160usize, prop_oneof![0..12u8, any::<u8>()]), 1..8)
        ) {
            let mut bytes = FILE[..FILE.len() - 32].to_vec();
            for (page, offset, byte) in changes {
                bytes[page * 4096 + offset] = byte;
            }
            bytes.extend(Sha256::digest(&bytes));
            if let Ok(snapshot) = parse(&bytes) {
                prop_assert!(snapshot.keys.iter().all(|key| key.record.modified <= snapshot.revision));
            }
        }
    }
}
