//! A client for the node service of one CSI driver. Every call has a timeout, and an error names the call and
//! includes the driver's message.

use std::{collections::BTreeSet, path::Path, time::Duration};

use tonic::{Request, transport::Channel};

use super::proto::{self, node_client::NodeClient, node_service_capability};
use crate::{Error, error::Result, os::socket, plugins::with_timeout};

pub(crate) use node_service_capability::rpc::Type as Capability;

/// A registered driver.
#[derive(Clone, Debug)]
pub(crate) struct Driver {
    name: String,
    node: NodeClient<Channel>,
    limit: Duration,
    node_capabilities: BTreeSet<i32>,
    pub(super) info: proto::NodeGetInfoResponse,
}

/// Calls a method of the node service with a deadline. Cloning the client is cheap.
macro_rules! call {
    ($driver:expr, $method:ident, $name:literal, $message:expr) => {{
        let mut request = Request::new($message);
        request.set_timeout($driver.limit);
        let mut node = $driver.node.clone();
        with_timeout($driver.limit, &$driver.name, $name, node.$method(request)).await
    }};
}

impl Driver {
    /// Connects to a driver and queries its node info and capabilities.
    pub(super) async fn connect(name: &str, socket: &Path, limit: Duration) -> Result<Self> {
        let node = NodeClient::new(socket::channel(socket));
        let mut driver = Self {
            name: name.to_owned(),
            node,
            limit,
            node_capabilities: BTreeSet::new(),
            info: proto::NodeGetInfoResponse::default(),
        };
        driver.info = call!(driver, node_get_info, "NodeGetInfo", proto::NodeGetInfoRequest {})?;
        if driver.info.node_id.is_empty() {
            return Err(Error::Volume(format!("{name}: NodeGetInfo: the response has no node_id")));
        }
        let all = call!(
            driver,
            node_get_capabilities,
            "NodeGetCapabilities",
            proto::NodeGetCapabilitiesRequest {}
        )?;
        let kinds = all.capabilities.into_iter().filter_map(|one| one.r#type);
        let known = kinds.map(|node_service_capability::Type::Rpc(rpc)| rpc.r#type);
        driver.node_capabilities = known.collect();
        Ok(driver)
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Whether the driver reports this capability.
    pub(crate) fn has_capability(&self, ability: Capability) -> bool {
        self.node_capabilities.contains(&i32::from(ability))
    }

    pub(super) async fn stage(&self, request: proto::NodeStageVolumeRequest) -> Result<()> {
        call!(self, node_stage_volume, "NodeStageVolume", request).map(drop)
    }

    pub(super) async fn unstage(&self, volume: &str, path: &Path) -> Result<()> {
        let (volume_id, staging_target_path) = (volume.to_owned(), path.display().to_string());
        let request = proto::NodeUnstageVolumeRequest { volume_id, staging_target_path };
        call!(self, node_unstage_volume, "NodeUnstageVolume", request).map(drop)
    }

    pub(super) async fn publish(&self, request: proto::NodePublishVolumeRequest) -> Result<()> {
        call!(self, node_publish_volume, "NodePublishVolume", request).map(drop)
    }

    pub(super) async fn unpublish(&self, volume: &str, path: &Path) -> Result<()> {
        let (volume_id, target_path) = (volume.to_owned(), path.display().to_string());
        let request = proto::NodeUnpublishVolumeRequest { volume_id, target_path };
        call!(self, node_unpublish_volume, "NodeUnpublishVolume", request).map(drop)
    }

    pub(super) async fn usage(
        &self,
        request: proto::NodeGetVolumeStatsRequest,
    ) -> Result<Vec<proto::VolumeUsage>> {
        call!(self, node_get_volume_stats, "NodeGetVolumeStats", request).map(|answer| answer.usage)
    }

    pub(super) async fn expand(&self, request: proto::NodeExpandVolumeRequest) -> Result<()> {
        call!(self, node_expand_volume, "NodeExpandVolume", request).map(drop)
    }
}
