//! Sets up and tears down a pod's volumes; `PLUGINS` has one row per volume type.
//!
//! Invariants:
//! - Setup is idempotent, because it is repeated for content updates and after a restart.
//! - Content changes atomically, and teardown leaves no mount behind.
//! - Paths that may be on a network file system are accessed only through `blocking`.

mod atomic;
mod claim;
mod csi;
mod disk;
mod files;
mod host_path;
pub(crate) mod local;
mod memory;
mod mountpoints;
mod nfs;
mod payload;
pub(crate) mod provisioned;
mod sharing;
pub(crate) mod subpath;
mod tree;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{NFSVolumeSource, Pod, Volume};

use crate::{
    Error,
    context::Context,
    error::Result,
    metrics,
    os::blocking,
    podspec::{image_volume, namespace, spec, uid},
};
use claim::{Reference, Source};
pub(crate) use files::{chmod, make_dir};
use memory::tmpfs;
use mountpoints::is_mounted;
use tree::GroupAccess;

/// A volume that can be mounted into containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mounted {
    /// Its name in the pod.
    pub name: String,
    /// The path on the node: a directory, a file or a block device; empty for an image.
    pub path: PathBuf,
    /// Whether containers must not write.
    pub read_only: bool,
    /// Whether the runtime may relabel it for SELinux.
    pub managed: bool,
    /// Whether it is refreshed periodically, because its content follows API objects.
    pub live: bool,
}

/// The inputs for setting up one volume.
pub(crate) struct Setup<'a> {
    pub(crate) context: &'a Context,
    pub(crate) pod: &'a Pod,
    pub(crate) volume: &'a Volume,
    /// The volume's own directory on the node.
    pub(crate) directory: PathBuf,
    /// The pod's addresses, as far as they are known.
    pub(crate) ips: &'a [String],
}

impl Setup<'_> {
    /// Runs file operations on `path`, which may hang, on a separate thread.
    async fn run_blocking<T: Send + 'static>(
        &self,
        path: &Path,
        limit: Duration,
        work: impl FnOnce(&Path, &AtomicBool) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (caller, own) = (format!("{}/{}", uid(self.pod), self.volume.name), path.to_owned());
        let done = blocking::call(path, &caller, limit, move |abandoned| work(&own, abandoned)).await;
        done.map_err(Error::file("reach", path))?
    }

    /// Checks or creates a host path according to its type.
    async fn prepare(&self, path: &Path, kind: Option<&str>) -> Result<()> {
        let Some(kind) = kind.filter(|kind| !kind.is_empty()).map(str::to_owned) else { return Ok(()) };
        self.run_blocking(path, blocking::TIMEOUT, move |path, _| host_path::prepare(path, &kind)).await
    }
}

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
        plugin: "kubernetes.io~nfs",
        applies: |volume| volume.nfs.is_some(),
        set_up: |setup| {
            let export = setup.volume.nfs.clone().unwrap_or_default();
            Box::pin(async move { export_of(&setup, &export, &[]).await })
        },
    },
    Plugin {
        plugin: "kubernetes.io~csi",
        applies: |volume| volume.csi.is_some(),
        set_up: |setup| Box::pin(csi::inline(setup)),
    },
    Plugin {
        plugin: "kubernetes.io~persistent-claim",
        applies: |volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some(),
        set_up: |setup| Box::pin(persistent(setup)),
    },
    Plugin {
        plugin: "kubernetes.io~image",
        applies: |volume| volume.image.is_some(),
        set_up: |setup| Box::pin(image(setup)),
    },
];

fn find_plugin(volume: &Volume) -> Result<&'static Plugin> {
    let found = PLUGINS.iter().find(|kind| (kind.applies)(volume));
    found.ok_or_else(|| {
        let name = &volume.name;
        Error::Volume(format!("MountVolume.SetUp failed for volume \"{name}\" : no volume plugin matched"))
    })
}

