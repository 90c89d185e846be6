//! The controller service of the test driver: creates volumes, attaches each to one node at a time, and expands them.

use std::{fs, io};

use tonic::{Request, Response, Status};

use super::driver::{Answer, Driver, TOPOLOGY, csi, failed};

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[tonic::async_trait]
impl csi::identity_server::Identity for Driver {
    async fn get_plugin_info(
        &self,
        request: Request<csi::GetPluginInfoRequest>,
    ) -> Answer<csi::GetPluginInfoResponse> {
        self.begin("GetPluginInfo", request).await?;
        let (name, vendor_version) = (self.name.clone(), "1.0.0".to_owned());
        Ok(Response::new(csi::GetPluginInfoResponse { name, vendor_version, ..Default::default() }))
    }

    async fn get_plugin_capabilities(
        &self,
        request: Request<csi::GetPluginCapabilitiesRequest>,
    ) -> Answer<csi::GetPluginCapabilitiesResponse> {
        use csi::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
        self.begin("GetPluginCapabilities", request).await?;
        let service = |one: service::Type| Type::Service(Service { r#type: one.into() });
        let online = VolumeExpansion { r#type: volume_expansion::Type::Online.into() };
        let all = [
            service(service::Type::ControllerService),
            service(service::Type::VolumeAccessibilityConstraints),
            Type::VolumeExpansion(online),
        ];
        let capabilities = all.map(|one| csi::PluginCapability { r#type: Some(one) }).into();
        Ok(Response::new(csi::GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, request: Request<csi::ProbeRequest>) -> Answer<csi::ProbeResponse> {
        self.begin("Probe", request).await?;
        Ok(Response::new(csi::ProbeResponse {}))
    }
}

#[tonic::async_trait]
impl csi::controller_server::Controller for Driver {
    async fn create_volume(
        &self,
        request: Request<csi::CreateVolumeRequest>,
    ) -> Answer<csi::CreateVolumeResponse> {
        let request = self.begin("CreateVolume", request).await?;
        let folder = self.data.join("volumes").join(&request.name);
        fs::create_dir_all(&folder).map_err(failed("make the volume"))?;
        let segments = [(TOPOLOGY.to_owned(), "this".to_owned())].into();
        let volume = csi::Volume {
            capacity_bytes: request.capacity_range.unwrap_or_default().required_bytes,
            volume_id: request.name,
            volume_context: request.parameters,
            accessible_topology: vec![csi::Topology { segments }],
        };
        Ok(Response::new(csi::CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(
        &self,
        request: Request<csi::DeleteVolumeRequest>,
    ) -> Answer<csi::DeleteVolumeResponse> {
        let request = self.begin("DeleteVolume", request).await?;
        if let Ok(folder) = self.folder(&request.volume_id) {
            ignore_not_found(fs::remove_dir_all(folder)).map_err(failed("remove the volume"))?;
        }
        Ok(Response::new(csi::DeleteVolumeResponse {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<csi::ControllerPublishVolumeRequest>,
    ) -> Answer<csi::ControllerPublishVolumeResponse> {
        let request = self.begin("ControllerPublishVolume", request).await?;
        self.folder(&request.volume_id)?;
        let place = self.data.join("attached");
        fs::create_dir_all(&place).map_err(failed("make a folder"))?;
        let file = place.join(&request.volume_id);
        match fs::read_to_string(&file) {
            Ok(node) if node != request.node_id => {
                return Err(Status::failed_precondition(format!("the volume is attached to {node}")));
            }
            _ => fs::write(&file, &request.node_id).map_err(failed("attach the volume"))?,
        }
        let publish_context = [("node".to_owned(), request.node_id)].into();
        Ok(Response::new(csi::ControllerPublishVolumeResponse { publish_context }))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<csi::ControllerUnpublishVolumeRequest>,
    ) -> Answer<csi::ControllerUnpublishVolumeResponse> {
        let request = self.begin("ControllerUnpublishVolume", request).await?;
        let file = self.data.join("attached").join(&request.volume_id);
        if fs::read_to_string(&file).is_ok_and(|node| node == request.node_id) {
            ignore_not_found(fs::remove_file(file)).map_err(failed("detach the volume"))?;
        }
        Ok(Response::new(csi::ControllerUnpublishVolumeResponse {}))
    }

    async fn controller_get_capabilities(
        &self,
        request: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Answer<csi::ControllerGetCapabilitiesResponse> {
        use csi::controller_service_capability::{Rpc, Type, rpc};
        self.begin("ControllerGetCapabilities", request).await?;
        let all = [rpc::Type::CreateDeleteVolume, rpc::Type::PublishUnpublishVolume, rpc::Type::ExpandVolume];
        let capabilities = all.map(|one| {
            let r#type = Some(Type::Rpc(Rpc { r#type: one.into() }));
            csi::ControllerServiceCapability { r#type }
        });
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Answer<csi::ControllerExpandVolumeResponse> {
        let request = self.begin("ControllerExpandVolume", request).await?;
        self.folder(&request.volume_id)?;
        let capacity_bytes = request.capacity_range.unwrap_or_default().required_bytes;
        Ok(Response::new(csi::ControllerExpandVolumeResponse {
            capacity_bytes,
            node_expansion_required: true,
        }))
    }
}
