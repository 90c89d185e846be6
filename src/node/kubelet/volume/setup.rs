//! The inputs and the result of setting up one volume, which all volume types share.

use std::{
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
    time::Duration,
};

use k8s_openapi::api::core::v1::{Pod, Volume};
use volume_node::links;

use super::{host_path, users};
use crate::{Error, context::Context, error::Result, os::blocking, podspec::uid};

/// A volume that can be mounted into containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mounted {
    /// The volume's name in the pod.
    pub name: String,
    /// The name of its PersistentVolume, or else its name in the pod. Directories on the node have this name.
    pub spec_name: String,
    /// The path on the node: a directory, a file or a block device; empty for an image.
    pub path: PathBuf,
    /// Whether containers must not write.
    pub read_only: bool,
    /// Whether the runtime may relabel it for SELinux.
    pub managed: bool,
    /// Whether it is refreshed periodically, because its content follows API objects.
    pub live: bool,
    /// A supplemental group for all containers of the pod.
    pub group: Option<i64>,
}

/// The inputs for setting up one volume.
pub(super) struct Setup<'a> {
    pub(super) context: &'a Context,
    pub(super) pod: &'a Pod,
    pub(super) volume: &'a Volume,
    /// The volume's own directory on the node. That of a claim depends on its PersistentVolume instead.
    pub(super) directory: PathBuf,
    /// The pod's addresses, as far as they are known.
    pub(super) ips: &'a [String],
}

impl Setup<'_> {
    pub(super) fn pod_dir(&self) -> PathBuf {
        self.context.config.pod_dir(uid(self.pod))
    }

    /// The link that records the pod's use of a path on the node.
    pub(super) fn link(&self) -> PathBuf {
        links::path(&self.pod_dir(), &self.volume.name)
    }

    pub(super) fn has_run(&self) -> bool {
        users::has_run(self.pod, &self.volume.name)
    }

    /// The volume in its own directory.
    pub(super) fn mounted(&self, read_only: bool) -> Mounted {
        let (name, path) = (self.volume.name.clone(), self.directory.clone());
        Mounted { spec_name: name.clone(), name, path, read_only, managed: true, live: false, group: None }
    }

    /// Runs file operations on `path`, which may hang, on a separate thread.
    pub(super) async fn run_blocking<T: Send + 'static>(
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
    pub(super) async fn prepare(&self, path: &Path, kind: Option<&str>) -> Result<()> {
        let Some(kind) = kind.filter(|kind| !kind.is_empty()).map(str::to_owned) else { return Ok(()) };
        self.run_blocking(path, blocking::TIMEOUT, move |path, _| host_path::prepare(path, &kind)).await
    }
}
