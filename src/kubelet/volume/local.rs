//! The folders of the `trireme.io/local` provisioner's volumes, below the kubelet's root directory.
//!
//! Invariants:
//! - A folder is removed only while nothing uses it, and cannot be mounted once its removal has begun.
//! - While the disk of the volumes is not mounted, no folder is used, created or reported as removed.
//! - A removed folder may wait in the `trash`. It is taken back if a volume of its name is needed again.
//! - A pod's use is recorded by `links` in its directory, so it survives a kubelet restart.

pub(crate) mod copy;
pub(crate) mod image;
pub(crate) mod space;
mod trash;

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::Timestamp;
use meta::rules::local_volume::{IMAGE_DATA, Kind};
use parking_lot::Mutex;

use self::{image::Image, trash::Trash};
use super::{disk, links, mountpoints, tree};
use crate::{Error, error::Result};

/// The parent of all folders, below the root directory.
const FOLDER: &str = "local-volumes";
/// Subdirectories for folders that are being created or removed. Neither is a valid name of a folder.
const CREATING_DIR: &str = ".new";
const REMOVING_DIR: &str = ".removed";

/// The folders that have a [`Hold`]. The lock also serializes taking and removing a folder.
static HELD: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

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

    /// Holds a folder that is to be created; `None` if it exists.
    fn create(root: &Path, name: &str) -> Result<Option<Self>> {
        let (mut held, folder) = (HELD.lock(), folder(root, name));
        match take_back(root, name) {
            Err(Error::Volume(_)) if held.contains(&folder) => {
                Err(Error::Volume(format!("local volume {name} is still being created")))
            }
            Err(Error::Volume(_)) => {
                held.push(folder.clone());
                Ok(Some(Self(folder)))
            }
            checked => checked.map(|()| None),
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut held = HELD.lock();
        if let Some(index) = held.iter().position(|folder| *folder == self.0) {
            held.swap_remove(index);
        }
    }
}

