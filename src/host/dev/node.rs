//! Simulated nodes: kubelets without containers, for `trireme dev`, the benchmarks and the simulator. A node registers
//! itself, renews its Lease, and reports what a kubelet would if every container worked.
//!
//! Invariant: a node uses only the API, with its own identity, and repeats every write that fails.

mod pod;
mod sandboxes;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use client::{Change, Informer};
use futures::future::join_all;
use http::{HeaderValue, Method};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client, ResourceExt, client::Body, runtime::watcher};
use meta::network::SIMULATED_LABEL;
use serde_json::{Value, json};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub use pod::Pod;
use sandboxes::Report;
pub use sandboxes::{Sandbox, Sandboxes};

/// The duration of a node's Lease in a new cluster.
pub const SHORT_LEASE: Duration = Duration::from_secs(20);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// The time between two reports of an unchanged Node, as in Kubernetes.
const REPORT_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The addresses of numbered nodes follow this one. Its range is reserved for benchmarks, and not routed (RFC 2544).
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
/// The requests that a [`limited`] client has in flight.
const MAX_REQUESTS: usize = 16;

/// The properties of a simulated node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The Node's name.
    pub name: String,
    /// The Node's InternalIP, at which nothing needs to listen.
    pub address: Ipv4Addr,
    /// The duration of its Lease. A quarter of it is the time between renewals, and the limit for a request.
    pub lease: Duration,
    /// The time that it takes to react to a change of its pods.
    pub delay: Duration,
    /// Whether the containers of a deleted pod run until the grace period ends.
    pub ignores_sigterm: bool,
}

/// The keeper of a node's sandboxes, which may outlive its kubelet.
pub trait Runtime {
    /// Calls `act` with the sandboxes.
    fn with<T>(&self, act: impl FnOnce(&mut Sandboxes) -> T) -> T;
}

impl Runtime for RefCell<Sandboxes> {
    fn with<T>(&self, act: impl FnOnce(&mut Sandboxes) -> T) -> T {
        act(&mut self.borrow_mut())
    }
}

/// Runs one of many nodes, which react at once, until the future is dropped. `shared` must be allowed to impersonate
/// nodes.
pub async fn run_numbered(shared: &Client, name: String, number: u32, lease: Duration) {
    let client = impersonating(shared.clone(), &name);
    let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number);
    let config = Config { name, address, lease, delay: Duration::ZERO, ignores_sigterm: false };
    Box::pin(run(config, client, RefCell::<Sandboxes>::default())).await;
}

/// Runs a node until the future is dropped. `client` has the node's identity.
pub async fn run(config: Config, client: Client, runtime: impl Runtime) {
    let mut tasks = JoinSet::new();
    let [node_changed, changed] = [(); 2].map(|()| Arc::new(Notify::new()));
    let own = |field: &str| watcher::Config::default().fields(&format!("{field}={}", config.name));
    let waiting = [node_changed.clone(), changed.clone()];
    let notify_both = move |_| waiting.iter().for_each(|one| one.notify_one());
    let nodes = Informer::start(Api::all(client.clone()), own("metadata.name"), &mut tasks, notify_both);
    let pods = Informer::start(Api::all(client.clone()), own("spec.nodeName"), &mut tasks, notify(&changed));
    let kubelet = Kubelet { config, client, nodes, pods };
    tokio::join!(
        kubelet.renew_lease(),
        kubelet.report_node(&node_changed),
        kubelet.run_pods(&runtime, &changed)
    );
}

/// An informer's callback that notifies `changed`.
pub fn notify<K>(changed: &Arc<Notify>) -> impl Fn(Change<K>) + Send + use<K> {
    let changed = changed.clone();
    move |_| changed.notify_one()
}

/// A client that sends through `shared` as the node `name`, which determines its permissions and its priority level.
fn impersonating(shared: Client, name: &str) -> Client {
    let user = format!("system:node:{name}");
    let send = move |mut request: http::Request<Body>| {
        let (shared, user) = (shared.clone(), HeaderValue::from_str(&user));
        async move {
            let user = user.map_err(|error| kube::Error::HttpError(error.into()))?;
            request.headers_mut().insert("impersonate-user", user);
            request.headers_mut().insert("impersonate-group", HeaderValue::from_static("system:nodes"));
            shared.send(request).await
        }
    };
    Client::new(tower::service_fn(send), "default")
}

/// A client with few requests in flight. Each needs a connection, which takes three open files with the relay's.
pub(crate) fn limited(inner: Client) -> Client {
    let places = Arc::new(Semaphore::new(MAX_REQUESTS));
    let send = move |request: http::Request<Body>| {
        let (inner, places) = (inner.clone(), places.clone());
        async move {
            let _place = places.acquire().await;
            inner.send(request).await
        }
    };
    Client::new(tower::service_fn(send), "default")
}

