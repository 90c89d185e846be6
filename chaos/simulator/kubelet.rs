//! A hollow kubelet and kube-proxy. It registers its Node, renews its Lease, and starts and ends pods in
//! `containers`. It uses the product's client and informers, with the identity of its node.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use futures::future::join_all;
use http::Method;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::watcher;
use kube::{Api, ResourceExt};
use sandbox::Host;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::containers::{self, Container, Containers};

/// A quarter of the Lease duration of a new cluster's nodes. Also the limit for a request.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The pause before a failed request is repeated, and the time that the runtime takes for a change.
const STEP: Duration = Duration::from_millis(200);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

struct Kubelet {
    host: Host,
    client: kube::Client,
    containers: Rc<Containers>,
}

/// The next write for a pod.
enum Report {
    Status(Value),
    Removal,
}

/// The main function of a node's process.
pub(super) async fn run(host: Host, containers: Rc<Containers>) {
    let connect =
        async |file| client::connect(Path::new(&host.path(file)), "kubelet").await.map(|it| it.kube());
    let (Ok(client), Ok(proxy)) = (connect("kubelet.conf").await, connect("proxy.conf").await) else {
        return;
    };
    let (mut tasks, changed) = (JoinSet::new(), Arc::new(Notify::new()));
    let own = |field: &str| watcher::Config::default().fields(&format!("{field}={}", host.name));
    let (for_pods, for_slices) = (changed.clone(), changed.clone());
    let nodes = Informer::start(Api::all(client.clone()), own("metadata.name"), &mut tasks, drop);
    let pods = Informer::start(Api::all(client.clone()), own("spec.nodeName"), &mut tasks, move |_| {
        for_pods.notify_one()
    });
    let of_service = watcher::Config::default().labels("kubernetes.io/service-name=local");
    let slices = Informer::start(Api::all(proxy), of_service, &mut tasks, move |_| for_slices.notify_one());
    let kubelet = Kubelet { host, client, containers };
    tokio::join!(
        kubelet.renew_lease(),
        kubelet.report_node(&nodes),
        kubelet.run_pods(&pods, &slices, &changed)
    );
}

fn condition(kind: &str, is_true: bool) -> Value {
    let now = format!("{:.0}", Timestamp::now());
    json!({"type": kind, "status": if is_true { "True" } else { "False" }, "lastTransitionTime": now})
}

