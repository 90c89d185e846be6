//! Validation of pod and container security contexts, and of host namespaces.

use super::{
    spec::{Json, containers, validate_format},
    volume::descending,
};
use crate::{
    rules::{Check, Rule, check, has, text, texts},
    values::{MAX, is, items, map},
};
use api::meta::field::{FieldError, Path};
use std::collections::HashSet;

/// The maximum length of the name of an AppArmor profile.
pub(super) const MAX_PROFILE_LEN: usize = 4095;

const POD: &[Check] = &[
    ("runAsUser", Rule::Between(0, MAX)),
    ("runAsGroup", Rule::Between(0, MAX)),
    ("fsGroup", Rule::Between(0, MAX)),
    ("supplementalGroups[]", Rule::Between(0, MAX)),
    ("fsGroupChangePolicy", Rule::OneOf(&["Always", "OnRootMismatch"])),
    ("supplementalGroupsPolicy", Rule::OneOf(&["Merge", "Strict"])),
    ("seLinuxChangePolicy", Rule::OneOf(&["Recursive"])),
    ("sysctls[].name", Rule::Required("")),
    ("sysctls[].name", Rule::Like(sysctl_name)),
];

const CONTAINER: &[Check] = &[
    ("runAsUser", Rule::Between(0, MAX)),
    ("runAsGroup", Rule::Between(0, MAX)),
    ("procMount", Rule::OneOf(&["Default", "Unmasked"])),
];

pub(super) fn validate(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if spec.get("hostUsers") == Some(&false.into()) {
        let fields = [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")];
        let shared =
            fields.into_iter().filter(|(field, _)| is(spec, field)).map(|(_, shown)| path.child(shown));
        let with_devices = containers(spec, path).filter(|(.., c)| !items(c, "volumeDevices").is_empty());
        let all = shared.chain(with_devices.map(|(_, at, _)| at.child("volumeDevices")));
        errors.extend(all.map(|at| FieldError::forbidden(&at, "when `hostUsers` is false")));
    }
    if is(spec, "shareProcessNamespace") && is(spec, "hostPID") {
        let why = "ShareProcessNamespace and HostPID cannot both be enabled";
        errors.push(FieldError::invalid(&path.child("securityContext.shareProcessNamespace"), true, why));
    }
    let Some(context) = map(spec, "securityContext") else { return };
    let at = path.child("securityContext");
    check(context, &at, POD, errors);
    validate_profiles(context, &at, errors);
    validate_sysctls(spec, context, &at.child("sysctls"), errors);
}

pub(super) fn validate_container(spec: &Json, container: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(context) = map(container, "securityContext") else { return };
    check(context, at, CONTAINER, errors);
    validate_profiles(context, at, errors);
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

/// Validates seccomp and AppArmor profiles.
fn validate_profiles(context: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    const TYPES: &[&str] = &["Localhost", "RuntimeDefault", "Unconfined"];
    for (field, name) in [("seccompProfile", "seccomp"), ("appArmorProfile", "AppArmor")] {
        let Some(profile) = map(context, field) else { continue };
        let (at, kind, seccomp) = (at.child(field), text(profile, "type"), name == "seccomp");
        if kind.is_empty() {
            errors.push(FieldError::required(
                &at.child("type"),
                format!("type is required when {field} is set"),
            ));
        } else if !TYPES.contains(&kind) {
            errors.push(FieldError::not_supported(&at.child("type"), kind, TYPES));
        }
        let (at, file) = (at.child("localhostProfile"), text(profile, "localhostProfile"));
        let given = has(profile, "localhostProfile");
        match kind {
            "Localhost" if !given || (!seccomp && file.is_empty()) => {
                errors.push(FieldError::required(&at, format!("must be set when {name} type is Localhost")));
            }
            "Localhost" if seccomp => validate_format(file, descending, &at, errors),
            "Localhost" if file.trim() != file => {
                errors.push(FieldError::invalid(&at, file, "must not be padded with whitespace"));
            }
            "Localhost" if file.len() > MAX_PROFILE_LEN => {
                errors.push(FieldError::too_long(&at, MAX_PROFILE_LEN))
            }
            "Localhost" => {}
            _ if given && (seccomp || TYPES.contains(&kind)) => {
                errors.push(FieldError::invalid(
                    &at,
                    file,
                    format!("can only be set when {name} type is Localhost"),
                ));
            }
            _ => {}
        }
    }
}

/// Whether a text has lowercase letters and digits, with dashes and underscores only between them.
pub(super) fn is_word(word: &str) -> bool {
    let edge = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    word.starts_with(edge) && word.ends_with(edge) && word.chars().all(|c| edge(c) || matches!(c, '-' | '_'))
}

/// A sysctl's name: words joined by dots or slashes.
fn sysctl_name(name: &str) -> Vec<String> {
    const MAX_LEN: usize = 253;
    const FORMAT: &str = r"^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
    if name.len() <= MAX_LEN && name.split(['.', '/']).all(is_word) {
        Vec::new()
    } else {
        vec![format!("must have at most {MAX_LEN} characters and match regex {FORMAT}")]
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
