//! Spreads cluster DNS over nodes. A cluster that begins with one host has all DNS pods on that host, and the scheduler
//! never moves a pod, so the loss of that host would stop DNS until its pods are replaced.

use cluster::{
    addons::built_in::runs_dns,
    conflicts::conditions,
    drain::{is_ready, node_of},
    nodes::is_schedulable,
};
use host_base::{Error, Result};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Preconditions},
};

/// Deletes one DNS pod if all run on one node and another node could run one.
pub(super) async fn spread(client: &Client) -> Result<()> {
    let api: Api<Pod> = Api::namespaced(client.clone(), "kube-system");
    let pods = api.list(&ListParams::default().labels("k8s-app=kube-dns").match_any()).await;
    let mut pods = pods.map_err(Error::api("list the pods of cluster DNS"))?.items;
    pods.retain(|pod| pod.spec.as_ref().is_some_and(runs_dns));
    let Some(pod) = pod_to_move(&pods) else { return Ok(()) };
    let nodes = Api::<Node>::all(client.clone()).list(&ListParams::default().limit(20)).await;
    if !nodes.map_err(Error::api("list nodes"))?.iter().any(|node| can_take_dns_pod(node, pod)) {
        return Ok(());
    }
    tracing::info!(pod = pod.name_any(), "deleting a DNS pod, because all of them run on one node");
    let preconditions = Some(Preconditions { uid: pod.uid(), resource_version: None });
    match api.delete(&pod.name_any(), &DeleteParams { preconditions, ..DeleteParams::default() }).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        done => done.map(drop).map_err(Error::api("move a pod of cluster DNS")),
    }
}

/// Returns the DNS pod to move to another node, if there are several pods and all are ready and on the same
/// node. All masters choose the same pod.
fn pod_to_move(pods: &[Pod]) -> Option<&Pod> {
    let is_crowded =
        pods.len() > 1 && pods.iter().all(|pod| is_ready(pod) && node_of(pod) == node_of(&pods[0]));
    pods.iter().max_by_key(|pod| (pod.creation_timestamp(), pod.name_any())).filter(|_| is_crowded)
}

/// Whether `node` is a different node from that of `pod`, can run pods, and became Ready after `pod` was
/// created. The time check prevents a loop if the scheduler puts the replacement on the same node again.
fn can_take_dns_pod(node: &Node, pod: &Pod) -> bool {
    let ready_since =
        conditions(node).find(|one| one.type_ == "Ready").and_then(|one| one.last_transition_time.clone());
    is_schedulable(node)
        && node.metadata.name.as_deref() != node_of(pod)
        && ready_since > pod.creation_timestamp()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, node: &str, ready: &str) -> Pod {
        let metadata = json!({"name": name, "creationTimestamp": "2026-01-01T10:00:00Z"});
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        serde_json::from_value(
            json!({"metadata": metadata, "spec": {"nodeName": node, "containers": []}, "status": status}),
        )
        .unwrap()
    }

    #[test]
    fn a_pod_moves_only_while_another_one_serves() {
        let moved = |pods: &[Pod]| pod_to_move(pods).map(ResourceExt::name_any);
        assert_eq!(moved(&[pod("b", "m1", "True"), pod("a", "m1", "True")]).as_deref(), Some("b"));
        assert_eq!(moved(&[pod("b", "m1", "True"), pod("a", "m1", "False")]), None);
        assert_eq!(moved(&[pod("b", "m1", "True"), pod("a", "m2", "True")]), None);
        assert_eq!(moved(&[pod("a", "m1", "True")]), None);
    }

    #[test]
    fn a_pod_moves_once_for_a_new_node() {
        let is_new = |name: &str, hour: u8| {
            let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": format!("2026-01-01T{hour:02}:00:00Z")});
            let node = json!({"metadata": {"name": name}, "status": {"conditions": [ready]}});
            can_take_dns_pod(&serde_json::from_value(node).unwrap(), &pod("a", "m1", "True"))
        };
        assert_eq!([is_new("m2", 11), is_new("m2", 9), is_new("m1", 11)], [true, false, false]);
    }
}
