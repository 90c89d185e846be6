//! Keeps the values that a command reads from a store on disk, so that its memory does not grow with their size.
//!
//! Invariants:
//! - The file has no name, and its key is only in memory, so no Secret reaches the disk as plain text.
//! - It takes space only for the values that are in use, and leaves the disk's reserve.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use bytes::Bytes;
use host_base::{Error, Result};
use nix::fcntl::{FallocateFlags, fallocate};

use crate::folder::Disk;

/// The length up to which a value stays in memory.
const SMALL_BYTES: usize = 1024;
/// Each value has blocks of its own, because a file system frees only whole ones.
const BLOCK_BYTES: u64 = 4096;

/// A temporary file. It is deleted with the last of its values.
#[derive(Clone, Debug)]
pub struct Spool(Arc<SpoolFile>);

#[derive(Debug)]
struct SpoolFile {
    folder: PathBuf,
    file: File,
    key: LessSafeKey,
    end: AtomicU64,
    /// The message of the first error.
    failure: OnceLock<String>,
}

/// A value. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Spooled(Place);

#[derive(Clone, Debug)]
enum Place {
    Memory(Bytes),
    File(Arc<Extent>),
}

#[derive(Debug)]
struct Extent {
    spool: Spool,
    start: u64,
    length: usize,
}

impl Drop for Extent {
    fn drop(&mut self) {
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        // On a file system without holes, the space is freed with the file.
        let _ =
            fallocate(&self.spool.0.file, flags, self.start.cast_signed(), blocks(self.length).cast_signed());
    }
}

/// The bytes of the blocks that hold `length` bytes.
fn blocks(length: usize) -> u64 {
    (length as u64).next_multiple_of(BLOCK_BYTES)
}

/// Fails unless the disk of `folder` keeps its reserve after `bytes` more were written.
pub fn check_space(folder: &Path, bytes: u64) -> io::Result<()> {
    let disk = Disk::of(folder);
    if disk.can_spare(bytes) {
        return Ok(());
    }
    let message = format!("less than {} MiB would stay free: free some space", disk.reserve() >> 20);
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

impl Spool {
    /// Creates the file on the disk of `folder`.
    pub fn new(folder: &Path) -> Result<Self> {
        let create = || {
            let mut key = [0; 32];
            aws_lc_rs::rand::fill(&mut key).map_err(io::Error::other)?;
            let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).map_err(io::Error::other)?);
            let file = tempfile::tempfile_in(folder)?;
            Ok(SpoolFile { folder: folder.into(), file, key, end: 0.into(), failure: OnceLock::new() })
        };
        Ok(Self(Arc::new(create().map_err(Error::file("create a temporary file in", folder))?)))
    }

    /// Adds a copy of a value.
    pub fn add(&self, value: &[u8]) -> Result<Spooled> {
        if value.len() <= SMALL_BYTES {
            return Ok(Bytes::copy_from_slice(value).into());
        }
        let length = value.len() + AES_256_GCM.tag_len();
        let start = self.0.end.fetch_add(blocks(length), Ordering::Relaxed);
        let mut sealed = value.to_vec();
        let done = self.0.key.seal_in_place_append_tag(nonce(start), Aad::empty(), &mut sealed);
        done.map_err(io::Error::other)
            .and_then(|()| check_space(&self.0.folder, blocks(length)))
            .and_then(|()| self.0.file.write_all_at(&sealed, start))
            .map_err(self.failure("write a temporary file in"))?;
        Ok(Spooled(Place::File(Arc::new(Extent { spool: self.clone(), start, length }))))
    }

    /// Fails if any write or read has failed. For callers that cannot stop at the error itself.
    pub fn check(&self) -> Result<()> {
        self.0.failure.get().map_or(Ok(()), |message| Err(Error::Refused(message.clone())))
    }

    fn read(&self, start: u64, length: usize) -> io::Result<Bytes> {
        let mut value = vec![0; length];
        self.0.file.read_exact_at(&mut value, start)?;
        let opened = self.0.key.open_in_place(nonce(start), Aad::empty(), &mut value);
        let length = opened.map_err(|_| io::Error::other("the disk has returned other data"))?.len();
        value.truncate(length);
        Ok(value.into())
    }

    fn failure(&self, action: &'static str) -> impl FnOnce(io::Error) -> Error {
        move |source| {
            let error = Error::file(action, &self.0.folder)(source);
            self.0.failure.get_or_init(|| error.with_cause());
            error
        }
    }
}

/// No two values begin at the same offset.
fn nonce(offset: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..8].copy_from_slice(&offset.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

impl Spooled {
    pub fn read(&self) -> Result<Bytes> {
        match &self.0 {
            Place::Memory(value) => Ok(value.clone()),
            Place::File(extent) => {
                let Extent { spool, start, length } = &**extent;
                spool.read(*start, *length).map_err(spool.failure("read a temporary file in"))
            }
        }
    }
}

/// A value that stays in memory.
impl From<Bytes> for Spooled {
    fn from(value: Bytes) -> Self {
        Self(Place::Memory(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_come_back_and_leave_neither_text_nor_a_name_nor_used_blocks() {
        let folder = tempfile::tempdir().unwrap();
        let spool = Spool::new(folder.path()).unwrap();
        let values = [0, 1, SMALL_BYTES, SMALL_BYTES + 1, 2 << 20].map(|length| vec![b'x'; length]);
        let spooled = values.each_ref().map(|value| spool.add(value).unwrap());
        assert!(spooled.iter().zip(&values).all(|(spooled, value)| spooled.read().unwrap() == *value));
        let written = io::read_to_string(&spool.0.file).unwrap_err();
        assert_eq!(written.kind(), io::ErrorKind::InvalidData, "the file is no text");
        let used = || std::os::unix::fs::MetadataExt::blocks(&spool.0.file.metadata().unwrap()) * 512;
        assert!(used() > 2 << 20);
        drop(spooled);
        assert!(used() <= BLOCK_BYTES);
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
        spool.check().unwrap();
    }

    #[test]
    fn a_failed_read_is_remembered() {
        let folder = tempfile::tempdir().unwrap();
        let spool = Spool::new(folder.path()).unwrap();
        let value = spool.add(&[0; 2 * SMALL_BYTES]).unwrap();
        spool.0.file.write_all_at(b"damage", 0).unwrap();
        assert!(value.read().is_err());
        assert!(spool.check().unwrap_err().to_string().contains("the disk has returned other data"));
    }
}
