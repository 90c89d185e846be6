//! Builds the CRI configuration of a container: command, environment, mounts, resources and security context.
//!
//! Its labels and annotations let a restarted kubelet adopt the container.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, SecurityContext};

use super::{
    env::{self, Variables},
    isolation, mounts, sandbox,
};
use crate::{
    context::Context,
    pod::machine::{Failure, sidecar_index},
    podspec::{
        container_hash, full_name,
        resources::{self, CPU_PERIOD},
        spec, uid,
    },
    runtime::{cri, label},
    volume::Mounted,
};

/// The inputs of a container's configuration besides its spec.
pub struct ConfigInputs<'a> {
    /// The restart count of the new instance.
    pub restarts: u32,
    /// The image status from the runtime.
    pub image: &'a cri::Image,
    /// The resolved environment.
    pub variables: &'a Variables,
    /// The pod's volumes.
    pub volumes: &'a [Mounted],
    /// The images of its image volumes, by volume name.
    pub volume_images: &'a BTreeMap<String, cri::ImageSpec>,
    /// The pod's /etc/hosts on the node.
    pub hosts_file: PathBuf,
    /// The host file for the termination message.
    pub message_file: PathBuf,
    /// Whether the runtime supports recursive read-only mounts.
    pub recursive_read_only: bool,
    /// The ID of the container whose PID namespace an ephemeral container joins.
    pub target: Option<String>,
}

/// The CRI configuration of a container.
///
/// # Errors
/// `CreateContainerConfigError` if the spec cannot be satisfied on this node.
pub async fn config(
    context: &Context,
    pod: &Pod,
    container: &Container,
    parts: &ConfigInputs<'_>,
) -> Result<cri::ContainerConfig, Failure> {
    let security = security(context, pod, container, parts)?;
    let mounts = mounts::all(context, pod, container, parts).await?;
    let expand = |text: &String| env::expand(text, parts.variables);
    let spec = spec(pod);
    let envs =
        parts.variables.iter().map(|(key, value)| cri::KeyValue { key: key.clone(), value: value.clone() });
    let mut labels = HashMap::new();
    for key in [label::POD_NAME, label::POD_NAMESPACE, label::POD_UID] {
        labels.insert(key.to_owned(), sandbox::labels(pod).remove(key).unwrap_or_default());
    }
    labels.insert(label::CONTAINER_NAME.into(), container.name.clone());
    let metadata = cri::ContainerMetadata { name: container.name.clone(), attempt: parts.restarts };
    let image = cri::ImageSpec {
        image: parts.image.id.clone(),
        user_specified_image: container.image.clone().unwrap_or_default(),
        ..Default::default()
    };
    let linux = cri::LinuxContainerConfig {
        resources: Some(linux_resources(context, pod, container)),
        security_context: Some(security),
    };
    Ok(cri::ContainerConfig {
        metadata: Some(metadata),
        image: Some(image),
        command: container.command.iter().flatten().map(expand).collect(),
        args: container.args.iter().flatten().map(expand).collect(),
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: envs.collect(),
        mounts,
        devices: mounts::devices(context, pod, container, parts.volumes).await?,
        labels,
        annotations: annotations(&spec, container, parts),
        log_path: format!("{}/{}.log", container.name, parts.restarts),
        stdin: container.stdin.unwrap_or(false),
        stdin_once: container.stdin_once.unwrap_or(false),
        tty: container.tty.unwrap_or(false),
        linux: Some(linux),
        cdi_devices: Vec::new(),
    })
}

fn annotations(spec: &PodSpec, container: &Container, parts: &ConfigInputs<'_>) -> HashMap<String, String> {
    let path = container.termination_message_path.as_deref().unwrap_or("/dev/termination-log");
    let policy = container.termination_message_policy.as_deref().unwrap_or("File");
    let grace = spec.termination_grace_period_seconds.unwrap_or(30);
    let ports = container.ports.as_ref().filter(|ports| !ports.is_empty());
    let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref());
    let images: Vec<&str> = parts.volume_images.values().map(|one| one.image.as_str()).collect();
    [
        (label::CONTAINER_HASH, container_hash(container)),
        (label::RESTART_COUNT, parts.restarts.to_string()),
        (label::TERMINATION_PATH, path.to_owned()),
        (label::TERMINATION_POLICY, policy.to_owned()),
        (label::POD_GRACE, grace.to_string()),
    ]
    .into_iter()
    .chain(ports.map(|ports| (label::PORTS, serde_json::json!(ports).to_string())))
    .chain(hook.map(|hook| (label::PRE_STOP, serde_json::json!(hook).to_string())))
    .chain(sidecar_index(spec, &container.name).map(|index| (label::SIDECAR_INDEX, index.to_string())))
    .chain((!images.is_empty()).then(|| (label::VOLUME_IMAGES, images.join(","))))
    .map(|(key, value)| (key.to_owned(), value))
    .collect()
}

