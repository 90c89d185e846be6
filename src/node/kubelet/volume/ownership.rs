//! Applies a pod's fsGroup to its volumes.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::atomic::AtomicBool,
    time::Duration,
};

use k8s_openapi::api::core::v1::Pod;
use volume_node::os::tree::{self, GroupAccess};

use super::setup::Setup;
use crate::{Error, error::Result, os::blocking, podspec::spec};

/// The pod's fsGroup.
pub(super) fn group(pod: &Pod) -> Option<u32> {
    let group = spec(pod).security_context.as_ref()?.fs_group?;
    u32::try_from(group).ok()
}

/// Applies the group, if there is one, to a volume that has few files and is on the node itself.
pub(super) fn apply(path: &Path, group: Option<u32>, rights: GroupAccess) -> Result<()> {
    let Some(group) = group else { return Ok(()) };
    tree::set_ownership(path, group, rights, &AtomicBool::new(false))
        .map_err(Error::file("change the group of", path))
}

/// Applies the pod's fsGroup to a persistent volume according to fsGroupChangePolicy. The walk has no timeout,
/// because there may be millions of files; it stops when the pod is deleted.
pub(super) async fn apply_by_policy(setup: &Setup<'_>, path: &Path) -> Result<()> {
    let Some(group) = group(setup.pod) else { return Ok(()) };
    let policy = spec(setup.pod).security_context.as_ref().and_then(|one| one.fs_group_change_policy.clone());
    let is_given =
        move |path: &Path, _: &AtomicBool| Ok(tree::has_ownership(path, group, GroupAccess::Write));
    let was_given = setup.run_blocking(path, blocking::TIMEOUT, is_given).await?;
    if was_given && policy.as_deref() == Some("OnRootMismatch") {
        return Ok(());
    }
    let pod = setup.pod_dir();
    let give = move |path: &Path, abandoned: &AtomicBool| {
        tree::set_ownership(path, group, GroupAccess::Write, abandoned)
            .map_err(Error::file("change the group of", path))?;
        if let Err(error) = sync(path, &pod) {
            tracing::warn!(path = %path.display(), %error, "a volume's fsGroup may not survive a power loss");
        }
        Ok(())
    };
    setup.run_blocking(path, Duration::MAX, give).await
}

/// Syncs a volume's new group, which is applied only once for a pod. On the file system of the `pod`'s directory,
/// `syncfs` would wait for the writes of all pods, so only its journal is committed.
fn sync(volume: &Path, pod: &Path) -> io::Result<()> {
    let open = File::open(volume)?;
    if open.metadata()?.dev() == fs::metadata(pod)?.dev() {
        open.sync_all()
    } else {
        Ok(rustix::fs::syncfs(open)?)
    }
}
