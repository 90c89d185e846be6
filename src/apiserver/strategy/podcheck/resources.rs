//! Validation of resource requests and limits, at container and pod level.

use crate::strategy::{
    rules::{Check, Rule, check, has, quantity, text},
    values::{items, map},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::{Map, Value};
use std::collections::HashSet;

type Json = Map<String, Value>;

const QUANTITY_TEXT: &str =
    "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'";

/// Whether the resources are those of a container or of the pod.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Container,
    Pod,
}

/// The claims of a pod, which its containers may name.
pub(super) struct Claims<'a> {
    names: HashSet<&'a str>,
    /// The names as listed in errors. Truncated if long, because every error repeats the list.
    listed: String,
}

impl<'a> Claims<'a> {
    pub(super) fn of(spec: &'a Json) -> Self {
        const SHOWN: usize = 1024;
        let names: Vec<&str> =
            items(spec, "resourceClaims").into_iter().map(|claim| text(claim, "name")).collect();
        let mut listed = names.join(", ");
        if listed.len() > SHOWN {
            listed.truncate(listed.floor_char_boundary(SHOWN));
            listed.push_str(" ...");
        }
        Self { names: names.into_iter().collect(), listed }
    }
}

pub(super) fn validate_container(
    spec: &Json,
    claims: &Claims<'_>,
    container: &Json,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    const POLICY: &[Check] = &[
        ("resourceName", Rule::Required("")),
        ("resourceName", Rule::OneOf(&["cpu", "memory"])),
        ("restartPolicy", Rule::Required("")),
        ("restartPolicy", Rule::OneOf(&["NotRequired", "RestartContainer"])),
    ];
    if let Some(resources) = map(container, "resources") {
        let at = path.child("resources");
        validate_lists(resources, Owner::Container, &at, errors);
        validate_claims(claims, resources, &at.child("claims"), errors);
    }
    let mut names = HashSet::new();
    for (i, policy) in items(container, "resizePolicy").into_iter().enumerate() {
        let (at, name) = (path.child("resizePolicy").index(i), text(policy, "resourceName"));
        check(policy, &at, POLICY, errors);
        if !names.insert(name) {
            errors.push(FieldError::duplicate(&at, name));
        }
        if text(spec, "restartPolicy") == "Never" && text(policy, "restartPolicy") == "RestartContainer" {
            let why = "must be 'NotRequired' when `restartPolicy` is 'Never'";
            errors.push(FieldError::invalid(&at, "RestartContainer", why));
        }
    }
}

/// Validates the quantities of requests and limits outside a container: of a volume claim or of overhead.
pub(crate) fn validate_requirements(resources: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for field in ["limits", "requests"] {
        for (name, value) in map(resources, field).into_iter().flatten() {
            validate_amount(value, &path.child(field).key(name), errors);
        }
    }
}

fn validate_amount(value: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    match quantity(value) {
        None => errors.push(FieldError::invalid(at, value.clone(), QUANTITY_TEXT)),
        Some(amount) if amount.sign() < 0 => {
            let why = "must be greater than or equal to 0";
            errors.push(FieldError::invalid(at, value.clone(), why));
        }
        Some(_) => {}
    }
}

fn validate_name(name: &str, owner: Owner, at: &Path, errors: &mut Vec<FieldError>) {
    let texts = name::qualified_name(name);
    if !texts.is_empty() {
        return errors.extend(texts.into_iter().map(|text| FieldError::invalid(at, name, text)));
    }
    let computes = matches!(name, "cpu" | "memory") || name.starts_with("hugepages-");
    match owner {
        Owner::Pod if !computes => {
            errors.push(FieldError::not_supported(at, name, &["cpu", "hugepages-*", "memory"]));
        }
        Owner::Container if !name.contains('/') && !computes && name != "ephemeral-storage" => {
            errors.push(FieldError::invalid(at, name, "must be a standard resource for containers"));
        }
        Owner::Container if name.starts_with("requests.") => {
            errors.push(FieldError::invalid(at, name, "doesn't follow extended resource name standard"));
        }
        _ => {}
    }
}

/// Whether a resource can be overcommitted.
fn overcommits(name: &str) -> bool {
    (!name.contains('/') || name.contains("kubernetes.io/")) && !name.starts_with("hugepages-")
}