/// The folder with this name.
pub(crate) fn folder(root: &Path, name: &str) -> PathBuf {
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

/// Records that a pod uses the volume in an existing folder, and returns its directory.
pub(super) fn acquire(root: &Path, name: &str, link: &Path) -> Result<PathBuf> {
    restore(root, name)?;
    let Hold(folder) = &Hold::open(root, name)?;
    links::set(link, &data(folder)).map_err(Error::file("record the use of", folder))?;
    record_disk(root);
    Ok(data(folder))
}

/// Unmounts the images that nothing uses, and removes what an interrupted copy has left.
pub(crate) fn tidy(root: &Path, pods: &Path) -> Result<()> {
    let all = root.join(FOLDER);
    for partial in entries(&all.join(CREATING_DIR)) {
        let name = partial.file_name().unwrap_or_default().to_string_lossy();
        if let Ok(Some(_hold)) = Hold::create(root, &name) {
            discard(&partial)?;
        }
    }
    for folder in entries(&all).filter(|folder| kind(folder) == Kind::Image && data(folder).exists()) {
        let is_unused = || links::users(pods, &data(&folder)).is_ok_and(|users| users.is_empty());
        let was_unused = is_unused();
        if was_unused {
            // Otherwise the unmount would write the data while it has the lock.
            Image(&folder).sync()?;
        }
        let held = HELD.lock();
        if !held.contains(&folder) {
            Image(&folder).remove_snapshots()?;
            if was_unused && is_unused() {
                mountpoints::unmount(&folder)?;
            }
        }
    }
    Ok(())
}

/// Removes a folder that was not completed.
fn discard(partial: &Path) -> Result<()> {
    mountpoints::unmount(partial)?;
    tree::remove(partial).map_err(Error::file("remove", partial))
}

/// Records on which disk the volumes are, if there are any and their disk is mounted.
pub(crate) fn record_disk(root: &Path) {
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
/// [`Error::DiskMissing`] if its disk is not mounted, and [`Error::Volume`] if only the folder is missing.
pub(crate) fn check(root: &Path, name: &str) -> Result<()> {
    disk::check_local(root, &root.join(FOLDER))?;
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
    Err(Error::Volume(format!(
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
    let is_missing = matches!(checked, Err(Error::Volume(_)));
    let Some(kept) = is_missing.then(|| Trash::of(&all).find(name)).flatten() else { return checked };
    let moved = fs::rename(&kept, all.join(name)).and_then(|()| fs::File::open(&all)?.sync_all());
    moved.map_err(Error::file("take back", &kept))?;
    tracing::info!(volume = name, "took a deleted local volume back");
    Ok(())
}

/// Deletes the folders in the trash that have expired, and then the oldest ones while the disk `is_short`.
fn purge(root: &Path, now: Timestamp, is_short: impl Fn() -> bool) -> io::Result<()> {
    let all = root.join(FOLDER);
    let trash = Trash::of(&all);
    loop {
        let turn = HELD.lock();
        let Some(entry) = trash.oldest().filter(|entry| entry.expires <= now || is_short()) else {
            return Ok(());
        };
        let doomed = trash.condemn(&entry)?;
        drop(turn);
        tracing::info!(volume = entry.name, expires = %entry.expires, "deleting the data of a deleted local volume");
        tree::remove(&doomed)?;
    }
}

/// Checks that the path of a `local` PersistentVolume that an administrator has created exists.
pub(super) fn check_static(path: &Path) -> Result<()> {
    disk::check_static(path)?;
    if path.exists() {
        Ok(())
    } else {
        Err(Error::Volume(format!("path \"{}\" does not exist", path.display())))
    }
}

/// Ends the use of local volumes by the pod with this directory.
pub(crate) fn release(pod: &Path) {
    links::release(pod);
}

/// Why a folder was not removed.
#[derive(Debug)]
pub(crate) enum RemoveError {
    /// It is in use; the text says by what.
    InUse(String),
    /// The volume's disk is not mounted, so the folder would seem to be removed already, or its image stays mounted.
    Disk(Error),
    /// It could not be removed.
    Failed(io::Error),
}

/// Moves a folder to the trash for the time `keep`. If that is zero, removes it with its content.
///
/// # Errors
/// When a pod uses it, or the removal fails partway; the next call then continues.
pub(crate) fn remove(
    root: &Path,
    pods: &Path,
    name: &str,
    keep: Duration,
) -> std::result::Result<(), RemoveError> {
    let all = root.join(FOLDER);
    disk::check_local(root, &all).map_err(RemoveError::Disk)?;
    let (folder, doomed) = (all.join(name), all.join(REMOVING_DIR).join(name));
    // The remains of an earlier call would block the rename. Removing them may be slow, so the lock is not held.
    tree::remove(&doomed).map_err(RemoveError::Failed)?;
    {
        let held = HELD.lock();
        if let Some((pod, _)) = links::users(pods, &data(&folder)).map_err(RemoveError::Failed)?.pop() {
            return Err(RemoveError::InUse(format!("the pod with uid {pod}")));
        }
        if held.contains(&folder) {
            return Err(RemoveError::InUse("a copy or a starting pod".into()));
        }
        if Kind::of(name) == Kind::Image {
            mountpoints::unmount(&folder).map_err(RemoveError::Disk)?;
        }
        if folder.exists() && !keep.is_zero() {
            let expires = Timestamp::now().saturating_add(keep).unwrap_or(Timestamp::MAX);
            return Trash::of(&all).put(name, expires).map_err(RemoveError::Failed);
        }
        if folder.exists() {
            fs::create_dir_all(all.join(REMOVING_DIR)).map_err(RemoveError::Failed)?;
            fs::rename(&folder, &doomed).map_err(RemoveError::Failed)?;
        }
    }
    tree::remove(&doomed).map_err(RemoveError::Failed)
}

#[cfg(test)]
pub(super) mod tests;
