//! Selectors that follow the pod's own labels. `matchLabelKeys` and `mismatchLabelKeys` name labels; the values that they
//! have at the pod's creation join the selector beside them, where schedulers, autoscalers and people see them.

use crate::strategy::rules::texts;
use api::{Object, schema::defaults::visit};
use serde_json::{Map, Value, json};

type Json = Map<String, Value>;

const KEYS: [(&str, &str); 2] = [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")];

const PLACES: [&str; 5] = [
    "spec.affinity.podAffinity.preferredDuringSchedulingIgnoredDuringExecution[].podAffinityTerm",
    "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[]",
    "spec.affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution[].podAffinityTerm",
    "spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[]",
    "spec.topologySpreadConstraints[]",
];

/// Completes the selectors of a new pod.
pub(super) fn complete(pod: &mut Object) {
    let labels = pod.labels().cloned().unwrap_or_default();
    PLACES.iter().for_each(|place| visit(pod, place, &mut |term| join(term, &labels)));
}

fn join(term: &mut Json, labels: &Json) {
    let requirements = |(field, operator): (&str, &str)| -> Vec<Value> {
        let known = texts(term, field).into_iter().filter_map(|key| Some((key, labels.get(key)?)));
        known.map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})).collect()
    };
    let own: Vec<Value> = KEYS.into_iter().flat_map(requirements).collect();
    // A selector that is not there selects nothing, whatever would join it.
    let Some(selector) = term.get_mut("labelSelector").and_then(Value::as_object_mut) else { return };
    if !own.is_empty()
        && let Value::Array(all) = selector.entry("matchExpressions").or_insert_with(|| json!([]))
    {
        all.extend(own);
    }
}
