//! Local volumes that several pods of a node use.
//!
//! Invariants:
//! - A pod's fsGroup is applied only if no other pod has the volume, so the files of a running pod never change.
//! - Of pods that start together, the first applies its fsGroup and the others wait for it.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use client::EventType;
use k8s_openapi::api::core::v1::PersistentVolume;
use parking_lot::Mutex;
use volume_node::{
    links::{self, pending_marker},
    os::tree,
};

use super::{ownership, setup::Setup};
use crate::{Error, error::Result, os::blocking, podspec::uid};

/// The lock of each path that is being mounted or joined.
static VOLUME_LOCKS: Mutex<BTreeMap<PathBuf, Weak<tokio::sync::Mutex<()>>>> = Mutex::new(BTreeMap::new());

pub(super) fn volume_lock(path: &Path) -> Arc<tokio::sync::Mutex<()>> {
    let mut all = VOLUME_LOCKS.lock();
    all.retain(|_, lock| lock.strong_count() > 0);
    let lock = all.get(path).and_then(Weak::upgrade).unwrap_or_default();
    all.insert(path.to_owned(), Arc::downgrade(&lock));
    lock
}

/// Records that the pod does not have the volume yet. This must precede the creation of its link.
pub(super) fn mark_pending(link: &Path) -> io::Result<()> {
    if fs::read_link(link).is_ok() {
        return Ok(());
    }
    link.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(pending_marker(link), "")
}

/// Whether a pod other than `own` has joined the volume at `path`.
fn is_shared(pods: &Path, own: &str, path: &Path) -> io::Result<bool> {
    Ok(links::users(pods, path)?.iter().any(|(pod, link)| pod != own && !pending_marker(link).exists()))
}

/// Enforces ReadWriteOncePod for the volume at `path`, whose lock the caller holds. Returns whether another pod has
/// the volume; `None` if this pod has joined before.
pub(super) fn admit(setup: &Setup<'_>, volume: &PersistentVolume, path: &Path) -> Result<Option<bool>> {
    if !pending_marker(&setup.link()).exists() {
        return Ok(None);
    }
    let is_shared = is_shared(&setup.context.config.pods(), uid(setup.pod), path);
    let is_shared = is_shared.map_err(Error::file("find the users of", path))?;
    let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    if is_shared && modes.any(|mode| mode == "ReadWriteOncePod") {
        let text = "volume uses the ReadWriteOncePod access mode and is already in use by another pod";
        return Err(Error::Volume(text.into()));
    }
    Ok(Some(is_shared))
}

/// Records that the pod has the volume.
pub(super) fn mark_joined(link: &Path) -> Result<()> {
    let mark = pending_marker(link);
    tree::remove(&mark).map_err(Error::file("remove", &mark))
}

/// Warns if the volume, which another pod has, lacks this pod's fsGroup.
pub(super) async fn warn_of_other_group(
    setup: &Setup<'_>,
    volume: &PersistentVolume,
    path: &Path,
) -> Result<()> {
    let Some(wanted) = ownership::group(setup.pod) else { return Ok(()) };
    let found = setup.run_blocking(path, blocking::TIMEOUT, |path, _| {
        fs::metadata(path).map_err(Error::file("stat", path))
    });
    let (has, name) = (found.await?.gid(), volume.metadata.name.as_deref().unwrap_or_default());
    if has != wanted {
        let text = format!(
            "fsGroup {wanted} is not applied to volume {name}: another pod is using it, with GID {has}"
        );
        setup.context.recorder.event(
            &client::reference(setup.pod),
            EventType::Warning,
            "AlreadyMountedVolume",
            text,
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_that_have_joined_share_a_volume() {
        let place = tempfile::tempdir().unwrap();
        let (pods, volume) = (place.path(), Path::new("/srv/data"));
        let link = |pod: &str| links::path(&pods.join(pod), "data");
        let shared = || ["a", "b"].map(|pod| is_shared(pods, pod, volume).unwrap());
        for pod in ["a", "b"] {
            mark_pending(&link(pod)).unwrap();
            links::set(&link(pod), volume).unwrap();
        }
        assert_eq!(shared(), [false, false], "either may be the first");
        mark_joined(&link("a")).unwrap();
        mark_pending(&link("a")).unwrap();
        assert_eq!(shared(), [false, true], "a repeated setup changes nothing");
        assert!(!is_shared(pods, "b", Path::new("/srv/other")).unwrap());
        tree::remove(&pods.join("a")).unwrap();
        assert_eq!(shared(), [false, false]);
        let held = volume_lock(volume);
        assert!(Arc::ptr_eq(&held, &volume_lock(volume)));
    }
}
