//! Validation of pod and container security contexts, and of host namespaces.

use super::spec::Json;
use crate::strategy::{
    rules::{Check, Rule, check, has, text, texts},
    values::{MAX, is, items, map},
};
use api::meta::field::{FieldError, Path};
use std::collections::HashSet;

const POD: &[Check] = &[
    ("runAsUser", Rule::Between(0, MAX)),
    ("runAsGroup", Rule::Between(0, MAX)),
    ("fsGroup", Rule::Between(0, MAX)),
    ("supplementalGroups[]", Rule::Between(0, MAX)),
    ("fsGroupChangePolicy", Rule::OneOf(&["Always", "OnRootMismatch"])),
    ("supplementalGroupsPolicy", Rule::OneOf(&["Merge", "Strict"])),
    ("seLinuxChangePolicy", Rule::OneOf(&["MountOption", "Recursive"])),
    ("sysctls[].name", Rule::Required("")),
    ("sysctls[].name", Rule::Like(sysctl_name)),
];

const CONTAINER: &[Check] = &[
    ("runAsUser", Rule::Between(0, MAX)),
    ("runAsGroup", Rule::Between(0, MAX)),
    ("procMount", Rule::OneOf(&["Default", "Unmasked"])),
];

/// Fields that a Windows pod may not have, in its spec and in its security context.
const LINUX_SPEC: [&str; 4] = ["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace"];
const LINUX_CONTEXT: [&str; 16] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
];

pub(super) fn validate(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if spec.get("hostUsers") == Some(&false.into()) {
        for field in ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|field| is(spec, field)) {
            errors.push(FieldError::forbidden(&path.child(field), "when `hostUsers` is false"));
        }
    }
    if is(spec, "shareProcessNamespace") && is(spec, "hostPID") {
        let why = "ShareProcessNamespace and HostPID cannot both be enabled";
        errors.push(FieldError::invalid(&path.child("shareProcessNamespace"), true, why));
    }
    if system(spec) == "windows" {
        for field in LINUX_SPEC.into_iter().filter(|field| has(spec, field)) {
            errors.push(FieldError::forbidden(&path.child(field), "cannot be set for a windows pod"));
        }
    }
    let Some(context) = map(spec, "securityContext") else { return };
    let at = path.child("securityContext");
    check(context, &at, POD, errors);
    validate_profiles(spec, context, &at, errors);
    validate_sysctls(spec, context, &at.child("sysctls"), errors);
}

pub(super) fn validate_container(spec: &Json, container: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(context) = map(container, "securityContext") else { return };
    check(context, at, CONTAINER, errors);
    validate_profiles(spec, context, at, errors);
    let own_users = spec.get("hostUsers") == Some(&false.into());
    if text(context, "procMount") == "Unmasked" && !own_users {
        let why = "`hostUsers` must be false to use `Unmasked`";
        errors.push(FieldError::invalid(&at.child("procMount"), "Unmasked", why));
    }
    if context.get("allowPrivilegeEscalation") != Some(&false.into()) {
        return;
    }
    let mut refuse = |what: &str| {
        let why = format!("cannot set `allowPrivilegeEscalation` to false and {what}");
        errors.push(FieldError::invalid(at, context.clone(), why));
    };
    if is(context, "privileged") {
        refuse("`privileged` to true");
    }
    let added = map(context, "capabilities").map(|capabilities| texts(capabilities, "add"));
    if added.unwrap_or_default().contains(&"CAP_SYS_ADMIN") {
        refuse("`capabilities.Add` CAP_SYS_ADMIN");
    }
}

fn system(spec: &Json) -> &str {
    map(spec, "os").map_or("", |os| text(os, "name"))
}

/// Validates seccomp and AppArmor profiles, and rejects fields that do not apply to the pod's operating
/// system.
fn validate_profiles(spec: &Json, context: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    const TYPES: &[&str] = &["Localhost", "RuntimeDefault", "Unconfined"];
    for (field, name) in [("seccompProfile", "seccomp"), ("appArmorProfile", "AppArmor")] {
        let Some(profile) = map(context, field) else { continue };
        let (at, kind) = (at.child(field), text(profile, "type"));
        let local = at.child("localhostProfile");
        if kind.is_empty() {
            errors.push(FieldError::required(
                &at.child("type"),
                format!("type is required when {field} is set"),
            ));
        } else if !TYPES.contains(&kind) {
            errors.push(FieldError::not_supported(&at.child("type"), kind, TYPES));
        }
        let file = text(profile, "localhostProfile");
        if kind == "Localhost" && file.trim().is_empty() {
            errors.push(FieldError::required(&local, format!("must be set when {name} type is Localhost")));
        } else if kind != "Localhost" && has(profile, "localhostProfile") {
            let why = format!("can only be set when {name} type is Localhost");
            errors.push(FieldError::invalid(&local, file, why));
        }
        if name == "seccomp" {
            let texts = super::volume::descending(file).into_iter();
            errors.extend(texts.map(|text| FieldError::invalid(&local, file, text)));
        }
    }
    match system(spec) {
        "windows" => {
            for field in LINUX_CONTEXT.into_iter().filter(|field| has(context, field)) {
                errors.push(FieldError::forbidden(&at.child(field), "cannot be set for a windows pod"));
            }
        }
        "linux" if has(context, "windowsOptions") => {
            let why = "windows options cannot be set for a linux pod";
            errors.push(FieldError::forbidden(&at.child("windowsOptions"), why));
        }
        _ => {}
    }
}

/// A sysctl's name: words joined by dots or slashes.
fn sysctl_name(name: &str) -> Vec<String> {
    const LONGEST: usize = 253;
    const FORMAT: &str = r"^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
    let edge = |b: Option<&u8>| b.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let inner = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'-' | b'_');
    let word = |word: &str| {
        let bytes = word.as_bytes();
        edge(bytes.first()) && edge(bytes.last()) && bytes.iter().all(inner)
    };
    match name.len() <= LONGEST && name.split(['.', '/']).all(word) {
        true => Vec::new(),
        false => vec![format!("must have at most {LONGEST} characters and match regex {FORMAT}")],
    }
}

fn validate_sysctls(spec: &Json, context: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let mut names = HashSet::new();
    for (i, sysctl) in items(context, "sysctls").into_iter().enumerate() {
        let (at, name) = (path.index(i).child("name"), text(sysctl, "name"));
        if !name.is_empty() && !names.insert(name) {
            errors.push(FieldError::duplicate(&at, name));
        }
        // Both spellings are in use: `net.ipv4.ip_forward` and `net/ipv4/ip_forward`.
        let dotted = name.replace('/', ".");
        let of_ipc =
            ["kernel.shm", "kernel.msg", "fs.mqueue."].iter().any(|prefix| dotted.starts_with(prefix));
        let shared = match () {
            () if dotted.starts_with("net.") => "hostNetwork",
            () if of_ipc || dotted == "kernel.sem" => "hostIPC",
            () => continue,
        };
        if is(spec, shared) {
            let why = format!("may not be specified when '{shared}' is true");
            errors.push(FieldError::invalid(&at, name, why));
        }
    }
}
