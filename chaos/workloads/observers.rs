//! Probes of the scheduler, the controllers and the Services, and polls of caches, nodes, pods and leaders.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::api::{Query, REQUEST_TIMEOUT, has_condition, is_terminating, items, name, revision};
use super::apps::{is_observed, pod_spec};
use super::client::{APPS, Client, JOBS, PODS};
use crate::history::{
    Binding, Census, CronRun, Failure, Holdings, LeaderRole, Probe, ProbeTarget, ReadyCache,
};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The node port of the Service in `apps.yaml`.
pub(crate) const NODE_PORT: u16 = 30090;

/// Creates a pod that fits no node, and waits until the scheduler says so.
pub(super) async fn scheduler(client: &Client) -> Option<()> {
    let path = format!("{PODS}/probe");
    client.api.send_with_retry(&Query::new(Method::DELETE, &path, &json!({}))).await;
    let pod =
        json!({"metadata": {"name": "probe"}, "spec": pod_spec(json!({"nodeSelector": {"no": "node"}}))});
    client.api.send_with_retry(&Query::new(Method::POST, PODS, &pod)).await;
    // Upstream's scheduler does not repeat a failed status update for five minutes, so the pod is replaced.
    let refused =
        client.api.poll_until(&path, POLL_INTERVAL, |pod| !items(&pod["status"]["conditions"]).is_empty());
    tokio::time::timeout(REQUEST_TIMEOUT, refused).await.ok()??;
    client.record(Probe { at: client.now(), subject: ProbeTarget::Scheduler, failure: None });
    Some(())
}

/// Changes a ReplicaSet, and waits until its controller has seen the change.
pub(super) async fn controllers(client: &Client) -> Option<()> {
    let path = format!("{APPS}/replicasets/probe");
    let patch = json!({"spec": {"minReadySeconds": client.unique()}});
    client.api.send_with_retry(&Query::new(Method::PATCH, &path, &patch)).await?;
    client.api.poll_until(&path, POLL_INTERVAL, is_observed).await?;
    client.record(Probe { at: client.now(), subject: ProbeTarget::Controllers, failure: None });
    Some(())
}

/// Requests a page through one node's port.
pub(super) async fn service(client: &Client) -> Option<()> {
    let node = client.shared.nodes().nth(client.index)?;
    let failure = fetch_page(node.address, NODE_PORT).await.err();
    client.record(Probe { at: client.now(), subject: ProbeTarget::Service(node.name.clone()), failure });
    Some(())
}

/// Fetches a page. Must run on the clients' runtime, because it opens a socket.
pub(super) async fn fetch_page(address: Ipv4Addr, port: u16) -> Result<(), Failure> {
    let exchange = async {
        let mut stream = platform::net::connect(&address.to_string(), port, None).await?;
        let mut response = String::new();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        stream.read_to_string(&mut response).await.map(|_| response)
    };
    match tokio::time::timeout(REQUEST_TIMEOUT, exchange).await {
        Ok(Ok(response)) if response.split(' ').nth(1) == Some("200") => Ok(()),
        Ok(Ok(response)) => Err(Failure::ServerError(response.lines().next().unwrap_or_default().into())),
        Ok(Err(error)) => Err(Failure::Cut(error.to_string())),
        Err(_) => Err(Failure::TimedOut),
    }
}

/// Records the revision of an API server's cache, if the server says that it is ready.
pub(super) async fn ready_cache(client: &Client) -> Option<()> {
    let at = client.now();
    client.api.object("/readyz").await.ok()?;
    let list = client.api.object("/api/v1/namespaces/kube-public/configmaps?resourceVersion=0").await.ok()?;
    client.record(ReadyCache { at, server: client.server.clone(), revision: revision(&list)? });
    Some(())
}

/// The names of the nodes in a list that are not Ready.
pub(super) fn unready(nodes: &Value) -> Vec<String> {
    items(nodes).iter().filter(|node| !has_condition(node, "Ready")).map(|node| name(node).into()).collect()
}

/// Records the state of nodes and pods, the pods' addresses, and where pods were scheduled.
pub(super) async fn census(client: &Client) -> Option<()> {
    let unready_nodes = unready(&client.api.object("/api/v1/nodes").await.ok()?);
    let at = client.now();
    let pods = client.api.object(&format!("{PODS}?labelSelector=app")).await.ok()?;
    let ready: Vec<&Value> =
        items(&pods).iter().filter(|pod| has_condition(pod, "Ready") && !is_terminating(pod)).collect();
    client.record(Census { at, ready_pods: ready.len(), unready_nodes });
    let address = |pod: &&Value| {
        Some((format!("pod IP {}", pod["status"]["podIP"].as_str()?), format!("pod {}", name(pod))))
    };
    client.record(Holdings { at, held: ready.iter().filter_map(address).collect() });

    let placement = |pod: &Value| {
        Some((pod["metadata"]["uid"].as_str()?.into(), pod["spec"]["nodeName"].as_str()?.into()))
    };
    let now: BTreeMap<String, String> = items(&pods).iter().filter_map(placement).collect();
    let before = std::mem::replace(&mut *client.shared.placements.lock(), now.clone());
    let changed = now.into_iter().filter(|(pod, node)| before.get(pod) != Some(node));
    changed.for_each(|(pod, node)| client.record(Binding { at, pod, node }));
    Some(())
}

/// Records each Job of the CronJob once.
pub(super) async fn cron_runs(client: &Client) -> Option<()> {
    let jobs = client.api.object(&format!("{JOBS}?labelSelector=workload%3Dcron")).await.ok()?;
    for job in items(&jobs) {
        let uid = job["metadata"]["uid"].as_str()?;
        if client.shared.cron_runs.lock().insert(uid.into()) {
            client.record(CronRun { at: client.now(), name: name(job).into(), uid: uid.into() });
        }
    }
    Some(())
}

/// Records the holders of the control plane's Leases. An identity has the form `<host>_<suffix>`.
pub(super) async fn leaders(client: &Client) -> Option<()> {
    let leases =
        client.api.object("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases").await.ok()?;
    for (office, lease) in [
        (LeaderRole::Scheduler, "kube-scheduler"),
        (LeaderRole::ControllerManager, "kube-controller-manager"),
    ] {
        let lease = items(&leases).iter().find(|it| name(it) == lease);
        let holder = lease.and_then(|lease| lease["spec"]["holderIdentity"].as_str()?.split_once('_'));
        let term = lease.map(|lease| lease["spec"]["leaseTransitions"].as_i64().unwrap_or(0));
        client.shared.observe_leader(office, holder.map(|(host, _)| host.into()), term);
    }
    Some(())
}
