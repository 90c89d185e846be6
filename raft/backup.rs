//! The offline tools: inspect a snapshot file, and restore a snapshot or an archive into a new data
//! directory.
//!
//! Invariants: they contact no member and change no existing data directory; a failed command leaves no
//! files. `file.rs` has the snapshot format, `plan.rs` selects archive files, `replay.rs` applies them, and
//! `target.rs` creates the directory. `import.rs` reads etcd's snapshots.

mod bolt;
pub(crate) mod error;
pub(crate) mod file;
mod flags;
pub mod history;
mod import;
mod plan;
mod replay;
mod report;
mod restore;
mod target;

pub use error::BackupError;
pub use flags::{ArchiveFlags, NewMember, RestoreFlags, Snapshot, StatusFlags, Tool, WriteOut};
pub use import::{EtcdKey, EtcdSnapshot, EtcdSnapshotError};

use file::SnapshotFile;
use platform::threads;
use tokio_util::sync::CancellationToken;

/// Runs a tool and returns the text to print.
pub async fn perform(tool: Tool, stop: CancellationToken) -> Result<String, BackupError> {
    let work = threads::blocking(move || match tool {
        Tool::Snapshot(Snapshot::Status(flags)) => {
            let file = SnapshotFile::open(&flags.file, false)?;
            Ok(report::status(&file.status, flags.write_out))
        }
        Tool::Snapshot(Snapshot::Restore(flags)) => restore::snapshot(*flags, &stop),
        Tool::Restore(flags) => restore::archive(*flags, &stop),
    });
    work.await.map_err(|_| BackupError::Interrupted)?
}
