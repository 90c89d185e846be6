//! The checks of the Pod Security Standards, in the order in which Kubernetes reports them.

use super::{
    pod::{Json, Offenders, Pod, format_names, items, map, plural, quoted, security, text},
    policy::{Level, LevelVersion, Version},
};
use serde_json::Value;
use std::collections::BTreeSet;

/// A violation of one check.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Violation {
    /// A short summary.
    pub(super) reason: String,
    /// The offending containers and values.
    pub(super) detail: String,
}

/// The last minor version that changed a check. Later versions and `latest` behave the same.
const LATEST_MINOR: u32 = 35;
const ALWAYS: u32 = 0;
const NEVER: u32 = u32::MAX;

/// One check: its level, the minor version that introduced it, and the minor version from which the
/// restricted level replaces it with a stricter check.
struct Check {
    level: Level,
    since: u32,
    replaced: u32,
    run: fn(Pod<'_>, u32) -> Option<Violation>,
}

const fn baseline(since: u32, replaced: u32, run: fn(Pod<'_>, u32) -> Option<Violation>) -> Check {
    Check { level: Level::Baseline, since, replaced, run }
}

const fn restricted(since: u32, run: fn(Pod<'_>, u32) -> Option<Violation>) -> Check {
    Check { level: Level::Restricted, since, replaced: NEVER, run }
}

const CHECKS: &[Check] = &[
    baseline(ALWAYS, NEVER, app_armor),
    baseline(ALWAYS, 22, added_capabilities),
    baseline(ALWAYS, NEVER, host_namespaces),
    baseline(ALWAYS, ALWAYS, host_paths),
    baseline(ALWAYS, NEVER, host_ports),
    baseline(34, NEVER, probed_hosts),
    baseline(ALWAYS, NEVER, privileged),
    baseline(ALWAYS, 35, |pod, minor| {
        if minor >= 35 && pod.has_users_of_its_own() { None } else { proc_mount(pod, minor) }
    }),
    baseline(ALWAYS, NEVER, selinux),
    baseline(ALWAYS, 19, seccomp),
    baseline(ALWAYS, NEVER, sysctls),
    baseline(ALWAYS, NEVER, windows_host_process),
    restricted(8, privilege_escalation),
    restricted(22, dropped_capabilities),
    restricted(35, proc_mount),
    restricted(ALWAYS, volume_types),
    restricted(ALWAYS, run_as_non_root),
    restricted(23, run_as_root),
    restricted(19, seccomp_is_set),
];

/// All of a pod's violations of the level and version in `demand`.
pub(super) fn violations(pod: Pod<'_>, demand: LevelVersion) -> Vec<Violation> {
    let minor = match demand.version {
        Version::Latest => LATEST_MINOR,
        Version::Minor(minor) => minor.min(LATEST_MINOR),
    };
    let strictest = demand.level == Level::Restricted;
    let applies = |check: &&Check| {
        check.level <= demand.level && minor >= check.since && !(strictest && minor >= check.replaced)
    };
    CHECKS.iter().filter(applies).filter_map(|check| (check.run)(pod, minor)).collect()
}

fn violation(reason: impl Into<String>, detail: impl Into<String>) -> Option<Violation> {
    Some(Violation { reason: reason.into(), detail: detail.into() })
}

/// A matcher that returns a value's text if it is not in `allowed`.
fn other_than<'a>(allowed: &'a [&str]) -> impl Fn(&Value) -> Option<String> + 'a {
    move |value| {
        let text = value.as_str().unwrap_or_default();
        (!allowed.contains(&text)).then(|| text.to_owned())
    }
}

fn is_true(value: &Value) -> Option<String> {
    (*value == Value::Bool(true)).then(String::new)
}

/// Checks the `appArmorProfile` fields and the older per-container annotations.
fn app_armor(pod: Pod<'_>, _: u32) -> Option<Violation> {
    const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
    let found = Offenders::find(pod, "appArmorProfile", |profile| {
        other_than(&["RuntimeDefault", "Localhost"])(profile.get("type").unwrap_or(&Value::Null))
    });
    let allowed = |value: &str| matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
    let annotations = pod.annotations.into_iter().flatten();
    let forbidden: BTreeSet<String> = annotations
        .filter_map(|(key, value)| Some((key, value.as_str()?)))
        .filter(|(key, value)| key.starts_with(ANNOTATION) && !allowed(value))
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    let by_annotation = (!forbidden.is_empty()).then(|| plural("annotation", forbidden.len()));
    let who: Vec<String> = found.describe().into_iter().chain(by_annotation).collect();
    if who.is_empty() {
        return None;
    }
    let values: Vec<&String> = found.values.iter().chain(&forbidden).collect();
    violation(
        plural("forbidden AppArmor profile", values.len()),
        format!("{} must not set AppArmor profile type to {}", who.join(" and "), quoted(&values)),
    )
}

const DEFAULT_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// The violation detail for containers that add capabilities other than `allowed`.
fn forbidden_additions(pod: Pod<'_>, allowed: &[&str]) -> Option<String> {
    let extra = |container: &Json| -> Vec<String> {
        let added = security(container, "capabilities.add").and_then(Value::as_array);
        let names = added.into_iter().flatten().filter_map(Value::as_str);
        names.filter(|name| !allowed.contains(name)).map(str::to_owned).collect()
    };
    let containers = pod.containers_that(|container| !extra(container).is_empty());
    let capabilities: BTreeSet<String> = pod.containers().flat_map(extra).collect();
    (!containers.is_empty()).then(|| {
        let who = format_names("container", &containers);
        format!("{who} must not include {} in securityContext.capabilities.add", quoted(&capabilities))
    })
}

fn added_capabilities(pod: Pod<'_>, _: u32) -> Option<Violation> {
    violation("non-default capabilities", forbidden_additions(pod, &DEFAULT_CAPABILITIES)?)
}

fn dropped_capabilities(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= 25 && pod.is_windows() {
        return None;
    }
    let keeps = pod.containers_that(|container| {
        let dropped = security(container, "capabilities.drop").and_then(Value::as_array);
        !dropped.is_some_and(|names| names.contains(&Value::from("ALL")))
    });
    let kept = (!keeps.is_empty()).then(|| {
        format!("{} must set securityContext.capabilities.drop=[\"ALL\"]", format_names("container", &keeps))
    });
    let details: Vec<String> =
        kept.into_iter().chain(forbidden_additions(pod, &["NET_BIND_SERVICE"])).collect();
    if details.is_empty() { None } else { violation("unrestricted capabilities", details.join("; ")) }
}

fn host_namespaces(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"].into_iter();
    let shared = shared.filter(|field| pod.spec.get(*field) == Some(&Value::Bool(true)));
    let shared: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    if shared.is_empty() { None } else { violation("host namespaces", shared.join(", ")) }
}

fn host_paths(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let volumes = items(pod.spec, "volumes").filter(|volume| map(volume, "hostPath").is_some());
    let names: Vec<&str> = volumes.map(|volume| text(volume, "name")).collect();
    if names.is_empty() { None } else { violation("hostPath volumes", format_names("volume", &names)) }
}

fn host_ports(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let ports = |container: &Json| -> Vec<String> {
        let ports = items(container, "ports").filter_map(|port| port.get("hostPort")?.as_i64());
        ports.filter(|port| *port != 0).map(|port| port.to_string()).collect()
    };
    let containers = pod.containers_that(|container| !ports(container).is_empty());
    let ports: BTreeSet<String> = pod.containers().flat_map(ports).collect();
    let list: Vec<String> = ports.into_iter().collect();
    usage_violation("hostPort", "container", &containers, &plural("hostPort", list.len()), &list.join(", "))
}

/// Builds a violation whose detail reads `container "a" uses THING VALUES`. `None` if `names` is empty.
fn usage_violation(reason: &str, what: &str, names: &[&str], thing: &str, values: &str) -> Option<Violation> {
    let verb = if names.len() == 1 { "uses" } else { "use" };
    (!names.is_empty()).then(|| Violation {
        reason: reason.to_owned(),
        detail: format!("{} {verb} {thing} {values}", format_names(what, names)),
    })
}

/// Forbids `host` in probes and lifecycle hooks, because the kubelet would connect to that host from the
/// node's network.
fn probed_hosts(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let hosts = |container: &Json| -> Vec<String> {
        let probes = ["livenessProbe", "readinessProbe", "startupProbe"].map(|probe| map(container, probe));
        let hooks = map(container, "lifecycle");
        let hooks = ["postStart", "preStop"].map(|hook| hooks.and_then(|hooks| map(hooks, hook)));
        let handlers = probes.into_iter().chain(hooks).flatten();
        let targets = handlers.flat_map(|handler| ["httpGet", "tcpSocket"].map(|way| map(handler, way)));
        let hosts = targets.flatten().map(|target| text(target, "host"));
        hosts.filter(|host| !host.is_empty()).map(str::to_owned).collect()
    };
    let containers: BTreeSet<&str> =
        pod.containers_that(|container| !hosts(container).is_empty()).into_iter().collect();
    let containers: Vec<&str> = containers.into_iter().collect();
    let hosts: BTreeSet<String> = pod.containers().flat_map(hosts).collect();
    let thing = "probe or lifecycle host";
    usage_violation(thing, "container", &containers, &plural(thing, hosts.len()), &quoted(&hosts))
}

fn privileged(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let names = pod.containers_that(|c| security(c, "privileged") == Some(&Value::Bool(true)));
    must_not(&names, "privileged", "set securityContext.privileged=true")
}

fn must_not(containers: &[&str], reason: &str, what: &str) -> Option<Violation> {
    let who = (!containers.is_empty()).then(|| format_names("container", containers))?;
    violation(reason, format!("{who} must not {what}"))
}

fn proc_mount(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let unusual = |container: &Json| {
        security(container, "procMount")
            .and_then(Value::as_str)
            .filter(|m| *m != "Default")
            .map(str::to_owned)
    };
    let names = pod.containers_that(|container| unusual(container).is_some());
    let values: BTreeSet<String> = pod.containers().filter_map(unusual).collect();
    must_not(&names, "procMount", &format!("set securityContext.procMount to {}", quoted(&values)))
}

fn selinux(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    let types = ["", "container_t", "container_init_t", "container_kvm_t", "container_engine_t"];
    let allowed = if minor >= 31 { &types[..] } else { &types[..4] };
    let part = |options: &Value, field: &str| options.get(field).and_then(Value::as_str).map(str::to_owned);
    let given = |options: &Value, field: &str| part(options, field).is_some_and(|text| !text.is_empty());
    let wrong_type = |options: &Value| part(options, "type").filter(|kind| !allowed.contains(&kind.as_str()));
    let wrong = |options: &Value| {
        let is_wrong = wrong_type(options).is_some() || given(options, "user") || given(options, "role");
        is_wrong.then(String::new)
    };
    let who = Offenders::find(pod, "seLinuxOptions", wrong).describe()?;
    let all = || pod.contexts().filter_map(|owner| security(owner, "seLinuxOptions"));
    let types: BTreeSet<String> = all().filter_map(wrong_type).collect();
    let mut data = Vec::new();
    if !types.is_empty() {
        data.push(format!("{} {}", plural("type", types.len()), quoted(&types)));
    }
    for field in ["user", "role"] {
        if all().any(|options| given(options, field)) {
            data.push(format!("{field} may not be set"));
        }
    }
    violation(
        "seLinuxOptions",
        format!("{who} set forbidden securityContext.seLinuxOptions: {}", data.join("; ")),
    )
}

const PROFILES: [&str; 2] = ["RuntimeDefault", "Localhost"];

fn seccomp(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if minor < 19 {
        return seccomp_annotations(pod);
    }
    let found = Offenders::find(pod, "seccompProfile", |profile| {
        other_than(&PROFILES)(profile.get("type").unwrap_or(&Value::Null))
    });
    let who = found.describe()?;
    let values = quoted(&found.values);
    violation("seccompProfile", format!("{who} must not set securityContext.seccompProfile.type to {values}"))
}

fn seccomp_annotations(pod: Pod<'_>) -> Option<Violation> {
    let containers = pod.containers().map(|container| {
        format!("container.seccomp.security.alpha.kubernetes.io/{}", text(container, "name"))
    });
    let keys = ["seccomp.security.alpha.kubernetes.io/pod".to_owned()].into_iter().chain(containers);
    let allowed = |value: &str| {
        matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/")
    };
    let forbidden: BTreeSet<String> = keys
        .filter_map(|key| {
            let value = pod.annotations?.get(&key)?.as_str()?;
            (!allowed(value)).then(|| format!("{key}={value:?}"))
        })
        .collect();
    let list: Vec<&str> = forbidden.iter().map(String::as_str).collect();
    let detail = format!("forbidden {} {}", plural("annotation", list.len()), list.join(", "));
    if list.is_empty() { None } else { violation("seccompProfile", detail) }
}

fn seccomp_is_set(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= 25 && pod.is_windows() {
        return None;
    }
    if let Some(wrong) = seccomp(pod, minor) {
        return Some(wrong);
    }
    if security(pod.spec, "seccompProfile").is_some() {
        return None;
    }
    let names = pod.containers_that(|container| security(container, "seccompProfile").is_none());
    must_set(&names, "seccompProfile", "seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"")
}

fn must_set(containers: &[&str], reason: &str, what: &str) -> Option<Violation> {
    let who = (!containers.is_empty()).then(|| format_names("container", containers))?;
    violation(reason, format!("pod or {who} must set securityContext.{what}"))
}

/// The safe sysctls, each with the minor version that first allowed it.
const SYSCTLS: &[(&str, u32)] = &[
    ("kernel.shm_rmid_forced", ALWAYS),
    ("net.ipv4.ip_local_port_range", ALWAYS),
    ("net.ipv4.tcp_syncookies", ALWAYS),
    ("net.ipv4.ping_group_range", ALWAYS),
    ("net.ipv4.ip_unprivileged_port_start", ALWAYS),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];

fn sysctls(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    let set = security(pod.spec, "sysctls").and_then(Value::as_array).into_iter().flatten();
    let names = set.filter_map(|sysctl| sysctl.get("name")?.as_str());
    let safe = |name: &str| SYSCTLS.iter().any(|(known, since)| *known == name && minor >= *since);
    let forbidden: Vec<&str> = names.filter(|name| !safe(name)).collect();
    if forbidden.is_empty() { None } else { violation("forbidden sysctls", forbidden.join(", ")) }
}

fn windows_host_process(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let who = Offenders::find(pod, "windowsOptions.hostProcess", is_true).describe()?;
    violation("hostProcess", format!("{who} must not set securityContext.windowsOptions.hostProcess=true"))
}

fn privilege_escalation(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= 25 && pod.is_windows() {
        return None;
    }
    let names = pod.containers_that(|c| security(c, "allowPrivilegeEscalation") != Some(&Value::Bool(false)));
    let who = (!names.is_empty()).then(|| format_names("container", &names))?;
    let detail = format!("{who} must set securityContext.allowPrivilegeEscalation=false");
    violation("allowPrivilegeEscalation != false", detail)
}

const VOLUMES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

fn volume_types(pod: Pod<'_>, _: u32) -> Option<Violation> {
    let is_bad = |volume: &&Json| !VOLUMES.iter().any(|kind| map(volume, kind).is_some());
    let names: Vec<&str> = items(pod.spec, "volumes").filter(is_bad).map(|v| text(v, "name")).collect();
    let kind = |volume: &Json| {
        volume.keys().find(|field| *field != "name").cloned().unwrap_or_else(|| "unknown".to_owned())
    };
    let kinds: BTreeSet<String> = items(pod.spec, "volumes").filter(is_bad).map(kind).collect();
    let thing = plural("restricted volume type", kinds.len());
    usage_violation("restricted volume types", "volume", &names, &thing, &quoted(&kinds))
}

fn run_as_non_root(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    if minor >= 35 && pod.has_users_of_its_own() {
        return None;
    }
    let is_false = |value: &Value| (*value == Value::Bool(false)).then(String::new);
    if let Some(who) = Offenders::find(pod, "runAsNonRoot", is_false).describe() {
        return violation(REASON, format!("{who} must not set securityContext.runAsNonRoot=false"));
    }
    if security(pod.spec, "runAsNonRoot").is_some() {
        return None;
    }
    let names = pod.containers_that(|container| security(container, "runAsNonRoot").is_none());
    must_set(&names, REASON, "runAsNonRoot=true")
}

fn run_as_root(pod: Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= 35 && pod.has_users_of_its_own() {
        return None;
    }
    let is_zero = |value: &Value| (value.as_i64() == Some(0)).then(String::new);
    let who = Offenders::find(pod, "runAsUser", is_zero).describe()?;
    violation("runAsUser=0", format!("{who} must not set runAsUser=0"))
}
