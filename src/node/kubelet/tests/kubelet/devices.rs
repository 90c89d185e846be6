//! Device plugins on real sockets, with the fake runtime. The chapter `devices` of `tests/hosts` has real containers, and
//! plugins and DRA drivers that are built on Kubernetes' libraries.

use std::{path::PathBuf, pin::Pin, sync::Arc};

use async_trait::async_trait;
use client::Change;
use futures::{Stream, StreamExt};
use hyper_util::rt::TokioIo;
use kubelet::{
    context::Context,
    devices::proto::plugin::{
        AllocateRequest, AllocateResponse, Device, DeviceIds, DeviceNode, Edits, Empty, Listing, Options,
        PreferenceRequest, PreferenceResponse, RegisterRequest,
        device_plugin_server::{DevicePlugin, DevicePluginServer},
        registration_client::RegistrationClient,
    },
    runtime::Runtime,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    net::{UnixListener, UnixStream},
    sync::watch,
    task::JoinSet,
};
use tokio_stream::wrappers::{UnixListenerStream, WatchStream};
use tonic::{
    Request, Response, Status,
    transport::{Endpoint, Server},
};

use crate::fake_runtime::Fake;
use crate::support::{
    Kubelet, NodeDir, TIMEOUT, api::Api, context_at, events::Events, phase, pod, status_of, until,
};

const RESOURCE: &str = "example.com/stick";

type Answer<T> = Result<Response<T>, Status>;

/// A plugin that prefers its last devices. A device's ID is a letter, which is a capital one if it is unhealthy.
struct Plugin {
    devices: watch::Sender<&'static str>,
    /// The device node of its answers. If that is empty, Allocate hangs.
    node: Mutex<&'static str>,
    calls: Mutex<Vec<String>>,
}

#[async_trait]
impl DevicePlugin for Plugin {
    type ListAndWatchStream = Pin<Box<dyn Stream<Item = Result<Listing, Status>> + Send>>;

    async fn get_device_plugin_options(&self, _: Request<Empty>) -> Answer<Options> {
        Ok(Response::new(Options { pre_start_required: true, get_preferred_allocation_available: true }))
    }

    async fn list_and_watch(&self, _: Request<Empty>) -> Answer<Self::ListAndWatchStream> {
        let device = |id: char| {
            let health = if id.is_lowercase() { "Healthy" } else { "Unhealthy" };
            Device { id: id.to_lowercase().to_string(), health: health.into(), topology: None }
        };
        let list = move |all: &str| Ok(Listing { devices: all.chars().map(device).collect() });
        Ok(Response::new(WatchStream::new(self.devices.subscribe()).map(list).boxed()))
    }

    async fn get_preferred_allocation(
        &self,
        request: Request<PreferenceRequest>,
    ) -> Answer<PreferenceResponse> {
        let ids = request.into_inner().containers.remove(0).available.into_iter().rev().collect();
        Ok(Response::new(PreferenceResponse { containers: vec![DeviceIds { ids }] }))
    }

    async fn allocate(&self, request: Request<AllocateRequest>) -> Answer<AllocateResponse> {
        let (ids, path) = (request.into_inner().containers[0].ids.concat(), *self.node.lock());
        self.calls.lock().push(format!("allocate {ids}"));
        if path.is_empty() {
            std::future::pending::<()>().await;
        }
        let node = DeviceNode {
            container_path: "/dev/stick".into(),
            host_path: path.into(),
            permissions: "rw".into(),
        };
        let edits = Edits { envs: [("STICKS".into(), ids)].into(), devices: vec![node], ..Edits::default() };
        Ok(Response::new(AllocateResponse { containers: vec![edits] }))
    }

    async fn pre_start_container(&self, request: Request<DeviceIds>) -> Answer<Empty> {
        self.calls.lock().push(format!("start {}", request.into_inner().ids.concat()));
        Ok(Response::new(Empty {}))
    }
}

/// The state that outlasts a restart of the kubelet.
struct Machine {
    dir: NodeDir,
    api: Arc<Api>,
    runtime: Arc<Fake>,
    plugin: Arc<Plugin>,
}

struct Node<'a> {
    machine: &'a Machine,
    context: Arc<Context>,
    events: Events,
    kubelet: Kubelet,
    tasks: JoinSet<()>,
}

impl Machine {
    fn new(devices: &'static str) -> Self {
        let plugin = Plugin {
            devices: watch::Sender::new(devices),
            node: Mutex::new("/dev/null"),
            calls: Mutex::default(),
        };
        Self {
            dir: NodeDir::new(),
            api: Arc::default(),
            runtime: Arc::new(Fake::with_images(&["i"])),
            plugin: plugin.into(),
        }
    }

