//! Validation of resource requests and limits, at container and pod level.

use super::{
    spec::{one_of, validate_format},
    windows::os_name,
};
use crate::{
    amounts::{NameOf, name_errors, overcommits},
    rules::{has, quantity, text},
    values::{items, map},
};
use api::{
    meta::{
        field::{FieldError, Path},
        name,
        quantity::Quantity,
    },
    rules::resources::{is_extended, is_pod_level, of_containers},
};
use serde_json::{Map, Value};
use std::collections::{BTreeSet, HashSet};

type Json = Map<String, Value>;

/// Whether the resources are those of a container or of the pod.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Container,
    Pod,
}

/// The claims of a pod, which its containers may name.
pub(super) struct Claims<'a> {
    names: BTreeSet<&'a str>,
    /// The names as listed in errors. Truncated if long, because every error repeats the list.
    listed: String,
}

impl<'a> Claims<'a> {
    pub(super) fn of(spec: &'a Json) -> Self {
        const MAX_LISTED_BYTES: usize = 1024;
        let names = items(spec, "resourceClaims").into_iter().map(|claim| text(claim, "name"));
        let names: BTreeSet<&str> = names.filter(|name| !name.is_empty()).collect();
        let mut listed = Vec::from_iter(names.iter().copied()).join(", ");
        if listed.len() > MAX_LISTED_BYTES {
            listed.truncate(listed.floor_char_boundary(MAX_LISTED_BYTES));
            listed.push_str(" ...");
        }
        Self { names, listed }
    }
}

pub(super) fn validate_container(
    spec: &Json,
    claims: &Claims<'_>,
    container: &Json,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    const POLICY: [(&str, &[&str]); 2] =
        [("resourceName", &["cpu", "memory"]), ("restartPolicy", &["NotRequired", "RestartContainer"])];
    if let Some(resources) = map(container, "resources") {
        let at = path.child("resources");
        validate_lists(resources, Level::Container, &at, errors);
        validate_claims(claims, resources, &at.child("claims"), errors);
    }
    let mut names = HashSet::new();
    for (i, policy) in items(container, "resizePolicy").into_iter().enumerate() {
        let (at, name) = (path.child("resizePolicy"), text(policy, "resourceName"));
        if !names.insert(name) {
            errors.push(FieldError::duplicate(&at.index(i), name));
        }
        for (field, supported) in POLICY {
            match text(policy, field) {
                "" => errors.push(FieldError::required(&at, "")),
                value => one_of(value, supported, &at, errors),
            }
        }
        let restarts = text(policy, "restartPolicy");
        if text(spec, "restartPolicy") == "Never" && restarts != "NotRequired" {
            errors.push(FieldError::invalid(
                &at,
                restarts,
                "must be 'NotRequired' when `restartPolicy` is 'Never'",
            ));
        }
    }
}

/// Validates the overhead of a pod or a RuntimeClass, which Kubernetes checks as the limits of a container.
pub(crate) fn validate_overhead(overhead: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let resources = Json::from_iter([("limits".to_owned(), overhead.clone().into())]);
    validate_lists(&resources, Level::Container, path, errors);
}

fn validate_amount(name: &str, value: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(amount) = quantity(value) else { return };
    let mut refuse = |why: &str| errors.push(FieldError::invalid(at, value.clone(), why));
    if amount.sign() < 0 {
        refuse("must be greater than or equal to 0");
    }
    if is_extended(name) && !amount.is_whole() {
        refuse("must be an integer");
    }
    if let Some(size) = name.strip_prefix("hugepages-") {
        let size = Quantity::read(&size.into()).filter(|size| size.sign() > 0 && size.is_whole());
        if size.is_none_or(|size| amount.value() % size.value() != 0) {
            refuse(&format!("{amount} is not positive integer multiple of {name}"));
        }
    }
}

