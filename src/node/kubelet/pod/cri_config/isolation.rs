//! Checks the isolation features that a pod requests: sysctls, AppArmor, RuntimeClass, user namespaces and more.
//!
//! A feature that the node or its runtime lacks is never dropped silently: the pod is rejected, or its sandbox
//! fails, with upstream's reason and message.

use std::path::Path;

use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, PodSpec};

use crate::{
    context::Context,
    pod::machine::Failure,
    podspec::{
        init_containers, spec,
        sysctl::{sysctl_name, sysctl_namespace},
    },
    runtime::cri,
};

/// Upstream's safe sysctls, which affect only the pod itself.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

fn sysctls(spec: &PodSpec, allowed: &[String]) -> Option<Failure> {
    let listed = |name: &str| {
        SAFE_SYSCTLS.contains(&name)
            || allowed.iter().any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix),
                None => name == pattern,
            })
    };
    let trouble = |name: &str| match sysctl_namespace(name).filter(|_| listed(name)) {
        Some(of @ "Net") if spec.host_network == Some(true) => Some(of),
        Some(of @ "IPC") if spec.host_ipc == Some(true) => Some(of),
        Some(_) => None,
        None => Some(""),
    };
    let wanted = spec.security_context.iter().flat_map(|context| context.sysctls.iter().flatten());
    let mut names = wanted.map(|sysctl| sysctl_name(&sysctl.name));
    names.find_map(|name| {
        let why = match trouble(&name)? {
            "" => "not allowlisted".to_owned(),
            namespace => format!("not allowed with host {namespace} enabled"),
        };
        let message = format!("forbidden sysctl: \"{name}\" {why}");
        Some(Failure::new("SysctlForbidden", message))
    })
}

/// A container's AppArmor profile: its own, the one of its deprecated annotation, or the pod's.
#[must_use]
pub(crate) fn app_armor(pod: &Pod, container: &Container) -> Option<AppArmorProfile> {
    let own = container.security_context.as_ref().and_then(|context| context.app_armor_profile.clone());
    let key = format!("container.apparmor.security.beta.kubernetes.io/{}", container.name);
    let annotation = pod.metadata.annotations.as_ref().and_then(|all| all.get(&key));
    let profile = |kind: &str, file: Option<&str>| AppArmorProfile {
        type_: kind.to_owned(),
        localhost_profile: file.map(str::to_owned),
    };
    let old = annotation.and_then(|text| match text.strip_prefix("localhost/") {
        Some(file) => Some(profile("Localhost", Some(file))),
        None if text == "runtime/default" => Some(profile("RuntimeDefault", None)),
        None if text == "unconfined" => Some(profile("Unconfined", None)),
        None => None,
    });
    let of_pod = || spec(pod).security_context.as_ref().and_then(|context| context.app_armor_profile.clone());
    own.or(old).or_else(of_pod)
}

fn without_app_armor(pod: &Pod) -> Option<Failure> {
    let spec = spec(pod);
    let mut all = init_containers(&spec).iter().chain(&spec.containers);
    let asked = all.any(|one| app_armor(pod, one).is_some_and(|profile| profile.type_ != "Unconfined"));
    let message = "Cannot enforce AppArmor: AppArmor is not enabled on the host".to_owned();
    asked.then(|| Failure::new("AppArmor", message))
}

fn host_has_app_armor() -> bool {
    let file = Path::new("/sys/module/apparmor/parameters/enabled");
    std::fs::read_to_string(file).is_ok_and(|text| text.trim() == "Y")
}

/// The `FailedCreatePodSandBox` failure.
#[must_use]
pub(crate) fn sandbox_failure(why: &str) -> Failure {
    let message = format!("Failed to create pod sandbox: {why}");
    Failure::new("FailedCreatePodSandBox", message)
}

/// The reason why this node can never run the pod.
///
/// # Errors
/// When the runtime cannot be queried.
pub(crate) async fn rejection(context: &Context, pod: &Pod) -> Result<Option<Failure>, String> {
    let spec = spec(pod);
    let refused = sysctls(&spec, &context.config.unsafe_sysctls)
        .or_else(|| without_app_armor(pod).filter(|_| !host_has_app_armor()));
    let policy = spec.security_context.as_ref().and_then(|one| one.supplemental_groups_policy.as_deref());
    if refused.is_some() || policy != Some("Strict") {
        return Ok(refused);
    }
    let features = context.runtime.features().await.map_err(|error| error.to_string())?;
    let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
    Ok((!features.supplemental_groups_policy)
        .then(|| Failure::new("SupplementalGroupsPolicyNotSupported", message)))
}

