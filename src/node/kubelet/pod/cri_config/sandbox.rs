//! Builds the CRI configuration of a pod sandbox: hostname, cgroup, DNS, ports and namespaces.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Pod, PodSpec, SELinuxOptions, SeccompProfile};

use super::{dns, hosts, userns};
use crate::{
    config::Config,
    logs::log_dir,
    podspec::{
        annotations, ephemeral, init_containers, name, namespace, resources, spec, sysctl::sysctl_name, uid,
    },
    runtime::{cri, label},
    volume::Mounted,
};

/// The CRI labels that identify a pod's sandboxes and containers.
#[must_use]
pub fn labels(pod: &Pod) -> HashMap<String, String> {
    let mut labels: HashMap<String, String> =
        pod.metadata.labels.clone().unwrap_or_default().into_iter().collect();
    labels.insert(label::POD_NAME.into(), name(pod).into());
    labels.insert(label::POD_NAMESPACE.into(), namespace(pod).into());
    labels.insert(label::POD_UID.into(), uid(pod).into());
    labels
}

/// The configuration of a pod's sandbox.
#[must_use]
pub fn config(pod: &Pod, node: &Config, volumes: &[Mounted], attempt: u32) -> cri::PodSandboxConfig {
    let spec = spec(pod);
    let metadata = cri::PodSandboxMetadata {
        name: name(pod).into(),
        uid: uid(pod).into(),
        namespace: namespace(pod).into(),
        attempt,
    };
    cri::PodSandboxConfig {
        metadata: Some(metadata),
        hostname: hosts::kernel_name(pod, &node.cluster_domain),
        log_directory: log_dir(node, pod).to_string_lossy().into_owned(),
        dns_config: Some(dns::config(pod, node).0),
        port_mappings: ports(&spec),
        labels: labels(pod),
        annotations: annotations(pod).into_iter().collect(),
        linux: Some(linux(pod, &spec, node, volumes)),
    }
}

fn linux(pod: &Pod, spec: &PodSpec, node: &Config, volumes: &[Mounted]) -> cri::LinuxPodSandboxConfig {
    let context = spec.security_context.clone().unwrap_or_default();
    let of_pod = init_containers(spec).iter().chain(&spec.containers).map(|one| &one.security_context);
    // An ephemeral container may be the only privileged one, and the runtime requires a privileged sandbox for it.
    let mut contexts = of_pod.chain(ephemeral::all(spec).iter().map(|one| &one.security_context));
    let privileged = contexts.any(|one| one.as_ref().is_some_and(|one| one.privileged == Some(true)));
    // The pause process always gets the default profile, because the pod's own may forbid calls that it needs.
    let seccomp = cri::SecurityProfile {
        profile_type: cri::security_profile::ProfileType::RuntimeDefault.into(),
        localhost_ref: String::new(),
    };
    let security = cri::LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod, node)),
        selinux_options: selinux(context.se_linux_options.as_ref()),
        run_as_user: context.run_as_user.map(|value| cri::Int64Value { value }),
        run_as_group: context.run_as_user.and(context.run_as_group).map(|value| cri::Int64Value { value }),
        supplemental_groups: groups(spec, volumes),
        supplemental_groups_policy: groups_policy(spec),
        privileged,
        seccomp: Some(seccomp),
        ..Default::default()
    };
    let sysctls = context.sysctls.unwrap_or_default().into_iter();
    let sysctls = sysctls.map(|one| (sysctl_name(&one.name), one.value));
    cri::LinuxPodSandboxConfig {
        cgroup_parent: node.cgroups.pod(resources::qos(spec), uid(pod)),
        security_context: Some(security),
        sysctls: sysctls.collect(),
        overhead: spec.overhead.as_ref().map(|list| {
            let cpu = resources::amount(Some(list), "cpu");
            size((cpu, cpu), resources::amount(Some(list), "memory"))
        }),
        resources: Some(size(resources::of_sandbox(spec, "cpu"), resources::of_sandbox(spec, "memory").1)),
    }
}

/// Amounts in thousandths in CRI form. Runtimes with virtual machines size those by them.
fn size((cpu_request, cpu_limit): (i64, i64), memory_limit: i64) -> cri::LinuxContainerResources {
    cri::LinuxContainerResources {
        cpu_period: resources::CPU_PERIOD,
        cpu_quota: resources::cpu_quota(cpu_limit),
        cpu_shares: resources::cpu_shares(cpu_request),
        memory_limit_in_bytes: memory_limit / 1000,
        ..Default::default()
    }
}

/// fsGroup, the supplemental groups and the groups of PersistentVolumes, for every process of the pod.
#[must_use]
pub fn groups(spec: &PodSpec, volumes: &[Mounted]) -> Vec<i64> {
    let context = spec.security_context.clone().unwrap_or_default();
    let mut all: Vec<i64> =
        context.fs_group.into_iter().chain(context.supplemental_groups.unwrap_or_default()).collect();
    for group in volumes.iter().filter_map(|volume| volume.group) {
        if !all.contains(&group) {
            all.push(group);
        }
    }
    all
}

/// `supplementalGroupsPolicy` in CRI form: whether the image's group memberships are merged in.
#[must_use]
pub fn groups_policy(spec: &PodSpec) -> i32 {
    let policy = spec.security_context.as_ref().and_then(|one| one.supplemental_groups_policy.as_deref());
    match policy {
        Some("Strict") => cri::SupplementalGroupsPolicy::Strict.into(),
        _ => cri::SupplementalGroupsPolicy::Merge.into(),
    }
}

