//! Decides whether a pod may use a folder, and records that it does.
//!
//! Invariants:
//! - The label is checked and the link is made under one lock, so a closed folder gains no users.
//! - A pod keeps the folder that it has, and never gets another one of the same volume.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use volume_model::disk::Label;

use super::{
    FOLDER, HELD, Hold, check_disk, data, folder,
    labels::{self, Stored},
    record_disk,
    space::Space,
    take_back,
    target::{Size, Target},
};
use crate::{Error, error::Result, links};

/// A pod's request for a folder.
pub struct Request {
    /// The name of the folder.
    pub name: String,
    /// The link that records the use.
    pub link: PathBuf,
    /// The links of all the pod's volumes with this claim.
    pub claim_links: Vec<PathBuf>,
    /// The label for a folder that has none. It names the pod's PersistentVolume.
    pub label: Label,
    /// The size of a new image.
    pub bytes: u64,
    /// Whether a missing folder is created.
    pub is_new: bool,
    /// Whether the PersistentVolume has the annotation `FILL`.
    pub is_filling: bool,
    /// Whether no master has looked for a newer copy since the store was set back, and the pod does not run on this one.
    pub is_unchecked: bool,
}

impl Request {
    /// Makes the pod a user of the folder, and returns the directory with its files.
    pub fn acquire(&self, space: &Space, abandoned: &AtomicBool) -> Result<PathBuf> {
        let was_user = self.link_if_admitted(&space.root, abandoned)?;
        let opened = self.open(space);
        if opened.is_err() && !was_user {
            // The pod has not seen these data, so it may still get another folder.
            let _ = fs::remove_file(&self.link);
        }
        opened
    }

    /// Returns whether the pod was a user before.
    fn link_if_admitted(&self, root: &Path, abandoned: &AtomicBool) -> Result<bool> {
        let _turn = HELD.lock();
        check_disk(root)?;
        if self.is_unchecked {
            return Err(Error::Busy(
                "the cluster was restored or recovered, and a master has yet to confirm that no node has a newer copy of \
                 the volume: the events of its claim name the nodes that it waits for"
                    .into(),
            ));
        }
        let was_user = self.is_user()?;
        if !was_user {
            self.admit(root)?;
        }
        if !self.is_new {
            take_back(root, &self.name)?;
        }
        let folder = folder(root, &self.name);
        let failed = Error::file("record the use of", &folder);
        // The pod may have been deleted during the wait for the lock.
        if abandoned.load(Ordering::Relaxed) {
            return Err(failed(io::ErrorKind::Interrupted.into()));
        }
        links::set(&self.link, &data(&folder)).map_err(failed)?;
        Ok(was_user)
    }

    /// Whether the pod uses the folder. Fails if it uses another one.
    fn is_user(&self) -> Result<bool> {
        // The root directory may have had another name when the link was made.
        let own = data(&Path::new(FOLDER).join(&self.name));
        let mut is_user = false;
        for link in &self.claim_links {
            let Some(used) = links::target(link).map_err(Error::file("read", link))? else { continue };
            if !used.ends_with(&own) {
                return Err(Error::Volume(
                    "the volume was switched to another copy after this pod had mounted it: delete the pod"
                        .into(),
                ));
            }
            is_user = true;
        }
        Ok(is_user)
    }

    fn admit(&self, root: &Path) -> Result<()> {
        if self.is_filling {
            return Err(Error::Busy(
                "the volume is being restored, copied or moved: the events of its claim have the progress"
                    .into(),
            ));
        }
        match labels::load(root, &self.name)? {
            Stored::Missing => Ok(()),
            Stored::Valid(label) => label.admit(&self.label.volume).map_err(Error::Busy),
            Stored::Damaged => Err(Error::Busy(format!(
                "the label of this copy of the volume is damaged. If no master replaces it, and the copy is the \
                 current one, run on the node: rm {}",
                labels::path(root, &self.name).display()
            ))),
        }
    }

    fn open(&self, space: &Space) -> Result<PathBuf> {
        let size = Size { bytes: self.bytes, may_grow: false };
        if self.is_new
            && let Some(target) = Target::begin(space, &self.name, size, Some(self.label.clone()))?
        {
            target.commit()?;
        }
        let hold = Hold::open(&space.root, &self.name)?;
        // A full disk must not keep a pod from its data.
        if let Err(error) = self.add_missing_label(&space.root) {
            tracing::warn!(error = error.chain(), "a local volume stays without a label");
        }
        record_disk(&space.root);
        Ok(data(&hold.0))
    }

    fn add_missing_label(&self, root: &Path) -> Result<()> {
        let _turn = HELD.lock();
        match labels::load(root, &self.name)? {
            Stored::Missing => labels::write(root, &self.name, &self.label),
            Stored::Damaged | Stored::Valid(_) => Ok(()),
        }
    }
}
