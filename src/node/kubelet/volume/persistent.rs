//! Sets up the PersistentVolume of a claim.
//!
//! It is mounted at `volumes/PLUGIN/NAME` in the pod's directory, and a raw device is linked at
//! `volumeDevices/PLUGIN/NAME`. NAME is that of the PersistentVolume, because backup agents look for it.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
};

use k8s_openapi::api::core::v1::{
    LocalVolumeSource, NFSVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod,
};
use nix::mount::MsFlags;
use volume_node::{links, os::mountpoints::is_mounted};

use super::{
    bind,
    claim::{self, Reference, Source},
    csi,
    device::{self, Filesystem},
    failure,
    files::make_private_dir,
    nfs, ownership, provisioned,
    setup::{Mounted, Setup},
    sharing, users,
};
use crate::{
    Error,
    context::Context,
    error::Result,
    os::blocking,
    podspec::{namespace, uid},
};

const LOCAL_PLUGIN: &str = "kubernetes.io~local-volume";

/// A pod's volume with its claim and PersistentVolume.
struct Bound<'a> {
    setup: &'a Setup<'a>,
    reference: Reference,
    claim: PersistentVolumeClaim,
    volume: PersistentVolume,
    /// The name of the PersistentVolume.
    name: String,
}

pub(super) async fn set_up(setup: Setup<'_>) -> Result<Mounted> {
    let bound = Bound::get(&setup).await.map_err(|error| failure::unprocessed(&setup.volume.name, error))?;
    let mounted = bound.mount().await.map_err(|error| failure::of_setup(&bound.name, error))?;
    Ok(Mounted { spec_name: bound.name.clone(), group: claim::group(&bound.volume), ..mounted })
}

impl<'a> Bound<'a> {
    async fn get(setup: &'a Setup<'a>) -> Result<Self> {
        let pod = setup.pod;
        let cluster = &setup.context.cluster;
        let reference =
            Reference::new(pod, setup.volume).ok_or_else(|| Error::Volume("it has no claim".into()))?;
        let (space, name) = (namespace(pod), &reference.name);
        let claim = cluster.claim(space, name).await?.ok_or_else(|| {
            let why =
                format!("failed to fetch PVC from API server: persistentvolumeclaims \"{name}\" not found");
            Error::Volume(format!("error processing PVC {space}/{name}: {why}"))
        })?;
        let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        let started = fs::read_link(setup.link()).is_ok()
            || is_mounted(&setup.directory)
            || named.is_some_and(|name| is_mounted(&directory(setup, nfs::PLUGIN, name)))
            || setup.context.csi.is_known(uid(pod), named);
        let name = claim::volume_of(pod, &reference, &claim, started).map_err(Error::Volume)?.to_owned();
        let volume = cluster.volume(&name).await?;
        let volume = volume.ok_or_else(|| Error::Volume(format!("persistentvolume \"{name}\" not found")))?;
        Ok(Self { setup, reference, claim, volume, name })
    }

    async fn mount(&self) -> Result<Mounted> {
        let (setup, node) = (self.setup, self.setup.context.node().unwrap_or_default());
        let mounted = setup.mounted(self.reference.read_only);
        match claim::source_of(&self.reference, &self.claim, &self.volume, &node)? {
            Source::Csi(source) => {
                let at = csi::persistent(setup, &self.reference, &self.claim, &self.volume, &source).await?;
                let is_device = self.reference.is_device;
                let path = if is_device { self.link_device(csi::PLUGIN, &at.path)? } else { at.path.clone() };
                Ok(Mounted { path, ..at })
            }
            Source::Nfs(export) => {
                let read_only = mounted.read_only || export.read_only == Some(true);
                Ok(Mounted { path: self.nfs(export).await?, read_only, managed: false, ..mounted })
            }
            Source::HostPath(source) => {
                let path = PathBuf::from(&source.path);
                setup.prepare(&path, source.type_.as_deref()).await?;
                links::set(&setup.link(), &path).map_err(Error::file("record the use of", &path))?;
                Ok(Mounted { path, managed: false, ..mounted })
            }
            Source::Local(source) => Ok(Mounted { path: self.local(&source).await?, ..mounted }),
        }
    }

    /// Whether the pod only reads the claim. Several of its volumes may name the claim, and they share one mount.
    fn is_read_only(&self) -> bool {
        let pod = self.setup.pod;
        let mut all = users::volumes(pod).filter_map(|volume| Reference::new(pod, volume));
        all.all(|other| other.read_only || other.name != self.reference.name)
    }

    fn link_device(&self, plugin: &str, device: &Path) -> Result<PathBuf> {
        let folder = self.setup.pod_dir().join("volumeDevices").join(plugin);
        make_private_dir(&folder)?;
        let link = folder.join(&self.name);
        links::set(&link, device).map_err(Error::file("link", &link))?;
        Ok(link)
    }