fn validate_name(name: &str, level: Level, at: &Path, errors: &mut Vec<FieldError>) {
    // Nearly all pods name only these two.
    if matches!(name, "cpu" | "memory") {
        return;
    }
    let of = if level == Level::Pod { NameOf::Resource } else { NameOf::ContainerResource };
    let found = name_errors(name, of);
    if found.is_empty() && level == Level::Pod && !is_pod_level(name) {
        errors.push(FieldError::not_supported(at, name, &["cpu", "hugepages-", "memory"]));
    }
    errors.extend(found.into_iter().map(|why| FieldError::invalid(at, name, why)));
}

fn validate_lists(resources: &Json, level: Level, path: &Path, errors: &mut Vec<FieldError>) {
    let (limits, requests) = (map(resources, "limits"), map(resources, "requests"));
    for (field, amounts) in [("limits", limits), ("requests", requests)] {
        for (name, value) in amounts.into_iter().flatten() {
            let at = path.child(field).key(name);
            validate_name(name, level, &at, errors);
            validate_amount(name, value, &at, errors);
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

fn validate_claims(of_pod: &Claims<'_>, resources: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (mut seen, mut names) = (HashSet::new(), HashSet::new());
    for (i, claim) in items(resources, "claims").into_iter().enumerate() {
        let (at, name, request) = (path.index(i), text(claim, "name"), text(claim, "request"));
        if name.is_empty() {
            errors.push(FieldError::required(&at, ""));
            continue;
        }
        // A claim is used either as a whole or by its requests.
        let (again, repeated) = (!names.insert(name), !seen.insert((name, request)));
        if again && seen.contains(&(name, "")) {
            errors.push(FieldError::duplicate(&at, name));
        } else if !request.is_empty() {
            validate_format(request, name::dns1123_label, &at.child("request"), errors);
            errors.extend(repeated.then(|| FieldError::duplicate(&at, format!("{name}/{request}"))));
        }
        if !of_pod.names.contains(name) {
            let mut error = FieldError::not_found(&at, name);
            error.detail = if of_pod.names.is_empty() {
                "must be one of the names in pod.spec.resourceClaims which is empty".into()
            } else {
                format!("must be one of the names in pod.spec.resourceClaims: {}", of_pod.listed)
            };
            errors.push(error);
        }
    }
}

/// Validates overhead and pod-level resources. The containers' resources must fit into the pod's.
pub(super) fn validate_pod(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if let Some(overhead) = map(spec, "overhead") {
        validate_overhead(overhead, &path.child("overhead"), errors);
    }
    let Some(resources) = map(spec, "resources") else { return };
    let at = path.child("resources");
    if os_name(spec) == "windows" {
        return errors.push(FieldError::forbidden(&at, "may not be set for a windows pod"));
    }
    if has(resources, "claims") {
        let why = "claims may not be set for Resources at pod-level";
        errors.push(FieldError::forbidden(&at.child("claims"), why));
    }
    validate_lists(resources, Level::Pod, &at, errors);
    validate_claims(&Claims::of(spec), resources, &at.child("claims"), errors);
    let amount = |field: &str, name: &str| map(resources, field)?.get(name).and_then(quantity);
    for field in ["requests", "limits"] {
        // Containers may share the pod's limit, except that of huge pages.
        let sums = of_containers(spec, field).into_iter();
        for (name, sum) in sums.filter(|(name, _)| field == "requests" || name.starts_with("hugepages-")) {
            if let Some(whole) = amount(field, &name).filter(|whole| sum > *whole) {
                let why = format!("must be greater than or equal to aggregate container {field} of {sum}");
                errors.push(FieldError::invalid(&at.child(field).key(&name), whole.to_string(), why));
            }
        }
    }
    for (i, container) in items(spec, "containers").into_iter().enumerate() {
        let limits = map(container, "resources").and_then(|resources| map(resources, "limits"));
        for (name, limit) in limits.into_iter().flatten().filter_map(|(n, v)| Some((n, quantity(v)?))) {
            if let Some(whole) = amount("limits", name).filter(|whole| limit > *whole) {
                let at = at.child("containers").index(i).key(name).child("limits");
                let why = format!("must be less than or equal to pod limits of {whole}");
                errors.push(FieldError::invalid(&at, limit.to_string(), why));
            }
        }
    }
}
