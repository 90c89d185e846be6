//! Sets up and tears down a pod's volumes; `PLUGINS` has one row per volume type.
//!
//! Invariants:
//! - Setup is idempotent, because it is repeated for content updates and after a restart.
//! - Content changes atomically, and teardown leaves no mount behind.
//! - Paths that may be on a network file system are accessed only through `blocking`.

mod atomic;
mod bind;
mod certificates;
mod claim;
mod csi;
mod device;
mod failure;
mod files;
mod host_path;
mod memory;
mod mount;
mod nfs;
mod ownership;
mod payload;
pub(crate) mod persistent;
mod provisioned;
mod setup;
mod sharing;
pub(crate) mod subpath;
mod trust;
mod users;
mod waiting;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Pod, Volume};

use crate::{
    Error,
    context::Context,
    error::Result,
    metrics,
    os::blocking,
    pod::events::record_event,
    podspec::{image_volume, spec, uid},
};
use claim::Reference;
use files::{PRIVATE, make_dir};
pub(crate) use files::{chmod, make_private_dir, make_well_known_dirs};
use mountpoints::is_mounted;
pub(crate) use setup::Mounted;
use setup::Setup;
use tree::GroupAccess;
use volume_node::{
    links,
    os::{mountpoints, tree},
};

type SetUp = for<'a> fn(Setup<'a>) -> BoxFuture<'a, Result<Mounted>>;

/// A volume type.
struct Plugin {
    /// The name of upstream's volume plugin, used as a directory name.
    plugin: &'static str,
    applies: fn(&Volume) -> bool,
    set_up: SetUp,
}

const PLUGINS: [Plugin; 10] = [
    Plugin {
        plugin: "kubernetes.io~empty-dir",
        applies: |volume| volume.empty_dir.is_some(),
        set_up: |setup| Box::pin(async move { empty_dir(&setup) }),
    },
    Plugin {
        plugin: "kubernetes.io~host-path",
        applies: |volume| volume.host_path.is_some(),
        set_up: |setup| Box::pin(host_path(setup)),
    },
    Plugin {
        plugin: "kubernetes.io~configmap",
        applies: |volume| volume.config_map.is_some(),
        set_up: |setup| Box::pin(payload::config_map(setup)),
    },
    Plugin {
        plugin: "kubernetes.io~secret",
        applies: |volume| volume.secret.is_some(),
        set_up: |setup| Box::pin(payload::secret(setup)),
    },
    Plugin {
        plugin: "kubernetes.io~projected",
        applies: |volume| volume.projected.is_some(),
        set_up: |setup| Box::pin(payload::projected(setup)),
    },
    Plugin {
        plugin: "kubernetes.io~downward-api",
        applies: |volume| volume.downward_api.is_some(),
        set_up: |setup| Box::pin(payload::downward_api(setup)),
    },
    Plugin {
        plugin: nfs::PLUGIN,
        applies: |volume| volume.nfs.is_some(),
        set_up: |setup| Box::pin(inline_nfs(setup)),
    },
    Plugin {
        plugin: csi::PLUGIN,
        applies: |volume| volume.csi.is_some(),
        set_up: |setup| Box::pin(csi::inline(setup)),
    },
    Plugin {
        plugin: "kubernetes.io~persistent-claim",
        applies: |volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some(),
        set_up: |setup| Box::pin(persistent::set_up(setup)),
    },
    Plugin {
        plugin: "kubernetes.io~image",
        applies: |volume| volume.image.is_some(),
        set_up: |setup| Box::pin(image(setup)),
    },
];

fn find_plugin(volume: &Volume) -> Result<&'static Plugin> {
    let found = PLUGINS.iter().find(|kind| (kind.applies)(volume));
    found.ok_or_else(|| failure::no_plugin(&volume.name, &volume.name))
}

/// Sets up the volumes that the pod's init and regular containers use. Waits while a master fills or moves one of them.
///
/// # Errors
/// The first failure, in the wording of upstream's `FailedMount` event.
pub async fn set_up(context: &Context, pod: &Pod, ips: &[String]) -> Result<Vec<Mounted>> {
    let directory = context.config.pod_dir(uid(pod));
    make_private_dir(&directory.join("volumes"))?;
    chmod(&directory, PRIVATE)?;
    let report = |error: &Error| record_event(context, pod, None, true, "FailedMount", error.chain());
    let work = users::required_volumes(pod).map(|volume| {
        waiting::retry_while_busy(
            &volume_node::CHANGED,
            move || set_up_one(context, pod, ips, volume),
            report,
        )
    });
    futures::future::try_join_all(work).await
}

/// Sets up a volume that only ephemeral containers use. Returns `None` if the pod
/// has no such volume.
pub(crate) async fn set_up_late(context: &Context, pod: &Pod, name: &str) -> Option<Result<Mounted>> {
    let volume = users::volumes(pod).find(|volume| volume.name == name)?;
    Some(set_up_one(context, pod, &[], volume).await)
}

