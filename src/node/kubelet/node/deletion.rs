//! Registers the node again after its Node was deleted by mistake.
//!
//! A Node that was cordoned, out of service or not ready is being retired: it stays deleted until the kubelet restarts.
//! So does one that disappeared while the kubelet was cut off, because the kubelet cannot know its last state.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use client::Informer;
use k8s_openapi::api::core::v1::Node;
use kube::Api;

use crate::context::Context;

/// Interval of the check of the informer's cache.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The prefix of the taints that follow from a node's conditions.
const CONDITION_TAINTS: &str = "node.kubernetes.io/";

/// Whether the cached Node may be outdated, judged by the renewals of the Lease.
struct Contact {
    /// The longest gap between renewals that cannot have made the node NotReady.
    limit: Duration,
    renewed: Instant,
    was_lost: bool,
}

impl Contact {
    /// Notes the latest renewal. The gap is measured from the one before, because a paused process may renew first.
    fn observe(&mut self, renewed: Option<Instant>, now: Instant) {
        self.was_lost |= now.duration_since(self.renewed) > self.limit;
        self.renewed = renewed.unwrap_or(self.renewed);
    }
}

/// Waits until the Node is deleted and should be registered again. Returns its last state.
pub(crate) async fn wait(context: &Context, kube: kube::Client, nodes: &Informer<Node>) -> Arc<Node> {
    let (api, name) = (Api::<Node>::all(kube), &context.config.node);
    // Two and a half renewal periods.
    let limit = Duration::from_secs(context.config.lease_seconds.unsigned_abs().into()) * 5 / 8;
    let mut contact = Contact { limit: limit + POLL_INTERVAL, renewed: Instant::now(), was_lost: false };
    let mut reported = None;
    nodes.synced().await;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        contact.observe(context.health.last_renewal(), Instant::now());
        let is_uncertain = context.config.register && (nodes.is_empty() || contact.was_lost);
        let Some(last) = context.node().filter(|last| is_uncertain && reported != last.metadata.uid) else {
            continue;
        };
        match api.get_opt(name).await {
            Ok(Some(node)) => {
                context.set_node(Arc::new(node));
                contact.was_lost = false;
            }
            Ok(None) if contact.was_lost || is_retiring(&last) => {
                tracing::warn!(
                    "the Node was deleted while it was cordoned, not ready or cut off; restart the kubelet to register again"
                );
                reported.clone_from(&last.metadata.uid);
            }
            Ok(None) => {
                tracing::warn!("the Node was deleted, registering again; to retire a node, drain it first");
                return last;
            }
            // The Lease's renewal logs an outage.
            Err(_) => {}
        }
    }
}

fn is_retiring(node: &Node) -> bool {
    let spec = node.spec.clone().unwrap_or_default();
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    spec.unschedulable == Some(true)
        || spec.taints.iter().flatten().any(|taint| taint.key == "node.kubernetes.io/out-of-service")
        || !conditions.any(|one| one.type_ == "Ready" && one.status == "True")
}

/// Copies the taints of the deleted Node, and those of its labels that a kubelet may set. Without its taints, the node
/// would get pods that it was meant to keep out.
pub(super) fn inherit(node: &mut Node, deleted: &Node) {
    let taints = deleted.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let kept = taints.filter(|taint| !taint.key.starts_with(CONDITION_TAINTS)).cloned();
    node.spec.get_or_insert_default().taints = Some(kept.collect());
    let labels = node.metadata.labels.get_or_insert_default();
    for (key, value) in deleted.metadata.labels.iter().flatten().filter(|(key, _)| may_set(key)) {
        labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
}

/// Whether NodeRestriction lets a kubelet set this label.
fn may_set(key: &str) -> bool {
    let domain = format!(".{}", key.split_once('/').map_or("", |(domain, _)| domain));
    let is_reserved = domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io");
    !is_reserved
        || domain.ends_with(".node.kubernetes.io")
        || ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"].contains(&key)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(spec: &Value, ready: &str) -> Node {
        let labels =
            json!({"disk": "ssd", "topology.kubernetes.io/zone": "a", "node-role.kubernetes.io/db": ""});
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        serde_json::from_value(json!({"metadata": {"labels": labels}, "spec": spec, "status": status}))
            .unwrap()
    }

    #[test]
    fn a_node_that_is_being_retired_stays_deleted() {
        let out_of_service =
            json!({"taints": [{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]});
        assert!(!is_retiring(&node(&json!({}), "True")));
        assert!(is_retiring(&node(&json!({"unschedulable": true}), "True")), "drained");
        assert!(is_retiring(&node(&out_of_service, "True")));
        assert!(is_retiring(&node(&json!({}), "Unknown")));
    }

    #[test]
    fn a_gap_is_noticed_even_after_the_next_renewal() {
        let begin = Instant::now();
        let at = |second| begin + Duration::from_secs(second);
        let mut contact = Contact { limit: Duration::from_secs(13), renewed: begin, was_lost: false };
        let lost = [(5, 6), (10, 11), (90, 90), (95, 95)].map(|(renewed, now)| {
            contact.observe(Some(at(renewed)), at(now));
            contact.was_lost
        });
        assert_eq!(lost, [false, false, true, true]);
    }

    #[test]
    fn taints_and_labels_return() {
        let taint = |key: &str| json!({"key": key, "effect": "NoSchedule"});
        let deleted =
            node(&json!({"taints": [taint("gpu"), taint("node.kubernetes.io/disk-pressure")]}), "True");
        let mut new = Node::default();
        inherit(&mut new, &deleted);
        assert_eq!(json!(new.spec), json!({"taints": [taint("gpu")]}));
        assert_eq!(json!(new.metadata.labels), json!({"disk": "ssd", "topology.kubernetes.io/zone": "a"}));
    }
}
