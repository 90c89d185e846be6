//! The nodes that a pod excludes. A volume notes the rules of its scheduled pods, which then also hold while it has none.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod, PodSpec, Toleration};
use kube::ResourceExt;
use meta::rules::{
    placement::{is_tolerated, matches_node_affinity},
    storage::annotation,
};
use serde_json::{Value, json};

use super::notes::{self, PLACEMENT};

/// The prefix of the taints that Kubernetes sets for a cordon or a node's conditions.
const CONDITION_TAINTS: &str = "node.kubernetes.io/";
/// The limit of a note, so that a tenant's pod cannot take the space of the volume's other annotations.
const MAX_NOTE_BYTES: usize = 32 << 10;

/// Whether a pod's template names its node. A scheduler's binding owns no field.
pub(super) fn is_pinned(pod: &Pod) -> bool {
    let mut owned = pod.managed_fields().iter().filter_map(|entry| entry.fields_v1.as_ref());
    !pod.owner_references().is_empty() && owned.any(|fields| fields.0.pointer("/f:spec/f:nodeName").is_some())
}

/// The fields of a pod's spec that keep it and its replacements off nodes.
fn rules(pod: &Pod) -> Value {
    let Some(spec) = &pod.spec else { return json!({}) };
    if is_pinned(pod) && spec.node_name.is_some() {
        return json!({"nodeName": spec.node_name});
    }
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|all| all.required_during_scheduling_ignored_during_execution.as_ref());
    let tolerations = deciding(spec.tolerations.as_deref().unwrap_or_default());
    let fields = [
        (
            "affinity",
            required.map(
                |terms| json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}),
            ),
        ),
        ("nodeSelector", spec.node_selector.as_ref().map(|labels| json!(labels))),
        ("tolerations", (!tolerations.is_empty()).then(|| json!(tolerations))),
    ];
    fields.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

/// The fields of tolerations that [`excludes`] reads, in a fixed order. The rest can change in a running pod, and must cause no write.
fn deciding(tolerations: &[Toleration]) -> Vec<Toleration> {
    let decides = |one: &&Toleration| {
        one.effect.as_deref() != Some("PreferNoSchedule")
            && one.key.as_ref().is_none_or(|key| !key.starts_with(CONDITION_TAINTS))
    };
    let untimed = |one: &Toleration| Toleration { toleration_seconds: None, ..one.clone() };
    let mut all: Vec<Toleration> = tolerations.iter().filter(decides).map(untimed).collect();
    all.sort_by_cached_key(|one| json!(one).to_string());
    all.dedup();
    all
}

/// Whether a pod with these rules may never run on a node. The taints of cordons and outages pass.
fn excludes(rules: &PodSpec, node: &Node) -> bool {
    let name = node.name_any();
    if let Some(pinned) = &rules.node_name {
        return *pinned != name;
    }
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let mut lasting =
        taints.filter(|taint| taint.effect != "PreferNoSchedule" && !taint.key.starts_with(CONDITION_TAINTS));
    let tolerations = rules.tolerations.as_deref().unwrap_or_default();
    !matches_node_affinity(rules, &name, node.labels())
        || lasting.any(|taint| !is_tolerated(tolerations, taint))
}

fn excluded(all: &[PodSpec], nodes: &[Node]) -> BTreeSet<String> {
    let is_excluded = |node: &&Node| all.iter().any(|rules| excludes(rules, node));
    nodes.iter().filter(is_excluded).map(ResourceExt::name_any).collect()
}

/// The nodes that a pod excludes.
pub(super) fn excluded_by(pod: &Pod, nodes: &[Node]) -> BTreeSet<String> {
    excluded(&[serde_json::from_value(rules(pod)).expect("the rules are fields of a spec")], nodes)
}

/// The nodes that a volume's last pods exclude; `None` if it has no note.
pub(super) fn last_excluded(volume: &PersistentVolume, nodes: &[Node]) -> Option<BTreeSet<String>> {
    Some(excluded(&notes::parsed::<Vec<PodSpec>>(volume, PLACEMENT)?, nodes))
}

