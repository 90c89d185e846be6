//! Disruption budgets and priority classes.

use crate::{
    rules::{self, Check, IMMUTABLE, Rule, has, text},
    simple::{Kind, PLAIN, SPEC_STATUS, Simple},
};
use api::{
    Resource, Status,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[
    (
        "policy",
        "PodDisruptionBudget",
        Simple { name: name::path_segment, rules: BUDGET, status_rules: BUDGET_STATUS, ..SPEC_STATUS },
    ),
    (
        "scheduling.k8s.io",
        "PriorityClass",
        Simple {
            defaults: &[("preemptionPolicy", "\"PreemptLowerPriority\"")],
            generation: true,
            rules: PRIORITY,
            ..PLAIN
        },
    ),
];

const BUDGET: &[Check] = &[
    ("spec", Rule::Code(one_bound)),
    ("spec.selector", Rule::Selector),
    ("spec.unhealthyPodEvictionPolicy", Rule::OneOf(&["AlwaysAllow", "IfHealthyBudget"])),
];

const BUDGET_STATUS: &[Check] = &[
    ("status", Rule::Code(rules::conditions)),
    ("status.disruptionsAllowed", Rule::NotNegative),
    ("status.currentHealthy", Rule::NotNegative),
    ("status.desiredHealthy", Rule::NotNegative),
    ("status.expectedPods", Rule::NotNegative),
];

fn one_bound(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if has(spec, "minAvailable") && has(spec, "maxUnavailable") {
        let why = "minAvailable and maxUnavailable cannot be both set";
        errors.push(FieldError::invalid(path, spec.clone(), why));
    }
    for field in ["minAvailable", "maxUnavailable"] {
        let Some(value) = spec.get(field).filter(|value| !value.is_null()) else { continue };
        if let Some(why) = int_or_percent_error(value) {
            errors.push(FieldError::invalid(&path.child(field), value.clone(), why));
        }
    }
}

/// The error message for a value that is not a valid number or percentage of pods.
fn int_or_percent_error(value: &Value) -> Option<&'static str> {
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    match value {
        Value::Number(n) if n.as_i64().is_some_and(|n| n < 0) => Some("must be greater than or equal to 0"),
        Value::String(text) => match text.strip_suffix('%').filter(|number| digits(number)) {
            None => Some(
                "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')",
            ),
            Some(number) if number.parse::<u64>().is_ok_and(|n| n <= 100) => None,
            Some(_) => Some("must not be greater than 100%"),
        },
        _ => None,
    }
}

/// The highest user-defined priority. Higher values are reserved for system classes.
const MAX_USER_PRIORITY: i64 = 1_000_000_000;

const PRIORITY: &[Check] = &[
    ("", Rule::Code(reserved)),
    ("preemptionPolicy", Rule::Required("")),
    ("preemptionPolicy", Rule::OneOf(&["PreemptLowerPriority", "Never"])),
    ("value", Rule::Kept("may not be changed in an update.")),
    ("preemptionPolicy", IMMUTABLE),
];

/// The value of a built-in PriorityClass.
fn system_priority(name: &str) -> Option<i64> {
    match name {
        "system-node-critical" => Some(2_000_001_000),
        "system-cluster-critical" => Some(2_000_000_000),
        _ => None,
    }
}

/// Refuses the deletion of a built-in PriorityClass, on which the cluster's own pods depend.
pub fn check_deletion(resource: &Resource, name: &str) -> api::Result<()> {
    if resource.is_kind("scheduling.k8s.io", "v1", "PriorityClass") && system_priority(name).is_some() {
        let why = "this is a system priority class and cannot be deleted";
        return Err(Status::forbidden(&resource.group_resource(), name, why));
    }
    Ok(())
}

fn reserved(class: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let metadata = class.get("metadata").and_then(Value::as_object);
    let (name, value) =
        (metadata.map_or("", |m| text(m, "name")), class.get("value").and_then(Value::as_i64));
    let mistake = match system_priority(name) {
        None if name.starts_with("system-") => format!("{name} is not a known system priority class"),
        None if value.is_some_and(|value| value > MAX_USER_PRIORITY) => {
            let why = format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}");
            return errors.push(FieldError::forbidden(&Path::new("value"), why));
        }
        Some(_) if class.get("globalDefault") == Some(&Value::Bool(true)) => {
            format!("globalDefault of {name} PriorityClass must be false")
        }
        Some(own) if value != Some(own) => format!("value of {name} PriorityClass must be {own}"),
        _ => return,
    };
    let why = "priority class names with 'system-' prefix are reserved for system use only. error: ";
    errors.push(FieldError::forbidden(&Path::new("metadata").child("name"), why.to_owned() + &mistake));
}
