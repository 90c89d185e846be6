//! Validation of a pod's operating system: the fields that each system forbids, and the options for Windows.

use super::spec::{Json, containers, one_of};
use crate::{
    rules::{Check, Rule, check, has, text},
    values::{is, items, map},
};
use api::{
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::pod::CONTAINERS,
};

/// Fields that a Windows pod may not have, in its spec and in its security contexts.
const LINUX_SPEC: [&str; 4] = ["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace"];
const LINUX_CONTEXT: [&str; 16] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];

const OPTIONS: &[Check] = &[
    ("windowsOptions.gmsaCredentialSpecName", Rule::Like(name::dns1123_subdomain)),
    ("windowsOptions.gmsaCredentialSpec", Rule::Like(credential_spec)),
    ("windowsOptions.runAsUserName", Rule::Like(user_name)),
];

/// Rules for the security contexts in a pod that turns `hostProcess` on, and in one that turns it off.
const HOST_PROCESS_ON: &[Check] = &[(
    "windowsOptions.hostProcess",
    Rule::Is(true, "pod hostProcess value must be identical if both are specified, was true"),
)];
const HOST_PROCESS_OFF: &[Check] = &[(
    "windowsOptions.hostProcess",
    Rule::Is(false, "pod hostProcess value must be identical if both are specified, was false"),
)];

const MIXED: &str =
    "If pod contains any hostProcess containers then all containers must be HostProcess containers";
const OWN_NETWORK: &str = "hostNetwork must be true if pod contains any hostProcess containers";
const SPEC: &[Check] = &[
    (
        "",
        Rule::Never(
            |spec| any_effective(spec, true) && any_effective(spec, false),
            |at| FieldError::invalid(at, "", MIXED),
        ),
    ),
    (
        "",
        Rule::Never(
            |spec| any_effective(spec, true) && !is(spec, "hostNetwork"),
            |at| FieldError::invalid(&at.child("hostNetwork"), false, OWN_NETWORK),
        ),
    ),
];

/// The name of a pod's operating system, or "" if it has none.
pub(super) fn os_name(spec: &Json) -> &str {
    map(spec, "os").map_or("", |os| text(os, "name"))
}

pub(super) fn validate(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let os_name = os_name(spec);
    if !os_name.is_empty() {
        one_of(os_name, &["linux", "windows"], &path.child("os"), errors);
    }
    let forbid = |owner: &Json, fields: &[&str], at: &Path, errors: &mut Vec<FieldError>| {
        let set = fields.iter().filter(|field| os_name == "windows" && has(owner, field));
        errors.extend(
            set.map(|field| FieldError::forbidden(&at.child(field), "cannot be set for a windows pod")),
        );
    };
    forbid(spec, &LINUX_SPEC, path, errors);
    let inherited = host_process(spec).map(|on| if on { HOST_PROCESS_ON } else { HOST_PROCESS_OFF });
    let owners = containers(spec, path).map(|(_, at, container)| (at, container));
    for (at, owner) in std::iter::once((path.clone(), spec)).chain(owners) {
        let Some(context) = map(owner, "securityContext") else { continue };
        let at = at.child("securityContext");
        check(context, &at, OPTIONS, errors);
        check(context, &at, inherited.unwrap_or_default(), errors);
        forbid(context, &LINUX_CONTEXT, &at, errors);
        if os_name == "linux" && has(context, "windowsOptions") {
            let why = "windows options cannot be set for a linux pod";
            errors.push(FieldError::forbidden(&at.child("windowsOptions"), why));
        }
    }
    check(spec, path, SPEC, errors);
}

/// The `hostProcess` option of a pod or a container, if it is set.
fn host_process(owner: &Json) -> Option<bool> {
    owner.get("securityContext")?.pointer("/windowsOptions/hostProcess")?.as_bool()
}

/// Whether `value` is the effective `hostProcess` of some container: its own, or else the pod's.
fn any_effective(spec: &Json, value: bool) -> bool {
    let default = host_process(spec).unwrap_or(false);
    let mut all = CONTAINERS.into_iter().flat_map(|field| items(spec, field));
    all.any(|container| host_process(container).unwrap_or(default) == value)
}

fn credential_spec(value: &str) -> Vec<String> {
    match value.len() {
        0 => vec!["gmsaCredentialSpec cannot be an empty string".to_owned()],
        1..=65_536 => Vec::new(),
        _ => vec!["gmsaCredentialSpec size must be under 64 KiB".to_owned()],
    }
}

/// Validates a Windows account: `USER` or `DOMAIN\USER`.
fn user_name(value: &str) -> Vec<String> {
    const RESERVED: &str = r#""/\:;|=,+*?<>@[]"#;
    let (domain, user) = value.split_once('\\').map_or((None, value), |(domain, user)| (Some(domain), user));
    let whole = [
        (value.is_empty(), "cannot be an empty string"),
        (value.contains(|c: char| c.is_ascii_control()), "cannot contain control characters"),
        (user.contains('\\'), "cannot contain more than one backslash"),
    ];
    if let Some((_, why)) = whole.into_iter().find(|(broken, _)| *broken) {
        return vec![format!("runAsUserName {why}")];
    }
    let reserved = format!("User cannot contain the following characters: {RESERVED}");
    let parts = [
        (domain.is_some_and(|domain| domain.len() >= 256), "Domain length must be under 256 characters"),
        (
            domain.is_some_and(|domain| !is_domain(domain)),
            "Domain doesn't match the NetBios nor the DNS format",
        ),
        (user.is_empty(), "User cannot be empty"),
        (user.len() > 104, "User length must not be longer than 104 characters"),
        (
            !user.is_empty() && user.trim_matches(['.', ' ']).is_empty(),
            "User cannot contain only periods or spaces",
        ),
        (user.contains(|c| RESERVED.contains(c)), reserved.as_str()),
    ];
    parts.into_iter().filter(|(broken, _)| *broken).map(|(_, why)| format!("runAsUserName's {why}")).collect()
}

/// Whether a text is a NetBIOS name, or a DNS name in any case.
fn is_domain(domain: &str) -> bool {
    let short = (1..=15).contains(&domain.chars().count());
    let netbios = short && !domain.starts_with('.') && !domain.contains(|c| r#"/:*?"<>|"#.contains(c));
    netbios || domain.split('.').all(|label| name::dns1123_label(&label.to_ascii_lowercase()).is_empty())
}
