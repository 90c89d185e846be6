//! Folders of the provisioner `trireme.io/local`, below the kubelet's own directory. Keeps true: a folder is removed
//! only while no pod uses it, and nobody can mount it from the moment in which its removal begins. Which pods use one
//! is written in links in their directories, so a restart of the kubelet changes nothing.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use api::rules::storage::{LOCAL_PROVISIONER, LOCAL_VOLUMES, PROVISIONED_BY};
use k8s_openapi::api::core::v1::PersistentVolume;
use parking_lot::Mutex;

use super::tree;

/// The folder below the kubelet's directory that holds the volumes' folders.
const FOLDER: &str = "local-volumes";
/// In it, folders that are not ready yet and folders that are being removed. No volume has such a name.
const NEW: &str = ".new";
const REMOVED: &str = ".removed";
/// The links of a pod's persistent volumes, below its directory.
pub(super) const LINKS: &str = "volumes/kubernetes.io~persistent-claim";

/// Using and removing a folder take turns.
static CHANGING: Mutex<()> = Mutex::new(());

/// The folder's name, if the volume was made by the provisioner.
pub(super) fn name<'a>(volume: &PersistentVolume, path: &'a str) -> Option<&'a str> {
    let by = volume.metadata.annotations.as_ref().and_then(|all| all.get(PROVISIONED_BY));
    let name = path.strip_prefix(LOCAL_VOLUMES)?.strip_prefix('/')?;
    (by.is_some_and(|by| by == LOCAL_PROVISIONER) && is_name(name)).then_some(name)
}

/// Whether this can name a volume's folder: one path element that begins with no dot.
#[must_use]
pub(crate) fn is_name(name: &str) -> bool {
    api::meta::name::dns1123_subdomain(name).is_empty()
}

/// Notes at `link` that a pod uses the path.
pub(super) fn note(link: &Path, path: &Path) -> io::Result<()> {
    if fs::read_link(link).is_ok_and(|known| known == path) {
        return Ok(());
    }
    if let Some(parent) = link.parent() {
        fs::create_dir_all(parent)?;
    }
    tree::remove(link)?;
    symlink(path, link)
}

/// The paths that a pod uses, by the names of its volumes. The directory tells which entries are links: the others are
/// mounts, and a look at one could hang.
pub(super) fn links(pod: &Path) -> io::Result<BTreeMap<String, PathBuf>> {
    let links = list(&pod.join(LINKS))?.into_iter();
    let links = links.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink()));
    let read =
        |link: fs::DirEntry| Some((link.file_name().into_string().ok()?, fs::read_link(link.path()).ok()?));
    Ok(links.filter_map(read).collect())
}

/// The folder of this name.
pub(crate) fn folder(root: &Path, name: &str) -> PathBuf {
    root.join(FOLDER).join(name)
}

/// Lets a pod use the folder of this name, and makes it if it is the first to do so.
pub(super) fn take(root: &Path, name: &str, link: &Path) -> io::Result<PathBuf> {
    let _turn = CHANGING.lock();
    let (all, folder) = (root.join(FOLDER), folder(root, name));
    note(link, &folder)?;
    if !folder.exists() {
        fs::create_dir_all(&all)?;
        fs::set_permissions(&all, fs::Permissions::from_mode(0o750))?;
        // With its mode from the first moment on: a crash would leave the volume closed to most users.
        let fresh = all.join(NEW).join(name);
        fs::create_dir_all(&fresh)?;
        fs::set_permissions(&fresh, fs::Permissions::from_mode(0o777))?;
        fs::rename(&fresh, &folder)?;
    }
    Ok(folder)
}

/// Why a folder is still there.
#[derive(Debug)]
pub(crate) enum Kept {
    /// The pod of this uid uses it.
    InUse(String),
    /// It could not be removed.
    Failed(io::Error),
}

/// Removes the folder of this name with everything in it.
///
/// # Errors
/// When a pod uses it, or it cannot be removed as a whole: then another call goes on.
pub(crate) fn remove(root: &Path, pods: &Path, name: &str) -> Result<(), Kept> {
    let all = root.join(FOLDER);
    let (folder, doomed) = (all.join(name), all.join(REMOVED).join(name));
    // What an earlier call left behind is in the way of the new name. It may be much, so no lock is held.
    tree::remove(&doomed).map_err(Kept::Failed)?;
    {
        let _turn = CHANGING.lock();
        if let Some(pod) = user(pods, &folder).map_err(Kept::Failed)? {
            return Err(Kept::InUse(pod));
        }
        if folder.exists() {
            fs::create_dir_all(all.join(REMOVED)).map_err(Kept::Failed)?;
            fs::rename(&folder, &doomed).map_err(Kept::Failed)?;
        }
    }
    tree::remove(&doomed).map_err(Kept::Failed)
}

/// A pod that uses the folder.
fn user(pods: &Path, folder: &Path) -> io::Result<Option<String>> {
    for pod in list(pods)? {
        if links(&pod.path())?.values().any(|target| target == folder) {
            return Ok(Some(pod.file_name().to_string_lossy().into_owned()));
        }
    }
    Ok(None)
}

fn list(directory: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(directory) {
        Ok(entries) => entries.collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_provisioners_folders_are_the_kubelets() {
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
    fn a_folder_lives_as_long_as_a_pod_uses_it() {
        let place = tempfile::tempdir().unwrap();
        let (root, pods) = (place.path(), place.path().join("pods"));
        let link = pods.join("uid-1").join(LINKS).join("data");
        let folder = take(root, "pvc-1", &link).unwrap();
        assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o7777, 0o777);
        fs::write(folder.join("file"), "x").unwrap();
        assert_eq!(take(root, "pvc-1", &link).unwrap(), folder);
        assert!(matches!(remove(root, &pods, "pvc-1"), Err(Kept::InUse(pod)) if pod == "uid-1"));
        assert!(remove(root, &pods, "pvc-2").is_ok(), "what never was there is removed");

        tree::remove(&pods.join("uid-1")).unwrap();
        assert_eq!(fs::read_to_string(folder.join("file")).unwrap(), "x");
        // As if the kubelet had been killed while it removed a folder of this name.
        let removed = root.join(FOLDER).join(REMOVED);
        fs::create_dir_all(removed.join("pvc-1/half")).unwrap();
        remove(root, &pods, "pvc-1").unwrap();
        assert!(!folder.exists() && list(&removed).unwrap().is_empty());
        fs::create_dir_all(removed.join("pvc-1/half")).unwrap();
        remove(root, &pods, "pvc-1").unwrap();
        assert!(list(&removed).unwrap().is_empty());
    }
}