/// Refreshes the volumes whose content follows API objects, those that were set up late, and the sizes of
/// memory-backed emptyDirs.
///
/// # Errors
/// The first failure. That volume keeps its content and the others are still refreshed, so that tokens are renewed
/// even on a full disk.
pub(crate) async fn refresh(context: &Context, pod: &Pod, ips: &[String], known: &[Mounted]) -> Result<()> {
    let is_live = |volume: &&Volume| known.iter().all(|one| one.live || one.name != volume.name);
    let work = users::volumes(pod).filter(is_live).map(|volume| set_up_one(context, pod, ips, volume));
    let done = futures::future::join_all(work).await;
    let resized = resize(context, pod, known);
    done.into_iter().try_for_each(|one| one.map(drop)).and(resized)
}

fn resize(context: &Context, pod: &Pod, known: &[Mounted]) -> Result<()> {
    let spec = spec(pod);
    known.iter().try_for_each(|at| {
        let volume = spec.volumes.iter().flatten().find(|volume| volume.name == at.name);
        let source = volume.and_then(|volume| volume.empty_dir.as_ref());
        let source = source.filter(|source| source.medium.as_deref() == Some("Memory"));
        let size = source.and_then(|source| memory::size(source, &spec, &context.allocatable));
        size.map_or(Ok(()), |size| memory::resize(&at.path, size))
    })
}

/// Whether an update of a pod may change its downward API files or the sizes of its volumes.
pub(crate) fn are_outdated(old: &Pod, new: &Pod) -> bool {
    let (was, is) = (&old.metadata, &new.metadata);
    was.labels != is.labels || was.annotations != is.annotations || old.spec != new.spec
}

fn set_up_one<'a>(
    context: &'a Context,
    pod: &'a Pod,
    ips: &'a [String],
    volume: &'a Volume,
) -> BoxFuture<'a, Result<Mounted>> {
    Box::pin(async move {
        let kind = find_plugin(volume)?;
        let directory = context.config.pod_dir(uid(pod)).join("volumes").join(kind.plugin).join(&volume.name);
        let work = (kind.set_up)(Setup { context, pod, volume, directory, ips });
        let done = metrics::mount(kind.plugin.replace('~', "/"), work).await;
        done.map_err(|error| failure::of_setup(&volume.name, error))
    })
}

fn empty_dir(setup: &Setup<'_>) -> Result<Mounted> {
    let source = setup.volume.empty_dir.clone().unwrap_or_default();
    let in_memory = source.medium.as_ref().is_some_and(|medium| !medium.is_empty());
    // The mount table is checked first, because a container may have mounted a network file system on the directory.
    if setup.has_run() && (is_mounted(&setup.directory) || (!in_memory && setup.directory.exists())) {
        return Ok(setup.mounted(false));
    }
    make_dir(&setup.directory, 0o755)?;
    match source.medium.as_deref().unwrap_or_default() {
        "Memory" => {
            let size = memory::size(&source, &spec(setup.pod), &setup.context.allocatable);
            memory::tmpfs(&setup.directory, size)?;
        }
        "" => chmod(&setup.directory, 0o777)?,
        huge if huge.split('-').next() == Some("HugePages") => {
            memory::hugetlbfs(&setup.directory, huge, &spec(setup.pod))?
        }
        other => return Err(Error::Volume(format!("unknown storage medium \"{other}\""))),
    }
    ownership::apply(&setup.directory, ownership::group(setup.pod), GroupAccess::Write)?;
    Ok(setup.mounted(false))
}

async fn host_path(setup: Setup<'_>) -> Result<Mounted> {
    let source = setup.volume.host_path.clone().unwrap_or_default();
    setup.prepare(Path::new(&source.path), source.type_.as_deref()).await?;
    Ok(Mounted { path: source.path.into(), managed: false, ..setup.mounted(false) })
}

/// An image has no path on the node: it is pulled when a container starts, and the runtime mounts it. The runtime's
/// version is queried on every try, so that a waiting pod starts after an upgrade.
async fn image(setup: Setup<'_>) -> Result<Mounted> {
    let runtime = setup.context.runtime.version().await?;
    image_volume::check(
        &spec(setup.pod),
        &setup.volume.name,
        &runtime.runtime_name,
        &runtime.runtime_version,
    )
    .map_err(Error::Volume)?;
    Ok(Mounted { path: PathBuf::new(), managed: false, ..setup.mounted(true) })
}

async fn inline_nfs(setup: Setup<'_>) -> Result<Mounted> {
    let export = setup.volume.nfs.clone().unwrap_or_default();
    nfs::mount(&export, &[], &setup.directory).await?;
    Ok(Mounted { managed: false, ..setup.mounted(export.read_only == Some(true)) })
}

