//! Validation of scheduling constraints: node and pod affinity, topology spread constraints and tolerations.

use super::spec::validate_format;
use crate::{
    rules::{Check, Rule, check, has, text, texts},
    values::{items, map, number},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::{Map, Value};
use std::collections::{HashMap, HashSet};

type Json = Map<String, Value>;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

pub(super) fn validate(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if let Some(affinity) = map(spec, "affinity") {
        let at = path.child("affinity");
        if let Some(nodes) = map(affinity, "nodeAffinity") {
            validate_nodes(nodes, &at.child("nodeAffinity"), errors);
        }
        for field in ["podAffinity", "podAntiAffinity"] {
            if let Some(pods) = map(affinity, field) {
                validate_pods(pods, &at.child(field), errors);
            }
        }
    }
    validate_spread(spec, &path.child("topologySpreadConstraints"), errors);
    validate_tolerations(spec, &path.child("tolerations"), errors);
}

fn validate_nodes(nodes: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if let Some(required) = map(nodes, REQUIRED) {
        let (at, terms) =
            (path.child(REQUIRED).child("nodeSelectorTerms"), items(required, "nodeSelectorTerms"));
        if terms.is_empty() {
            errors.push(FieldError::required(&at, "must have at least one node selector term"));
        }
        for (i, term) in terms.into_iter().enumerate() {
            validate_term(term, true, &at.index(i), errors);
        }
    }
    for (i, preferred) in items(nodes, PREFERRED).into_iter().enumerate() {
        let at = path.child(PREFERRED).index(i);
        validate_weight(preferred, &at, errors);
        if let Some(term) = map(preferred, "preference") {
            validate_term(term, false, &at.child("preference"), errors);
        }
    }
}

fn validate_weight(preferred: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    let weight = number(preferred, "weight").unwrap_or(0);
    if !(1..=100).contains(&weight) {
        errors.push(FieldError::invalid(&at.child("weight"), weight, "must be in the range 1-100"));
    }
}

/// Validates a node selector term. A preferred term may have invalid label values, which only cause a
/// warning.
pub(crate) fn validate_term(term: &Json, required: bool, path: &Path, errors: &mut Vec<FieldError>) {
    for (i, requirement) in items(term, "matchExpressions").into_iter().enumerate() {
        let at = path.child("matchExpressions").index(i);
        validate_requirement(requirement, &at, errors);
        if required {
            check(requirement, &at, &[("values[]", Rule::Like(name::label_value))], errors);
        }
    }
    for (i, requirement) in items(term, "matchFields").into_iter().enumerate() {
        let at = path.child("matchFields").index(i);
        match text(requirement, "operator") {
            "In" | "NotIn" if texts(requirement, "values").len() == 1 => {}
            "In" | "NotIn" => {
                let why = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
                errors.push(FieldError::required(&at.child("values"), why));
            }
            other => {
                errors.push(FieldError::invalid(
                    &at.child("operator"),
                    other,
                    "not a valid selector operator",
                ));
            }
        }
        let key = text(requirement, "key");
        if key == "metadata.name" {
            check(requirement, &at, &[("values[]", Rule::Like(name::dns1123_subdomain))], errors);
        } else {
            errors.push(FieldError::invalid(&at.child("key"), key, "not a valid field selector key"));
        }
    }
}

/// Validates one requirement of a node selector.
fn validate_requirement(requirement: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    let (place, count) = (at.child("values"), texts(requirement, "values").len());
    match (text(requirement, "operator"), count) {
        ("In" | "NotIn", 0) => {
            let why = "must be specified when `operator` is 'In' or 'NotIn'";
            errors.push(FieldError::required(&place, why));
        }
        ("Exists" | "DoesNotExist", 1..) => {
            let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            errors.push(FieldError::forbidden(&place, why));
        }
        ("Gt" | "Lt", 0 | 2..) => {
            let why = "must be specified single value when `operator` is 'Lt' or 'Gt'";
            errors.push(FieldError::required(&place, why));
        }
        ("In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt", _) => {}
        (other, _) => {
            errors.push(FieldError::invalid(&at.child("operator"), other, "not a valid selector operator"));
        }
    }
    let key = text(requirement, "key");
    let keys = name::qualified_name(key).into_iter();
    errors.extend(keys.map(|text| FieldError::invalid(&at.child("key"), key, text)));
}

fn validate_pods(pods: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for (i, term) in items(pods, REQUIRED).into_iter().enumerate() {
        validate_pod_term(term, &path.child(REQUIRED).index(i), errors);
    }
    for (i, preferred) in items(pods, PREFERRED).into_iter().enumerate() {
        let at = path.child(PREFERRED).index(i);
        validate_weight(preferred, &at, errors);
        if let Some(term) = map(preferred, "podAffinityTerm") {
            validate_pod_term(term, &at.child("podAffinityTerm"), errors);
        }
    }
}

const TERM: &[Check] = &[
    ("topologyKey", Rule::Required("can not be empty")),
    ("labelSelector", Rule::Selector),
    ("namespaceSelector", Rule::Selector),
];

fn validate_pod_term(term: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    check(term, at, TERM, errors);
    validate_format(text(term, "topologyKey"), name::qualified_name, &at.child("topologyKey"), errors);
    for namespace in texts(term, "namespaces") {
        validate_format(namespace, name::dns1123_label, &at.child("namespace"), errors);
    }
    validate_keys(term, at, errors);
    let mismatched: HashSet<&str> = texts(term, "mismatchLabelKeys").into_iter().collect();
    for (i, key) in texts(term, "matchLabelKeys").into_iter().enumerate() {
        if mismatched.contains(key) {
            let why = "exists in both matchLabelKeys and mismatchLabelKeys";
            errors.push(FieldError::invalid(&at.child("matchLabelKeys").index(i), key, why));
        }
    }
}

/// `matchLabelKeys` and `mismatchLabelKeys` require a `labelSelector` that does not already use the same
/// keys.
fn validate_keys(term: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    for field in ["matchLabelKeys", "mismatchLabelKeys"] {
        let (at, keys) = (at.child(field), texts(term, field));
        if !keys.is_empty() && !has(term, "labelSelector") {
            errors.push(FieldError::forbidden(&at, "must not be specified when labelSelector is not set"));
            continue;
        }
        for (i, key) in keys.into_iter().enumerate() {
            let texts = name::qualified_name(key).into_iter();
            errors.extend(texts.map(|text| FieldError::invalid(&at.index(i), key, text)));
        }
    }
    let (Some(selector), keys) = (map(term, "labelSelector"), texts(term, "matchLabelKeys")) else { return };
    let places: HashMap<&str, usize> = keys.into_iter().zip(0..).collect();
    let mut selected: HashSet<&str> =
        map(selector, "matchLabels").into_iter().flat_map(Json::keys).map(String::as_str).collect();
    for key in items(selector, "matchExpressions").into_iter().map(|requirement| text(requirement, "key")) {
        // In a pod, the first requirement for the key was merged in from `matchLabelKeys`, so only a second
        // is an error.
        if let (false, Some(i)) = (selected.insert(key), places.get(key).copied()) {
            let why = "exists in both matchLabelKeys and labelSelector";
            errors.push(FieldError::invalid(&at.index(i), key, why));
        }
    }
}

const SPREAD: &[Check] = &[
    ("maxSkew", Rule::Positive),
    ("topologyKey", Rule::Required("can not be empty")),
    ("whenUnsatisfiable", Rule::OneOf(&["DoNotSchedule", "ScheduleAnyway"])),
    ("minDomains", Rule::Positive),
    ("nodeAffinityPolicy", Rule::OneOf(&["Honor", "Ignore"])),
    ("nodeTaintsPolicy", Rule::OneOf(&["Honor", "Ignore"])),
    ("labelSelector", Rule::Selector),
];

fn validate_spread(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    fn kind(constraint: &Json) -> (&str, &str) {
        (text(constraint, "topologyKey"), text(constraint, "whenUnsatisfiable"))
    }
    let constraints = items(spec, "topologySpreadConstraints");
    let last: HashMap<_, usize> = constraints.iter().copied().map(kind).zip(0..).collect();
    for (i, constraint) in constraints.into_iter().enumerate() {
        let at = path.index(i);
        check(constraint, &at, SPREAD, errors);
        let (key, action) = kind(constraint);
        if last.get(&(key, action)) != Some(&i) {
            let at = at.child("{topologyKey, whenUnsatisfiable}");
            errors.push(FieldError::duplicate(&at, format!("{{{key}, {action}}}")));
        }
        if has(constraint, "minDomains") && action != "DoNotSchedule" {
            let why = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {action}");
            errors.push(FieldError::invalid(&at.child("minDomains"), constraint["minDomains"].clone(), why));
        }
        validate_keys(constraint, &at, errors);
    }
}

/// Validates the `tolerations` of a map. `path` is the path of that list.
pub(crate) fn validate_tolerations(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const TOLERATION: &[Check] = &[
        ("key", Rule::Like(name::qualified_name)),
        ("effect", Rule::OneOf(&["NoSchedule", "PreferNoSchedule", "NoExecute"])),
    ];
    for (i, toleration) in items(spec, "tolerations").into_iter().enumerate() {
        let (at, value) = (path.index(i), text(toleration, "value"));
        check(toleration, &at, TOLERATION, errors);
        let (key, operator, effect) =
            (text(toleration, "key"), text(toleration, "operator"), text(toleration, "effect"));
        if key.is_empty() && operator != "Exists" {
            let why =
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            errors.push(FieldError::invalid(&at.child("operator"), operator, why));
        }
        if has(toleration, "tolerationSeconds") && effect != "NoExecute" {
            let why = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            errors.push(FieldError::invalid(&at.child("effect"), effect, why));
        }
        let place = at.child("operator");
        match operator {
            "" | "Equal" => {
                let texts = name::label_value(value);
                if !texts.is_empty() {
                    errors.push(FieldError::invalid(&place, value, texts.join(";")));
                }
            }
            "Exists" if value.is_empty() => {}
            "Exists" => {
                let why = "value must be empty when `operator` is 'Exists'";
                errors.push(FieldError::invalid(&place, value, why));
            }
            other => errors.push(FieldError::not_supported(&place, other, &["Equal", "Exists"])),
        }
    }
}
