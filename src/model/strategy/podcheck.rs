//! Validation of a pod spec, in a Pod or a workload's template: the rules that a schema cannot express, with
//! Kubernetes' messages. Rules for single fields are table rows. Rules across fields are code, in one file
//! per part of the spec. Some field paths lack an index or are misspelled: they are those of Kubernetes.

mod affinity;
pub(super) mod annotations;
pub(super) mod apparmor;
mod container;
mod environment;
mod mounts;
mod paths;
mod probe;
mod resources;
mod security;
mod spec;
mod volume;
pub(super) mod warnings;
mod windows;

use super::{
    formats::address,
    rules::{Check, Rule, check, has, text, texts},
    values::{MAX, is, items, map},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use spec::Json;
pub(super) use spec::{SpecOwner, one_of, unsupported, validate_format};
use std::collections::HashSet;

pub(super) use affinity::{validate_term, validate_tolerations};
pub(super) use probe::validate_port;
pub(super) use resources::validate_overhead;
pub(super) use volume::validate_of_pod;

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
    ("hostAliases[].ip", Rule::Like(address)),
    ("hostAliases[].hostnames[]", Rule::Like(name::dns1123_subdomain)),
    ("readinessGates[].conditionType", Rule::Like(name::qualified_name)),
    ("workloadRef.name", Rule::Like(name::dns1123_subdomain)),
    ("workloadRef.podGroup", Rule::Like(name::dns1123_label)),
    ("workloadRef.podGroupReplicaKey", Rule::Like(name::dns1123_label)),
    ("resourceClaims[].name", Rule::Required("")),
    ("resourceClaims[].name", Rule::Like(name::dns1123_label)),
    ("resourceClaims", Rule::Unique("name")),
    ("resourceClaims[].resourceClaimName", Rule::Like(name::dns1123_subdomain)),
    ("resourceClaims[].resourceClaimTemplateName", Rule::Like(name::dns1123_subdomain)),
];

/// Validates a pod spec beyond its schema.
pub(super) fn validate(spec: &Json, path: &Path, owner: SpecOwner) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let volumes = volume::validate(spec, &path.child("volumes"), owner, &mut errors);
    container::validate(spec, &volumes, path, owner, &mut errors);
    check(spec, path, SPEC, &mut errors);
    errors.extend(super::meta::labels(map(spec, "nodeSelector"), &path.child("nodeSelector")));
    security::validate(spec, path, &mut errors);
    affinity::validate(spec, path, &mut errors);
    validate_dns(spec, &path.child("dnsConfig"), &mut errors);
    validate_host_name(spec, path, &mut errors);
    validate_claims(spec, &path.child("resourceClaims"), &mut errors);
    validate_gates(spec, &path.child("schedulingGates"), &mut errors);
    windows::validate(spec, path, &mut errors);
    resources::validate_pod(spec, path, &mut errors);
    errors
}

fn validate_gates(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let mut names = HashSet::new();
    for (i, gate) in items(spec, "schedulingGates").into_iter().enumerate() {
        let (at, name) = (path.index(i), text(gate, "name"));
        validate_format(name, name::qualified_name, &at, errors);
        if !names.insert(name) {
            errors.push(FieldError::duplicate(&at, name));
        }
    }
}

/// Validates a DNS search domain. As in `/etc/resolv.conf`, it may end with a dot, and a label may have
/// underscores, but not at its end.
fn search_domain(value: &str) -> Vec<String> {
    const FORMAT: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')";
    if value == "." {
        return Vec::new();
    }
    let domain = value.strip_suffix('.').unwrap_or(value);
    let is_label = |label: &str| security::is_word(label.strip_prefix('_').unwrap_or(label));
    let long = (domain.len() > 253).then_some("must be no more than 253 characters");
    long.into_iter().chain((!domain.split('.').all(is_label)).then_some(FORMAT)).map(str::to_owned).collect()
}

fn validate_dns(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const DNS: &[Check] =
        &[("nameservers[]", Rule::Like(address)), ("searches[]", Rule::Like(search_domain))];
    const MAX_NAMESERVERS: usize = 3;
    const MAX_SEARCH_PATHS: usize = 32;
    const MAX_SEARCH_CHARS: usize = 2048;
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
        return errors.push(FieldError::required(&path.child("nameservers"), why));
    }
    check(config, path, DNS, errors);
    for (i, option) in items(config, "options").into_iter().enumerate() {
        if text(option, "name").is_empty() {
            errors.push(FieldError::required(&path.child("options").index(i), "must not be empty"));
        }
    }
    let mut limit = |field: &str, value: &[&str], found: usize, most: usize, what: &str| {
        if found > most {
            let why = format!("must not have more than {most} {what}");
            errors.push(FieldError::invalid(&path.child(field), value.to_vec(), why));
        }
    };
    limit("nameservers", &servers, servers.len(), MAX_NAMESERVERS, "nameservers");
    limit("searches", &searches, searches.len(), MAX_SEARCH_PATHS, "search paths");
    let length = searches.join(" ").len();
    limit(
        "searches",
        &searches,
        length,
        MAX_SEARCH_CHARS,
        "characters (including spaces) in the search list",
    );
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