/// Sets up all volumes of a pod.
///
/// # Errors
/// The first failure, in the wording of upstream's `FailedMount` event.
pub async fn set_up(context: &Context, pod: &Pod, ips: &[String]) -> Result<Vec<Mounted>> {
    futures::future::try_join_all(set_up_each(context, pod, ips, |_| true)?).await
}

/// Refreshes the volumes whose content follows API objects, and the sizes of memory-backed emptyDirs.
///
/// # Errors
/// The first failure. That volume keeps its content and the others are still refreshed, so that tokens are renewed
/// even on a full disk.
pub(crate) async fn refresh(context: &Context, pod: &Pod, ips: &[String], known: &[Mounted]) -> Result<()> {
    let is_live = |volume: &Volume| known.iter().any(|one| one.live && one.name == volume.name);
    let done = futures::future::join_all(set_up_each(context, pod, ips, is_live)?).await;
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

/// One setup future for each selected volume.
fn set_up_each<'a>(
    context: &'a Context,
    pod: &'a Pod,
    ips: &'a [String],
    wanted: impl Fn(&Volume) -> bool,
) -> Result<Vec<BoxFuture<'a, Result<Mounted>>>> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let base = context.config.pod_dir(uid(pod)).join("volumes");
    let mut work: Vec<BoxFuture<'a, Result<Mounted>>> = Vec::new();
    for volume in volumes.filter(|volume| wanted(volume)) {
        let kind = find_plugin(volume)?;
        let directory = base.join(kind.plugin).join(&volume.name);
        let setup = Setup { context, pod, volume, directory, ips };
        work.push(Box::pin(async move {
            metrics::mount(kind.plugin.replace('~', "/"), (kind.set_up)(setup))
                .await
                .map_err(|error| Error::Mount { volume: volume.name.clone(), source: Box::new(error) })
        }));
    }
    Ok(work)
}

fn empty_dir(setup: &Setup<'_>) -> Result<Mounted> {
    let source = setup.volume.empty_dir.clone().unwrap_or_default();
    let in_memory = source.medium.as_deref() == Some("Memory");
    // The mount table is checked first, because a container may have mounted a network file system on the directory.
    if has_run(setup.pod) && (is_mounted(&setup.directory) || (!in_memory && setup.directory.exists())) {
        return Ok(mounted(setup, false));
    }
    make_dir(&setup.directory, 0o755)?;
    match source.medium.as_deref().unwrap_or_default() {
        "Memory" => {
            let size = memory::size(&source, &spec(setup.pod), &setup.context.allocatable);
            tmpfs(&setup.directory, size, 0o1777)?;
        }
        "" => {}
        other => return Err(Error::Volume(format!("unknown storage medium \"{other}\""))),
    }
    chmod(&setup.directory, 0o777)?;
    apply_fs_group(&setup.directory, setup.pod, GroupAccess::Write)?;
    Ok(mounted(setup, false))
}

pub(crate) fn mounted(setup: &Setup<'_>, read_only: bool) -> Mounted {
    let (name, path) = (setup.volume.name.clone(), setup.directory.clone());
    Mounted { name, path, read_only, managed: true, live: false }
}

/// Applies the pod's fsGroup to the files.
fn apply_fs_group(path: &Path, pod: &Pod, rights: GroupAccess) -> Result<()> {
    let Some(group) = group(pod) else { return Ok(()) };
    tree::set_ownership(path, group, rights, &AtomicBool::new(false))
        .map_err(Error::file("change the group of", path))
}

/// Whether a container of the pod has run. After that, the modes and groups of its files are left alone.
fn has_run(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    let lists = status.map(|status| [&status.init_container_statuses, &status.container_statuses]);
    let mut all = lists.into_iter().flatten().flatten().flatten();
    all.any(|one| one.container_id.as_ref().is_some_and(|id| !id.is_empty()))
}

