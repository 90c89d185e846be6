//! The snapshot file that `Maintenance.Snapshot` streams and `etcdctl snapshot save` writes.
//!
//! Layout: a magic string, the length-prefixed chunks of `storage/snapshot.rs`, zero padding to a block
//! boundary, and the SHA-256 of all that, which etcdctl expects. The hash, the chunks and the item count are
//! verified on opening, so a damaged file is never partly restored.

use super::{bolt, error::BackupError};
use crate::{
    level,
    mvcc::record,
    storage::{
        codec,
        schema::{KV, LEVEL, META, STATE, Saved, TIME},
        snapshot::{self, Items},
    },
};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::{
    fs::File,
    io::{self, BufReader, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

pub(super) const MAGIC: &[u8; 16] = b"trireme snapshot";
/// A file's size is a multiple of this, plus its hash.
pub(super) const BLOCK_LEN: u64 = 512;
pub(super) const HASH_LEN: u64 = 32;

/// Turns chunks into the bytes of a snapshot file.
#[derive(Default)]
pub(crate) struct Framing {
    digest: Sha256,
    bytes: u64,
}

impl Framing {
    /// The bytes of the next chunk.
    pub(crate) fn chunk(&mut self, chunk: &[u8]) -> io::Result<Bytes> {
        let length = u32::try_from(chunk.len()).map_err(io::Error::other)?.to_be_bytes();
        let magic: &[u8] = if self.bytes == 0 { MAGIC } else { &[] };
        let bytes = [magic, &length, chunk].concat();
        self.digest.update(&bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.into())
    }

    /// The number of bytes produced so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The padding and the hash.
    pub(crate) fn end(mut self) -> Bytes {
        let missing = self.bytes.next_multiple_of(BLOCK_LEN) - self.bytes;
        let mut tail = vec![0; usize::try_from(missing).expect("less than a block")];
        self.digest.update(&tail);
        tail.extend(self.digest.finalize());
        tail.into()
    }
}

/// A summary of a snapshot file.
#[derive(Clone, Debug)]
pub(crate) struct Status {
    /// The first bytes of the SHA-256 of its chunks.
    pub(crate) hash: u32,
    /// The state's metadata.
    pub(crate) saved: Saved,
    /// The time of its newest change, in milliseconds since 1970; 0 if unknown.
    pub(crate) time: i64,
    /// The number of key records, counting every revision.
    pub(crate) keys: u64,
    /// The file's size.
    pub(crate) size: u64,
}

/// A verified snapshot file.
pub(crate) struct SnapshotFile {
    path: PathBuf,
    body: u64,
    pub(crate) status: Status,
}

impl SnapshotFile {
    /// Opens and verifies a file.
    pub(crate) fn open(path: &Path, skip_hash: bool) -> Result<Self, BackupError> {
        let read = |source| BackupError::Read { path: path.into(), source };
        let mut file = File::open(path).map_err(read)?;
        let size = file.metadata().map_err(read)?.len();
        if let Some(what) = describe_foreign_file(&mut file).map_err(read)? {
            return Err(BackupError::NotSnapshot { path: path.into(), what });
        }
        let hashed = size % BLOCK_LEN == HASH_LEN;
        if !hashed && !skip_hash {
            return Err(BackupError::NoHash { path: path.into() });
        }
        let body = if hashed { size - HASH_LEN } else { size };
        let found = digest(&mut file, body).map_err(read)?;
        if hashed && !skip_hash {
            let mut expected = [0; HASH_LEN as usize];
            file.read_exact(&mut expected).map_err(read)?;
            if expected != found {
                let path = path.into();
                return Err(BackupError::WrongHash {
                    path,
                    expected: hex::encode(expected),
                    found: hex::encode(found),
                });
            }
        }
        let hash = u32::from_be_bytes([found[0], found[1], found[2], found[3]]);
        let status = Status { hash, saved: Saved::default(), time: 0, keys: 0, size };
        let mut checked = Self { path: path.into(), body, status };
        checked.status = checked.verify().map_err(|source| checked.classify_error(source))?;
        Ok(checked)
    }

    fn verify(&self) -> io::Result<Status> {
        let mut status = self.status.clone();
        let mut has_state = false;
        self.for_each_item(|part, items| {
            for (key, value) in &items {
                match (part, key.as_ref()) {
                    (KV, _) => {
                        record::check(value)?;
                        status.keys += 1;
                    }
                    (META, STATE) => (has_state, status.saved) = (true, codec::decode(value)?),
                    (META, LEVEL) => _ = level::readable(codec::decode(value)?, level::NEWEST)?,
                    (META, TIME) => status.time = codec::decode(value)?,
                    _ => {}
                }
            }
            Ok(())
        })?;
        let none = || io::Error::new(io::ErrorKind::InvalidData, "the snapshot has no state record");
        has_state.then_some(status).ok_or_else(none)
    }

    /// Visits all items, by column family.
    pub(crate) fn for_each_item(
        &self,
        visit: impl FnMut(&'static str, Items) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(MAGIC.len() as u64))?;
        let chunks = BufReader::with_capacity(1 << 16, file.take(self.body - MAGIC.len() as u64));
        snapshot::each_item(chunks, visit)
    }

    /// Classifies a read error: another release's format, or corruption.
    pub(crate) fn classify_error(&self, source: io::Error) -> BackupError {
        let path = self.path.clone();
        match source.kind() {
            io::ErrorKind::Unsupported => BackupError::Version { path, source },
            _ => BackupError::Damaged { path, source },
        }
    }
}

/// Describes a file that lacks the magic string. `None` if it has it.
fn describe_foreign_file(file: &mut File) -> io::Result<Option<&'static str>> {
    let mut head = Vec::new();
    (&mut *file).take(64).read_to_end(&mut head)?;
    Ok(match head.as_slice() {
        [] => Some("an empty file"),
        head if head.starts_with(MAGIC) => None,
        head if bolt::is_bolt(head) => {
            Some("an etcd database (bbolt), which trireme takeover imports into a new cluster")
        }
        _ => Some("something else: give a file written by `etcdctl snapshot save`"),
    })
}

fn digest(file: &mut File, body: u64) -> io::Result<[u8; HASH_LEN as usize]> {
    file.rewind()?;
    let mut digest = Sha256::new();
    let mut block = vec![0; 1 << 16];
    let mut body = (&mut *file).take(body);
    loop {
        match body.read(&mut block)? {
            0 => return Ok(digest.finalize().into()),
            read => digest.update(&block[..read]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        mvcc::command::KeyValue,
        storage::schema::{LEASE, MEMBER},
    };
    use proptest::prelude::*;

    fn write(items: &[(&'static str, Items)]) -> tempfile::NamedTempFile {
        let mut framing = Framing::default();
        let chunks = snapshot::chunks_of(items).into_iter().map(|chunk| framing.chunk(&chunk).unwrap());
        let mut bytes = chunks.collect::<Vec<_>>().concat();
        bytes.extend(framing.end());
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        file
    }

    fn state() -> (&'static str, Items) {
        let saved = Saved { revision: 300, compacted: 7, ..Saved::default() };
        (META, vec![(Bytes::from_static(STATE), codec::encode(&saved).into())])
    }

    #[test]
    fn the_format_is_frozen() {
        let lease = (LEASE, vec![(Bytes::from_static(b"77777777"), Bytes::from_static(&[1, 5]))]);
        let bytes = std::fs::read(write(&[lease, state()]).path()).unwrap();
        let expect = concat!(
            "7472697265 6d6520736e617073686f74",
            "00000010 02000101 08 3737373737373737 02 0105",
            "00000015 02000301 05 7374617465 0a 02 00 00 0000 fb5802 0e 00",
            "00000003 02 01 02"
        );
        assert_eq!(hex::encode(&bytes[..68]), expect.replace(' ', ""));
        assert_eq!(bytes.len(), 512 + 32);
        assert_eq!(hex::encode(Sha256::digest(&bytes[..512])), hex::encode(&bytes[512..]));
    }

    fn parts() -> impl Strategy<Value = Vec<(&'static str, Items)>> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        let items = prop::collection::vec((bytes(), bytes()), 1..20);
        let part = (prop::sample::select(vec![KV, LEASE, MEMBER]), items);
        prop::collection::vec(part.prop_map(|(part, items)| (part, records(part, items))), 0..20)
    }

    /// Encodes the values as records if they belong to `KV`.
    fn records(part: &str, items: Items) -> Items {
        let record = |value| record::encode(&KeyValue { value, ..KeyValue::default() }).into();
        let item = |(key, value)| (key, if part == KV { record(value) } else { value });
        items.into_iter().map(item).collect()
    }

    #[test]
    fn records_of_an_unknown_version_are_rejected() {
        let old = (KV, vec![(Bytes::from_static(b"123456789012"), Bytes::from_static(&[1, 1, b'k']))]);
        let refused = SnapshotFile::open(write(&[old, state()]).path(), false).err().unwrap();
        assert!(format!("{refused:?}").contains("record version 1 is not known"), "{refused:?}");
    }

    #[test]
    fn a_higher_cluster_level_is_a_version_error() {
        let open = |level: u32| {
            let level = (META, vec![(Bytes::from_static(LEVEL), codec::encode(&level).into())]);
            SnapshotFile::open(write(&[level, state()]).path(), false).map(drop)
        };
        open(level::NEWEST).unwrap();
        assert!(matches!(open(level::NEWEST + 1), Err(BackupError::Version { .. })));
    }

    proptest! {
        /// A file reads back as written, and any flipped bit or truncation is refused.
        #[test]
        fn a_file_round_trips_and_a_damaged_one_is_rejected(
            mut parts in parts(), at in any::<prop::sample::Index>(), bit in 0..8, cut in any::<prop::sample::Index>()
        ) {
            parts.push(state());
            let file = write(&parts);
            let read = SnapshotFile::open(file.path(), false).unwrap();
            let mut found = Vec::new();
            read.for_each_item(|part, items| { found.push((part, items)); Ok(()) }).unwrap();
            prop_assert_eq!(&found, &parts);
            let keys = parts.iter().filter(|(part, _)| *part == KV).map(|(_, items)| items.len() as u64).sum::<u64>();
            prop_assert_eq!((read.status.keys, read.status.saved.revision), (keys, 300));
            let bytes = std::fs::read(file.path()).unwrap();
            let mut changed = bytes.clone();
            changed[at.index(bytes.len())] ^= 1u8 << bit;
            std::fs::write(file.path(), changed).unwrap();
            prop_assert!(SnapshotFile::open(file.path(), false).is_err());
            std::fs::write(file.path(), &bytes[..cut.index(bytes.len())]).unwrap();
            prop_assert!(SnapshotFile::open(file.path(), false).is_err());
        }
    }
}
