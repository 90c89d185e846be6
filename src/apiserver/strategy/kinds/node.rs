//! Leases, runtime classes and workloads.

use crate::strategy::{
    rules::{self, Check, IMMUTABLE, Rule},
    simple::{Kind, PLAIN, Simple},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::{Map, Value};

pub(super) const KINDS: &[Kind] = &[
    ("coordination.k8s.io", "Lease", Simple { rules: LEASE, ..PLAIN }),
    ("node.k8s.io", "RuntimeClass", Simple { rules: RUNTIME, ..PLAIN }),
    ("scheduling.k8s.io", "Workload", Simple { rules: WORKLOAD, ..PLAIN }),
];

const LEASE: &[Check] = &[
    ("spec.leaseDurationSeconds", Rule::Within(1, i64::MAX, "must be greater than 0")),
    ("spec.leaseTransitions", Rule::NotNegative),
];

const RUNTIME: &[Check] = &[
    ("handler", Rule::Required("")),
    ("handler", Rule::Like(name::dns1123_label)),
    ("handler", IMMUTABLE),
    ("overhead.podFixed", Rule::Code(amounts)),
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

fn amounts(amounts: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    for (name, value) in amounts {
        let path = path.key(name);
        let known = matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage")
            || name.starts_with("hugepages-")
            || name.contains('/');
        if !known {
            let why = "must be a standard resource for containers";
            errors.push(FieldError::invalid(&path, name.as_str(), why));
        }
        if rules::quantity(value).is_some_and(|amount| amount.sign() < 0) {
            let why = "must be greater than or equal to 0";
            errors.push(FieldError::invalid(&path, value.clone(), why));
        }
    }
}

fn labels(labels: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    errors.extend(crate::strategy::meta::labels(Some(labels), path));
}
