//! Merges `matchLabelKeys` and `mismatchLabelKeys` into the `labelSelector` next to them. The values come
//! from the pod's labels at its creation, and schedulers, autoscalers and users then see them in the
//! selector.

use crate::rules::texts;
use api::{Object, schema::defaults::visit};
use serde_json::{Map, Value, json};

type Json = Map<String, Value>;

const KEYS: [(&str, &str); 2] = [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")];

const TERM_PATHS: [&str; 5] = [
    "spec.affinity.podAffinity.preferredDuringSchedulingIgnoredDuringExecution[].podAffinityTerm",
    "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[]",
    "spec.affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution[].podAffinityTerm",
    "spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[]",
    "spec.topologySpreadConstraints[]",
];

/// Completes the selectors of a new pod.
pub(super) fn merge_label_keys(pod: &mut Object) {
    let labels = pod.labels().cloned().unwrap_or_default();
    TERM_PATHS.iter().for_each(|place| visit(pod, place, &mut |term| join(term, &labels)));
}

fn join(term: &mut Json, labels: &Json) {
    let requirements = |(field, operator): (&str, &str)| -> Vec<Value> {
        let known = texts(term, field).into_iter().filter_map(|key| Some((key, labels.get(key)?)));
        known.map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})).collect()
    };
    let own: Vec<Value> = KEYS.into_iter().flat_map(requirements).collect();
    // An absent selector selects nothing, so there is nothing to merge into.
    let Some(selector) = term.get_mut("labelSelector").and_then(Value::as_object_mut) else { return };
    if !own.is_empty()
        && let Value::Array(all) = selector.entry("matchExpressions").or_insert_with(|| json!([]))
    {
        all.extend(own);
    }
}
