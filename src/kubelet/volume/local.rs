//! The volume directories of the `trireme.io/local` provisioner, below the kubelet's root directory.
//!
//! Invariants:
//! - A directory is removed only while no pod uses it, and cannot be mounted once its removal has begun.
//! - While the disk of the volumes is not mounted, no directory is used, created or reported as removed.
//! - A removed directory may wait in the `trash`. It is taken back if a volume of its name is needed again.
//! - Usage is recorded by `links` in the pods' directories, so it survives a kubelet restart.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use meta::rules::storage::{LOCAL_PROVISIONER, LOCAL_VOLUMES, PROVISIONED_BY};
use parking_lot::Mutex;

use super::{disk, links, trash::Trash, tree};
use crate::{Error, error::Result};

/// The parent of all volume directories, below the root directory.
const FOLDER: &str = "local-volumes";
/// Subdirectories for volumes that are being created or removed. Neither is a valid volume name.
const CREATING_DIR: &str = ".new";
const REMOVING_DIR: &str = ".removed";

/// Serializes taking and removing a volume directory.
static CHANGE_LOCK: Mutex<()> = Mutex::new(());

/// The directory name, if the volume was created by this provisioner.
pub(super) fn name<'a>(volume: &PersistentVolume, path: &'a str) -> Option<&'a str> {
    let by = volume.metadata.annotations.as_ref().and_then(|all| all.get(PROVISIONED_BY));
    let name = path.strip_prefix(LOCAL_VOLUMES)?.strip_prefix('/')?;
    (by.is_some_and(|by| by == LOCAL_PROVISIONER) && is_name(name)).then_some(name)
}

/// Whether this is a valid directory name: one path component that does not start with a dot.
#[must_use]
pub(crate) fn is_name(name: &str) -> bool {
    meta::name::dns1123_subdomain(name).is_empty()
}

/// The directory of the volume with this name.
pub(crate) fn folder(root: &Path, name: &str) -> PathBuf {
    root.join(FOLDER).join(name)
}

/// Records that a pod uses the volume. Its directory is created only if the volume `is_new`.
pub(super) fn acquire(root: &Path, name: &str, link: &Path, is_new: bool) -> Result<PathBuf> {
    let _turn = CHANGE_LOCK.lock();
    let folder = folder(root, name);
    match take_back(root, name) {
        Err(Error::Volume(_)) if is_new => {
            create(&root.join(FOLDER), name)
                .map_err(Error::file("create the directory of local volume", &folder))?;
        }
        checked => checked?,
    }
    links::set(link, &folder).map_err(Error::file("record the use of", &folder))?;
    record_disk(root);
    Ok(folder)
}

