//! Validation of a pod's status updates. Values fixed at creation are immutable, and a terminated container
//! may restart only if its restart policy allows it.

use super::Json;
use crate::{
    formats::parse_address,
    podcheck::validate_format,
    rules::{Check, Rule, check, has, text},
    values::{MAX, by_name, items, list, map, number},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Value, json};
use std::collections::HashSet;

const GENERATION: Rule = Rule::Within(0, i64::MAX, "must be a non-negative integer");
const STATUS: &[Check] =
    &[("observedGeneration", GENERATION), ("conditions[].observedGeneration", GENERATION)];

/// The lists of container statuses, each with the list of its containers.
const STATUSES: [(&str, &str); 3] = [
    ("containerStatuses", "containers"),
    ("initContainerStatuses", "initContainers"),
    ("ephemeralContainerStatuses", "ephemeralContainers"),
];

/// Makes `podIP` the first of `podIPs`. If they disagree, `podIP` wins, because old clients know only that.
pub(super) fn align_addresses(pod: &mut Object) {
    let first = pod.list_at("status.podIPs").first().map(|first| first["ip"].as_str().unwrap_or_default());
    match (pod.str_at("status.podIP").to_owned(), first.map(str::to_owned)) {
        (own, Some(first)) if own.is_empty() => pod.set("status.podIP", first),
        (own, first) if own.is_empty() || first.as_ref() == Some(&own) => {}
        (own, _) => pod.set("status.podIPs", json!([{"ip": own}])),
    }
}

/// Validates a write to `status`.
pub(super) fn validate(new: &Object, old: &Object) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let (path, none) = (Path::new("status"), Json::new());
    let parts = [(old, "status"), (new, "status"), (old, "spec")];
    let [before, after, spec] = parts.map(|(pod, field)| pod.map_at(field).unwrap_or(&none));
    check(after, &path, STATUS, &mut errors);
    conditions(after, &path.child("conditions"), &mut errors);
    let (promised, class) = (text(before, "qosClass"), text(after, "qosClass"));
    if !promised.is_empty() && class != promised {
        errors.push(FieldError::invalid(&path.child("qosClass"), class, "field is immutable"));
    }
    nominated(before, after, spec, &path.child("nominatedNodeName"), &mut errors);
    for (field, list) in STATUSES {
        let containers = by_name(spec, list);
        let begins_again = |name: &str, code: i64| {
            list != "ephemeralContainers" && containers.get(name).is_some_and(|one| restarts(one, spec, code))
        };
        validate_no_restart(before, after, field, begins_again, &mut errors);
        users(after, field, old.str_at("spec.os.name") == "windows", &path.child(field), &mut errors);
    }
    claims(after, spec, &path.child("resourceClaimStatuses"), &mut errors);
    for field in ["podIPs", "hostIPs"] {
        addresses(before, after, field, &path.child(field), &mut errors);
    }
    errors
}

fn conditions(status: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for (i, condition) in items(status, "conditions").into_iter().enumerate() {
        let kind = text(condition, "type");
        // Kubernetes reports this field by its Go name.
        let at = path.index(i).child("Type");
        errors.extend(name::qualified_name(kind).into_iter().map(|why| FieldError::invalid(&at, kind, why)));
    }
}

/// Validates the users that the containers run as.
fn users(status: &Json, field: &str, windows: bool, path: &Path, errors: &mut Vec<FieldError>) {
    const ID: Rule = Rule::Between(0, MAX);
    for (i, container) in items(status, field).into_iter().enumerate() {
        let Some(user) = map(container, "user").and_then(|user| map(user, "linux")) else { continue };
        let at = path.index(i).child("user.linux");
        if windows {
            errors.push(FieldError::forbidden(&at, "cannot be set for a windows pod"))
        } else {
            check(user, &at, &[("uid", ID), ("gid", ID), ("supplementalGroups[]", ID)], errors)
        }
    }
}

/// A node may be nominated only for a pod that is not bound yet.
fn nominated(before: &Json, after: &Json, spec: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    let node = text(after, "nominatedNodeName");
    if node.is_empty() || node == text(before, "nominatedNodeName") {
        return;
    }
    errors.extend(name::dns1123_subdomain(node).into_iter().map(|why| FieldError::invalid(at, node, why)));
    if !text(spec, "nodeName").is_empty() {
        errors.push(FieldError::forbidden(at, "may not be set on pods that are already bound to a node"));
    }
}

