//! Horizontal pod autoscalers, checked in the stored version, autoscaling/v2.

use crate::{
    amounts,
    rules::{self, Check, Rule, has, quantity, text},
    simple::{Kind, PLAIN, Simple},
    values::{items, map},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::visit,
};
use serde_json::{Map, Value, json};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[(
    "autoscaling",
    "HorizontalPodAutoscaler",
    Simple {
        defaults: &[("spec.minReplicas", "1")],
        complete: metrics_and_behavior,
        status: true,
        rules: AUTOSCALER,
        status_rules: &[
            ("status.currentReplicas", Rule::NotNegative),
            ("status.desiredReplicas", Rule::NotNegative),
        ],
        ..PLAIN
    },
)];

const AUTOSCALER: &[Check] = &[
    ("spec", Rule::Code(least)),
    ("spec.maxReplicas", Rule::Within(1, i64::MAX, "must be greater than 0")),
    ("spec", Rule::Code(most_and_least)),
    ("spec.scaleTargetRef", Rule::All(TARGET_REFERENCE)),
    ("spec.scaleTargetRef", Rule::Code(scaled_group)),
    ("spec.metrics[]", Rule::Code(metric)),
    ("spec.behavior.scaleUp", Rule::All(SCALING)),
    ("spec.behavior.scaleDown", Rule::All(SCALING)),
];

const TARGET_REFERENCE: &[Check] = &[
    ("kind", Rule::Required("")),
    ("kind", Rule::Like(name::path_segment)),
    ("name", Rule::Required("")),
    ("name", Rule::Like(name::path_segment)),
    ("apiVersion", Rule::Like(group_version)),
];

/// Of the core group, only replication controllers can be scaled.
fn scaled_group(target: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let version = text(target, "apiVersion");
    let grouped =
        version.split_once('/').is_some_and(|(group, rest)| !group.is_empty() || rest.contains('/'));
    if !grouped && text(target, "kind") != "ReplicationController" {
        let why = "apiVersion must specify API group";
        errors.push(FieldError::invalid(&path.child("apiVersion"), version, why));
    }
}

const SCALING: &[Check] = &[
    ("stabilizationWindowSeconds", Rule::Within(0, i64::MAX, "must be greater than or equal to zero")),
    ("stabilizationWindowSeconds", Rule::Within(i64::MIN, 3600, "must be less than or equal to 3600")),
    ("selectPolicy", Rule::OneOf(&["Disabled", "Max", "Min"])),
    ("policies", Rule::Required("must specify at least one Policy")),
    ("policies[].type", Rule::OneOf(&["Percent", "Pods"])),
    ("policies[].value", Rule::Positive),
    ("policies[].periodSeconds", Rule::Positive),
    ("policies[].periodSeconds", Rule::Within(i64::MIN, 1800, "must be less than or equal to 1800")),
    ("tolerance", Rule::NotNegative),
];

fn group_version(value: &str) -> Vec<String> {
    match value.matches('/').count() {
        0 | 1 => Vec::new(),
        _ => vec![format!("unexpected GroupVersion string: {value}")],
    }
}

/// Defaults the metrics to CPU utilization, and completes a partial `behavior`.
fn metrics_and_behavior(autoscaler: &mut Object) {
    visit(autoscaler, "spec", &mut |spec| {
        if spec.get("metrics").and_then(Value::as_array).is_none_or(Vec::is_empty) {
            let target = json!({"type": "Utilization", "averageUtilization": 80});
            let cpu = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
            spec.insert("metrics".into(), cpu);
        }
    });
    visit(autoscaler, "spec.behavior", &mut |behavior| {
        let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
        let pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
        let up = json!({"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": [pods, percent]});
        let down = json!({"selectPolicy": "Max", "policies": [percent]});
        for (direction, usual) in [("scaleUp", up), ("scaleDown", down)] {
            let given = behavior.entry(direction).or_insert(Value::Null);
            let Value::Object(mut rules) = usual else { continue };
            let own = given.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
            rules.extend(own.map(|(field, value)| (field.clone(), value.clone())));
            *given = rules.into();
        }
    });
}

/// Without pods, only a metric of an object or an external one can be read.
fn least(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let needs_no_pods = |metric: &&Json| matches!(text(metric, "type"), "Object" | "External");
    let (least, why) = if items(spec, "metrics").iter().any(needs_no_pods) {
        (0, "must be greater than or equal to 0")
    } else {
        (1, "must be greater than or equal to 1")
    };
    if let Some(replicas) =
        spec.get("minReplicas").and_then(Value::as_i64).filter(|replicas| *replicas < least)
    {
        errors.push(FieldError::invalid(&path.child("minReplicas"), replicas, why));
    }
}