fn now() -> String {
    format!("{:.0}", Timestamp::now())
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The status of a ready node. `was_ready` keeps the times of its conditions' last transitions.
fn node_status(config: &Config, was_ready: bool) -> Value {
    let condition = |kind: &str, status: &str| {
        let mut condition = json!({
            "type": kind, "status": status, "lastHeartbeatTime": now(),
            "reason": "Simulated", "message": "this node is simulated, and runs no containers",
        });
        if !was_ready {
            condition["lastTransitionTime"] = now().into();
        }
        condition
    };
    let mut conditions =
        ["MemoryPressure", "DiskPressure", "PIDPressure"].map(|kind| condition(kind, "False")).to_vec();
    conditions.push(condition("Ready", "True"));
    let size = json!({"cpu": "32", "memory": "128Gi", "ephemeral-storage": "1Ti", "pods": "110"});
    let version = serve::version::git_version();
    json!({
        "capacity": size, "allocatable": size, "conditions": conditions,
        "addresses": [{"type": "InternalIP", "address": config.address}, {"type": "Hostname", "address": config.name}],
        "nodeInfo": {
            "kubeletVersion": version, "containerRuntimeVersion": "simulated://no-containers", "osImage": "Simulated",
            "kernelVersion": "simulated", "operatingSystem": "linux", "architecture": serve::version::architecture(),
        },
    })
}

fn new_node(config: &Config) -> Value {
    let labels = json!({
        "kubernetes.io/hostname": config.name, "kubernetes.io/os": "linux",
        "kubernetes.io/arch": serve::version::architecture(), SIMULATED_LABEL: "true",
    });
    json!({"metadata": {"name": config.name, "labels": labels}, "status": node_status(config, false)})
}

struct Kubelet {
    config: Config,
    client: Client,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
}

impl Kubelet {
    /// Sends a request. The error is the status code, if there is one. A PATCH is a strategic merge patch.
    async fn send(&self, method: Method, path: &str, body: &Value) -> Result<(), Option<u16>> {
        let kind = if method == Method::PATCH {
            "application/strategic-merge-patch+json"
        } else {
            "application/json"
        };
        let request = http::Request::builder().method(method).uri(format!("{path}?fieldManager=kubelet"));
        let request =
            request.header("Content-Type", kind).body(body.to_string().into_bytes()).or(Err(None))?;
        let answer = timeout(self.config.lease / 4, self.client.request_text(request)).await.or(Err(None))?;
        answer.map(drop).map_err(|error| {
            tracing::debug!(node = self.config.name, path, %error, "a write has failed");
            if let kube::Error::Api(status) = error { Some(status.code) } else { None }
        })
    }

    async fn renew_lease(&self) {
        let Config { name, lease: duration, .. } = &self.config;
        loop {
            let time = format!("{:.6}", Timestamp::now());
            let spec = json!({"holderIdentity": name, "leaseDurationSeconds": duration.as_secs(), "renewTime": time});
            let lease = json!({"metadata": {"name": name}, "spec": spec});
            let renewed = match self.send(Method::PATCH, &format!("{LEASES}/{name}"), &lease).await {
                Err(Some(404)) => self.send(Method::POST, LEASES, &lease).await,
                other => other,
            };
            sleep(if renewed.is_ok() { *duration / 4 } else { RETRY_DELAY }).await;
        }
    }

    /// Registers the Node, and reports its status whenever it is not ready or a report is due.
    async fn report_node(&self, changed: &Notify) {
        let Config { name, address, .. } = &self.config;
        self.nodes.synced().await;
        // The nodes' reports are spread evenly.
        let mut due = Instant::now() + REPORT_INTERVAL + REPORT_INTERVAL * (address.to_bits() % 256) / 256;
        loop {
            let is_due = Instant::now() >= due;
            let written = match self.nodes.get("", name).map(|node| is_ready(&node)) {
                None => self.send(Method::POST, "/api/v1/nodes", &new_node(&self.config)).await,
                Some(true) if !is_due => Ok(()),
                Some(was_ready) => {
                    let patch = json!({"status": node_status(&self.config, was_ready)});
                    self.send(Method::PATCH, &format!("/api/v1/nodes/{name}/status"), &patch).await
                }
            };
            if written.is_err() {
                sleep(RETRY_DELAY).await;
                continue;
            }
            if is_due {
                due = Instant::now() + REPORT_INTERVAL;
            }
            let _ = timeout_at(due, changed.notified()).await;
        }
    }

    async fn run_pods(&self, runtime: &impl Runtime, changed: &Notify) {
        // The resourceVersion of each pod at its last report. The informer may not have the result yet.
        let mut reported = BTreeMap::new();
        self.pods.synced().await;
        loop {
            let mut pods = self.pods.list();
            pods.sort_by(|one, other| one.id().cmp(other.id()));
            let node = self.nodes.get("", &self.config.name);
            let range = node.and_then(|node| node.spec.as_ref()?.pod_cidr.as_ref()?.parse().ok());
            let (mut reports, is_stopping) =
                runtime.with(|all| (all.sync(&self.config, range, &pods), all.is_stopping()));
            reports.retain(|(pod, _)| reported.get(pod.id()) != Some(&pod.resource_version()));
            let results = join_all(reports.iter().map(|(pod, report)| self.report(pod, report))).await;
            for ((pod, _), _) in reports.iter().zip(&results).filter(|(_, result)| result.is_ok()) {
                reported.insert(pod.id().to_owned(), pod.resource_version());
            }
            reported.retain(|uid, _| pods.binary_search_by(|pod| pod.id().cmp(uid)).is_ok());
            if is_stopping || results.iter().any(Result::is_err) {
                sleep(RETRY_DELAY).await;
            } else {
                changed.notified().await;
                sleep(self.config.delay).await;
            }
        }
    }

    async fn report(&self, pod: &Pod, report: &Report) -> Result<(), Option<u16>> {
        let path =
            format!("/api/v1/namespaces/{}/pods/{}", pod.namespace().unwrap_or_default(), pod.name_any());
        let uid = json!({"uid": pod.id()});
        match report {
            Report::Status(status) => {
                self.send(
                    Method::PATCH,
                    &format!("{path}/status"),
                    &json!({"metadata": uid, "status": status}),
                )
                .await
            }
            Report::Removal => {
                self.send(Method::DELETE, &path, &json!({"gracePeriodSeconds": 0, "preconditions": uid}))
                    .await
            }
        }
    }
}
