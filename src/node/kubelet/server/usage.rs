//! Joins the runtime's container statistics with the pods of this node.
//!
//! Only running containers with statistics are listed. An exited instance would be counted next to its successor, and
//! metrics-server drops a pod in which any container reports zero usage.

use std::{collections::HashMap, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use procfs::net::DeviceStatus;

use crate::{
    context::Context,
    manager::Manager,
    os::cgroup::{names::Names, stats::CgroupStats},
    pod::{driver::Snapshot, view::Instance},
    podspec::{find_any, namespace, resources, spec, uid},
    runtime::{
        cri,
        samples::{SAMPLE_INTERVAL, Sample, number, rate},
    },
};

/// A running container.
pub(super) struct ContainerUsage {
    pub(super) instance: Instance,
    pub(super) stats: cri::ContainerStats,
    /// The image reference from the pod spec.
    pub(super) image: String,
    /// Its cgroup path.
    pub(super) group: String,
    pub(super) kernel: CgroupStats,
    /// Its memory limit in bytes and CPU limit in millicores; 0 for none.
    pub(super) limits: [i64; 2],
}

/// A pod with its running containers.
pub(super) struct PodUsage {
    pub(super) pod: Arc<Pod>,
    pub(super) containers: Vec<ContainerUsage>,
    /// Its cgroup path.
    pub(super) group: String,
    /// Its network interfaces; empty on the host network.
    pub(super) network: Vec<DeviceStatus>,
}

impl ContainerUsage {
    /// CPU time in nanoseconds.
    pub(super) fn cpu(&self) -> u64 {
        let cpu = self.stats.cpu.as_ref();
        number(cpu.and_then(|cpu| cpu.usage_core_nano_seconds.as_ref())).unwrap_or(0)
    }

    /// The working set in bytes.
    pub(super) fn memory(&self) -> u64 {
        let memory = self.stats.memory.as_ref();
        number(memory.and_then(|memory| memory.working_set_bytes.as_ref())).unwrap_or(0)
    }
}

impl PodUsage {
    pub(super) fn cpu(&self) -> u64 {
        self.containers.iter().map(ContainerUsage::cpu).sum()
    }

    /// CPU usage in nanocores, once it is known for all containers.
    pub(super) fn rate(&self) -> Option<u64> {
        let rates =
            self.containers.iter().map(|one| number(one.stats.cpu.as_ref()?.usage_nano_cores.as_ref()));
        rates.sum::<Option<u64>>().filter(|_| !self.containers.is_empty())
    }

    pub(super) fn memory(&self) -> u64 {
        self.containers.iter().map(ContainerUsage::memory).sum()
    }
}

/// All pods that have not terminated, sorted by namespace and name.
pub(super) fn pods(context: &Context, manager: &Manager, sample: &Sample) -> Vec<PodUsage> {
    join(manager.snapshots(), &sample.containers, &context.config.cgroups)
}

/// As [`pods`], with cgroup and network statistics from the kernel.
pub(super) fn pods_in_detail(context: &Context, manager: &Manager, sample: &Sample) -> Vec<PodUsage> {
    let mut pods = pods(context, manager, sample);
    for pod in &mut pods {
        let cgroups = &context.cgroups;
        for container in &mut pod.containers {
            container.kernel = cgroups.stats(&container.group);
        }
        if spec(&pod.pod).host_network != Some(true) {
            let process = pod.containers.iter().find_map(|container| cgroups.process(&container.group));
            pod.network = process.and_then(interfaces).unwrap_or_default();
        }
    }
    pods
}

/// The interfaces that a process sees, without loopback.
fn interfaces(process: i32) -> Option<Vec<DeviceStatus>> {
    let devices = procfs::process::Process::new(process).ok()?.dev_status().ok()?;
    let mut devices: Vec<DeviceStatus> = devices.into_values().filter(|device| device.name != "lo").collect();
    devices.sort_by(|a, b| a.name.cmp(&b.name));
    Some(devices)
}

/// The statistics of a container, if it has any. A container that started after the previous sample gets its average
/// CPU usage since its start, if it has run for at least half a period.
fn container_stats(stats: &cri::ContainerStats, started: Option<Timestamp>) -> Option<cri::ContainerStats> {
    let mut stats = stats.clone();
    stats.memory.as_ref()?.working_set_bytes.as_ref()?;
    let cpu = stats.cpu.as_mut()?;
    let spent = number(cpu.usage_core_nano_seconds.as_ref())?;
    let lived = started.map(|started| i128::from(cpu.timestamp) - started.as_nanosecond());
    let lived = lived.and_then(|lived| u64::try_from(lived).ok()).map(Duration::from_nanos);
    if let Some(lived) = lived.filter(|lived| {
        cpu.usage_nano_cores.is_none() && (SAMPLE_INTERVAL / 2..=SAMPLE_INTERVAL).contains(lived)
    }) {
        cpu.usage_nano_cores = rate(0, spent, lived).map(|value| cri::UInt64Value { value });
    }
    Some(stats)
}

fn limits(spec: &PodSpec, container: &Container) -> [i64; 2] {
    [resources::container_memory_limit(spec, container), resources::container_cpu(spec, container).1]
}

fn join(
    snapshots: Vec<Snapshot>,
    stats: &HashMap<String, cri::ContainerStats>,
    names: &Names,
) -> Vec<PodUsage> {
    let mut pods: Vec<PodUsage> = snapshots
        .into_iter()
        .filter(|snapshot| !snapshot.terminated)
        .map(|snapshot| {
            let spec = spec(&snapshot.pod);
            let group = names.pod(resources::qos(&spec), uid(&snapshot.pod));
            let containers = snapshot.view.alive().filter_map(|instance| {
                let container = find_any(&spec, &instance.name);
                Some(ContainerUsage {
                    stats: container_stats(stats.get(&instance.id)?, instance.started_at)?,
                    image: container.as_ref().and_then(|one| one.image.clone()).unwrap_or_default(),
                    limits: container.as_ref().map(|one| limits(&spec, one)).unwrap_or_default(),
                    group: names.container(&group, &instance.id),
                    instance: instance.clone(),
                    kernel: CgroupStats::default(),
                })
            });
            let mut containers: Vec<ContainerUsage> = containers.collect();
            containers.sort_by(|a, b| a.instance.name.cmp(&b.instance.name));
            PodUsage { containers, group, network: Vec::new(), pod: snapshot.pod.clone() }
        })
        .collect();
    pods.sort_by_key(|one| (namespace(&one.pod).to_owned(), one.pod.metadata.name.clone()));
    pods
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::{
        pod::view::{InstanceState, View},
        runtime::samples::tests::stats,
    };

    pub(crate) fn instance(id: &str, name: &str, run: InstanceState) -> Instance {
        Instance {
            id: id.into(),
            name: name.into(),
            sandbox: "s".into(),
            restarts: 0,
            state: run,
            created_at: None,
            started_at: "2026-01-01T00:00:00.5Z".parse().ok(),
            finished_at: None,
            exit_code: 0,
            reason: String::new(),
            message: String::new(),
            image: "sha256:1".into(),
            image_id: "sha256:1".into(),
            ..Instance::default()
        }
    }

    /// A pod with a completed init container and a restarted container.
    pub(crate) fn example() -> Vec<PodUsage> {
        let pod = serde_json::json!({"metadata": {"name": "web", "namespace": "shop", "uid": "u"}, "spec": {
            "initContainers": [{"name": "setup", "image": "box:1"}], "containers": [{"name": "web", "image": "web:2"}]}});
        let view = View {
            sandboxes: Vec::new(),
            containers: vec![
                instance("new", "web", InstanceState::Running),
                instance("old", "web", InstanceState::Exited),
                instance("init", "setup", InstanceState::Exited),
            ],
        };
        let pod: Arc<Pod> = Arc::new(serde_json::from_value(pod).unwrap());
        let snapshot = Snapshot {
            allocated: pod.clone(),
            pod,
            deferred_since: None,
            view,
            terminated: false,
            reported: false,
        };
        let figures = [
            ("old", Some((9, 9))),
            ("init", None),
            ("new", Some((1_500_000_000, 4096))),
            ("stranger", Some((7, 7))),
        ];
        let figures = figures.map(|(id, figures)| (id.to_owned(), stats(id, figures)));
        join(vec![snapshot], &HashMap::from(figures), &Names::default())
    }

    #[test]
    fn new_containers_report_average_cpu_usage_since_their_start() {
        let check = |started: &str, expect: Option<u64>| {
            let found = container_stats(&stats("a", Some((3_000_000_000, 1))), started.parse().ok()).unwrap();
            assert_eq!(number(found.cpu.unwrap().usage_nano_cores.as_ref()), expect, "{started}");
        };
        check("2025-12-31T23:59:54.123Z", Some(500_000_000));
        check("2025-12-31T23:59:56Z", None);
        check("2025-12-31T23:59:40Z", None);
        check("2026-01-01T00:00:05Z", None);
        check("", None);
        assert_eq!(container_stats(&stats("a", None), None), None);
    }

    #[test]
    fn only_running_containers_are_listed() {
        let pods = example();
        let ids: Vec<&str> = pods[0].containers.iter().map(|one| one.instance.id.as_str()).collect();
        assert_eq!((ids, pods[0].cpu(), pods[0].memory()), (vec!["new"], 1_500_000_000, 4096));
        assert_eq!(pods[0].containers[0].group, "/kubepods/besteffort/podu/new");
    }
}
