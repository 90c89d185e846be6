//! Validation of a pod spec, in a Pod or a workload's template: the rules that a schema cannot express, with
//! Kubernetes' messages. Rules for single fields are table rows. Rules across fields are code, in one file
//! per part of the spec.

mod affinity;
pub(super) mod apparmor;
mod container;
mod environment;
mod paths;
mod probe;
mod resources;
mod security;
mod spec;
mod volume;
pub(super) mod warnings;

use super::{
    rules::{Check, Rule, check, has, text, texts},
    values::{MAX, is, items, map},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use spec::Json;
pub(super) use spec::Place;
use std::collections::HashSet;

pub(super) use affinity::validate_term;
pub(super) use probe::validate_port;

const SPEC: &[Check] = &[
    ("restartPolicy", Rule::OneOf(&["Always", "OnFailure", "Never"])),
    ("dnsPolicy", Rule::OneOf(&["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"])),
    ("preemptionPolicy", Rule::OneOf(&["PreemptLowerPriority", "Never"])),
    ("activeDeadlineSeconds", Rule::Between(1, MAX)),
    ("serviceAccountName", Rule::Like(name::dns1123_subdomain)),
    ("nodeName", Rule::Like(name::dns1123_subdomain)),
    ("priorityClassName", Rule::Like(name::dns1123_subdomain)),
    ("runtimeClassName", Rule::Like(name::dns1123_subdomain)),
    ("hostname", Rule::Like(name::dns1123_label)),
    ("subdomain", Rule::Like(name::dns1123_label)),
    ("hostnameOverride", Rule::Like(name::dns1123_subdomain)),
    ("os.name", Rule::Required("")),
    ("os.name", Rule::OneOf(&["linux", "windows"])),
    ("hostAliases[].ip", Rule::Required("")),
    ("hostAliases[].ip", Rule::Like(address)),
    ("hostAliases[].hostnames[]", Rule::Like(name::dns1123_subdomain)),
    ("readinessGates[].conditionType", Rule::Required("")),
    ("readinessGates[].conditionType", Rule::Like(name::qualified_name)),
    ("schedulingGates[].name", Rule::Required("")),
    ("schedulingGates[].name", Rule::Like(name::qualified_name)),
    ("workloadRef.name", Rule::Required("")),
    ("workloadRef.name", Rule::Like(name::dns1123_subdomain)),
    ("workloadRef.podGroup", Rule::Required("")),
    ("workloadRef.podGroup", Rule::Like(name::dns1123_label)),
    ("workloadRef.podGroupReplicaKey", Rule::Like(name::dns1123_label)),
    ("dnsConfig.nameservers[]", Rule::Like(address)),
    ("dnsConfig.searches[]", Rule::Like(search_domain)),
    ("dnsConfig.options[].name", Rule::Required("must not be empty")),
    ("resourceClaims[].name", Rule::Required("")),
    ("resourceClaims[].name", Rule::Like(name::dns1123_label)),
    ("resourceClaims[].resourceClaimName", Rule::Like(name::dns1123_subdomain)),
    ("resourceClaims[].resourceClaimTemplateName", Rule::Like(name::dns1123_subdomain)),
];

/// Validates a pod spec beyond its schema.
pub(super) fn validate(spec: &Json, path: &Path, place: Place) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let volumes = volume::validate(spec, &path.child("volumes"), place, &mut errors);
    container::validate(spec, &volumes, path, place, &mut errors);
    check(spec, path, SPEC, &mut errors);
    errors.extend(super::meta::labels(map(spec, "nodeSelector"), &path.child("nodeSelector")));
    security::validate(spec, path, &mut errors);
    affinity::validate(spec, path, &mut errors);
    validate_dns(spec, &path.child("dnsConfig"), &mut errors);
    validate_host_name(spec, path, &mut errors);
    validate_claims(spec, &path.child("resourceClaims"), &mut errors);
    for field in ["resourceClaims", "schedulingGates"] {
        unique(spec, field, path, &mut errors);
    }
    resources::validate_pod(spec, path, &mut errors);
    errors
}

/// Validates an IP address.
pub(super) fn address(value: &str) -> Vec<String> {
    match value.parse::<std::net::IpAddr>() {
        Ok(_) => Vec::new(),
        Err(_) => vec!["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".into()],
    }
}

/// Checks that the names in a list are unique.
fn unique(spec: &Json, field: &str, path: &Path, errors: &mut Vec<FieldError>) {
    let mut names = HashSet::new();
    for (i, item) in items(spec, field).into_iter().enumerate() {
        let name = text(item, "name");
        if !name.is_empty() && !names.insert(name) {
            errors.push(FieldError::duplicate(&path.child(field).index(i).child("name"), name));
        }
    }
}

/// Validates a DNS search domain. As in `/etc/resolv.conf`, underscores and a trailing dot are allowed.
fn search_domain(value: &str) -> Vec<String> {
    match value {
        "." => Vec::new(),
        value => name::dns1123_subdomain(&value.strip_suffix('.').unwrap_or(value).replace('_', "a")),
    }
}

fn validate_dns(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const SERVERS: usize = 3;
    const SEARCHES: usize = 32;
    const LETTERS: usize = 2048;
    let alone = text(spec, "dnsPolicy") == "None";
    let Some(config) = map(spec, "dnsConfig") else {
        if alone {
            errors.push(FieldError::required(path, "must provide `dnsConfig` when `dnsPolicy` is None"));
        }
        return;
    };
    let (servers, searches) = (texts(config, "nameservers"), texts(config, "searches"));
    if alone && servers.is_empty() {
        let why = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        errors.push(FieldError::required(&path.child("nameservers"), why));
    }
    let mut limit = |field: &str, value: &[&str], found: usize, most: usize, what: &str| {
        if found > most {
            let why = format!("must not have more than {most} {what}");
            errors.push(FieldError::invalid(&path.child(field), value.to_vec(), why));
        }
    };
    limit("nameservers", &servers, servers.len(), SERVERS, "nameservers");
    limit("searches", &searches, searches.len(), SEARCHES, "search paths");
    let length = searches.join(" ").len();
    limit("searches", &searches, length, LETTERS, "characters (including spaces) in the search list");
}

fn validate_host_name(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if !has(spec, "hostnameOverride") {
        return;
    }
    let at = path.child("hostnameOverride");
    for field in ["setHostnameAsFQDN", "hostNetwork"].into_iter().filter(|field| is(spec, field)) {
        errors.push(FieldError::forbidden(&at, format!("may not be specified when {field} is true")));
    }
    if text(spec, "hostnameOverride").len() > 64 {
        errors.push(FieldError::too_long(&at, 64));
    }
}

fn validate_claims(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for (i, claim) in items(spec, "resourceClaims").into_iter().enumerate() {
        let why = match (has(claim, "resourceClaimName"), has(claim, "resourceClaimTemplateName")) {
            (true, true) => {
                "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified"
            }
            (false, false) => "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
            _ => continue,
        };
        errors.push(FieldError::invalid(&path.index(i), claim.clone(), why));
    }
}
