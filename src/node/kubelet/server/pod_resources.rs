//! The pod resources API on `pod-resources/kubelet.sock`, from which monitoring agents learn who has which device.

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Container, Pod};
use tonic::{Request, Response, Status, transport::Server};

use crate::{
    context::Context,
    devices::proto::pod_resources::{
        AllocatableResponse, ContainerResources, Devices, GetRequest, GetResponse, ListResponse, Nothing,
        PodResources,
        pod_resources_lister_server::{PodResourcesLister, PodResourcesListerServer},
    },
    manager::Manager,
    os::socket,
    podspec::{init_containers, name, namespace, resources::is_sidecar, spec, uid},
};

type Answer<T> = Result<Response<T>, Status>;

struct Lister {
    context: Arc<Context>,
    manager: Arc<Manager>,
}

/// Serves until dropped.
pub(crate) async fn serve(context: Arc<Context>, manager: Arc<Manager>) {
    let path = context.config.root.join("pod-resources/kubelet.sock");
    socket::serve(
        &path,
        Server::builder().add_service(PodResourcesListerServer::new(Lister { context, manager })),
    )
    .await;
}

impl Lister {
    /// The devices of a pod's regular containers and sidecars.
    fn pod(&self, pod: &Pod) -> PodResources {
        let spec = spec(pod);
        let running = init_containers(&spec).iter().filter(|one| is_sidecar(one)).chain(&spec.containers);
        let containers = running.map(|container| self.container(pod, container)).collect();
        PodResources { name: name(pod).into(), namespace: namespace(pod).into(), containers }
    }

    fn container(&self, pod: &Pod, container: &Container) -> ContainerResources {
        let all = &self.context.devices;
        let assigned = all.assignments.of(uid(pod), &container.name);
        let devices = assigned.into_iter().flat_map(|(resource, ids)| {
            let listed = all.plugins.devices(&resource);
            ids.into_iter().map(move |id| {
                let topology = listed.get(&id).and_then(|device| device.topology.clone());
                Devices { resource_name: resource.clone(), ids: vec![id], topology }
            })
        });
        ContainerResources {
            name: container.name.clone(),
            devices: devices.collect(),
            claims: all.claims.of(pod, container),
        }
    }
}

#[async_trait]
impl PodResourcesLister for Lister {
    async fn list(&self, _: Request<Nothing>) -> Answer<ListResponse> {
        let active = self.manager.snapshots().into_iter().filter(|one| !one.terminated);
        Ok(Response::new(ListResponse { pods: active.map(|one| self.pod(&one.pod)).collect() }))
    }

    async fn get_allocatable_resources(&self, _: Request<Nothing>) -> Answer<AllocatableResponse> {
        let (plugins, mut devices) = (&self.context.devices.plugins, Vec::new());
        for (resource, _) in plugins.counts().into_iter().filter(|(_, count)| count.allocatable > 0) {
            let listed = plugins.devices(&resource);
            devices.extend(listed.values().filter(|device| device.is_healthy()).map(|device| Devices {
                resource_name: resource.clone(),
                ids: vec![device.id.clone()],
                topology: device.topology.clone(),
            }));
        }
        Ok(Response::new(AllocatableResponse { devices }))
    }

    async fn get(&self, request: Request<GetRequest>) -> Answer<GetResponse> {
        let GetRequest { name, namespace } = request.into_inner();
        let found = self.manager.find(&namespace, &name).filter(|one| !one.terminated);
        let found = found
            .ok_or_else(|| Status::not_found(format!("pod {name} in namespace {namespace} not found")))?;
        Ok(Response::new(GetResponse { pod: Some(self.pod(&found.pod)) }))
    }
}
