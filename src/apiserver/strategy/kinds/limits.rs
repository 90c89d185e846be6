//! ResourceQuotas and LimitRanges: the resource names that they may use, and the consistency of their
//! quantities.

use crate::strategy::{
    rules::{Check, Rule, quantity, text, texts},
    simple::{Kind, PLAIN, Simple},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
        quantity::Quantity,
    },
    schema::defaults::visit,
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[
    ("", "ResourceQuota", Simple { status: true, rules: QUOTA, ..PLAIN }),
    ("", "LimitRange", Simple { complete: container_defaults, rules: LIMITS, ..PLAIN }),
];

const COMPUTE: &[&str] = &["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
const COUNTED: &[&str] = &[
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];
const STORAGE: &[&str] =
    &["ephemeral-storage", "requests.storage", "requests.ephemeral-storage", "limits.ephemeral-storage"];
const POD_SCOPES: &[&str] = &[
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
];

const QUOTA: &[Check] = &[
    ("spec.hard", Rule::Code(hard)),
    ("spec", Rule::Code(scopes)),
    ("spec.scopeSelector.matchExpressions[]", Rule::Code(scope_term)),
    ("spec.scopes", Rule::Fixed("field is immutable")),
];

fn hard(hard: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for (name, value) in hard {
        let path = path.key(name);
        let known = [COMPUTE, COUNTED, STORAGE].iter().any(|names| names.contains(&name.as_str()))
            || name.trim_start_matches("requests.").starts_with("hugepages-");
        resource_name(name, known, "must be a standard resource for quota", &path, errors);
        whole_and_positive(name, value, &path, errors);
    }
}

fn resource_name(name: &str, known: bool, why: &str, path: &Path, errors: &mut Vec<FieldError>) {
    let mistakes = name::qualified_name(name);
    if mistakes.is_empty() && !known && !name.contains('/') {
        errors.push(FieldError::invalid(path, name, why));
    }
    errors.extend(mistakes.into_iter().map(|why| FieldError::invalid(path, name, why)));
}

fn whole_and_positive(name: &str, value: &Value, path: &Path, errors: &mut Vec<FieldError>) {
    let Some(amount) = quantity(value) else { return };
    if amount.sign() < 0 {
        errors.push(FieldError::invalid(path, value.clone(), "must be greater than or equal to 0"));
    }
    let extended = name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.");
    let indivisible = COUNTED.contains(&name) || extended;
    if indivisible && amount.milli_value() % 1000 != 0 {
        errors.push(FieldError::invalid(path, value.clone(), "must be an integer"));
    }
}

/// Validates a quota's scopes. A scope selects pods (or claims), so the quota may limit only their resources.
fn scopes(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (given, path) = (texts(spec, "scopes"), path.child("scopes"));
    let mut refuse = |why: &str| errors.push(FieldError::invalid(&path, given.clone(), why));
    let hard = spec.get("hard").and_then(Value::as_object);
    for scope in &given {
        if !POD_SCOPES.contains(scope) && *scope != "VolumeAttributesClass" {
            refuse("unsupported scope");
        }
        let applies = |resource: &str| match *scope {
            "BestEffort" => resource == "pods",
            scope if POD_SCOPES.contains(&scope) => resource == "pods" || COMPUTE.contains(&resource),
            "VolumeAttributesClass" => matches!(resource, "persistentvolumeclaims" | "requests.storage"),
            _ => true,
        };
        let standard =
            |name: &&String| [COMPUTE, COUNTED, STORAGE].iter().any(|names| names.contains(&name.as_str()));
        let unfit = hard.into_iter().flat_map(Json::keys).filter(standard).filter(|name| !applies(name));
        unfit.for_each(|_| refuse("unsupported scope applied to resource"));
    }
    for [one, other] in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
        if given.contains(&one) && given.contains(&other) {
            refuse("conflicting scopes");
        }
    }
}

fn scope_term(term: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (scope, operator, values) = (text(term, "scopeName"), text(term, "operator"), texts(term, "values"));
    if !POD_SCOPES.contains(&scope) && scope != "VolumeAttributesClass" {
        errors.push(FieldError::invalid(&path.child("scopeName"), scope, "unsupported scope"));
    }
    let with_values = matches!(scope, "PriorityClass" | "VolumeAttributesClass");
    if !with_values && POD_SCOPES.contains(&scope) && operator != "Exists" {
        let why = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
        errors.push(FieldError::invalid(&path.child("operator"), operator, why));
    }
    match operator {
        "In" | "NotIn" if values.is_empty() => {
            let why = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
            errors.push(FieldError::required(&path.child("values"), why));
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let why = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
            errors.push(FieldError::invalid(&path.child("values"), values, why));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        other => {
            errors.push(FieldError::invalid(&path.child("operator"), other, "not a valid selector operator"));
        }
    }
}

const LIMITS: &[Check] = &[("spec.limits[]", Rule::Code(limit)), ("spec.limits", Rule::Unique("type"))];

/// Container defaults: `default` falls back to `max`, and `defaultRequest` to `default`, then to `min`.
fn container_defaults(range: &mut Object) {
    visit(range, "spec.limits[]", &mut |limit| {
        if text(limit, "type") != "Container" {
            return;
        }
        for (from, to) in [("max", "default"), ("default", "defaultRequest"), ("min", "defaultRequest")] {
            let Some(Value::Object(amounts)) = limit.get(from).cloned() else { continue };
            let target = limit.entry(to).or_insert_with(|| Json::new().into());
            if let Value::Object(target) = target {
                for (name, value) in amounts {
                    target.entry(name).or_insert(value);
                }
            }
        }
    });
}

const AMOUNTS: [&str; 5] = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];

