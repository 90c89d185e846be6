//! A small CSI driver for tests, whose volumes are bind-mounted directories.
//!
//! Every call is logged to the file `calls` in the data directory before it runs. A file `faults/CALL` with the text
//! `hang` makes that call hang; any other text makes it fail with that text.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use tokio::{net::UnixListener, task::JoinSet};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status, transport::Server};

#[allow(clippy::all, clippy::pedantic, dead_code, unreachable_pub, reason = "generated code")]
pub(crate) mod csi {
    include!(concat!(env!("OUT_DIR"), "/driver/csi.v1.rs"));
}

#[allow(clippy::all, clippy::pedantic, dead_code, unreachable_pub, reason = "generated code")]
mod registration {
    include!(concat!(env!("OUT_DIR"), "/driver/pluginregistration.rs"));
}

use csi::{
    controller_server::ControllerServer, identity_server::IdentityServer, node_server::NodeServer,
    node_service_capability,
};
use registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
    registration_server::{Registration, RegistrationServer},
};

/// The topology label of nodes.
pub(crate) const TOPOLOGY: &str = "folders.example.com/machine";

/// The driver on one node, or next to the controller's sidecars.
#[derive(Clone)]
pub(crate) struct Driver {
    pub(crate) name: String,
    /// The driver's ID for the node.
    pub(crate) node: String,
    /// The data directory, which all nodes share.
    pub(crate) data: PathBuf,
    /// Maximum volumes per node; 0 for no limit.
    pub(crate) max_volumes: i64,
}

pub(crate) type Answer<T> = Result<Response<T>, Status>;

pub(crate) fn failed(what: &'static str) -> impl Fn(io::Error) -> Status {
    move |error| Status::internal(format!("cannot {what}: {error}"))
}

impl Driver {
    /// Serves the identity, controller and node services until dropped. The socket exists when this returns.
    pub(crate) fn serve(self: Arc<Self>, socket: &Path) -> impl Future<Output = ()> + use<> {
        let server = Server::builder()
            .add_service(IdentityServer::from_arc(self.clone()))
            .add_service(ControllerServer::from_arc(self.clone()))
            .add_service(NodeServer::from_arc(self));
        let incoming = listen(socket);
        async move { server.serve_with_incoming(incoming).await.unwrap() }
    }

    /// Logs a call, then applies any injected fault.
    pub(crate) async fn begin<T: std::fmt::Debug>(
        &self,
        call: &str,
        request: Request<T>,
    ) -> Result<T, Status> {
        let request = request.into_inner();
        let file = OpenOptions::new().append(true).create(true).open(self.data.join("calls"));
        let line = format!("{call} {} {request:?}\n", self.node);
        file.and_then(|mut file| file.write_all(line.as_bytes())).map_err(failed("write a call down"))?;
        match fs::read_to_string(self.data.join("faults").join(call)) {
            Ok(text) if text.trim() == "hang" => std::future::pending().await,
            Ok(text) => Err(Status::internal(text.trim())),
            Err(_) => Ok(request),
        }
    }

    /// The directory of a volume.
    pub(crate) fn folder(&self, volume: &str) -> Result<PathBuf, Status> {
        let folder = self.data.join("volumes").join(volume);
        if !volume.is_empty() && !volume.contains('/') && folder.is_dir() {
            Ok(folder)
        } else {
            Err(Status::not_found(format!("volume {volume} does not exist")))
        }
    }
}

fn listen(socket: &Path) -> UnixListenerStream {
    fs::create_dir_all(socket.parent().unwrap()).unwrap();
    let _ = fs::remove_file(socket);
    UnixListenerStream::new(UnixListener::bind(socket).unwrap())
}

fn is_mounted(path: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    table.lines().any(|line| line.split(' ').nth(4) == path.to_str())
}

fn bind(source: &Path, target: &Path, read_only: bool) -> Result<(), Status> {
    if is_mounted(target) {
        return Ok(());
    }
    if !target.exists() {
        fs::create_dir_all(target).map_err(failed("make the target"))?;
    }
    let change =
        |source: Option<&Path>, flags: MsFlags| mount(source, target, None::<&str>, flags, None::<&str>);
    let mut bound = change(Some(source), MsFlags::MS_BIND);
    if read_only {
        bound =
            bound.and_then(|()| change(None, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY));
    }
    bound.map_err(|error| failed("mount")(error.into()))
}

fn unbind(target: &Path) -> Result<(), Status> {
    if is_mounted(target) {
        umount2(target, MntFlags::UMOUNT_NOFOLLOW).map_err(|error| failed("unmount")(error.into()))?;
    }
    match if target.is_file() { fs::remove_file(target) } else { fs::remove_dir(target) } {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove the target")(error)),
        _ => Ok(()),
    }
}

