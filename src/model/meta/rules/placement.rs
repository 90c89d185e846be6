//! Which nodes a pod may run on: taints and tolerations, node selectors and required node affinity.
//!
//! An unknown operator or an invalid number never matches. Preferences, and rules that depend on a node's
//! other pods, are left to the scheduler.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration,
};

/// Lowest priority of critical pods: that of `system-cluster-critical`.
pub const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Whether a toleration matches a taint.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let key = toleration.key.as_deref().unwrap_or_default();
    if (!effect.is_empty() && effect != taint.effect) || (!key.is_empty() && key != taint.key) {
        return false;
    }
    match toleration.operator.as_deref() {
        Some("Exists") => true,
        None | Some("" | "Equal") => {
            let value = toleration.value.as_deref().unwrap_or_default();
            !key.is_empty() && value == taint.value.as_deref().unwrap_or_default()
        }
        Some(_) => false,
    }
}

/// Whether any of the tolerations matches the taint.
pub fn is_tolerated(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations.iter().any(|t| tolerates(t, taint))
}

/// Whether every taint with one of `effects` is tolerated.
pub fn tolerates_all(taints: &[Taint], effects: &[&str], tolerations: &[Toleration]) -> bool {
    taints.iter().filter(|t| effects.contains(&t.effect.as_str())).all(|t| is_tolerated(tolerations, t))
}

/// Whether a node, given by name and labels, matches the pod's node selector and required node affinity.
pub fn matches_node_affinity(pod: &PodSpec, name: &str, labels: &BTreeMap<String, String>) -> bool {
    let affinity = pod.affinity.as_ref().and_then(|a| a.node_affinity.as_ref());
    let required = affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    pod.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && required.is_none_or(|selector| matches_selector(selector, name, labels))
}

/// Calls a predicate with a node's name and labels.
pub fn on_node(node: &Node, ask: impl Fn(&str, &BTreeMap<String, String>) -> bool) -> bool {
    let (meta, empty) = (&node.metadata, BTreeMap::new());
    ask(meta.name.as_deref().unwrap_or_default(), meta.labels.as_ref().unwrap_or(&empty))
}

/// Whether a node satisfies one of the terms.
pub fn matches_selector(selector: &NodeSelector, name: &str, labels: &BTreeMap<String, String>) -> bool {
    selector.node_selector_terms.iter().any(|term| matches_term(term, name, labels))
}

/// Whether a node satisfies one term; an empty term selects no node.
pub fn matches_term(term: &NodeSelectorTerm, name: &str, labels: &BTreeMap<String, String>) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    !(expressions.is_empty() && fields.is_empty())
        && expressions.iter().all(|r| requirement_matches(r, labels.get(&r.key).map(String::as_str)))
        && fields.iter().all(|r| r.key == "metadata.name" && requirement_matches(r, Some(name)))
}

fn requirement_matches(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let listed = || value.is_some_and(|v| values.iter().any(|x| x == v));
    let compared = |test: fn(i64, i64) -> bool| {
        let limit = values.first().and_then(|v| v.parse().ok());
        let number = value.and_then(|v| v.parse().ok());
        number.zip(limit).is_some_and(|(number, limit)| test(number, limit))
    };
    match requirement.operator.as_str() {
        "In" => listed(),
        "NotIn" => !listed(),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => compared(|number, limit| number > limit),
        "Lt" => compared(|number, limit| number < limit),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn tolerations_cover_taints() {
        let check = |toleration: Value, expect: bool| {
            let taint =
                serde_json::from_value(json!({"key": "k", "value": "v", "effect": "NoSchedule"})).unwrap();
            let parsed = serde_json::from_value(toleration.clone()).unwrap();
            assert_eq!(tolerates(&parsed, &taint), expect, "{toleration}");
        };
        check(json!({"operator": "Exists"}), true);
        check(json!({"key": "k", "operator": "Exists", "effect": "NoExecute"}), false);
        check(json!({"key": "k", "operator": "Exists", "effect": "NoSchedule"}), true);
        check(json!({"key": "k", "value": "v"}), true);
        check(json!({"key": "k", "operator": "Equal", "value": "w"}), false);
        check(json!({"key": "j", "operator": "Exists"}), false);
        check(json!({"operator": "Equal", "value": "v"}), false);
        check(json!({"key": "k", "operator": "Odd", "value": "v"}), false);
    }

    #[test]
    fn node_selectors_match_as_documented() {
        let check = |term: Value, expect: bool| {
            let selector = serde_json::from_value(json!({"nodeSelectorTerms": [term]})).unwrap();
            let labels = BTreeMap::from([("gen".to_owned(), "7".to_owned())]);
            assert_eq!(matches_selector(&selector, "w1", &labels), expect, "{term}");
        };
        let labels = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "gen", "operator": operator, "values": values}]});
        let field = |key: &str, name: &str| json!({"matchFields": [{"key": key, "operator": "In", "values": [name]}]});
        check(json!({}), false);
        check(labels("In", &["6", "7"]), true);
        check(labels("NotIn", &["6", "7"]), false);
        check(labels("Exists", &[]), true);
        check(labels("DoesNotExist", &[]), false);
        check(labels("Gt", &["6"]), true);
        check(labels("Lt", &["6"]), false);
        check(labels("Lt", &["x"]), false);
        check(labels("Odd", &["7"]), false);
        check(field("metadata.name", "w1"), true);
        check(field("metadata.name", "w2"), false);
        check(field("spec.unschedulable", "w1"), false);
    }

    #[test]
    fn selector_and_affinity_must_both_hold() {
        let check = |zone: &str, name: &str, expect: bool| {
            let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]});
            let required =
                json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
            let pod = json!({"containers": [], "nodeSelector": {"zone": zone}, "affinity": {"nodeAffinity": required}});
            let labels = BTreeMap::from([("zone".to_owned(), "a".to_owned())]);
            assert_eq!(
                matches_node_affinity(&serde_json::from_value(pod).unwrap(), "w1", &labels),
                expect,
                "{zone} {name}"
            );
        };
        check("a", "w1", true);
        check("b", "w1", false);
        check("a", "w2", false);
    }
}
