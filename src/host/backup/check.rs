//! Loads a backup, or replays an archive, into a temporary store with the code that a restore runs.

use std::{
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};

use host_base::{Error, Result, os::files, waiting::retry_blocking};
use jiff::Timestamp;
use raft::backup::{
    ArchiveFlags, BackupError, NewMember, RestoreFlags, Snapshot, Tool,
    history::{self, Moment},
};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::{
    file,
    folder::{Disk, temp_dir_beside},
};

/// How long the archive may take to reach a backup's moment. The store pauses for 5 s after a failure.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(8);
/// The space that an empty store allocates.
const STORE_BYTES: u64 = 256 << 20;
/// The space that a restore leaves to a running store.
const MARGIN_BYTES: u64 = 64 << 20;

/// Why a check has failed.
#[derive(Debug)]
pub(super) enum Fault {
    /// The data cannot be restored.
    Damaged(Error),
    /// The check could not be made, for example for lack of space.
    Hindered(Error),
}

impl From<Fault> for Error {
    fn from(fault: Fault) -> Self {
        let (Fault::Damaged(error) | Fault::Hindered(error)) = fault;
        error
    }
}

pub(super) type Outcome<T = ()> = std::result::Result<T, Fault>;

/// Creates a directory for checking a backup of `size` bytes, beside the first of `places` that has enough space.
pub(super) fn scratch(places: &[&Path], size: u64) -> Result<TempDir> {
    let needed = size.saturating_mul(3).saturating_add(STORE_BYTES);
    let place = places.iter().find(|place| Disk::of(place).can_spare(needed)).ok_or_else(|| {
        Error::Refused(format!(
            "neither the backups' nor the store's file system has {} MB to spare",
            needed >> 20
        ))
    })?;
    temp_dir_beside(place)
}

/// Fails unless the file system of `path` can take `bytes` more. A store may be running on it.
pub fn require_space(path: &Path, bytes: u64) -> Result<()> {
    let (needed, free) = (bytes.saturating_add(MARGIN_BYTES), Disk::of(path).free);
    if free >= needed {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "the store's file system has {} MB free, and reading the backup needs {} MB: free some space there",
        free >> 20,
        needed.div_ceil(1 << 20)
    )))
}

/// Unpacks a backup, and loads its snapshot.
pub(super) fn backup(path: &Path, scratch: &Path) -> Outcome {
    let copy = scratch.join("store.db");
    file::unpack(path, Some(&copy)).map_err(|error| match error {
        Error::Refused(_) => Fault::Damaged(error),
        error => Fault::Hindered(error),
    })?;
    snapshot(&copy, scratch)?;
    files::remove(&copy).map_err(Fault::Hindered)
}

pub(super) fn snapshot(file: &Path, scratch: &Path) -> Outcome {
    load(scratch, |member| {
        let flags = RestoreFlags { file: file.into(), skip_hash_check: false, member };
        Tool::Snapshot(Snapshot::Restore(Box::new(flags)))
    })
}

/// Replays a member's archive folder; `None` means to its end.
pub(super) fn replay(folder: &Path, time: Option<Timestamp>, scratch: &Path) -> Outcome {
    let once = || {
        load(scratch, |member| {
            Tool::Restore(Box::new(ArchiveFlags {
                archive: folder.into(),
                to_revision: None,
                to_time: time,
                member,
            }))
        })
    };
    // A running store may rename or remove a file during the first attempt.
    once().or_else(|_| once())
}

/// Waits until a member's archive folder has reached `time`, and replays it.
pub(super) fn archive(folder: &Path, time: Timestamp, scratch: &Path) -> Outcome {
    let view = view(folder, scratch).map_err(Fault::Hindered)?;
    let look = || match history::locate(&[&view], None) {
        Ok(Moment { time: end, .. }) if end >= time => Ok(end),
        Ok(Moment { time: end, .. }) => Err(format!("it ends at {end:.0}")),
        Err(error) => Err(error.to_string()),
    };
    let end = retry_blocking(ARCHIVE_TIMEOUT, Duration::from_millis(200), look);
    replay(folder, Some(end.map_err(|why| Fault::Hindered(Error::Refused(why)))?), scratch)
}

/// Creates an archive directory in `scratch` whose only member folder is a link to `folder`.
pub(super) fn view(folder: &Path, scratch: &Path) -> Result<PathBuf> {
    let view = scratch.join("view");
    let linked =
        fs::create_dir_all(view.join("store")).and_then(|()| symlink(folder, view.join("store/member")));
    linked.map(|()| view).map_err(Error::file("write in", scratch))
}

fn load(scratch: &Path, tool: impl FnOnce(NewMember) -> Tool) -> Outcome {
    let target = scratch.join("loaded");
    let work = raft::backup::perform(tool(NewMember::alone(target.clone())), CancellationToken::new());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime =
        runtime.map_err(|error| Fault::Hindered(Error::file("load a store into", &target)(error)))?;
    runtime.block_on(work).map_err(classify)?;
    files::remove(&target).map_err(Fault::Hindered)
}

fn classify(error: BackupError) -> Fault {
    let cause = std::error::Error::source(&error).map(|cause| format!(" ({cause})")).unwrap_or_default();
    let is_full = |source: &io::Error| source.kind() == io::ErrorKind::StorageFull;
    let refused = Error::Refused(format!("{error}{cause}"));
    match error {
        BackupError::Damaged { source, .. } | BackupError::DamagedArchive { source, .. }
            if is_full(&source) =>
        {
            Fault::Hindered(Error::Refused(
                "there is no space for loading the data: free some beside the store".into(),
            ))
        }
        BackupError::Read { .. }
        | BackupError::Write { .. }
        | BackupError::Version { .. }
        | BackupError::Interrupted => Fault::Hindered(refused),
        _ => Fault::Damaged(refused),
    }
}