/// Rejects terminated containers that become running or waiting although they may not restart.
fn validate_no_restart(
    before: &Json,
    after: &Json,
    field: &str,
    begins_again: impl Fn(&str, i64) -> bool,
    errors: &mut Vec<FieldError>,
) {
    let (path, after) = (Path::new("status").child(field), by_name(after, field));
    let end = |status: &Json| map(status, "state").and_then(|state| map(state, "terminated")).cloned();
    for (i, old) in items(before, field).into_iter().enumerate() {
        let (name, Some(ended)) = (text(old, "name"), end(old)) else { continue };
        let now = after.get(name).copied();
        let code = number(&ended, "exitCode").unwrap_or(0);
        if now.is_some_and(|new| end(new).is_none()) && !begins_again(name, code) {
            let why = "may not be transitioned to non-terminated state";
            errors.push(FieldError::forbidden(&path.index(i).child("state"), why));
        }
    }
}

/// Whether a container restarts after this exit code: by its own rules and policy, or else by the pod's
/// policy.
fn restarts(container: &Json, pod: &Json, code: i64) -> bool {
    let own = text(container, "restartPolicy");
    let applies = |rule: &Json| {
        let codes = map(rule, "exitCodes");
        let named =
            codes.is_some_and(|codes| list(codes, "values").any(|value| value.as_i64() == Some(code)));
        match codes.map_or("", |codes| text(codes, "operator")) {
            "In" => named,
            "NotIn" => !named,
            _ => false,
        }
    };
    if !own.is_empty() && items(container, "restartPolicyRules").into_iter().any(applies) {
        return true;
    }
    match if own.is_empty() { text(pod, "restartPolicy") } else { own } {
        "Never" => false,
        "OnFailure" => code != 0,
        _ => true,
    }
}

/// Validates `resourceClaimStatuses`: each entry must match a different entry of `spec.resourceClaims`.
fn claims(status: &Json, spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let known: HashSet<&str> = items(spec, "resourceClaims").into_iter().map(|c| text(c, "name")).collect();
    let mut seen = HashSet::new();
    for (i, claim) in items(status, "resourceClaimStatuses").into_iter().enumerate() {
        let (at, name) = (path.index(i).child("name"), text(claim, "name"));
        if !known.contains(name) {
            let why = "must match the name of an entry in `spec.resourceClaims`";
            errors.push(FieldError::invalid(&at, name, why));
        }
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&at, name));
        }
        if has(claim, "resourceClaimName") {
            validate_format(text(claim, "resourceClaimName"), name::dns1123_subdomain, &at, errors);
        }
    }
}

/// Validates `podIPs` or `hostIPs`: at most one valid address per IP family. An address that the old status
/// already had is accepted even if it is invalid.
fn addresses(before: &Json, after: &Json, field: &str, path: &Path, errors: &mut Vec<FieldError>) {
    let all = |status: &Json| -> Vec<String> {
        items(status, field).into_iter().map(|address| text(address, "ip").to_owned()).collect()
    };
    let (known, now): (HashSet<String>, _) = (all(before).into_iter().collect(), all(after));
    if let ("hostIPs", Some(first)) = (field, now.first())
        && text(after, "hostIP") != first
    {
        let why = "must be equal to `hostIP`";
        errors.push(FieldError::invalid(&path.index(0).child("ip"), first.as_str(), why));
    }
    let mut families = HashSet::new();
    for (i, text) in now.iter().enumerate() {
        match parse_address(text) {
            Some(address) => drop(families.insert(address.to_canonical().is_ipv6())),
            None if known.contains(text) => {}
            None => {
                let why = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
                errors.push(FieldError::invalid(&path.index(i), text.as_str(), why));
            }
        }
    }
    if now.len() > families.len().max(1) {
        let value = after.get(field).cloned().unwrap_or(Value::Null);
        let why = "may specify no more than one IP for each IP family";
        errors.push(FieldError::invalid(path, value, why));
    }
}
