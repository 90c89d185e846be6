//! The folders of the `trireme.io/local` provisioner's volumes, below the kubelet's root directory.
//!
//! Invariants:
//! - A folder is removed only while nothing uses it, and cannot be mounted once its removal has begun.
//! - While the disk of the volumes is not mounted, no folder is used, created or reported as removed.
//! - A removed folder may wait in the `trash`. It is taken back if a volume of its name is needed again.
//! - A pod's use is recorded by `links` in its directory, so it survives a kubelet restart.
//!
//! `admission` gives folders to pods, and `lifecycle` relabels, removes and tidies them.

pub(super) mod admission;
pub(crate) mod copy;
pub(crate) mod image;
pub(crate) mod inventory;
pub(crate) mod labels;
pub(crate) mod lifecycle;
mod locked;
pub(crate) mod peers;
mod records;
pub(crate) mod space;
mod target;
pub(crate) mod transfer;
mod trash;

use std::{
    fs,
    path::{Path, PathBuf},
};

use meta::rules::local_volume::{IMAGE_DATA, Kind, is_name};
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use self::{image::Image, trash::Trash};
use crate::{Error, disk, error::Result, links};

/// The parent of all folders, below the root directory.
const FOLDER: &str = "local-volumes";
/// Subdirectories for folders that are being created or removed. Neither is a valid name of a folder.
const CREATING_DIR: &str = ".new";
const REMOVING_DIR: &str = ".removed";

/// The folders that have a [`Hold`]. The lock also serializes renaming a folder, labelling it and admitting a pod.
static HELD: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
static HOLD_ENDED: Condvar = Condvar::new();
/// Notified when a folder was completed or relabelled, because a waiting pod can usually start soon after that.
pub static CHANGED: Notify = Notify::const_new();

/// The kubelet's own use of a folder, which is neither unmounted nor removed until this is dropped.
struct Hold(PathBuf);

impl Hold {
    /// Holds an existing folder, and mounts its image.
    fn open(root: &Path, name: &str) -> Result<Self> {
        let (mut held, folder) = (HELD.lock(), folder(root, name));
        match Kind::of(name) {
            // A restore of the cluster can bring back the object of a deleted snapshot.
            Kind::Snapshot => take_back(root, name)?,
            Kind::Image | Kind::Directory => check(root, name)?,
        }
        held.push(folder.clone());
        // A mount that hangs must not block the other volumes.
        drop(held);
        let hold = Self(folder);
        if Kind::of(name) == Kind::Image {
            Image(&hold.0).mount()?;
        }
        Ok(hold)
    }

    /// Holds a folder that is to be created; `None` if it exists, or was taken out of the trash.
    fn create(root: &Path, name: &str) -> Result<Option<Self>> {
        let mut held = HELD.lock();
        match take_back(root, name) {
            Err(Error::Missing(_)) => Self::exclusive(&mut held, root, name).map(Some),
            checked => checked.map(|()| None),
        }
    }

    /// Holds a folder that has no other hold, for work on its incomplete copy.
    fn exclusive(held: &mut Vec<PathBuf>, root: &Path, name: &str) -> Result<Self> {
        let folder = folder(root, name);
        if held.contains(&folder) {
            return Err(Error::Volume(format!("local volume {name} is still being created")));
        }
        held.push(folder.clone());
        Ok(Self(folder))
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut held = HELD.lock();
        if let Some(index) = held.iter().position(|folder| *folder == self.0) {
            held.swap_remove(index);
        }
        HOLD_ENDED.notify_all();
    }
}

/// The folder with this name.
pub fn folder(root: &Path, name: &str) -> PathBuf {
    root.join(FOLDER).join(name)
}

/// The directory that pods get of a folder.
fn data(folder: &Path) -> PathBuf {
    if kind(folder) == Kind::Image { folder.join(IMAGE_DATA) } else { folder.to_owned() }
}

fn kind(folder: &Path) -> Kind {
    Kind::of(&folder.to_string_lossy())
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The entries of a directory that have this type and the name of a folder. Unlike [`entries`], this hides no error.
fn names(directory: &Path, has_type: fn(&fs::FileType) -> bool) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in links::list(directory).map_err(Error::file("read", directory))? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if is_name(&name) && has_type(&entry.file_type().map_err(Error::file("read", directory))?) {
            names.push(name);
        }
    }
    Ok(names)
}

pub(super) fn check_disk(root: &Path) -> Result<()> {
    disk::check_local(root, &root.join(FOLDER))
}

/// Records on which disk the volumes are, if there are any and their disk is mounted.
pub fn record_disk(root: &Path) {
    let all = root.join(FOLDER);
    if all.exists()
        && disk::check_local(root, &all).is_ok()
        && let Err(error) = disk::record(root, &all)
    {
        tracing::warn!(%error, "cannot record the disk of the local volumes");
    }
}

/// Checks that a folder exists.
///
/// # Errors
/// [`Error::DiskMissing`] if its disk is not mounted, and [`Error::Missing`] if only the folder is missing.
pub fn check(root: &Path, name: &str) -> Result<()> {
    check_disk(root)?;
    let folder = folder(root, name);
    if folder.try_exists().map_err(Error::file("read", &folder))? {
        return Ok(());
    }
    let folder = folder.display();
    let advice = match Kind::of(name) {
        Kind::Directory => {
            format!("To start with an empty volume instead, run on the node: mkdir -p -m 777 {folder}")
        }
        Kind::Image => "To get it from a backup, run on a master: trireme volume restore".into(),
        Kind::Snapshot => "A snapshot has no backup".into(),
    };
    Err(Error::Missing(format!(
        "local volume {name} is missing: {folder} does not exist on the node. Mount its disk, or copy its data there. {advice}"
    )))
}

/// Whether the trash has a folder.
pub(crate) fn is_in_trash(root: &Path, name: &str) -> bool {
    Trash::of(&root.join(FOLDER)).find(name).is_some()
}

/// As [`check`], but takes a missing folder out of the trash first.
pub(crate) fn restore(root: &Path, name: &str) -> Result<()> {
    let _turn = HELD.lock();
    take_back(root, name)
}

fn take_back(root: &Path, name: &str) -> Result<()> {
    let (checked, all) = (check(root, name), root.join(FOLDER));
    let is_missing = matches!(checked, Err(Error::Missing(_)));
    let Some(kept) = is_missing.then(|| Trash::of(&all).find(name)).flatten() else { return checked };
    let moved = locked::rename(&kept, &all.join(name)).and_then(|()| fs::File::open(&all)?.sync_all());
    moved.map_err(Error::file("take back", &kept))?;
    tracing::info!(volume = name, "took a deleted local volume back");
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;
