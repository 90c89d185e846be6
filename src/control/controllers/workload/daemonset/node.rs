//! Node eligibility for a DaemonSet, and pinning a pod to its node.
//!
//! The scheduler agrees on eligibility, because both use `meta::rules::placement`.

use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Toleration,
};
use meta::rules::placement::{matches_node_affinity, tolerates_all};

use crate::{
    common::{pods, slim_pod::Pod},
    node::{NO_EXECUTE, NO_SCHEDULE, NOT_READY, UNREACHABLE, taints},
};

const NAME_FIELD: &str = "metadata.name";

/// Taints that all daemon pods tolerate, because daemons may be needed to repair a node or must stay on it.
const TOLERATED: &[(&str, &str)] = &[
    (NOT_READY, NO_EXECUTE),
    (UNREACHABLE, NO_EXECUTE),
    ("node.kubernetes.io/disk-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/memory-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/pid-pressure", NO_SCHEDULE),
    ("node.kubernetes.io/unschedulable", NO_SCHEDULE),
];
/// Tolerated only by pods with `hostNetwork`.
const NO_NETWORK: (&str, &str) = ("node.kubernetes.io/network-unavailable", NO_SCHEDULE);

/// A node's eligibility for a DaemonSet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Eligibility {
    /// The node should run a pod.
    Wanted,
    /// The node gets no new pod, but an existing one may stay.
    Kept,
    /// The node must not run a pod.
    Unwanted,
}

/// A node's eligibility for a pod spec that already has the daemon tolerations.
pub(super) fn eligibility(pod: &PodSpec, node: &Node) -> Eligibility {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let named = pod.node_name.as_deref().is_none_or(|n| n.is_empty() || n == name);
    let none = std::collections::BTreeMap::new();
    if !named || !matches_node_affinity(pod, name, node.metadata.labels.as_ref().unwrap_or(&none)) {
        return Eligibility::Unwanted;
    }
    let tolerates = |effects: &[&str]| {
        tolerates_all(taints(node), effects, pod.tolerations.as_deref().unwrap_or_default())
    };
    match (tolerates(&[NO_EXECUTE]), tolerates(&[NO_SCHEDULE])) {
        (true, true) => Eligibility::Wanted,
        (true, false) => Eligibility::Kept,
        (false, _) => Eligibility::Unwanted,
    }
}

/// Adds the tolerations of daemon pods.
pub(super) fn add_daemon_tolerations(pod: &mut PodSpec) {
    let network = pod.host_network.unwrap_or(false).then_some(&NO_NETWORK);
    let list = pod.tolerations.get_or_insert_default();
    for (key, effect) in TOLERATED.iter().chain(network) {
        let toleration = Toleration {
            key: Some((*key).into()),
            operator: Some("Exists".into()),
            effect: Some((*effect).into()),
            ..Default::default()
        };
        // `tolerationSeconds` would let the pod be evicted. The order stays, because the first match counts.
        let is_same =
            |t: &&mut Toleration| Toleration { toleration_seconds: None, ..(**t).clone() } == toleration;
        list.iter_mut().filter(is_same).for_each(|t| t.toleration_seconds = None);
        if !list.contains(&toleration) {
            list.push(toleration);
        }
    }
}

/// Pins a pod to a node with node affinity, so that the scheduler still handles resources and priority. This
/// replaces the pod's own required affinity, which was checked when the node was selected.
pub(super) fn pin_to_node(pod: &mut PodSpec, node: &str) {
    let name = NodeSelectorRequirement {
        key: NAME_FIELD.into(),
        operator: "In".into(),
        values: Some(vec![node.into()]),
    };
    let term = NodeSelectorTerm { match_fields: Some(vec![name]), match_expressions: None };
    let affinity = pod.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
}

/// The node that a pod is bound or pinned to.
pub(super) fn of(pod: &Pod) -> Option<&str> {
    pods::node(pod).or_else(|| {
        let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
        let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
        let mut fields = required.node_selector_terms.iter().flat_map(|t| t.match_fields.iter().flatten());
        let name = fields.find(|f| f.key == NAME_FIELD && f.operator == "In")?;
        name.values.as_ref()?.first().map(String::as_str)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn places() {
        let check = |pod: Value, node: Value, expect: Eligibility| {
            let mut spec: PodSpec = serde_json::from_value(pod.clone()).unwrap();
            add_daemon_tolerations(&mut spec);
            assert_eq!(
                eligibility(&spec, &serde_json::from_value(node.clone()).unwrap()),
                expect,
                "{pod} {node}"
            );
        };
        let pod = |extra: Value| {
            let mut pod = json!({"containers": []});
            crate::framework::testing::merge(&mut pod, &extra);
            pod
        };
        let node = |taint: Value| json!({"metadata": {"name": "w1", "labels": {"disk": "ssd"}}, "spec": {"taints": taint}});
        let taint = |key: &str, effect: &str| node(json!([{"key": key, "effect": effect}]));
        let plain = || pod(json!({}));
        check(plain(), node(json!([])), Eligibility::Wanted);
        check(plain(), taint("a", "PreferNoSchedule"), Eligibility::Wanted);
        check(plain(), taint("a", NO_SCHEDULE), Eligibility::Kept);
        check(plain(), taint("a", NO_EXECUTE), Eligibility::Unwanted);
        check(
            pod(json!({"tolerations": [{"operator": "Exists"}]})),
            taint("a", NO_EXECUTE),
            Eligibility::Wanted,
        );
        for (key, effect) in TOLERATED {
            check(plain(), taint(key, effect), Eligibility::Wanted);
        }
        check(plain(), taint(NOT_READY, NO_SCHEDULE), Eligibility::Kept);
        check(plain(), taint(NO_NETWORK.0, NO_NETWORK.1), Eligibility::Kept);
        check(pod(json!({"hostNetwork": true})), taint(NO_NETWORK.0, NO_NETWORK.1), Eligibility::Wanted);
        check(pod(json!({"nodeSelector": {"disk": "ssd"}})), node(json!([])), Eligibility::Wanted);
        check(pod(json!({"nodeSelector": {"disk": "hdd"}})), node(json!([])), Eligibility::Unwanted);
        check(pod(json!({"nodeName": "w2"})), node(json!([])), Eligibility::Unwanted);
        let term = json!({"matchFields": [{"key": NAME_FIELD, "operator": "NotIn", "values": ["w1"]}]});
        let required =
            json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
        check(pod(json!({"affinity": {"nodeAffinity": required}})), node(json!([])), Eligibility::Unwanted);
    }

    #[test]
    fn the_target_node_of_an_unscheduled_pod_is_found() {
        let mut pod: pods::NewPod =
            serde_json::from_value(json!({"spec": {"containers": [], "tolerations": [
            {"key": UNREACHABLE, "operator": "Exists", "effect": NO_EXECUTE, "tolerationSeconds": 300}]}}))
            .unwrap();
        let stored = |pod: &pods::NewPod| serde_json::from_value::<Pod>(json!(pod)).unwrap();
        assert_eq!(of(&stored(&pod)), None);
        let spec = pod.spec.as_mut().unwrap();
        pin_to_node(spec, "w1");
        add_daemon_tolerations(spec);
        let tolerations = spec.tolerations.clone().unwrap();
        assert_eq!((tolerations.len(), tolerations[0].key.as_deref()), (TOLERATED.len(), Some(UNREACHABLE)));
        assert!(tolerations.iter().all(|t| t.toleration_seconds.is_none()), "{tolerations:?}");
        assert_eq!(of(&stored(&pod)), Some("w1"));
    }
}