fn validate_lists(resources: &Json, owner: Owner, path: &Path, errors: &mut Vec<FieldError>) {
    validate_requirements(resources, path, errors);
    let (limits, requests) = (map(resources, "limits"), map(resources, "requests"));
    for (field, amounts) in [("limits", limits), ("requests", requests)] {
        for name in amounts.into_iter().flat_map(Json::keys) {
            validate_name(name, owner, &path.child(field).key(name), errors);
        }
    }
    for (name, value) in requests.into_iter().flatten() {
        let limit = limits.and_then(|limits| limits.get(name)).and_then(quantity);
        let at = path.child("requests");
        match (limit, quantity(value)) {
            (Some(limit), Some(amount)) if !overcommits(name) && amount != limit => {
                let why = format!("must be equal to {name} limit of {limit}");
                errors.push(FieldError::invalid(&at, value.clone(), why));
            }
            (Some(limit), Some(amount)) if amount > limit => {
                let why = format!("must be less than or equal to {name} limit of {limit}");
                errors.push(FieldError::invalid(&at, value.clone(), why));
            }
            (None, _) if !overcommits(name) => {
                let why = "Limit must be set for non overcommitable resources";
                errors.push(FieldError::required(&path.child("limits"), why));
            }
            _ => {}
        }
    }
    let names: HashSet<&str> =
        [limits, requests].into_iter().flatten().flat_map(Json::keys).map(String::as_str).collect();
    if names.iter().any(|name| name.starts_with("hugepages-"))
        && !names.contains("cpu")
        && !names.contains("memory")
    {
        errors.push(FieldError::forbidden(path, "HugePages require cpu or memory"));
    }
}

fn validate_claims(known: &Claims<'_>, resources: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let mut seen = HashSet::new();
    for (i, claim) in items(resources, "claims").into_iter().enumerate() {
        let (at, name, request) = (path.index(i), text(claim, "name"), text(claim, "request"));
        if name.is_empty() {
            errors.push(FieldError::required(&at, ""));
            continue;
        }
        if !seen.insert((name, request)) || (!request.is_empty() && seen.contains(&(name, ""))) {
            errors.push(FieldError::duplicate(&at, name));
        }
        if !known.names.contains(name) {
            let mut error = FieldError::not_found(&at, name);
            error.detail = match known.names.is_empty() {
                true => "must be one of the names in pod.spec.resourceClaims which is empty".into(),
                false => format!("must be one of the names in pod.spec.resourceClaims: {}", known.listed),
            };
            errors.push(error);
        }
    }
}

/// Validates overhead and pod-level resources. The containers' resources must fit into the pod's.
pub(super) fn validate_pod(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if let Some(overhead) = map(spec, "overhead") {
        for (name, value) in overhead {
            validate_amount(value, &path.child("overhead").key(name), errors);
        }
    }
    let Some(resources) = map(spec, "resources") else { return };
    let at = path.child("resources");
    if has(resources, "claims") {
        let why = "claims may not be set for Resources at pod-level";
        errors.push(FieldError::forbidden(&at.child("claims"), why));
    }
    validate_lists(resources, Owner::Pod, &at, errors);
    let amount = |field: &str, name: &str| map(resources, field)?.get(name).and_then(quantity);
    for (name, sum) in api::rules::resources::of_containers(spec, "requests") {
        if let Some(whole) = amount("requests", &name)
            && sum > whole
        {
            let why = format!("must be greater than or equal to aggregate container requests of {sum}");
            errors.push(FieldError::invalid(&at.child("requests").key(&name), whole.to_string(), why));
        }
    }
    for (i, container) in items(spec, "containers").into_iter().enumerate() {
        let limits = map(container, "resources").and_then(|resources| map(resources, "limits"));
        for (name, limit) in limits.into_iter().flatten().filter_map(|(n, v)| Some((n, quantity(v)?))) {
            if let Some(whole) = amount("limits", name).filter(|whole| limit > *whole) {
                let at = path.child("containers").index(i).child("resources").child("limits").key(name);
                let why = format!("must be less than or equal to pod limits of {whole}");
                errors.push(FieldError::invalid(&at, limit.to_string(), why));
            }
        }
    }
}
