//! The identity file, which ties a data directory to one member, and the handling of damaged directories.
//!
//! Invariants:
//! - The identity file has a checksum and is synced before any other data.
//! - Damaged data is renamed, not deleted; only the newest damaged copy is kept.
//!
//! `run.rs` and `consensus/rejoin.rs` decide whether a member may use a directory.

use crate::{
    level::{self, Levels},
    storage::codec,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

/// Bytes of the checksum at the end.
const CHECKSUM_LEN: usize = 8;

/// The member that a data directory belongs to. URLs are not included, because they may change.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Identity {
    /// The cluster ID.
    pub(crate) cluster: u64,
    /// The member ID.
    pub(crate) id: u64,
    /// A random number chosen when the directory was created.
    pub(crate) instance: u64,
    /// Hash of `--initial-cluster-token`.
    pub(crate) token: u64,
    /// The directory was restored from a backup.
    pub(crate) restored: bool,
}

impl Identity {
    pub(crate) fn new(cluster: u64, id: u64, token: u64) -> Self {
        Self { cluster, id, instance: rand::random(), token, restored: false }
    }
}

/// The subdirectory with the member's persistent data.
pub(crate) fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join("member")
}

/// The cluster level of a member's folder. `Unsupported` if a newer build wrote it, in which case its
/// databases must not be opened.
fn format(folder: &Path) -> io::Result<u32> {
    let text = match fs::read_to_string(folder.join("format")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(level::FIRST),
        read => read?,
    };
    let unknown = |_| io::Error::new(io::ErrorKind::Unsupported, format!("format {text:?} is not known"));
    level::readable(text.trim().parse().map_err(unknown)?, level::NEWEST)
}

/// Records cluster level `level` in the member's folder. Call this before writing any data at that level.
/// Fails with `Unsupported` if the member does not support `level` or the level already recorded.
pub(crate) fn record_level(folder: &Path, levels: &Levels, level: u32) -> io::Result<()> {
    let format = format(folder)?;
    level::readable(level.max(format), levels.supported)?;
    if level > format {
        replace(folder, "format", format!("{level}\n").as_bytes())?;
        tracing::info!(level, "raised the cluster level");
    }
    levels.raise(level);
    Ok(())
}

/// Reads the identity file, if there is one. `InvalidData` if it is damaged.
pub(crate) fn read(folder: &Path) -> io::Result<Option<Identity>> {
    format(folder)?;
    match fs::read(folder.join("identity")) {
        Ok(bytes) => checked(&bytes).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes the identity file, creating the folder if needed.
pub(crate) fn write(folder: &Path, identity: &Identity) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    replace(folder, "identity", &with_checksum(codec::encode(identity)))?;
    sync_parent(folder)
}

/// Writes a file atomically and durably.
pub(crate) fn replace(folder: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    serve::file::write(&folder.join(name), bytes, 0o666, serve::file::Durability::Synced)
}

/// Appends a checksum to a record.
pub(crate) fn with_checksum(mut record: Vec<u8>) -> Vec<u8> {
    let check = Sha256::digest(&record);
    record.extend_from_slice(&check[..CHECKSUM_LEN]);
    record
}

/// Verifies and decodes a record. If the checksum matches but decoding fails, another version wrote it.
pub(crate) fn checked<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "a record's checksum does not match");
    let (record, check) = bytes.split_last_chunk::<CHECKSUM_LEN>().ok_or_else(damaged)?;
    if Sha256::digest(record)[..CHECKSUM_LEN] != *check {
        return Err(damaged());
    }
    codec::decode(record).map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error))
}

/// Renames a member's folder to `member.lost-TIME` and returns the new path. Deletes older such folders.
pub(crate) fn quarantine(folder: &Path) -> io::Result<Option<PathBuf>> {
    let Some(parent) = folder.parent().filter(|_| folder.exists()) else { return Ok(None) };
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("member.lost-") {
            fs::remove_dir_all(entry.path())?;
        }
    }
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let quarantined = parent.join(format!("member.lost-{seconds}"));
    fs::rename(folder, &quarantined)?;
    sync_parent(folder)?;
    Ok(Some(quarantined))
}

/// Renames a damaged database, if it exists, to `NAME.lost`. Deletes an older such folder.
pub(crate) fn set_aside(database: &Path) -> io::Result<()> {
    if database.exists() {
        remove_folder(&database.with_extension("lost"))?;
        fs::rename(database, database.with_extension("lost"))?;
    }
    sync_parent(database)
}

/// Deletes a folder, if it exists.
pub(crate) fn remove_folder(folder: &Path) -> io::Result<()> {
    if folder.exists() { fs::remove_dir_all(folder) } else { Ok(()) }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_is_noticed() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read(folder.path()).unwrap(), None);
        let identity = Identity::new(7, 8, 9);
        write(folder.path(), &identity).unwrap();
        assert_eq!(read(folder.path()).unwrap(), Some(identity));
        let file = folder.path().join("identity");
        let bytes = fs::read(&file).unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&file, flipped).unwrap();
            assert_eq!(read(folder.path()).unwrap_err().kind(), io::ErrorKind::InvalidData, "{bit}");
        }
        fs::write(&file, &bytes[..3]).unwrap();
        assert_eq!(read(folder.path()).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn another_format_version_is_unsupported_not_corrupt() {
        let folder = tempfile::tempdir().unwrap();
        // The format before December 2026 had two more numbers after the first three.
        let old = codec::encode(&(1_u64, 2_u64, 3_u64, 4_u64, u64::MAX));
        fs::write(folder.path().join("identity"), with_checksum(old)).unwrap();
        assert_eq!(read(folder.path()).unwrap_err().kind(), io::ErrorKind::Unsupported);
    }

    #[test]
    fn a_newer_format_is_always_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let kind = |format: &str| {
            fs::write(folder.path().join("format"), format).unwrap();
            read(folder.path()).map_err(|error| error.kind())
        };
        assert_eq!(kind("2\n"), Ok(None));
        assert_eq!(kind(&format!("{}\n", level::NEWEST + 1)), Err(io::ErrorKind::Unsupported));
        assert_eq!(kind("3.1"), Err(io::ErrorKind::Unsupported));
    }

    #[test]
    fn only_the_newest_quarantined_copy_is_kept() {
        let data = tempfile::tempdir().unwrap();
        let member = folder(data.path());
        assert_eq!(quarantine(&member).unwrap(), None);
        fs::create_dir_all(data.path().join("member.lost-1/log")).unwrap();
        write(&member, &Identity::new(1, 2, 3)).unwrap();
        let quarantined = quarantine(&member).unwrap().unwrap();
        assert_eq!(read(&quarantined).unwrap().unwrap().id, 2);
        assert_eq!(fs::read_dir(data.path()).unwrap().count(), 1);
    }
}