/// A container's resources in CRI form.
pub(crate) fn linux_resources(
    context: &Context,
    pod: &Pod,
    container: &Container,
) -> cri::LinuxContainerResources {
    let spec = spec(pod);
    let (request, limit) = resources::container_cpu(&spec, container);
    let memory = resources::container_memory_limit(&spec, container);
    let limits_swap = context.cgroups.limits_swap(&pod_cgroup(context, pod));
    let huge = crate::os::huge_pages::pools().into_iter().map(|(size, _)| cri::HugepageLimit {
        page_size: size.in_cgroups(),
        limit: resources::container_limit(&spec, container, &size.resource()).unsigned_abs(),
    });
    cri::LinuxContainerResources {
        // The pod's cgroup has the limits of zero, unless the pod was started without limits for pages.
        hugepage_limits: huge.filter(|one| one.limit > 0).collect(),
        cpu_period: CPU_PERIOD,
        cpu_quota: if context.config.cpu_quota { resources::cpu_quota(limit) } else { 0 },
        cpu_shares: resources::cpu_shares(request),
        memory_limit_in_bytes: memory,
        // The limit of memory plus swap, so a container with a limit does not swap.
        memory_swap_limit_in_bytes: if limits_swap { memory } else { 0 },
        oom_score_adj: resources::oom_score(pod, container, context.memory()),
        unified: unified(context.cgroups.is_unified(), context.config.single_process_oom_kill, limits_swap),
        ..Default::default()
    }
}

/// Cgroup v2 settings that have no CRI field. Without `memory.oom.group`, the OOM killer kills one process and leaves
/// the rest of the container running. Without `memory.swap.max`, a container that has no memory limit swaps.
fn unified(is_unified: bool, single_process_oom_kill: bool, limits_swap: bool) -> HashMap<String, String> {
    let settings =
        [("memory.oom.group", "1", !single_process_oom_kill), ("memory.swap.max", "0", limits_swap)];
    let wanted = settings.into_iter().filter(|(_, _, applies)| is_unified && *applies);
    wanted.map(|(file, value, _)| (file.to_owned(), value.to_owned())).collect()
}

fn security(
    context: &Context,
    pod: &Pod,
    container: &Container,
    parts: &ConfigInputs<'_>,
) -> Result<cri::LinuxContainerSecurityContext, Failure> {
    let (spec, image) = (spec(pod), parts.image);
    let own = container.security_context.clone().unwrap_or_default();
    let of_pod = spec.security_context.clone().unwrap_or_default();
    let user = own.run_as_user.or(of_pod.run_as_user);
    if own.run_as_non_root.or(of_pod.run_as_non_root) == Some(true) {
        check_not_root(pod, container, user, image)?;
    }
    let privileged = own.privileged == Some(true);
    let user_id = user.or(image_user(image));
    let username = if user_id.is_none() { image.username.clone() } else { String::new() };
    let group = own.run_as_group.or(of_pod.run_as_group);
    let profile = own.seccomp_profile.as_ref().or(of_pod.seccomp_profile.as_ref());
    let (apparmor, apparmor_profile) = isolation::app_armor_for_runtime(isolation::app_armor(pod, container));
    // Runtimes ignore these paths for a privileged container.
    let hidden = own.proc_mount.as_deref() != Some("Unmasked");
    let (masked_paths, readonly_paths) = if hidden {
        (default_masked_paths(Path::new(CPU_SYSFS_DIR)), Vec::from(READ_ONLY_PATHS.map(String::from)))
    } else {
        (Vec::new(), Vec::new())
    };
    Ok(cri::LinuxContainerSecurityContext {
        capabilities: Some(capabilities(&own)),
        privileged,
        namespace_options: Some(namespaces(context, pod, parts.target.as_deref())),
        selinux_options: sandbox::selinux(own.se_linux_options.as_ref().or(of_pod.se_linux_options.as_ref())),
        run_as_user: user_id.map(|value| cri::Int64Value { value }),
        run_as_group: group.map(|value| cri::Int64Value { value }),
        run_as_username: username,
        readonly_rootfs: own.read_only_root_filesystem.unwrap_or(false),
        supplemental_groups: sandbox::groups(&spec, parts.volumes),
        supplemental_groups_policy: sandbox::groups_policy(&spec),
        no_new_privs: own.allow_privilege_escalation == Some(false),
        masked_paths,
        readonly_paths,
        seccomp: Some(sandbox::seccomp(profile, &context.config)),
        apparmor,
        #[expect(deprecated, reason = "containerd before 1.6 and CRI-O before 1.24 read only this field")]
        apparmor_profile,
        ..Default::default()
    })
}

