//! Evicts the pods of a node. PodDisruptionBudgets are respected.

use std::{collections::BTreeSet, time::Duration};

use host_base::{Error, Result, StepProgress, waiting::poll};
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Client, ResourceExt,
    api::{EvictParams, ListParams},
};
use tokio::time::Instant;

use crate::nodes;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The field selector of the pods that have not ended.
const ACTIVE: &str = "status.phase!=Succeeded,status.phase!=Failed";
/// The label that all pods of a Deployment's ReplicaSet share.
const TEMPLATE_LABEL: &str = "pod-template-hash";

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Pace {
    AtOnce,
    /// A controller's last ready pod waits for the replacement of another, for half of the time limit.
    KeepingOneReady,
}

/// Cordons a node, evicts its pods, and waits until they have terminated.
pub async fn drain(
    client: &Client,
    node: &str,
    pace: Pace,
    limit: Duration,
    progress: &mut StepProgress,
) -> Result<()> {
    if !nodes::cordon(client, node).await? {
        return Ok(());
    }
    let first = nodes::pods(client, node).await?;
    let begun = Instant::now();
    let check = async || {
        let is_careful = pace == Pace::KeepingOneReady && begun.elapsed() < limit / 2;
        match evict_all(client, node, &first, is_careful).await {
            Ok(Some(why)) => Err(why),
            done => Ok(done.map(drop)),
        }
    };
    poll("the pods to terminate", limit, POLL_INTERVAL, progress, check).await?
}

/// One round of a drain. Returns the reason to wait, if a pod is left.
async fn evict_all(client: &Client, node: &str, first: &[Pod], is_careful: bool) -> Result<Option<String>> {
    let mut left = nodes::pods(client, node).await?;
    left.retain(|pod| is_evictable(pod) && !has_returned(pod, first));
    let mut replicas = if is_careful { replicas_of(client, &left).await? } else { Vec::new() };
    replicas.retain(|pod| !has_returned(pod, first));
    let mut why = left.first().map(|pod| format!("{} is still terminating", full_name(pod)));
    for pod in left.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
        if must_wait(pod, &replicas) {
            why = Some(format!("{} stays until another replica is ready", full_name(pod)));
        } else if let Err(refused) = evict(client, pod).await? {
            why = Some(format!("{}: {refused}", full_name(pod)));
        }
    }
    Ok(why)
}

/// Whether a pod replaces one of the node's `first` pods there, in spite of the cordon. Its own replacement would too.
fn has_returned(pod: &Pod, first: &[Pod]) -> bool {
    let replaces =
        |old: &Pod| node_of(old) == node_of(pod) && old.owner_references() == pod.owner_references();
    !pod.owner_references().is_empty()
        && first.iter().all(|old| old.metadata.uid != pod.metadata.uid)
        && first.iter().any(replaces)
}

/// The pods that have not ended.
pub async fn all_pods(client: &Client) -> Result<Vec<Pod>> {
    let active = ListParams::default().fields(ACTIVE);
    Ok(Api::all(client.clone()).list(&active).await.map_err(Error::api("list pods"))?.items)
}

/// A list of pods that includes all replicas for which these pods may have to wait.
async fn replicas_of(client: &Client, pods: &[Pod]) -> Result<Vec<Pod>> {
    let queries: BTreeSet<_> = pods.iter().filter_map(replica_query).collect();
    let mut found = Vec::new();
    for (namespace, label_selector) in queries {
        let api = Api::<Pod>::namespaced(client.clone(), &namespace);
        let active = ListParams { label_selector, ..ListParams::default().fields(ACTIVE) };
        found.extend(api.list(&active).await.map_err(Error::api("list pods"))?.items);
    }
    Ok(found)
}

/// The namespace and the label selector that find a pod's replicas; `None` if it waits for none.
fn replica_query(pod: &Pod) -> Option<(String, Option<String>)> {
    let namespace = pod.namespace().filter(|_| controller(pod).is_some() && is_ready(pod))?;
    Some((namespace, pod.labels().get(TEMPLATE_LABEL).map(|hash| format!("{TEMPLATE_LABEL}={hash}"))))
}

/// Whether a pod is the one that serves while the other replicas move.
fn must_wait(pod: &Pod, all: &[Pod]) -> bool {
    let others = || {
        all.iter()
            .filter(|other| controller(other) == controller(pod) && other.metadata.name != pod.metadata.name)
    };
    let outlasts = |other: &Pod| node_of(other) != node_of(pod) || other.metadata.name < pod.metadata.name;
    controller(pod).is_some()
        && is_ready(pod)
        && !others().any(|other| is_ready(other) && outlasts(other))
        && others().any(|other| !has_condition(other, "PodScheduled", "False"))
}

/// The UIDs of the controllers whose pods are all ready.
pub fn healthy_controllers(pods: &[Pod]) -> BTreeSet<String> {
    let unready: BTreeSet<&String> =
        pods.iter().filter(|pod| !is_ready(pod)).filter_map(controller).collect();
    pods.iter().filter_map(controller).filter(|uid| !unready.contains(uid)).cloned().collect()
}