#[tonic::async_trait]
impl csi::node_server::Node for Driver {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Answer<csi::NodeStageVolumeResponse> {
        let request = self.begin("NodeStageVolume", request).await?;
        let attached = request.publish_context.get("node");
        if attached.is_some_and(|node| *node != self.node) {
            return Err(Status::failed_precondition(format!("the volume is attached to {attached:?}")));
        }
        bind(&self.folder(&request.volume_id)?, Path::new(&request.staging_target_path), false)?;
        Ok(Response::new(csi::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Answer<csi::NodeUnstageVolumeResponse> {
        let request = self.begin("NodeUnstageVolume", request).await?;
        unbind(Path::new(&request.staging_target_path))?;
        Ok(Response::new(csi::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Answer<csi::NodePublishVolumeResponse> {
        let request = self.begin("NodePublishVolume", request).await?;
        let mut source = PathBuf::from(&request.staging_target_path);
        if request.staging_target_path.is_empty() {
            // An inline ephemeral volume.
            source = self.data.join("volumes").join(&request.volume_id);
            fs::create_dir_all(&source).map_err(failed("make the volume"))?;
        }
        let target = Path::new(&request.target_path);
        let wanted = request.volume_capability.and_then(|capability| capability.access_type);
        if let (Some(csi::volume_capability::AccessType::Block(_)), Some(device)) =
            (wanted, request.volume_context.get("device"))
        {
            fs::write(target, "").map_err(failed("make the target"))?;
            source = PathBuf::from(device);
        }
        bind(&source, target, request.readonly)?;
        Ok(Response::new(csi::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Answer<csi::NodeUnpublishVolumeResponse> {
        let request = self.begin("NodeUnpublishVolume", request).await?;
        unbind(Path::new(&request.target_path))?;
        if request.volume_id.starts_with("csi-") {
            let _ = fs::remove_dir_all(self.data.join("volumes").join(&request.volume_id));
        }
        Ok(Response::new(csi::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Answer<csi::NodeGetVolumeStatsResponse> {
        self.begin("NodeGetVolumeStats", request).await?;
        let unit = csi::volume_usage::Unit::Bytes.into();
        let usage = vec![csi::VolumeUsage { available: 600, total: 1000, used: 400, unit }];
        Ok(Response::new(csi::NodeGetVolumeStatsResponse { usage }))
    }

    async fn node_expand_volume(
        &self,
        request: Request<csi::NodeExpandVolumeRequest>,
    ) -> Answer<csi::NodeExpandVolumeResponse> {
        let request = self.begin("NodeExpandVolume", request).await?;
        let capacity_bytes = request.capacity_range.unwrap_or_default().required_bytes;
        Ok(Response::new(csi::NodeExpandVolumeResponse { capacity_bytes }))
    }

    async fn node_get_capabilities(
        &self,
        request: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Answer<csi::NodeGetCapabilitiesResponse> {
        use node_service_capability::{Rpc, Type, rpc};
        self.begin("NodeGetCapabilities", request).await?;
        let all = [
            rpc::Type::StageUnstageVolume,
            rpc::Type::GetVolumeStats,
            rpc::Type::ExpandVolume,
            rpc::Type::SingleNodeMultiWriter,
        ];
        let capabilities = all.map(|one| {
            let r#type = Some(Type::Rpc(Rpc { r#type: one.into() }));
            csi::NodeServiceCapability { r#type }
        });
        Ok(Response::new(csi::NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn node_get_info(
        &self,
        request: Request<csi::NodeGetInfoRequest>,
    ) -> Answer<csi::NodeGetInfoResponse> {
        self.begin("NodeGetInfo", request).await?;
        let segments = [(TOPOLOGY.to_owned(), "this".to_owned())].into();
        Ok(Response::new(csi::NodeGetInfoResponse {
            node_id: self.node.clone(),
            max_volumes_per_node: self.max_volumes,
            accessible_topology: Some(csi::Topology { segments }),
        }))
    }
}

/// Registers a driver with a kubelet, as node-driver-registrar does.
pub(crate) struct Registrar {
    pub(crate) kind: String,
    pub(crate) name: String,
    pub(crate) endpoint: PathBuf,
    /// Receives the kubelet's registration status.
    pub(crate) statuses: tokio::sync::mpsc::UnboundedSender<Result<(), String>>,
}

impl Registrar {
    /// Serves until dropped.
    pub(crate) fn start(self, socket: &Path, tasks: &mut JoinSet<()>) {
        let server = Server::builder().add_service(RegistrationServer::new(self));
        let incoming = listen(socket);
        tasks.spawn(async move { server.serve_with_incoming(incoming).await.unwrap() });
    }
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn get_info(&self, _: Request<InfoRequest>) -> Answer<PluginInfo> {
        Ok(Response::new(PluginInfo {
            r#type: self.kind.clone(),
            name: self.name.clone(),
            endpoint: self.endpoint.display().to_string(),
            supported_versions: vec!["1.0.0".into()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Answer<RegistrationStatusResponse> {
        let status = request.into_inner();
        let _ = self.statuses.send(if status.plugin_registered { Ok(()) } else { Err(status.error) });
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