/// The pod's namespaces; with a target that has its own PID namespace, that namespace is joined.
fn namespaces(context: &Context, pod: &Pod, target: Option<&str>) -> cri::NamespaceOption {
    let of_pod = sandbox::namespaces(pod, &context.config);
    match target {
        Some(target) if of_pod.pid() == cri::NamespaceMode::Container => cri::NamespaceOption {
            pid: cri::NamespaceMode::Target.into(),
            target_id: target.to_owned(),
            ..of_pod
        },
        _ => of_pod,
    }
}

/// Paths that are masked because they leak information about other containers and the machine.
const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
/// Paths that are mounted read-only.
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
/// The kernel's directory with `cpu0`, `cpu1` and so on.
const CPU_SYSFS_DIR: &str = "/sys/devices/system/cpu";

/// [`MASKED_PATHS`], and the throttling counters of the CPUs that have them: they reveal the load of other containers.
fn default_masked_paths(cpus: &Path) -> Vec<String> {
    let entries = fs::read_dir(cpus).into_iter().flatten().flatten();
    let counters = entries.map(|cpu| cpu.path().join("thermal_throttle")).filter(|path| path.exists());
    MASKED_PATHS
        .into_iter()
        .map(String::from)
        .chain(counters.map(|path| path.display().to_string()))
        .collect()
}

fn capabilities(own: &SecurityContext) -> cri::Capability {
    let capabilities = own.capabilities.clone().unwrap_or_default();
    cri::Capability {
        add_capabilities: capabilities.add.unwrap_or_default(),
        drop_capabilities: capabilities.drop.unwrap_or_default(),
        add_ambient_capabilities: Vec::new(),
    }
}

fn check_not_root(
    pod: &Pod,
    container: &Container,
    user: Option<i64>,
    image: &cri::Image,
) -> Result<(), Failure> {
    let why = match (user, image_user(image)) {
        (Some(0), _) => "container's runAsUser breaks non-root policy".to_owned(),
        (None, Some(0)) => "container has runAsNonRoot and image will run as root".to_owned(),
        (None, None) => format!(
            "container has runAsNonRoot and image has non-numeric user ({}), cannot verify user is non-root",
            image.username
        ),
        _ => return Ok(()),
    };
    let message = format!("{why} (pod: \"{}\", container: {})", full_name(pod), container.name);
    Err(Failure::new("CreateContainerConfigError", message))
}

/// The image's user ID, which is 0 if it has no user; `None` if it has a user name.
fn image_user(image: &cri::Image) -> Option<i64> {
    image.uid.as_ref().map(|uid| uid.value).or(image.username.is_empty().then_some(0))
}

/// The path of the pod's cgroup.
#[must_use]
pub fn pod_cgroup(context: &Context, pod: &Pod) -> String {
    context.config.cgroups.pod(resources::qos(&spec(pod)), uid(pod))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_counters_are_masked_where_they_exist() {
        let cpus = tempfile::tempdir().unwrap();
        let counters = cpus.path().join("cpu0/thermal_throttle");
        fs::create_dir_all(&counters).unwrap();
        fs::create_dir(cpus.path().join("cpu1")).unwrap();
        assert_eq!(
            default_masked_paths(cpus.path()).split_off(MASKED_PATHS.len()),
            [counters.display().to_string()]
        );
    }

    #[test]
    fn a_container_gets_no_swap_where_the_kernel_can_limit_it() {
        let swap = |is_unified, limits| unified(is_unified, true, limits).get("memory.swap.max").cloned();
        assert_eq!(swap(true, true).as_deref(), Some("0"));
        assert_eq!((swap(true, false), swap(false, true)), (None, None));
    }

    #[test]
    fn a_container_is_killed_as_a_whole_where_the_kernel_can() {
        let group = |is_unified, single| unified(is_unified, single, true).get("memory.oom.group").cloned();
        assert_eq!(group(true, false).as_deref(), Some("1"));
        assert_eq!((group(true, true), group(false, false)), (None, None));
    }
}
