//! ResourceQuotas and LimitRanges: the resource names that they may use, and the consistency of their
//! quantities.

use crate::{
    amounts::{self, NameOf},
    rules::{Check, Rule, quantity, text, texts},
    simple::{Kind, PLAIN, Simple},
    values::{items, map},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        quantity::Quantity,
    },
    schema::defaults::visit,
};
use serde_json::{Map, Value};
use std::collections::HashSet;

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[
    (
        "",
        "ResourceQuota",
        Simple {
            status: true,
            rules: QUOTA,
            status_rules: QUOTA_STATUS,
            warn: requests_above_limits,
            ..PLAIN
        },
    ),
    ("", "LimitRange", Simple { complete: container_defaults, rules: LIMIT_RANGE, ..PLAIN }),
];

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
    ("spec", Rule::Code(selector)),
    ("", Rule::Change(validate_scopes_update)),
];

const QUOTA_STATUS: &[Check] = &[("status.hard", Rule::Code(hard)), ("status.used", Rule::Code(hard))];

fn hard(hard: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for (name, value) in hard {
        let path = path.key(name);
        errors.extend(validate_name(name, NameOf::QuotaResource, &path));
        amounts::quantity_errors(name, value, &path, errors);
    }
}

fn validate_name(name: &str, of: NameOf, path: &Path) -> Vec<FieldError> {
    amounts::name_errors(name, of).into_iter().map(|why| FieldError::invalid(path, name, why)).collect()
}

fn is_scope(scope: &str) -> bool {
    POD_SCOPES.contains(&scope) || scope == "VolumeAttributesClass"
}

/// The error messages for a combination of scopes. A scope selects pods or claims, so the quota may limit
/// only their resources.
fn scope_errors(spec: &Json, scopes: &[&str]) -> Vec<&'static str> {
    let applies = |scope: &str, resource: &str| match scope {
        "BestEffort" => resource == "pods",
        "VolumeAttributesClass" => matches!(resource, "persistentvolumeclaims" | "requests.storage"),
        _ => resource == "pods" || amounts::COMPUTE.contains(&resource),
    };
    let mut standard =
        map(spec, "hard").into_iter().flat_map(Json::keys).filter(|name| amounts::is_standard_in_quota(name));
    let known: HashSet<&str> = scopes.iter().copied().filter(|scope| is_scope(scope)).collect();
    let unfit = standard.any(|name| known.iter().any(|scope| !applies(scope, name)));
    let opposites = [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]];
    let conflict = opposites.iter().any(|pair| pair.iter().all(|scope| scopes.contains(scope)));
    let all = [(unfit, "unsupported scope applied to resource"), (conflict, "conflicting scopes")];
    all.into_iter().filter(|(found, _)| *found).map(|(_, why)| why).collect()
}

fn scopes(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let given = texts(spec, "scopes");
    let unknown = given.iter().any(|scope| !is_scope(scope)).then_some("unsupported scope");
    let found = unknown.into_iter().chain(scope_errors(spec, &given));
    errors.extend(found.map(|why| FieldError::invalid(&path.child("scopes"), given.clone(), why)));
}

/// Kubernetes' errors name the list of expressions without an index.
fn selector(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let Some(selector) = map(spec, "scopeSelector") else { return };
    let (terms, path) = (items(selector, "matchExpressions"), path.child("scopeSelector.matchExpressions"));
    terms.iter().for_each(|term| validate_scope_term(term, &path, errors));
    let given: Vec<&str> = terms.iter().map(|term| text(term, "scopeName")).collect();
    let found = scope_errors(spec, &given).into_iter();
    errors.extend(found.map(|why| FieldError::invalid(&path, selector.clone(), why)));
}

fn validate_scopes_update(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    const SCOPES: &str = "spec.scopes";
    let (now, before) = (new.list_at(SCOPES), old.list_at(SCOPES));
    if now.iter().collect::<HashSet<_>>() != before.iter().collect() {
        errors.push(FieldError::invalid(&Path::new(SCOPES), new.get(SCOPES).cloned(), "field is immutable"));
    }
}