/// The runtime handler of the pod's RuntimeClass; empty for the default one.
///
/// # Errors
/// When the class is missing, or its handler lacks the user namespaces that the pod requests.
pub(crate) async fn handler(context: &Context, spec: &PodSpec) -> Result<String, String> {
    let handler = match spec.runtime_class_name.as_deref().filter(|name| !name.is_empty()) {
        None => String::new(),
        Some(class) => {
            let found = context.cluster.runtime_handler(class).await.map_err(|error| error.chain())?;
            found.ok_or_else(|| format!("runtimeclass.node.k8s.io \"{class}\" not found"))?
        }
    };
    if spec.host_users != Some(false) {
        return Ok(handler);
    }
    let features = context.runtime.features().await.map_err(|error| error.to_string())?;
    if features.of(&handler).user_namespaces {
        return Ok(handler);
    }
    let what = if features.handlers.is_empty() {
        "runtime".to_owned()
    } else {
        format!("RuntimeClass handler {handler:?}")
    };
    Err(format!("can't set `spec.hostUsers: false`, {what} does not support user namespaces"))
}

/// Whether the pod's runtime handler supports recursive read-only mounts; queried only if a mount requests one.
///
/// # Errors
/// When the runtime or the API server cannot be queried.
pub(crate) async fn has_recursive_read_only(
    context: &Context,
    pod: &Pod,
    container: &Container,
) -> Result<bool, String> {
    let asks = |mode: &Option<String>| mode.as_deref().is_some_and(|mode| mode != "Disabled");
    if !container.volume_mounts.iter().flatten().any(|mount| asks(&mount.recursive_read_only)) {
        return Ok(false);
    }
    let handler = handler(context, &spec(pod)).await?;
    let features = context.runtime.features().await.map_err(|error| error.to_string())?;
    Ok(features.of(&handler).recursive_read_only_mounts)
}

/// An AppArmor profile in CRI form, and in the deprecated string form for older runtimes.
#[must_use]
pub(crate) fn app_armor_for_runtime(
    profile: Option<AppArmorProfile>,
) -> (Option<cri::SecurityProfile>, String) {
    use cri::security_profile::ProfileType;
    let Some(profile) = profile else { return (None, String::new()) };
    let file = profile.localhost_profile.unwrap_or_default();
    let (kind, old) = match profile.type_.as_str() {
        "RuntimeDefault" => (ProfileType::RuntimeDefault, "runtime/default".to_owned()),
        "Localhost" => (ProfileType::Localhost, format!("localhost/{file}")),
        _ => (ProfileType::Unconfined, "unconfined".to_owned()),
    };
    (Some(cri::SecurityProfile { profile_type: kind.into(), localhost_ref: file }), old)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(value: serde_json::Value) -> Pod {
        serde_json::from_value(serde_json::json!({"metadata": {"name": "a"}, "spec": value})).unwrap()
    }

    #[test]
    fn only_safe_or_allowed_sysctls() {
        let allowed = ["net.core.*".to_owned(), "kernel.msgmax".to_owned()];
        let check = |name: &str, host: bool, expect: Option<&str>| {
            let pod = pod(serde_json::json!({"containers": [], "hostNetwork": host, "hostIPC": host,
                "securityContext": {"sysctls": [{"name": name, "value": "1"}]}}));
            let failure = sysctls(&spec(&pod), &allowed).map(|failure| failure.message);
            assert_eq!(failure.as_deref(), expect, "{name}");
        };
        check("kernel.shm_rmid_forced", false, None);
        check("net/ipv4/tcp_syncookies", false, None);
        check("net.core.somaxconn", false, None);
        check("kernel.msgmax", false, None);
        check("kernel.msgmni", false, Some("forbidden sysctl: \"kernel.msgmni\" not allowlisted"));
        check("vm.swappiness", false, Some("forbidden sysctl: \"vm.swappiness\" not allowlisted"));
        check(
            "net.core.somaxconn",
            true,
            Some("forbidden sysctl: \"net.core.somaxconn\" not allowed with host Net enabled"),
        );
        check(
            "kernel.msgmax",
            true,
            Some("forbidden sysctl: \"kernel.msgmax\" not allowed with host IPC enabled"),
        );
    }

    #[test]
    fn app_armor_profiles() {
        let pod = pod(serde_json::json!({"securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}},
            "containers": [{"name": "a"}, {"name": "b", "securityContext":
                {"appArmorProfile": {"type": "Localhost", "localhostProfile": "x"}}}]}));
        let of = |at: usize| app_armor_for_runtime(app_armor(&pod, &spec(&pod).containers[at])).1;
        assert_eq!((of(0).as_str(), of(1).as_str()), ("runtime/default", "localhost/x"));
        assert_eq!(without_app_armor(&pod).unwrap().reason, "AppArmor");
    }
}