    async fn nfs(&self, export: NFSVolumeSource) -> Result<PathBuf> {
        let setup = self.setup;
        // An inline volume of the same name has the directory.
        let is_taken = users::volumes(setup.pod).any(|other| other.nfs.is_some() && other.name == self.name);
        let target =
            if is_taken { setup.directory.clone() } else { directory(setup, nfs::PLUGIN, &self.name) };
        let _turn = sharing::volume_lock(&target).lock_owned().await;
        let read_only = Some(export.read_only == Some(true) || self.is_read_only());
        let options = claim::mount_options(&self.volume);
        nfs::mount(&NFSVolumeSource { read_only, ..export }, &options, &target).await.map(|()| target)
    }

    async fn local(&self, source: &LocalVolumeSource) -> Result<PathBuf> {
        let (setup, link) = (self.setup, self.setup.link());
        if !setup.has_run() {
            sharing::mark_pending(&link)
                .map_err(Error::file("record the use of", Path::new(&source.path)))?;
        }
        let path = self.acquire(&source.path).await?;
        let _turn = sharing::volume_lock(&path).lock_owned().await;
        let is_shared = sharing::admit(setup, &self.volume, &path)?;
        if self.reference.is_device {
            setup.prepare(&path, Some("BlockDevice")).await?;
            sharing::mark_joined(&link)?;
            return self.link_device(LOCAL_PLUGIN, &path);
        }
        let target = directory(setup, LOCAL_PLUGIN, &self.name);
        let flags = self.mount_local(&path, source.fs_type.as_deref(), &target).await?;
        match is_shared {
            Some(true) => sharing::warn_of_other_group(setup, &self.volume, &target).await?,
            Some(false) if !flags.contains(MsFlags::MS_RDONLY) => {
                ownership::apply_by_policy(setup, &target).await?
            }
            _ => {}
        }
        sharing::mark_joined(&link)?;
        Ok(target)
    }

    /// Records that the pod uses a local volume, and returns its path on this node.
    async fn acquire(&self, path: &str) -> Result<PathBuf> {
        let setup = self.setup;
        if let Some(name) = meta::rules::local_volume::folder(&self.volume) {
            let target = directory(setup, LOCAL_PLUGIN, &self.name);
            return provisioned::set_up(setup, &self.claim, &self.volume, name, &target).await;
        }
        let path = PathBuf::from(path);
        let checked = setup
            .run_blocking(&path, blocking::TIMEOUT, |path, _| Ok(volume_node::check_static(path)?))
            .await;
        checked
            .map_err(|error| failure::of_step("MountVolume.NewMounter initialization", &self.name, error))?;
        links::set(&setup.link(), &path).map_err(Error::file("record the use of", &path))?;
        Ok(path)
    }

    /// Mounts a local directory, or the file system on a device. Returns the flags that the mount was given.
    async fn mount_local(&self, path: &Path, kind: Option<&str>, target: &Path) -> Result<MsFlags> {
        let (setup, options) = (self.setup, claim::mount_options(&self.volume));
        let mut flags = bind::flags(&options);
        if self.is_read_only() {
            flags |= MsFlags::MS_RDONLY;
        }
        if setup.run_blocking(path, blocking::TIMEOUT, |path, _| Ok(device::is_device(path))).await? {
            let may_format = !flags.contains(MsFlags::MS_RDONLY) && !setup.has_run();
            Filesystem { device: path, kind, options: &options, may_format }.mount(setup, target).await?;
        }
        let target = target.to_owned();
        let mount = move |path: &Path, abandoned: &AtomicBool| attach(path, &target, flags, abandoned);
        setup.run_blocking(path, blocking::TIMEOUT, mount).await.map(|()| flags)
    }
}

fn directory(setup: &Setup<'_>, plugin: &str, name: &str) -> PathBuf {
    setup.pod_dir().join("volumes").join(plugin).join(name)
}

/// Makes sure that `target` shows the local volume at `path`, with these flags. A device must be mounted already.
fn attach(path: &Path, target: &Path, flags: MsFlags, abandoned: &AtomicBool) -> Result<()> {
    if !device::is_device(path) {
        bind::path(path, target, abandoned)?;
    } else if !is_mounted(target) {
        return Err(Error::Volume(format!("{} is no longer mounted: delete the pod", path.display())));
    }
    bind::restrict(target, flags)
}

/// Fails if the directory of a local volume has disappeared since its setup, and mounts it again if it was replaced.
/// Otherwise a container would start with an empty or a deleted directory.
pub(crate) async fn check_present(context: &Context, pod: &Pod, at: &Mounted) -> Result<()> {
    let used = || links::targets(&context.config.pod_dir(uid(pod))).remove(&at.name);
    let Some(path) = at.managed.then(used).flatten() else { return Ok(()) };
    let (root, source, target) = (context.config.root.clone(), path.clone(), at.path.clone());
    let check = move |abandoned: &AtomicBool| {
        match source.file_name().and_then(|name| name.to_str()) {
            Some(name) if source == volume_node::folder(&root, name) => volume_node::check(&root, name)?,
            _ => volume_node::check_static(&source)?,
        }
        let flags = if is_mounted(&target) { bind::flags_of(&target).ok() } else { None };
        attach(&source, &target, flags.unwrap_or(MsFlags::empty()), abandoned)
    };
    blocking::call(&path, uid(pod), blocking::TIMEOUT, check).await.map_err(Error::file("reach", &path))?
}
