//! A host's memory of the newest history of its cluster, so that it does not obey masters that a recovery has given up.
//!
//! An API server names the start of its history in a header, and refuses a request that names a later one
//! (`apiserver/chain/history.rs`). A cluster that was never recovered or restored has no such header.
//!
//! Invariant: a newer history is on the disk before a component gets a response from it, unless the disk fails.

use http::{HeaderMap, HeaderName};
use parking_lot::Mutex;
use serve::file::{self, Durability};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};
use tokio_util::sync::CancellationToken;

pub(crate) const HEADER: HeaderName = HeaderName::from_static("trireme-history");

static OF_PROCESS: OnceLock<Arc<Memory>> = OnceLock::new();

/// Makes this process's later clients keep the newest history in `file`, and refuse older ones.
pub fn remember_history(file: &Path) {
    OF_PROCESS.get_or_init(|| Memory::new(file));
}

/// The start of the newest history that this process has seen, in milliseconds; 0 if it knows none.
#[must_use]
pub fn history_start() -> u64 {
    OF_PROCESS.get().map_or(0, |memory| memory.newest.lock().0)
}

pub(crate) struct Memory {
    file: PathBuf,
    /// The start of the newest history, and the signal for its replacement.
    newest: Mutex<(u64, CancellationToken)>,
}

impl Memory {
    pub(crate) fn of_process() -> Option<Arc<Self>> {
        OF_PROCESS.get().cloned()
    }

    pub(crate) fn new(file: &Path) -> Arc<Self> {
        Arc::new(Self { file: file.into(), newest: Mutex::new((read(file), CancellationToken::new())) })
    }

    /// Names the newest history in a request, and returns it.
    pub(crate) fn claim(&self, request: &mut HeaderMap) -> u64 {
        let newest = self.newest.lock().0;
        if newest > 0 {
            request.insert(HEADER, newest.into());
        }
        newest
    }

    /// Learns from the response to a request that has `claimed` a history. Returns the signal that its own is outdated.
    /// An API server of release 1.0.0 names none, and is believed.
    pub(crate) fn learn(&self, claimed: u64, response: &HeaderMap) -> CancellationToken {
        let served = named(response).unwrap_or(claimed);
        let mut newest = self.newest.lock();
        if served > newest.0 {
            if let Err(error) = self.save(served) {
                tracing::error!(file = %self.file.display(), %error, "cannot record the cluster's newest history");
            }
            std::mem::replace(&mut *newest, (served, CancellationToken::new())).1.cancel();
        }
        let outdated = newest.1.child_token();
        // The body of a refusal says what to do.
        if (claimed..newest.0).contains(&served) {
            outdated.cancel();
        }
        outdated
    }

    /// A master's kubelet and its control plane are two processes with one file.
    fn save(&self, start: u64) -> io::Result<()> {
        if read(&self.file) >= start {
            return file::sync(&self.file);
        }
        fs::create_dir_all(file::folder(&self.file))?;
        let temporary = self.file.with_added_extension(std::process::id().to_string());
        file::replace(&self.file, &temporary, 0o644, Durability::Synced, |new| {
            io::Write::write_all(new, start.to_string().as_bytes())
        })
    }
}

/// Whether a response is of an older history than this process knows.
pub(crate) fn is_older(response: &HeaderMap) -> bool {
    OF_PROCESS.get().zip(named(response)).is_some_and(|(memory, served)| served < memory.newest.lock().0)
}

fn named(headers: &HeaderMap) -> Option<u64> {
    headers.get(HEADER)?.to_str().ok()?.parse().ok()
}

fn read(file: &Path) -> u64 {
    fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}