fn most_and_least(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let number = |field: &str| spec.get(field).and_then(Value::as_i64);
    if let (Some(least), Some(most)) = (number("minReplicas"), number("maxReplicas"))
        && most < least
    {
        let why = "must be greater than or equal to `minReplicas`";
        errors.push(FieldError::invalid(&path.child("maxReplicas"), most, why));
    }
    let is_outside = |metric: &&Json| matches!(text(metric, "type"), "Object" | "External");
    if number("minReplicas") == Some(0) && !items(spec, "metrics").iter().any(is_outside) {
        let why = "must specify at least one Object or External metric to support scaling to zero replicas";
        errors.push(FieldError::forbidden(&path.child("metrics"), why));
    }
}

/// A metric type, its field, its allowed target fields, and the error message for a missing target.
type Source = (&'static str, &'static str, &'static [&'static str], &'static str);

const RAW_OR_SHARE: &str = "must set either a target raw value or a target utilization";

/// In the order in which Kubernetes looks at them: only the first source of a metric is validated.
const SOURCES: &[Source] = &[
    ("Object", "object", &["averageValue", "value"], "must set either a target value or averageValue"),
    (
        "External",
        "external",
        &["averageValue", "value"],
        "must set either a target value for metric or a per-pod target",
    ),
    ("Pods", "pods", &["averageValue"], "must specify a positive target averageValue"),
    ("Resource", "resource", &["averageUtilization", "averageValue"], RAW_OR_SHARE),
    ("ContainerResource", "containerResource", &["averageUtilization", "averageValue"], RAW_OR_SHARE),
];

fn metric(metric: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let kind = text(metric, "type");
    if kind.is_empty() {
        errors.push(FieldError::required(&path.child("type"), "must specify a metric source type"));
    }
    let own = SOURCES.iter().find(|source| source.0 == kind).map(|source| source.1);
    match own {
        None => {
            let mut kinds: Vec<&str> = SOURCES.iter().map(|source| source.0).collect();
            kinds.sort_unstable();
            errors.push(FieldError::not_supported(&path.child("type"), kind, &kinds));
        }
        Some(field) if !has(metric, field) => {
            let why = "must populate information for the given metric source";
            errors.push(FieldError::required(&path.child(field), why));
        }
        Some(_) => {}
    }
    let given: Vec<(&Source, &Json)> =
        SOURCES.iter().filter_map(|row| Some((row, map(metric, row.1)?))).collect();
    if let Some((row, first)) = given.first() {
        source(row, first, &path.child(row.1), errors);
    }
    for (row, _) in given.iter().filter(|(row, _)| given.len() > 1 && Some(row.1) != own) {
        errors.push(FieldError::forbidden(&path.child(row.1), "must populate the given metric source only"));
    }
}

fn source((kind, _, targets, missing): &Source, source: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    identity(source, kind, path, errors);
    let empty = Json::new();
    let (target, path) = (map(source, "target").unwrap_or(&empty), path.child("target"));
    target_values(target, &path, errors);
    let set = targets.iter().filter(|field| has(target, field)).count();
    if set == 0 {
        errors.push(FieldError::required(&path.child(targets[0]), *missing));
    } else if set > 1 && *kind != "Object" {
        let why = match *kind {
            "External" => "may not set both a target value for metric and a per-pod target",
            _ => "may not set both a target raw value and a target utilization",
        };
        errors.push(FieldError::forbidden(&path.child(targets[1]), why));
    }
}

/// Validates the resource or metric name of a metric source.
fn identity(source: &Json, kind: &str, path: &Path, errors: &mut Vec<FieldError>) {
    let rules: &[Check] = match kind {
        "Resource" => &[("name", Rule::Required("must specify a resource name"))],
        "ContainerResource" => &[
            ("name", Rule::Required("must specify a resource name")),
            ("name", Rule::Like(|name| amounts::name_errors(name, amounts::NameOf::ContainerResource))),
            ("container", Rule::Required("must specify a container")),
            ("container", Rule::Like(name::dns1123_label)),
        ],
        _ => &[
            ("describedObject", Rule::All(TARGET_REFERENCE)),
            ("metric.name", Rule::Required("must specify a metric name")),
            ("metric.name", Rule::Like(name::path_segment)),
        ],
    };
    rules::check(source, path, rules, errors);
}

fn target_values(target: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let kind = text(target, "type");
    if kind.is_empty() {
        errors.push(FieldError::required(&path.child("type"), "must specify a metric target type"));
    }
    if !matches!(kind, "AverageValue" | "Utilization" | "Value") {
        let why = "must be either Utilization, Value, or AverageValue";
        errors.push(FieldError::invalid(&path.child("type"), kind, why));
    }
    for (field, why) in [
        ("value", "must be positive"),
        ("averageValue", "must be positive"),
        ("averageUtilization", "must be greater than 0"),
    ] {
        if let Some(value) = target.get(field).filter(|v| quantity(v).is_some_and(|q| q.sign() <= 0)) {
            errors.push(FieldError::invalid(&path.child(field), value.clone(), why));
        }
    }
}
