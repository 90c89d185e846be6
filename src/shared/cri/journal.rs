//! The journal of pulls and imports. A runtime records an image before its files are on the disk, so a power loss can
//! leave layers of empty files, which it never unpacks again.
//!
//! Invariants:
//! - From before a write until the sync after it, a record on the disk lists the parts of images that are safe.
//! - A record of an earlier boot causes the removal of all other parts, before the next write and before any pod starts.
//! - An image whose name the record lacks is not removed. It was loaded or built by hand, and may have no other copy.

mod containerd;
mod names;
mod parts;
mod record;
mod store;

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use tonic::{Result, Status, transport::Channel};

use self::{containerd::Refusals, record::Folder, store::Store};

/// The journal of a node, which the kubelet, the agent and the operator's commands share. Its methods block on
/// files, so they need a thread of their own.
pub struct Journal {
    store: Store,
    folder: PathBuf,
}

/// A pull or import in progress.
#[must_use]
pub struct Entry(File);

impl Journal {
    /// The journal of the runtime behind `channel`, in the kubelet's directory `root`.
    #[must_use]
    pub fn new(channel: Channel, root: &Path) -> Self {
        Self { store: Store(channel), folder: record::folder(root) }
    }

    /// Whether the journal in the kubelet's directory `root` has writes that may not be on the disk.
    #[must_use]
    pub fn is_open(root: &Path) -> bool {
        record::exists(&record::folder(root))
    }

    /// Removes what the pulls and imports of an earlier boot have written and not synced. Returns the names of the removed images.
    ///
    /// # Errors
    /// When the runtime or the disk fails; the next call then continues. Also, once, when the runtime refuses a removal.
    pub async fn recover(&self) -> Result<Vec<String>> {
        if !record::exists(&self.folder) {
            return Ok(Vec::new());
        }
        let folder = Folder::lock(&self.folder)?;
        let Some(record) = folder.read()?.filter(|record| !record.is_of_this_boot) else {
            return Ok(Vec::new());
        };
        let contents = self.store.contents().await?;
        // These pods were started without the journal, perhaps long ago, and their layers must stay.
        if self.store.has_running_pods().await? {
            return folder.clear().map(|()| Vec::new());
        }
        let mut refusals = Refusals::default();
        let removed = self.store.remove_unsafe(&contents, &record, &mut refusals).await?;
        folder.clear()?;
        if refusals.0.is_empty() {
            return Ok(removed);
        }
        let why = refusals.0.join("; ");
        Err(Status::data_loss(format!(
            "the runtime keeps images that a power loss may have damaged; remove them with its own tool: {why}"
        )))
    }

    /// Records that a pull or import of these images begins.
    ///
    /// # Errors
    /// When the runtime or the disk fails.
    pub async fn begin(&self, images: &[String]) -> Result<Entry> {
        self.recover().await?;
        let folder = Folder::lock(&self.folder)?;
        let (safe, mut written) = match folder.read()? {
            Some(record) => (record.safe, record.written),
            None => (self.store.contents().await?.keys(), names::Written::default()),
        };
        if written.add(images) || !record::exists(&self.folder) {
            folder.write(&safe, &written)?;
        }
        Ok(Entry(folder.add_writer()?))
    }

    /// Ends a pull or import, also one that has failed, and returns when its files are on the disk.
    ///
    /// # Errors
    /// When the runtime or the disk fails.
    pub async fn commit(&self, Entry(writer): Entry) -> Result<()> {
        writer.unlock()?;
        self.sync().await
    }

    /// Syncs all that was written so far, also by a process that was killed. Closes the journal unless a write goes on.
    ///
    /// # Errors
    /// When the runtime or the disk fails.
    pub async fn sync(&self) -> Result<()> {
        self.recover().await?;
        let Some(before) = Folder::lock(&self.folder)?.read()? else { return Ok(()) };
        let mut safe = self.store.contents().await?.keys();
        // The lock is free meanwhile, because a sync can be slow and must not delay the next pull.
        if !safe.is_subset(&before.safe) {
            self.store.sync().await?;
        }
        let folder = Folder::lock(&self.folder)?;
        let Some(record) = folder.read()? else { return Ok(()) };
        safe.extend(record.safe);
        // The writers are checked first: one that ends after the list may have written more.
        let has_writers = folder.has_writers()?;
        let present = self.store.contents().await?.keys();
        if has_writers || !present.is_subset(&safe) {
            folder.write(&(&safe & &present), &record.written)
        } else {
            folder.clear()
        }
    }
}