/// Warns about a new quota that allows more requests than limits.
fn requests_above_limits(quota: &Object, old: Option<&Object>) -> Vec<String> {
    let Some(hard) = quota.map_at("spec.hard").filter(|_| old.is_none()) else { return Vec::new() };
    let entry = |name: String| Some((quantity(hard.get(&name)?)?, name));
    let above = |resource: &str| {
        let short = || entry(resource.to_owned()).filter(|_| matches!(resource, "cpu" | "memory"));
        let (request, requests) = entry(format!("requests.{resource}")).or_else(short)?;
        let (limit, limits) = entry(format!("limits.{resource}"))?;
        (request > limit)
            .then(|| format!("ResourceQuota {requests} ({request}) should be less than {limits} ({limit})"))
    };
    ["cpu", "memory", "storage", "ephemeral-storage"].into_iter().filter_map(above).collect()
}

fn validate_scope_term(term: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (scope, operator, values) = (text(term, "scopeName"), text(term, "operator"), texts(term, "values"));
    if !is_scope(scope) {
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

const LIMIT_RANGE: &[Check] = &[("spec.limits[]", Rule::Code(limit)), ("spec.limits", Rule::Unique("type"))];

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
    errors.extend(validate_name(kind, NameOf::LimitType, &path.child("type")));
    let amounts = |field: &str| map(limit, field).into_iter().flatten();
    let of = if matches!(kind, "Pod" | "Container") { NameOf::ContainerResource } else { NameOf::Resource };
    let mut checked = limit.clone();
    for field in AMOUNTS {
        if kind == "Pod" && field.starts_with("default") && checked.remove(field).is_some() {
            let why = "may not be specified when `type` is 'Pod'";
            errors.push(FieldError::forbidden(&path.child(field), why));
        } else {
            errors.extend(
                amounts(field).flat_map(|(name, _)| validate_name(name, of, &path.child(field).key(name))),
            );
        }
    }
    let storage = |field: &str| amounts(field).any(|(name, _)| name == "storage");
    if kind == "PersistentVolumeClaim" && !storage("min") && !storage("max") {
        let why = "either minimum or maximum storage value is required, but neither was provided";
        errors.push(FieldError::required(&path.child("limits"), why));
    }
    validate_order(&checked, path, errors);
    validate_ratios(&checked, path, errors);
}

/// Checks that `min <= defaultRequest <= default <= max` for each resource.
fn validate_order(limit: &Json, path: &Path, errors: &mut Vec<FieldError>) {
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
                // For `default`, Kubernetes' error shows the bound.
                let shown = [*less, *more].into_iter().find(|field| (field == at) != (*at == "default"));
                let value = shown.and_then(|field| amount(field, name)).map(|value| value.to_string());
                errors.push(FieldError::invalid(&path.child(at).key(name), value, why));
            }
        }
    }
    for name in
        map(limit, "default").into_iter().flat_map(Json::keys).filter(|name| !amounts::overcommits(name))
    {
        if let (Some(a), Some(b)) = (amount("default", name), amount("defaultRequest", name))
            && a != b
        {
            let why = format!("default value {a} must equal to defaultRequest value {b} in {name}");
            errors.push(FieldError::invalid(&path.child("defaultRequest").key(name), b.to_string(), why));
        }
    }
}

/// Checks that `1 <= maxLimitRequestRatio <= max / min` for each resource.
fn validate_ratios(limit: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let amount = |field: &str, name: &str| limit.get(field)?.get(name).and_then(quantity);
    for (name, value) in limit.get("maxLimitRequestRatio").and_then(Value::as_object).into_iter().flatten() {
        let Some(ratio) = quantity(value) else { continue };
        let path = path.child("maxLimitRequestRatio").key(name);
        if ratio < Quantity::new(1) {
            let why = format!("ratio {ratio} is less than 1");
            errors.push(FieldError::invalid(&path, value.clone(), why));
        }
        let Some((min, max)) = amount("min", name).zip(amount("max", name)) else { continue };
        let widest = milli_value(max) / milli_value(min);
        if milli_value(ratio) / 1000.0 > widest {
            let why = format!("ratio {ratio} is greater than max/min = {widest:.6}");
            errors.push(FieldError::invalid(&path, value.clone(), why));
        }
    }
}

/// A quantity in thousandths. Those are whole numbers, so that `300m / 100m` is exactly 3.
fn milli_value(amount: Quantity) -> f64 {
    (amount.as_f64() * 1000.0).round()
}