/// SELinux options in CRI form.
#[must_use]
pub fn selinux(options: Option<&SELinuxOptions>) -> Option<cri::SeLinuxOption> {
    let options = options?.clone();
    Some(cri::SeLinuxOption {
        user: options.user.unwrap_or_default(),
        role: options.role.unwrap_or_default(),
        r#type: options.type_.unwrap_or_default(),
        level: options.level.unwrap_or_default(),
    })
}

/// The namespaces that a pod shares with the node or among its containers.
#[must_use]
pub fn namespaces(pod: &Pod, node: &Config) -> cri::NamespaceOption {
    let spec = spec(pod);
    let node_or = |shared: Option<bool>, other: cri::NamespaceMode| {
        i32::from(if shared == Some(true) { cri::NamespaceMode::Node } else { other })
    };
    let pid = if spec.share_process_namespace == Some(true) {
        cri::NamespaceMode::Pod
    } else {
        cri::NamespaceMode::Container
    };
    cri::NamespaceOption {
        network: node_or(spec.host_network, cri::NamespaceMode::Pod),
        pid: node_or(spec.host_pid, pid),
        ipc: node_or(spec.host_ipc, cri::NamespaceMode::Pod),
        target_id: String::new(),
        userns_options: match spec.host_users {
            Some(false) => userns::of(&node.pods(), uid(pod)),
            _ => Some(cri::UserNamespace { mode: cri::NamespaceMode::Node.into(), ..Default::default() }),
        },
    }
}

/// A seccomp profile in CRI form.
#[must_use]
pub fn seccomp(profile: Option<&SeccompProfile>, node: &Config) -> cri::SecurityProfile {
    use cri::security_profile::ProfileType;
    let (kind, file) = match profile.map(|profile| (profile.type_.as_str(), &profile.localhost_profile)) {
        Some(("RuntimeDefault", _)) => (ProfileType::RuntimeDefault, None),
        Some(("Localhost", file)) => (ProfileType::Localhost, file.clone()),
        None if node.seccomp_default => (ProfileType::RuntimeDefault, None),
        _ => (ProfileType::Unconfined, None),
    };
    let path = file.map(|file| node.root.join("seccomp").join(file).to_string_lossy().into_owned());
    cri::SecurityProfile { profile_type: kind.into(), localhost_ref: path.unwrap_or_default() }
}

fn ports(spec: &PodSpec) -> Vec<cri::PortMapping> {
    let sidecars = init_containers(spec).iter().filter(|one| resources::is_sidecar(one));
    let of_sidecars =
        sidecars.flat_map(|one| one.ports.iter().flatten()).filter(|port| port.host_port > Some(0));
    let of_regular = spec.containers.iter().flat_map(|one| one.ports.iter().flatten());
    of_regular
        .chain(of_sidecars)
        .map(|port| cri::PortMapping {
            protocol: match port.protocol.as_deref() {
                Some("UDP") => cri::Protocol::Udp,
                Some("SCTP") => cri::Protocol::Sctp,
                _ => cri::Protocol::Tcp,
            }
            .into(),
            container_port: port.container_port,
            host_port: port.host_port.unwrap_or(0),
            host_ip: port.host_ip.clone().unwrap_or_default(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        flags: crate::Flags,
    }

    fn config_of(spec: serde_json::Value) -> cri::PodSandboxConfig {
        let arguments = ["kubelet", "--kubeconfig=/nonexistent", "--hostname-override=n"];
        let node = Config::new(<Command as clap::Parser>::parse_from(arguments).flags).unwrap();
        let pod = json!({"metadata": {"name": "a", "namespace": "n", "uid": "u"}, "spec": spec});
        config(&serde_json::from_value(pod).unwrap(), &node, &[], 0)
    }

    #[test]
    fn the_sandbox_does_not_use_the_pods_localhost_seccomp_profile() {
        let profile = json!({"type": "Localhost", "localhostProfile": "narrow.json"});
        let made = config_of(json!({"containers": [], "securityContext": {"seccompProfile": profile}}));
        let seccomp = made.linux.unwrap().security_context.unwrap().seccomp.unwrap();
        assert_eq!(seccomp.profile_type(), cri::security_profile::ProfileType::RuntimeDefault);
    }

    #[test]
    fn the_runtime_learns_the_size_the_ports_and_the_source() {
        let limited = json!({"requests": {"cpu": "20m"}, "limits": {"cpu": "500m", "memory": "50Mi"}});
        let ports = json!([{"containerPort": 80, "hostPort": 8080}, {"containerPort": 81}]);
        let made = config_of(json!({"overhead": {"cpu": "10m", "memory": "10Mi"},
            "containers": [{"name": "a", "resources": limited, "ports": ports}, {"name": "unlimited"}]}));
        let numbers =
            |one: cri::LinuxContainerResources| (one.cpu_shares, one.cpu_quota, one.memory_limit_in_bytes);
        let linux = made.linux.unwrap();
        assert_eq!(linux.resources.map(numbers), Some((20, 50_000, 50 << 20)));
        assert_eq!(linux.overhead.map(numbers), Some((10, 1000, 10 << 20)));
        let users = linux.security_context.unwrap().namespace_options.unwrap().userns_options.unwrap();
        assert_eq!(users.mode(), cri::NamespaceMode::Node);
        let ports: Vec<_> =
            made.port_mappings.iter().map(|one| (one.container_port, one.host_port)).collect();
        assert_eq!(ports, [(80, 8080), (81, 0)]);
        assert_eq!(made.annotations["kubernetes.io/config.source"], "api");
    }
}
