//! Leases, runtime classes and workloads.

use crate::{
    podcheck,
    rules::{Check, IMMUTABLE, Rule, text},
    simple::{Kind, PLAIN, Simple},
    values::{items, map},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value};
use std::collections::HashSet;

pub(super) const KINDS: &[Kind] = &[
    ("coordination.k8s.io", "Lease", Simple { rules: LEASE, ..PLAIN }),
    ("node.k8s.io", "RuntimeClass", Simple { rules: RUNTIME, warn: old_labels, ..PLAIN }),
    ("scheduling.k8s.io", "Workload", Simple { rules: WORKLOAD, ..PLAIN }),
];

const LEASE: &[Check] = &[
    ("spec.leaseDurationSeconds", Rule::Within(1, i64::MAX, "must be greater than 0")),
    ("spec.leaseTransitions", Rule::NotNegative),
];

const RUNTIME: &[Check] = &[
    ("handler", Rule::Like(name::dns1123_label)),
    ("handler", IMMUTABLE),
    ("overhead", Rule::Code(overhead)),
    ("scheduling", Rule::Code(tolerations)),
    ("scheduling.nodeSelector", Rule::Code(labels)),
];

const WORKLOAD: &[Check] = &[
    ("spec.controllerRef.apiGroup", Rule::Like(name::dns1123_subdomain)),
    ("spec.controllerRef.kind", Rule::Required("")),
    ("spec.controllerRef.name", Rule::Required("")),
    ("spec.podGroups", Rule::Required("must have at least one item")),
    ("spec.podGroups", Rule::AtMost(8)),
    ("spec.podGroups", Rule::Unique("name")),
    ("spec.podGroups", IMMUTABLE),
    ("spec.podGroups[].name", Rule::Required("")),
    ("spec.podGroups[].name", Rule::Like(name::dns1123_label)),
    ("spec.podGroups[].policy", Rule::Code(one_policy)),
    ("spec.podGroups[].policy.gang.minCount", Rule::Positive),
];

fn one_policy(policy: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    if policy.contains_key("basic") == policy.contains_key("gang") {
        errors.push(FieldError::invalid(path, "", "must specify exactly one of: `basic`, `gang`"));
    }
}

fn overhead(overhead: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    if let Some(amounts) = map(overhead, "podFixed") {
        podcheck::validate_overhead(amounts, path, errors);
    }
}

fn tolerations(scheduling: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let (path, mut seen) = (path.child("tolerations"), HashSet::new());
    podcheck::validate_tolerations(scheduling, &path, errors);
    for (i, toleration) in items(scheduling, "tolerations").into_iter().enumerate() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|field| text(toleration, field))) {
            errors.push(FieldError::duplicate(&path.index(i), toleration.clone()));
        }
    }
}

fn old_labels(class: &Object, _: Option<&Object>) -> Vec<String> {
    let keys = class.map_at("scheduling.nodeSelector").into_iter().flat_map(Map::keys);
    let texts = keys.filter_map(|key| podcheck::warnings::deprecated(key));
    texts.map(|why| format!("scheduling.nodeSelector: {why}")).collect()
}

fn labels(labels: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    errors.extend(crate::meta::labels(Some(labels), path));
}
