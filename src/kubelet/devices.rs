//! The devices of containers, from device plugins and from the drivers of dynamic resource allocation (DRA).
//!
//! ```text
//! plugins ◄─ assignments ─┐
//!                         ├─► Edits ─► a container's configuration
//! drivers ◄─ claims ──────┘
//! ```
//!
//! Invariants:
//! - A device is given to another pod only after the containers of its last pod have stopped, also across restarts.
//! - A pod whose plugin or driver is away, hangs or fails waits with an event. It is never failed for that.

mod assignments;
mod choice;
mod claims;
mod drivers;
mod edits;
mod plugins;
pub mod proto;
mod records;

use std::{path::Path, sync::Arc};

use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{cluster::Cluster, error::Result, plugins::Handler};
use assignments::Assignments;
use claims::Claims;
use drivers::Drivers;
pub(crate) use plugins::Count;
use plugins::Plugins;
use proto::plugin::Edits;

/// The node's plugins and drivers, and what they have given to pods.
pub struct Devices {
    pub(crate) plugins: Arc<Plugins>,
    pub(crate) assignments: Assignments,
    pub(crate) drivers: Arc<Drivers>,
    pub(crate) claims: Claims,
}

impl Devices {
    /// Loads the records below the kubelet's `root` directory and the directory of its `pods`.
    #[must_use]
    pub fn new(root: &Path, pods: &Path) -> Self {
        Self {
            plugins: Plugins::load(root),
            assignments: Assignments::load(pods),
            drivers: Arc::default(),
            claims: Claims::load(pods),
        }
    }

    /// The handlers for sockets in `plugins_registry`.
    #[must_use]
    pub fn handlers(&self) -> Vec<Arc<dyn Handler>> {
        vec![self.plugins.clone(), self.drivers.clone()]
    }

    /// Serves the socket at which device plugins register, until dropped.
    pub fn serve(&self) -> impl Future<Output = ()> + use<> {
        self.plugins.clone().serve()
    }

    /// Has the drivers prepare a pod's ResourceClaims.
    pub(crate) async fn prepare(&self, cluster: &dyn Cluster, pod: &Pod) -> Result<()> {
        self.claims.prepare(cluster, &self.drivers, pod).await
    }

    /// Gives a container its devices, and returns what its configuration needs for them.
    pub(crate) async fn give(
        &self,
        cluster: &dyn Cluster,
        pod: &Pod,
        container: &Container,
    ) -> Result<Vec<Edits>> {
        let mut all = self.assignments.assign(&self.plugins, pod, container).await?;
        // An earlier release may have made the sandbox.
        if !self.claims.are_prepared(pod) {
            self.prepare(cluster, pod).await?;
        }
        all.extend(self.claims.edits(pod, container));
        Ok(all)
    }

    /// Takes back the devices of a pod whose containers have stopped.
    pub(crate) async fn release(&self, pod: &str) -> Result<()> {
        self.assignments.release(pod).await?;
        self.claims.unprepare(&self.drivers, pod).await
    }
}
