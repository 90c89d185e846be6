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

use std::{collections::BTreeSet, path::Path, sync::Arc};

use k8s_openapi::api::core::v1::{Container, Pod, PodStatus, ResourceHealth, ResourceStatus};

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
        // An existing sandbox may have unprepared claims.
        if !self.claims.are_prepared(pod) {
            self.prepare(cluster, pod).await?;
        }
        all.extend(self.claims.edits(pod, container));
        Ok(all)
    }

    /// Adds the health of their plugins' devices to the statuses of a pod's containers.
    pub(crate) fn add_health(&self, pod: &str, status: &mut PodStatus) {
        let of_resource = |(name, ids): (String, BTreeSet<String>)| {
            let offer = self.plugins.offer(&name).filter(|offer| offer.is_connected);
            let health = |id: String| {
                let listed = offer.as_ref().map(|offer| offer.healthy().any(|healthy| *healthy == id));
                let health =
                    listed.map_or("Unknown", |is_healthy| if is_healthy { "Healthy" } else { "Unhealthy" });
                ResourceHealth { health: Some(health.into()), resource_id: id }
            };
            ResourceStatus { resources: Some(ids.into_iter().map(health).collect()), name }
        };
        for container in
            status.init_container_statuses.iter_mut().chain(&mut status.container_statuses).flatten()
        {
            let all: Vec<_> =
                self.assignments.of(pod, &container.name).into_iter().map(of_resource).collect();
            container.allocated_resources_status = (!all.is_empty()).then_some(all);
        }
    }

    /// Takes back the devices of a pod whose containers have stopped.
    pub(crate) async fn release(&self, pod: &str) -> Result<()> {
        self.assignments.release(pod).await?;
        self.claims.unprepare(&self.drivers, pod).await
    }
}