fn limit(limit: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let kind = text(limit, "type");
    let known = matches!(kind, "Container" | "PersistentVolumeClaim" | "Pod");
    let why = "must be a standard limit type or fully qualified";
    resource_name(kind, known, why, &path.child("type"), errors);
    let amounts = |field: &str| limit.get(field).and_then(Value::as_object).into_iter().flatten();
    for field in AMOUNTS {
        for (name, _) in amounts(field) {
            limited_resource(kind, name, &path.child(field).key(name), errors);
        }
    }
    if kind == "Pod" {
        for field in ["default", "defaultRequest"].into_iter().filter(|field| amounts(field).count() > 0) {
            let why = "may not be specified when `type` is 'Pod'";
            errors.push(FieldError::forbidden(&path.child(field), why));
        }
    }
    let storage = |field: &str| amounts(field).any(|(name, _)| name == "storage");
    if kind == "PersistentVolumeClaim" && !storage("min") && !storage("max") {
        let why = "either minimum or maximum storage value is required, but neither was provided";
        errors.push(FieldError::required(&path.child("limits"), why));
    }
    in_order(limit, path, errors);
}

fn limited_resource(kind: &str, name: &str, path: &Path, errors: &mut Vec<FieldError>) {
    let container = matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with("hugepages-");
    match kind {
        "Pod" | "Container" => {
            resource_name(name, container, "must be a standard resource for containers", path, errors);
        }
        _ => {
            let standard =
                [COMPUTE, COUNTED, STORAGE, &["storage"]].iter().any(|names| names.contains(&name));
            let why = "must be a standard resource type or fully qualified";
            resource_name(name, container || standard, why, path, errors);
        }
    }
}

/// Checks that `min <= defaultRequest <= default <= max` for each resource.
fn in_order(limit: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const ORDER: &[(&str, &str, &str, &str)] = &[
        ("min", "max", "min", "min value {a} is greater than max value {b}"),
        (
            "min",
            "defaultRequest",
            "defaultRequest",
            "min value {a} is greater than default request value {b}",
        ),
        (
            "defaultRequest",
            "max",
            "defaultRequest",
            "default request value {a} is greater than max value {b}",
        ),
        (
            "defaultRequest",
            "default",
            "defaultRequest",
            "default request value {a} is greater than default limit value {b}",
        ),
        ("min", "default", "default", "min value {a} is greater than default value {b}"),
        ("default", "max", "default", "default value {a} is greater than max value {b}"),
    ];
    let amount = |field: &str, name: &str| limit.get(field)?.get(name).and_then(quantity);
    for (less, more, at, why) in ORDER {
        for (name, value) in limit.get(*less).and_then(Value::as_object).into_iter().flatten() {
            let (Some(a), Some(b)) = (quantity(value), amount(more, name)) else { continue };
            if a > b {
                let why = why.replace("{a}", &a.to_string()).replace("{b}", &b.to_string());
                let value = amount(at, name).map(|value| value.to_string());
                errors.push(FieldError::invalid(&path.child(at).key(name), value, why));
            }
        }
    }
    for (name, value) in limit.get("maxLimitRequestRatio").and_then(Value::as_object).into_iter().flatten() {
        let Some(ratio) = quantity(value) else { continue };
        let path = path.child("maxLimitRequestRatio").key(name);
        if ratio < Quantity::new(1) {
            let why = format!("ratio {ratio} is less than 1");
            errors.push(FieldError::invalid(&path, value.clone(), why));
        }
        let thousandths = |amount: Quantity| i128::from(amount.milli_value());
        let bounds = amount("min", name).zip(amount("max", name));
        let (least, most) = bounds.map_or((0, 0), |(a, b)| (thousandths(a), thousandths(b)));
        if thousandths(ratio) * least > most * 1000 {
            let millionths = (most * 2_000_000 / least + 1) / 2;
            let (whole, rest) = (millionths / 1_000_000, millionths % 1_000_000);
            let why = format!("ratio {value} is greater than max/min = {whole}.{rest:06}");
            errors.push(FieldError::invalid(&path, value.clone(), why.replace('"', "")));
        }
    }
}