/// Bytes and inodes of the pod's emptyDir volumes on disk, by name.
pub(crate) fn empty_dir_usage(context: &Context, pod: &Pod) -> BTreeMap<String, (u64, u64)> {
    let base = context.config.pod_dir(uid(pod)).join("volumes").join(PLUGINS[0].plugin);
    let on_disk = |volume: &&Volume| {
        volume.empty_dir.as_ref().is_some_and(|dir| dir.medium.as_ref().is_none_or(String::is_empty))
    };
    let spec = spec(pod);
    let volumes = spec.volumes.iter().flatten().filter(on_disk);
    // A file system that a container has mounted on the directory is not on the node's disk, and may hang.
    let own = volumes.filter(|one| !is_mounted(&base.join(&one.name)));
    let measure = |one: &Volume| {
        let (bytes, inodes) = size(&base.join(&one.name))?;
        let mounts = context.config.pod_dir(uid(pod)).join("volume-subpaths").join(&one.name);
        Some((one.name.clone(), (bytes + deleted_subpath_bytes(&mounts), inodes)))
    };
    own.filter_map(measure).collect()
}

/// The bytes of the files that were deleted from a volume, and live on in its subPath `mounts`.
fn deleted_subpath_bytes(mounts: &Path) -> u64 {
    let entries = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
    let points = entries(mounts.to_owned()).flat_map(|container| entries(container.path()));
    // The type is that of the mount point, so a directory on which a network volume hangs is not entered.
    let files = points.filter(|point| point.file_type().is_ok_and(|kind| kind.is_file()));
    let deleted = files.filter_map(|file| file.metadata().ok()).filter(|file| file.nlink() == 0);
    deleted.map(|file| (file.ino(), file.blocks() * 512)).collect::<BTreeMap<_, _>>().values().sum()
}

/// The name of the claim behind a pod's volume, if it has one.
pub(crate) fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    Reference::new(pod, volume).map(|reference| reference.name)
}

/// The pod's claims that are backed by local or hostPath volumes, with their paths.
pub(crate) fn claims(context: &Context, pod: &Pod) -> Vec<(String, PathBuf)> {
    let links = links::targets(&context.config.pod_dir(uid(pod)));
    let spec = spec(pod);
    let volumes = spec.volumes.iter().flatten();
    volumes.filter_map(|volume| Some((claim_name(pod, volume)?, links.get(&volume.name)?.clone()))).collect()
}

/// Bytes and inodes of a file or a directory tree.
pub(crate) fn size(path: &Path) -> Option<(u64, u64)> {
    tree::size(path).ok()
}

/// The desired and actual number of volumes by plugin. A volume counts as set up if its pod has a ready sandbox.
pub(crate) fn counts<'a>(pods: impl Iterator<Item = (&'a Pod, bool)>) -> BTreeMap<String, [usize; 2]> {
    let mut counts: BTreeMap<String, [usize; 2]> = BTreeMap::new();
    for (pod, ready) in pods {
        for plugin in users::volumes(pod).filter_map(|volume| Some(find_plugin(volume).ok()?.plugin)) {
            let [wanted, there] = counts.entry(plugin.replace('~', "/")).or_default();
            *wanted += 1;
            *there += usize::from(ready);
        }
    }
    counts
}

/// The UIDs of all pods that have a directory on this node.
pub(crate) fn pods(context: &Context) -> Vec<String> {
    let entries = fs::read_dir(context.config.pods()).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Whether the pod with this directory was set up and not torn down.
pub(crate) fn awaits_teardown(pod: &Path) -> bool {
    pod.join("volumes").exists()
}

/// Unmounts and removes the pod's volumes. A mount that remains is never entered, because its data may outlive the
/// pod.
///
/// # Errors
/// When a driver fails, a mount is still in use, or a directory cannot be removed.
pub(crate) async fn tear_down(context: &Arc<Context>, uid: &str) -> Result<()> {
    context.certificates.forget(uid);
    // subPath mounts would keep their volumes busy.
    in_pod_dir(context, uid, |folder| Ok(mountpoints::unmount(&folder.join("volume-subpaths"))?)).await?;
    context.csi.unmount(uid).await?;
    in_pod_dir(context, uid, clear).await
}

/// Runs `work` on a pod's directory. After a timeout, `work` continues in the background, and the next
/// attempt benefits from what it has done.
async fn in_pod_dir(context: &Context, uid: &str, work: fn(&Path) -> Result<()>) -> Result<()> {
    let folder = context.config.pod_dir(uid);
    let own = folder.clone();
    let done = blocking::call(&folder, uid, blocking::TIMEOUT, move |_| work(&own)).await;
    done.map_err(Error::file("clear", &folder))?
}

fn clear(directory: &Path) -> Result<()> {
    mountpoints::unmount(directory)?;
    ["volumes", "volumeDevices", "volume-subpaths"]
        .into_iter()
        .try_for_each(|part| remove(&directory.join(part)))?;
    remove(&directory.join(links::DIR))
}

/// Removes a pod's directory with everything in it.
///
/// # Errors
/// When something in it cannot be removed.
pub(crate) async fn remove_all(context: &Arc<Context>, uid: &str) -> Result<()> {
    tear_down(context, uid).await?;
    in_pod_dir(context, uid, remove).await
}

/// Removes a directory tree without entering a mount. Its parents may be symlinks.
pub(crate) fn remove(path: &Path) -> Result<()> {
    tree::remove(&mountpoints::resolve_parent(path)).map_err(Error::file("remove", path))
}

#[cfg(test)]
mod tests;