fn group(pod: &Pod) -> Option<u32> {
    let group = spec(pod).security_context.as_ref()?.fs_group?;
    u32::try_from(group).ok()
}

async fn host_path(setup: Setup<'_>) -> Result<Mounted> {
    let source = setup.volume.host_path.clone().unwrap_or_default();
    setup.prepare(Path::new(&source.path), source.type_.as_deref()).await?;
    Ok(Mounted { path: source.path.into(), managed: false, ..mounted(&setup, false) })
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
    Ok(Mounted { path: PathBuf::new(), managed: false, ..mounted(&setup, true) })
}

async fn export_of(setup: &Setup<'_>, export: &NFSVolumeSource, options: &[String]) -> Result<Mounted> {
    // A `stat` of the directory would hang if the server is unreachable.
    if !is_mounted(&setup.directory) {
        make_dir(&setup.directory, 0o750)?;
        nfs::mount(export, options, &setup.directory).await.map_err(Error::Volume)?;
    }
    Ok(Mounted { managed: false, ..mounted(setup, export.read_only == Some(true)) })
}

/// Sets up the PersistentVolume of a claim. The pod's directory holds only a symlink to it or a mount.
async fn persistent(setup: Setup<'_>) -> Result<Mounted> {
    let (pod, cluster) = (setup.pod, &setup.context.cluster);
    let Some(reference) = Reference::new(pod, setup.volume) else {
        return Err(Error::Volume("no volume plugin matched".into()));
    };
    let missing = |kind: &str, name: &str| Error::Volume(format!("{kind} \"{name}\" not found"));
    let claim = cluster.claim(namespace(pod), &reference.name).await?;
    let claim = claim.ok_or_else(|| missing("persistentvolumeclaim", &reference.name))?;
    let started = is_mounted(&setup.directory)
        || fs::read_link(&setup.directory).is_ok()
        || setup.context.csi.is_known(uid(pod), claim.spec.as_ref().and_then(|s| s.volume_name.as_deref()));
    let name = claim::volume_of(pod, &reference, &claim, started).map_err(Error::Volume)?;
    let volume = cluster.volume(name).await?.ok_or_else(|| missing("persistentvolume", name))?;
    let node = setup.context.node().unwrap_or_default();
    let place = claim::source_of(&reference, &claim, &volume, &node).map_err(Error::Volume)?;
    let link = &setup.directory;
    let noted = |path: &Path| local::record_use(link, path).map_err(Error::file("record the use of", path));
    let mut mounted = Mounted { read_only: reference.read_only, ..mounted(&setup, false) };
    match place {
        Source::Nfs(export, options) => {
            let read_only = export.read_only == Some(true) || reference.read_only;
            let export = NFSVolumeSource { read_only: Some(read_only), ..export };
            return export_of(&setup, &export, &options).await;
        }
        Source::Csi(source) => {
            return csi::persistent(&setup, &reference, &claim, &volume, &source).await;
        }
        Source::HostPath(source) => {
            mounted.path = PathBuf::from(&source.path);
            setup.prepare(&mounted.path, source.type_.as_deref()).await?;
            noted(&mounted.path)?;
            mounted.managed = false;
        }
        Source::Local(path) => {
            if !has_run(pod) {
                sharing::mark_pending(link).map_err(Error::file("record the use of", Path::new(&path)))?;
            }
            mounted.path = match local::name(&volume, &path) {
                Some(name) => provisioned::set_up(&setup, &claim, &volume, name).await?,
                None => {
                    setup
                        .run_blocking(Path::new(&path), blocking::TIMEOUT, |path, _| {
                            local::check_static(path)
                        })
                        .await?;
                    PathBuf::from(&path)
                }
            };
            noted(&mounted.path)?;
            if reference.is_device {
                setup.prepare(&mounted.path, Some("BlockDevice")).await?;
            }
            sharing::join(&setup, &volume, &mounted, reference.is_device).await?;
        }
    }
    Ok(mounted)
}