/// Fails with the name of a pod of these controllers that is not ready.
pub fn check_healthy(pods: &[Pod], controllers: &BTreeSet<String>) -> std::result::Result<(), String> {
    match pods
        .iter()
        .find(|pod| !is_ready(pod) && controller(pod).is_some_and(|uid| controllers.contains(uid)))
    {
        Some(pod) if has_condition(pod, "PodScheduled", "False") => Err(format!(
            "the pod {} fits on no node: uncordon one, or see kubectl describe pod",
            full_name(pod)
        )),
        Some(pod) => Err(format!("the pod {} is not ready", full_name(pod))),
        None => Ok(()),
    }
}

/// The UID of a pod's controller, unless that is a Job, whose pods serve nobody.
fn controller(pod: &Pod) -> Option<&String> {
    pod.owner_references()
        .iter()
        .find(|owner| owner.controller == Some(true) && owner.kind != "Job")
        .map(|owner| &owner.uid)
}

pub fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

/// Whether a pod is ready, and not being deleted.
pub fn is_ready(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && has_condition(pod, "Ready", "True")
}

fn has_condition(pod: &Pod, kind: &str, status: &str) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == kind && condition.status == status)
}

/// Requests a pod's eviction. The inner error means that a PodDisruptionBudget blocks it for now.
async fn evict(client: &Client, pod: &Pod) -> Result<std::result::Result<(), String>> {
    let (Some(namespace), Some(name)) = (&pod.metadata.namespace, &pod.metadata.name) else {
        return Ok(Ok(()));
    };
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    match pods.evict(name, &EvictParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 429 => {
            Ok(Err(status.message.trim_end_matches('.').to_owned()))
        }
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(Ok(())),
        asked => asked.map(|_| Ok(())).map_err(Error::api(format!("evict {}", full_name(pod)))),
    }
}

/// Whether a drain evicts this pod. DaemonSet pods, mirror pods and completed pods are skipped.
pub fn is_evictable(pod: &Pod) -> bool {
    let owned = pod.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "DaemonSet");
    let mirror =
        pod.metadata.annotations.iter().flatten().any(|(name, _)| name == "kubernetes.io/config.mirror");
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    !owned && !mirror && !matches!(phase, Some("Succeeded" | "Failed"))
}

pub fn full_name(pod: &Pod) -> String {
    let part = |text: &Option<String>| text.clone().unwrap_or_default();
    format!("{}/{}", part(&pod.metadata.namespace), part(&pod.metadata.name))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn one_replica_stays_until_another_is_ready_elsewhere() {
        let pod = |(name, (node, kind, status)): (char, &(&str, &str, &str))| {
            let metadata = json!({"name": name, "ownerReferences": [{"uid": "set", "controller": true}]});
            let status = json!({"conditions": [{"type": kind, "status": status}]});
            from_value(json!({"metadata": metadata, "spec": {"nodeName": node}, "status": status})).unwrap()
        };
        let here = ("n", "Ready", "True");
        for (replicas, expect) in [
            (&[here][..], ""),
            (&[here, here, here], "a"),
            (&[here, ("other", "Ready", "False")], "a"),
            (&[here, ("other", "Ready", "True")], ""),
            (&[here, ("", "PodScheduled", "False")], ""),
        ] {
            let pods: Vec<Pod> = ('a'..).zip(replicas).map(pod).collect();
            let waiting = pods.iter().filter(|pod| must_wait(pod, &pods)).map(ResourceExt::name_any);
            assert_eq!(waiting.collect::<String>(), expect, "{replicas:?}");
        }
    }

    fn replica(uid: &str, owner: &str, node: &str) -> Pod {
        let owners = json!([{"uid": owner, "controller": true}]);
        let metadata = json!({"namespace": "shop", "name": "web", "uid": uid, "ownerReferences": owners});
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        from_value(json!({"metadata": metadata, "spec": {"nodeName": node}, "status": status})).unwrap()
    }

    #[test]
    fn only_the_replicas_of_a_ready_pod_are_listed() {
        let mut pod = replica("a", "set", "n");
        assert_eq!(replica_query(&pod), Some(("shop".into(), None)));
        pod.labels_mut().insert(TEMPLATE_LABEL.into(), "x".into());
        assert_eq!(replica_query(&pod).unwrap().1.as_deref(), Some("pod-template-hash=x"));
        pod.status = None;
        assert_eq!(replica_query(&pod), None);
    }

    #[test]
    fn a_replacement_on_the_drained_node_is_not_evicted_again() {
        let first = [replica("a", "set", "n")];
        assert!(has_returned(&replica("b", "set", "n"), &first));
        for (uid, owner, node) in [("a", "set", "n"), ("b", "set", "other"), ("b", "late", "n")] {
            assert!(!has_returned(&replica(uid, owner, node), &first), "{uid} {owner} {node}");
        }
    }

    #[test]
    fn a_pod_that_cannot_be_scheduled_is_named_with_that_cause() {
        let mut pods = [replica("a", "set", "n")];
        let healthy = healthy_controllers(&pods);
        pods[0].status =
            from_value(json!({"conditions": [{"type": "PodScheduled", "status": "False"}]})).unwrap();
        assert!(check_healthy(&pods, &healthy).unwrap_err().contains("shop/web fits on no node"));
    }
}