fn is_ready(status: impl serde::Serialize) -> bool {
    let status = json!(status);
    status["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|it| it["type"] == "Ready" && it["status"] == "True")
}

impl Kubelet {
    /// Sends a request. The error is the status code, if there is one. A PATCH is a strategic merge patch.
    async fn send(&self, method: Method, path: &str, body: &Value) -> Result<(), Option<u16>> {
        let kind = if method == Method::PATCH {
            "application/strategic-merge-patch+json"
        } else {
            "application/json"
        };
        let request = http::Request::builder().method(method).uri(path).header("Content-Type", kind);
        let request = request.body(body.to_string().into_bytes()).map_err(|_| None)?;
        match timeout(RENEWAL_INTERVAL, self.client.request_text(request)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(kube::Error::Api(status))) => Err(Some(status.code)),
            _ => Err(None),
        }
    }

    async fn renew_lease(&self) {
        let name = &self.host.name;
        loop {
            let spec = json!({"holderIdentity": name, "leaseDurationSeconds": 20, "renewTime": format!("{:.6}", Timestamp::now())});
            let lease = json!({"metadata": {"name": name}, "spec": spec});
            let renewed = match self.send(Method::PATCH, &format!("{LEASES}/{name}"), &lease).await {
                Err(Some(404)) => self.send(Method::POST, LEASES, &lease).await,
                other => other,
            };
            sleep(if renewed.is_ok() { RENEWAL_INTERVAL } else { STEP }).await;
        }
    }

    /// Registers the Node, and reports it as ready whenever it is not.
    async fn report_node(&self, nodes: &Informer<Node>) {
        let name = &self.host.name;
        nodes.synced().await;
        loop {
            let size = json!({"cpu": "4", "memory": "8Gi", "pods": "110"});
            let mut ready = condition("Ready", true);
            ready["lastHeartbeatTime"] = ready["lastTransitionTime"].clone();
            let status = json!({"capacity": size, "allocatable": size, "conditions": [ready]});
            let node = json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}, "status": status});
            // A failed request is repeated in the next round.
            let _ = match nodes.get("", name) {
                None => self.send(Method::POST, "/api/v1/nodes", &node).await,
                Some(known) if is_ready(&known.status) => Ok(()),
                Some(_) => self.send(Method::PATCH, &format!("/api/v1/nodes/{name}/status"), &node).await,
            };
            sleep(5 * STEP).await;
        }
    }

    async fn run_pods(&self, pods: &Informer<Pod>, slices: &Informer<EndpointSlice>, changed: &Notify) {
        // The time at which each terminating pod was first seen.
        let mut terminating = BTreeMap::new();
        tokio::join!(pods.synced(), slices.synced());
        loop {
            let mut all = pods.list();
            all.sort_by_key(|pod| pod.uid());
            let reports: Vec<_> = self.containers.with(&self.host.name, |node| {
                node.running.retain(|uid, _| all.iter().any(|pod| pod.metadata.uid.as_ref() == Some(uid)));
                node.endpoints = slices.list().iter().flat_map(|slice| ready_addresses(slice)).collect();
                all.iter().filter_map(|pod| Some((pod, self.sync(node, pod, &mut terminating)?))).collect()
            });
            let is_idle =
                reports.is_empty() && all.iter().all(|pod| pod.metadata.deletion_timestamp.is_none());
            join_all(reports.into_iter().map(|(pod, report)| self.report(pod, report))).await;
            if is_idle {
                changed.notified().await;
            }
            sleep(STEP).await;
        }
    }

    /// Starts or ends a pod's container, and returns what the API has yet to learn.
    fn sync(
        &self,
        node: &mut containers::Node,
        pod: &Pod,
        terminating: &mut BTreeMap<String, Instant>,
    ) -> Option<Report> {
        let (uid, status) = (pod.uid()?, pod.status.as_ref()?);
        let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        let ended =
            |phase| Report::Status(json!({"phase": phase, "conditions": [condition("Ready", false)]}));
        if let Some(grace) = pod.metadata.deletion_grace_period_seconds {
            let since = terminating.entry(uid.clone()).or_insert_with(Instant::now);
            if node.running.contains_key(&uid) && since.elapsed().as_secs() < grace.unsigned_abs() {
                return None;
            }
            node.running.remove(&uid);
            return if has_ended { (grace > 0).then_some(Report::Removal) } else { Some(ended("Failed")) };
        }
        if has_ended || pod.spec.as_ref()?.restart_policy.as_deref() == Some("Never") {
            node.running.remove(&uid);
            return (!has_ended).then(|| ended("Succeeded"));
        }
        if !node.running.contains_key(&uid) {
            let (pod, app) = (pod.name_any(), pod.labels().get("app").cloned());
            let container = Container { pod, app, address: self.next_address(node) };
            node.running.insert(uid.clone(), container);
        }
        let address = &node.running.get(&uid)?.address;
        let conditions = ["Initialized", "ContainersReady", "Ready"].map(|kind| condition(kind, true));
        let addresses = json!([{"$patch": "replace"}, {"ip": address}]);
        let running =
            json!({"phase": "Running", "podIP": address, "podIPs": addresses, "conditions": conditions});
        (!is_ready(status) || status.pod_ip.as_ref() != Some(address)).then_some(Report::Status(running))
    }

    fn next_address(&self, node: &mut containers::Node) -> String {
        loop {
            node.last_address = node.last_address % 250 + 1;
            let address = format!("10.244.{}.{}", self.host.address.octets()[3], node.last_address);
            if node.running.values().all(|container| container.address != address) {
                return address;
            }
        }
    }

    async fn report(&self, pod: &Pod, report: Report) {
        let path =
            format!("/api/v1/namespaces/{}/pods/{}", pod.namespace().unwrap_or_default(), pod.name_any());
        let uid = json!({"uid": pod.uid()});
        // A failed request is repeated in the next round.
        let _ = match report {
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
        };
    }
}

fn ready_addresses(slice: &EndpointSlice) -> Vec<String> {
    let endpoints = json!(slice.endpoints);
    let ready = endpoints.as_array().into_iter().flatten().filter(|it| it["conditions"]["ready"] == true);
    ready.filter_map(|endpoint| Some(endpoint["addresses"][0].as_str()?.to_owned())).collect()
}