/// Applies the pod's fsGroup to a persistent volume according to fsGroupChangePolicy. The walk has no timeout,
/// because there may be millions of files; it stops when the pod is deleted.
async fn apply_persistent_fs_group(setup: &Setup<'_>, path: &Path) -> Result<()> {
    let Some(group) = group(setup.pod) else { return Ok(()) };
    let policy = spec(setup.pod).security_context.as_ref().and_then(|one| one.fs_group_change_policy.clone());
    let is_given =
        move |path: &Path, _: &AtomicBool| Ok(tree::has_ownership(path, group, GroupAccess::Write));
    if setup.run_blocking(path, blocking::TIMEOUT, is_given).await?
        && policy.as_deref() == Some("OnRootMismatch")
    {
        return Ok(());
    }
    let give = move |path: &Path, abandoned: &AtomicBool| {
        tree::set_ownership(path, group, GroupAccess::Write, abandoned)
            .map_err(Error::file("change the group of", path))
    };
    setup.run_blocking(path, Duration::MAX, give).await
}

/// Bytes and inodes of the pod's emptyDir volumes on disk, by name.
pub(crate) fn empty_dir_usage(context: &Context, pod: &Pod) -> BTreeMap<String, (u64, u64)> {
    let base = context.config.pod_dir(uid(pod)).join("volumes").join(PLUGINS[0].plugin);
    let on_disk = |volume: &&Volume| {
        volume.empty_dir.as_ref().is_some_and(|dir| dir.medium.as_deref() != Some("Memory"))
    };
    let spec = spec(pod);
    let volumes = spec.volumes.iter().flatten().filter(on_disk);
    // A file system that a container has mounted on the directory is not on the node's disk, and may hang.
    let own = volumes.filter(|one| !is_mounted(&base.join(&one.name)));
    own.filter_map(|one| Some((one.name.clone(), size(&base.join(&one.name))?))).collect()
}

/// The name of the claim behind a pod's volume, if it has one.
pub(crate) fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    Reference::new(pod, volume).map(|reference| reference.name)
}

/// The pod's claims that are backed by local or hostPath volumes, with their paths.
pub(crate) fn claims(context: &Context, pod: &Pod) -> Vec<(String, PathBuf)> {
    let links = local::links(&context.config.pod_dir(uid(pod))).unwrap_or_default();
    let spec = spec(pod);
    let volumes = spec.volumes.iter().flatten();
    volumes.filter_map(|volume| Some((claim_name(pod, volume)?, links.get(&volume.name)?.clone()))).collect()
}

/// Bytes and inodes of a directory tree.
pub(crate) fn size(path: &Path) -> Option<(u64, u64)> {
    tree::size(path).ok()
}

/// The desired and actual number of volumes by plugin. A volume counts as set up if its pod has a ready sandbox.
pub(crate) fn counts<'a>(pods: impl Iterator<Item = (&'a Pod, bool)>) -> BTreeMap<String, [usize; 2]> {
    let mut counts: BTreeMap<String, [usize; 2]> = BTreeMap::new();
    for (pod, ready) in pods {
        for plugin in
            spec(pod).volumes.iter().flatten().filter_map(|volume| Some(find_plugin(volume).ok()?.plugin))
        {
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

/// Unmounts and removes the pod's volumes. A mount that remains is never entered, because its data may outlive the
/// pod.
///
/// # Errors
/// When a driver fails, a mount is still in use, or a directory cannot be removed.
pub(crate) async fn tear_down(context: &Arc<Context>, uid: &str) -> Result<()> {
    // subPath mounts would keep their volumes busy.
    in_pod_dir(context, uid, |folder| mountpoints::unmount(&folder.join("volume-subpaths"))).await?;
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
    ["volumes", "volume-subpaths"].into_iter().try_for_each(|part| remove(&directory.join(part)))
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