    async fn start(&self, pods: &[&str]) -> Node<'_> {
        let arguments = [format!("--cgroup-root={}", self.dir.name())];
        let mut context = context_at(self.dir.path(), "", &arguments, self.runtime.clone(), &self.api);
        let (events, mut tasks) = (Events::of(&mut context).await, JoinSet::new());
        let _ = std::fs::remove_file(self.socket("kubelet.sock"));
        tasks.spawn(context.devices.serve());
        until("the kubelet listens", TIMEOUT, || self.socket("kubelet.sock").exists()).await;
        let kubelet = Kubelet::start(&context, pods.iter().map(|name| self.api.pod(name).unwrap()).collect());
        Node { machine: self, context, events, kubelet, tasks }
    }

    fn socket(&self, name: &str) -> PathBuf {
        self.dir.path().join("kubelet/device-plugins").join(name)
    }

    async fn register(&self, version: &str, endpoint: &str, resource: &str) -> Result<(), String> {
        let socket = self.socket("kubelet.sock");
        let connect =
            move |_| futures::TryFutureExt::map_ok(UnixStream::connect(socket.clone()), TokioIo::new);
        let channel =
            Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(connect));
        let request = RegisterRequest {
            version: version.into(),
            endpoint: endpoint.into(),
            resource_name: resource.into(),
        };
        RegistrationClient::new(channel)
            .register(request)
            .await
            .map(drop)
            .map_err(|status| status.message().into())
    }

    /// The devices of each container that was created for a pod.
    fn sticks(&self, pod: &str) -> Vec<String> {
        let variables = self.runtime.configs(pod).into_iter().flat_map(|config| config.envs);
        variables.filter(|one| one.key == "STICKS").map(|one| one.value).collect()
    }

    async fn crash(&self, pod: &str) {
        for container in
            self.runtime.list_containers(self.api.pod(pod).unwrap().metadata.uid.as_deref()).await.unwrap()
        {
            self.runtime.stop_container(&container.id, 0).await.unwrap();
        }
    }

    async fn has(&self, pod: &str, sticks: &[&str]) {
        until(&format!("{pod} has {sticks:?}"), TIMEOUT, || {
            self.sticks(pod) == sticks && phase(&self.api, pod) == "Running"
        })
        .await;
    }
}

fn container(name: &str, count: usize) -> Value {
    let amount = json!({RESOURCE: count.to_string()});
    json!({"name": name, "image": "i", "resources": {"limits": amount, "requests": amount}})
}

impl Node<'_> {
    async fn plug_in(&mut self, socket: &str) {
        let incoming = UnixListenerStream::new(UnixListener::bind(self.machine.socket(socket)).unwrap());
        let server = Server::builder().add_service(DevicePluginServer::from_arc(self.machine.plugin.clone()));
        self.tasks.spawn(async move { server.serve_with_incoming(incoming).await.unwrap() });
        self.machine.register("v1beta1", socket, RESOURCE).await.unwrap();
    }

    fn run(&self, name: &str, count: usize) {
        let pod =
            self.machine.api.put(pod(name, json!({"nodeName": "t1", "containers": [container("c", count)]})));
        self.kubelet.manager.on_change(&Change { old: None, new: Some(pod.into()) });
    }

    async fn says(&self, pod: &str, text: &str) {
        let has_event = || {
            self.events.warnings("Failed").iter().any(|(name, message)| name == pod && message.contains(text))
        };
        until(text, TIMEOUT, has_event).await;
    }

    async fn stop(mut self) {
        self.kubelet.stop().await;
        self.tasks.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn devices_stay_with_their_pod_across_a_restart_until_it_is_deleted() {
    let machine = Machine::new("abc");
    let mut node = machine.start(&[]).await;
    node.plug_in("one.sock").await;
    node.run("first", 2);
    machine.has("first", &["bc"]).await;
    assert_eq!(machine.runtime.configs("first")[0].devices[0].container_path, "/dev/stick");
    node.stop().await;
    machine.crash("first").await;

    let mut node = machine.start(&["first"]).await;
    node.run("second", 2);
    node.says("second", "waiting for the device plugin of example.com/stick").await;
    node.plug_in("one.sock").await;
    node.says("second", "the node has 3, of which 3 are healthy and 1 are free").await;
    machine.has("first", &["bc", "bc"]).await;
    assert_eq!(machine.plugin.calls.lock()[..3], ["allocate bc", "start bc", "start bc"]);
    node.kubelet.delete(&node.context, &machine.api, "first").await;
    machine.has("second", &["bc"]).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_unhealthy_device_is_not_given_and_is_replaced_at_a_restart() {
    let machine = Machine::new("AB");
    let mut node = machine.start(&[]).await;
    node.plug_in("one.sock").await;
    node.run("p", 1);
    node.says("p", "of which 0 are healthy").await;
    machine.plugin.devices.send_replace("Ab");
    machine.has("p", &["b"]).await;
    let shows = async |health: &str| {
        let expect = json!([{"name": RESOURCE, "resources": [{"resourceID": "b", "health": health}]}]);
        until(health, TIMEOUT, || json!(status_of(&machine.api, "p").allocated_resources_status) == expect)
            .await
    };
    shows("Healthy").await;
    machine.plugin.devices.send_replace("AB");
    shows("Unhealthy").await;
    // The plugin registers a second time, with another list.
    machine.plugin.devices.send_replace("aB");
    node.plug_in("two.sock").await;
    node.run("probe", 1);
    machine.has("probe", &["a"]).await;
    node.kubelet.delete(&node.context, &machine.api, "probe").await;
    machine.crash("p").await;
    machine.has("p", &["b", "a"]).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_bad_plugin_holds_up_only_its_own_pods() {
    let machine = Machine::new("a");
    let mut node = machine.start(&[]).await;
    let refusals = [
        ("v2", "a.sock", RESOURCE, "not supported"),
        ("v1beta1", "../a.sock", RESOURCE, "endpoint"),
        ("v1beta1", "a.sock", "cpu", "name"),
    ];
    for (version, endpoint, resource, expect) in refusals {
        assert!(machine.register(version, endpoint, resource).await.unwrap_err().contains(expect));
    }
    *machine.plugin.node.lock() = "";
    node.plug_in("one.sock").await;
    node.run("hangs", 1);
    until("Allocate hangs", TIMEOUT, || !machine.plugin.calls.lock().is_empty()).await;
    node.run("plain", 0);
    machine.has("plain", &[]).await;
    *machine.plugin.node.lock() = "/dev/not-there";
    node.kubelet.delete(&node.context, &machine.api, "hangs").await;
    node.run("p", 1);
    node.says("p", "the device /dev/not-there does not exist on the node").await;
    *machine.plugin.node.lock() = "/dev/null";
    machine.has("p", &["a"]).await;
    node.stop().await;
}
