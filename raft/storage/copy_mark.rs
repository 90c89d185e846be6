//! The file `unconfirmed`: the state comes from a peer's snapshot, and no comparison has confirmed it yet.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};
use tokio::sync::watch;

pub(crate) struct CopyMark {
    path: PathBuf,
    changes: watch::Sender<()>,
}

impl CopyMark {
    pub(crate) fn new(folder: &Path) -> Self {
        Self { path: folder.join("unconfirmed"), changes: watch::Sender::new(()) }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.path.exists()
    }

    pub(crate) fn set(&self) -> io::Result<()> {
        self.changes.send_replace(());
        File::create(&self.path)?.sync_all()
    }

    /// Notifies of each [`CopyMark::set`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Removes the mark, unless it was set again after the subscription `since` began.
    pub(crate) fn confirm(&self, since: &watch::Receiver<()>) {
        if !since.borrow().has_changed() {
            // After a failure, the next comparison removes it.
            let _ = fs::remove_file(&self.path);
        }
    }
}
