//! Hollow nodes: Nodes without machines, whose pods are reported Running and Ready as soon as they are bound.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::{AsyncBufReadExt, TryStreamExt};
use http::{Method, Request};
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use serde_json::{Value, json};

use crate::request::{Result, get, send};

const NODES: usize = 100;
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// The Lease renewal interval, well below the sandbox's node grace period of 10 s.
const RENEWAL: Duration = Duration::from_secs(3);

fn names() -> impl Iterator<Item = String> {
    (0..NODES).map(|number| format!("hollow-{number}"))
}

/// Creates the Nodes and their Leases.
pub(crate) async fn register(client: &Client) -> Result<()> {
    let resources = json!({"cpu": "32", "memory": "128Gi", "pods": "110"});
    for name in names() {
        let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": format!("{:.0}", Timestamp::now())});
        let node = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {"capacity": resources, "allocatable": resources, "conditions": [ready]},
        });
        send(client, Method::POST, "/api/v1/nodes", &node).await?;
        send(client, Method::POST, LEASES, &json!({"metadata": {"name": name}})).await?;
    }
    Ok(())
}

/// A node that renews its Lease as a kubelet does: with PUT, and as the node's user, which determines its priority
/// level.
pub(crate) struct Kubelet {
    client: Client,
    lease: Value,
}

impl Kubelet {
    /// The node whose renewals are timed. It is separate from the hollow nodes, whose renewals would conflict with
    /// these.
    const NODE: &str = "timed";

    pub(crate) async fn register(client: Client) -> Result<Self> {
        let lease = json!({"metadata": {"name": Self::NODE},
            "spec": {"holderIdentity": Self::NODE, "leaseDurationSeconds": 40}});
        let mut kubelet = Self { client, lease };
        kubelet.write(Method::POST, LEASES).await?;
        Ok(kubelet)
    }

    pub(crate) async fn renew(&mut self) -> Result<()> {
        self.write(Method::PUT, &format!("{LEASES}/{}", Self::NODE)).await
    }

    async fn write(&mut self, method: Method, path: &str) -> Result<()> {
        self.lease["spec"]["renewTime"] = format!("{:.6}", Timestamp::now()).into();
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("Content-Type", "application/json")
            .header("Impersonate-User", format!("system:node:{}", Self::NODE))
            .header("Impersonate-Group", "system:nodes");
        self.lease = self.client.request(request.body(serde_json::to_vec(&self.lease)?)?).await?;
        Ok(())
    }
}

/// Simulates the kubelets until a request fails.
pub(crate) async fn run(client: Client) -> Result<()> {
    tokio::try_join!(renew(&client), start_pods(&client)).map(drop)
}

async fn renew(client: &Client) -> Result<()> {
    loop {
        let lease = json!({"spec": {"renewTime": format!("{:.6}", Timestamp::now())}});
        let paths: Vec<_> = names().map(|name| format!("{LEASES}/{name}")).collect();
        futures::future::try_join_all(paths.iter().map(|path| send(client, Method::PATCH, path, &lease)))
            .await?;
        tokio::time::sleep(RENEWAL).await;
    }
}

async fn start_pods(client: &Client) -> Result<()> {
    let addresses = &AtomicU32::new(Ipv4Addr::new(10, 244, 0, 1).into());
    let bound =
        "/api/v1/namespaces/default/pods?watch=true&fieldSelector=spec.nodeName!=,status.phase=Pending";
    // The server closes a watch that falls behind. The next watch starts with the pods that are still pending.
    loop {
        let events = client.request_stream(get(bound)?).await?.lines().err_into();
        events.try_for_each_concurrent(32, |event| start_pod(client, event, addresses)).await?;
    }
}

async fn start_pod(client: &Client, event: String, addresses: &AtomicU32) -> Result<()> {
    if !event.starts_with(r#"{"type":"ADDED""#) {
        return Ok(());
    }
    let event: Value = serde_json::from_str(&event)?;
    let name = event["object"]["metadata"]["name"].as_str().unwrap_or_default();
    let path = format!("/api/v1/namespaces/default/pods/{name}/status?fieldManager=kubelet");
    let status = running(addresses.fetch_add(1, Ordering::Relaxed).into());
    send(client, Method::PATCH, &path, &json!({"status": status})).await
}

/// A pod status of the same size as a real kubelet's.
fn running(address: Ipv4Addr) -> Value {
    let now = format!("{:.0}", Timestamp::now());
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now}));
    let container = json!({
        "name": "web", "ready": true, "started": true, "restartCount": 0, "state": {"running": {"startedAt": now}},
        "image": "demo.local/web:1", "imageID": format!("sha256:{:064x}", 1),
        "containerID": format!("containerd://{:064x}", address.to_bits()),
    });
    json!({
        "phase": "Running", "startTime": now, "conditions": conditions, "containerStatuses": [container],
        "podIP": address, "podIPs": [{"ip": address}],
    })
}