fn create(all: &Path, name: &str) -> io::Result<()> {
    fs::create_dir_all(all)?;
    fs::set_permissions(all, fs::Permissions::from_mode(0o750))?;
    // The directory appears with its final mode; otherwise a crash could leave it inaccessible to most users.
    let fresh = all.join(CREATING_DIR).join(name);
    fs::create_dir_all(&fresh)?;
    fs::set_permissions(&fresh, fs::Permissions::from_mode(0o777))?;
    fs::rename(&fresh, all.join(name))?;
    // The directory must survive a loss of power, because it is not created twice.
    all.ancestors().take(2).try_for_each(|directory| fs::File::open(directory)?.sync_all())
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

/// Checks that the volume's directory exists.
///
/// # Errors
/// [`Error::DiskMissing`] if its disk is not mounted, and [`Error::Volume`] if only the directory is missing.
pub(crate) fn check(root: &Path, name: &str) -> Result<()> {
    disk::check_local(root, &root.join(FOLDER))?;
    let folder = folder(root, name);
    if folder.try_exists().map_err(Error::file("read", &folder))? {
        return Ok(());
    }
    let folder = folder.display();
    Err(Error::Volume(format!(
        "local volume {name} is missing: {folder} does not exist on the node. Mount its disk, or copy its data there. To \
         start with an empty volume instead, run on the node: mkdir -p -m 777 {folder}"
    )))
}

/// Whether the trash has the volume's directory.
pub(crate) fn is_in_trash(root: &Path, name: &str) -> bool {
    Trash::of(&root.join(FOLDER)).find(name).is_some()
}

/// As [`check`], but takes a missing directory out of the trash first.
pub(crate) fn restore(root: &Path, name: &str) -> Result<()> {
    let _turn = CHANGE_LOCK.lock();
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

/// Deletes the directories in the trash that have expired, and then the oldest ones while `is_short` holds for their
/// file system.
pub(crate) fn purge(root: &Path, now: Timestamp, is_short: impl Fn(&Path) -> bool) -> io::Result<()> {
    let all = root.join(FOLDER);
    let trash = Trash::of(&all);
    loop {
        let turn = CHANGE_LOCK.lock();
        let Some(entry) = trash.oldest().filter(|entry| entry.expires <= now || is_short(&all)) else {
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

/// Why a volume directory was not removed.
#[derive(Debug)]
pub(crate) enum RemoveError {
    /// The pod with this UID uses it.
    InUse(String),
    /// The volume's disk is not mounted, so the directory would seem to be removed already.
    Disk(Error),
    /// It could not be removed.
    Failed(io::Error),
}

/// Moves a volume's directory to the trash for the time `keep`. If that is zero, removes it with its content.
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
        let _turn = CHANGE_LOCK.lock();
        if let Some((pod, _)) = links::users(pods, &folder).map_err(RemoveError::Failed)?.pop() {
            return Err(RemoveError::InUse(pod));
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
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_directories_of_the_local_provisioner_are_managed() {
        let check = |by: &str, path: &str, expect: Option<&str>| {
            let metadata = json!({"name": "pv1", "annotations": {PROVISIONED_BY: by}});
            let volume = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            assert_eq!(name(&volume, path), expect, "{by} {path}");
        };
        check("trireme.io/local", "/var/lib/kubelet/local-volumes/pvc-1", Some("pvc-1"));
        check("example.com/local", "/var/lib/kubelet/local-volumes/pvc-1", None);
        for path in ["/srv/pvc-1", "/var/lib/kubelet/local-volumes/", "/var/lib/kubelet/local-volumes/../pki"]
        {
            check("trireme.io/local", path, None);
        }
        for name in ["", ".", "..", "a/b", ".removed", "a/../b", "A"] {
            assert!(!is_name(name), "{name}");
        }
    }

    #[test]
    fn a_removed_volume_is_kept_until_it_expires_or_the_disk_is_short() {
        let place = tempfile::tempdir().unwrap();
        let (root, pods, hour) = (place.path(), place.path().join("pods"), Duration::from_secs(3600));
        for (name, hours) in [("c", 1), ("b", 3), ("a", 5), ("d", 7)] {
            create(&root.join(FOLDER), name).unwrap();
            fs::write(folder(root, name).join("file"), name).unwrap();
            remove(root, &pods, name, hour * hours).unwrap();
            // The provisioner repeats a request whose answer was lost.
            remove(root, &pods, name, hour).unwrap();
            assert!(check(root, name).is_err());
        }
        let kept =
            || ["a", "b", "c", "d"].into_iter().filter(|name| is_in_trash(root, name)).collect::<String>();
        purge(root, Timestamp::now() + hour * 2, |_| false).unwrap();
        assert_eq!(kept(), "abd");
        purge(root, Timestamp::now(), |_| kept().len() > 2).unwrap();
        assert_eq!(kept(), "ad");
        assert!(restore(root, "b").unwrap_err().to_string().contains("is missing"));
        restore(root, "a").unwrap();
        acquire(root, "d", &links::path(&pods.join("uid-1"), "data"), false).unwrap();
        purge(root, Timestamp::MAX, |_| true).unwrap();
        assert_eq!(
            ["a", "d"].map(|name| fs::read_to_string(folder(root, name).join("file")).unwrap()),
            ["a", "d"]
        );
    }

    #[test]
    fn a_folder_lives_as_long_as_a_pod_uses_it() {
        let place = tempfile::tempdir().unwrap();
        let (root, pods) = (place.path(), place.path().join("pods"));
        let link = links::path(&pods.join("uid-1"), "data");
        let missing = acquire(root, "pvc-1", &link, false).unwrap_err().to_string();
        assert!(
            missing.starts_with("local volume pvc-1 is missing") && !root.join(FOLDER).exists(),
            "{missing}"
        );
        let folder = acquire(root, "pvc-1", &link, true).unwrap();
        assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o7777, 0o777);
        fs::write(folder.join("file"), "x").unwrap();
        assert_eq!(acquire(root, "pvc-1", &link, false).unwrap(), folder);
        assert!(
            matches!(remove(root, &pods, "pvc-1", Duration::ZERO), Err(RemoveError::InUse(pod)) if pod == "uid-1")
        );
        assert!(remove(root, &pods, "pvc-2", Duration::ZERO).is_ok(), "removing a missing volume succeeds");

        tree::remove(&pods.join("uid-1")).unwrap();
        assert_eq!(fs::read_to_string(folder.join("file")).unwrap(), "x");
        // As if the kubelet had been killed while removing a directory of this name.
        let removed = root.join(FOLDER).join(REMOVING_DIR);
        fs::create_dir_all(removed.join("pvc-1/half")).unwrap();
        remove(root, &pods, "pvc-1", Duration::ZERO).unwrap();
        assert!(!folder.exists() && fs::read_dir(&removed).unwrap().count() == 0);
        fs::create_dir_all(removed.join("pvc-1/half")).unwrap();
        remove(root, &pods, "pvc-1", Duration::ZERO).unwrap();
        assert!(fs::read_dir(&removed).unwrap().count() == 0);
    }
}