/// The merge patch that notes the rules of a volume's scheduled pods; `None` if nothing changes.
pub(super) fn patch(volume: &PersistentVolume, pods: &[&Pod]) -> Option<Value> {
    // A pod that waits for a node may have a mistyped selector.
    let scheduled = pods.iter().filter(|pod| pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some()));
    let all: BTreeSet<String> = scheduled.map(|pod| rules(pod).to_string()).collect();
    if all.is_empty() {
        return None;
    }
    let text = format!("[{}]", Vec::from_iter(all).join(","));
    let note = (text.len() <= MAX_NOTE_BYTES).then_some(text);
    (note.as_deref() != annotation(&volume.metadata, PLACEMENT))
        .then(|| notes::annotations(&json!({PLACEMENT: note})))
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;
    use crate::example::volume;

    fn node(name: &str, taint: &str) -> Node {
        let (key, effect) = taint.split_once(':').unwrap();
        let metadata = json!({"name": name, "labels": {"trusted": "no"}});
        from_value(json!({"metadata": metadata, "spec": {"taints": [{"key": key, "effect": effect}]}}))
            .unwrap()
    }

    fn pod(spec: &Value) -> Pod {
        from_value(json!({"metadata": {}, "spec": spec})).unwrap()
    }

    #[test]
    fn selectors_and_taints_exclude_a_node_but_outages_do_not() {
        let check = |spec: Value, taint: &str| !excluded_by(&pod(&spec), &[node("w2", taint)]).is_empty();
        assert!(check(json!({}), "gpu:NoSchedule") && check(json!({}), "gpu:NoExecute"));
        assert!(!check(json!({"tolerations": [{"key": "gpu", "operator": "Exists"}]}), "gpu:NoSchedule"));
        assert!(!check(json!({"nodeName": "w1"}), "node.kubernetes.io/unschedulable:NoSchedule"));
        assert!(!check(json!({}), "node.kubernetes.io/unreachable:NoExecute"));
        assert!(!check(json!({"nodeSelector": {"trusted": "no"}}), "gpu:PreferNoSchedule"));
        assert!(check(json!({"nodeSelector": {"trusted": "yes"}}), "gpu:PreferNoSchedule"));
        let terms = json!([{"matchExpressions": [{"key": "trusted", "operator": "DoesNotExist"}]}]);
        let required =
            json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}});
        assert!(check(json!({"affinity": {"nodeAffinity": required}}), "gpu:PreferNoSchedule"));
    }

    #[test]
    fn a_template_with_a_node_name_excludes_all_others() {
        let owned = json!([{"fieldsV1": {"f:spec": {"f:nodeName": {}}}}]);
        let metadata = from_value(json!({"managedFields": owned, "ownerReferences": [{}]})).unwrap();
        let pinned = Pod { metadata, ..pod(&json!({"nodeName": "w1"})) };
        let nodes = [node("w1", "gpu:NoSchedule"), node("w2", "gpu:PreferNoSchedule")];
        assert_eq!(Vec::from_iter(excluded_by(&pinned, &nodes)), ["w2"]);
    }

    #[test]
    fn only_a_toleration_that_decides_changes_a_note() {
        let noted = |tolerations: Value| {
            patch(&volume(json!({})), &[&pod(&json!({"nodeName": "w1", "tolerations": tolerations}))])
                .unwrap()
        };
        let gpu = |seconds: u32| json!({"key": "gpu", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        let ssd = json!({"key": "ssd", "operator": "Exists"});
        let preferred = json!({"key": "spot", "operator": "Exists", "effect": "PreferNoSchedule"});
        let first = noted(json!([gpu(1), ssd]));
        assert_eq!(noted(json!([gpu(2), ssd])), first);
        assert_eq!(noted(json!([ssd, gpu(1), gpu(3), preferred])), first);
        assert_ne!(noted(json!([ssd])), first);
    }

    #[test]
    fn a_volume_keeps_the_rules_of_its_last_scheduled_pod() {
        let nodes = [node("w2", "gpu:PreferNoSchedule")];
        let noted = |host: Option<&str>, value: &str, stored: &PersistentVolume| {
            let tolerations = json!([{"key": "node.kubernetes.io/not-ready", "operator": "Exists"}]);
            let user = pod(
                &json!({"nodeName": host, "nodeSelector": {"trusted": value}, "tolerations": tolerations}),
            );
            Some(volume(patch(stored, &[&user])?["metadata"]["annotations"].take()))
        };
        let new = volume(json!({}));
        assert_eq!(last_excluded(&new, &nodes), None);
        let stored = noted(Some("w1"), "yes", &new).unwrap();
        assert_eq!(stored.annotations()[PLACEMENT], r#"[{"nodeSelector":{"trusted":"yes"}}]"#);
        assert_eq!(last_excluded(&stored, &nodes), Some(["w2".into()].into()));
        assert_eq!(noted(Some("w1"), "yes", &stored), None);
        assert_eq!(noted(None, "no", &stored), None);
        assert_eq!(noted(Some("w1"), &"x".repeat(MAX_NOTE_BYTES), &stored), Some(new));
    }
}
