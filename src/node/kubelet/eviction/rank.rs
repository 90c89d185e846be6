//! Ranks pods for eviction and words the eviction messages, both as upstream does. Pure.
//!
//! Pods that use more than they request come first. Ties are broken by lower priority, and then by how far
//! the usage exceeds the request. Critical pods are never evicted.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use k8s_openapi::api::core::v1::{Container, Pod};
use meta::quantity::Quantity;

use crate::{
    config::thresholds::{Amount, Signal, Threshold},
    manager::admission::is_critical,
    podspec::{init_containers, resources::pod_request, spec},
};

use super::{limits::quantity, observation::Observation};

/// Bytes and inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Space {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
}

impl std::ops::Add for Space {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_add(other.bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }
}

impl std::iter::Sum for Space {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| sum + one)
    }
}

/// Usage of a container.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ContainerUsage {
    pub(super) memory: u64,
    /// The writable layer, and the volumes that the image declares.
    pub(super) layer: Space,
    pub(crate) logs: Space,
}

impl ContainerUsage {
    pub(super) fn space(&self) -> Space {
        self.layer + self.logs
    }
}

/// Usage of a pod.
#[derive(Clone, Debug, Default)]
pub(crate) struct PodUsage {
    /// Running containers, by name.
    pub(crate) containers: BTreeMap<String, ContainerUsage>,
    /// The remains of the container instances that have ended.
    pub(super) ended: Vec<ContainerUsage>,
    /// `/etc/hosts` and the termination messages.
    pub(super) files: Space,
    /// The runtime's files for all containers, such as `/etc/resolv.conf`.
    pub(super) sandbox: Space,
    /// The working set, which includes the files in memory that exited containers have left.
    pub(super) memory: u64,
    /// emptyDir volumes on disk, by name.
    pub(crate) volumes: BTreeMap<String, Space>,
    pub(super) processes: u64,
}

/// A pod with its usage, if that could be measured.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) pod: Arc<Pod>,
    pub(crate) used: Option<PodUsage>,
}

/// Whether nodefs and imagefs are the same filesystem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disks {
    /// One filesystem for everything.
    One,
    /// nodefs with volumes and logs, imagefs with images and writable layers.
    Two,
}

impl PodUsage {
    /// Disk usage of the pod, without its ended containers.
    pub(crate) fn space(&self) -> Space {
        let layers = self.containers.values().map(ContainerUsage::space);
        layers.chain(self.volumes.values().copied()).chain([self.files, self.sandbox]).sum()
    }

    /// The pod's usage of the resource that `signal` measures.
    fn of(&self, signal: Signal, disks: Disks) -> u64 {
        let containers = || self.containers.values().chain(&self.ended);
        let imagefs = self.sandbox + containers().map(|one| one.layer).sum();
        let nodefs =
            self.files + containers().map(|one| one.logs).chain(self.volumes.values().copied()).sum();
        let space = |image: bool| match (disks, image) {
            (Disks::One, _) => imagefs + nodefs,
            (Disks::Two, true) => imagefs,
            (Disks::Two, false) => nodefs,
        };
        match signal {
            Signal::Memory | Signal::PodsMemory => self.memory,
            Signal::Nodefs => space(false).bytes,
            Signal::NodefsInodes => space(false).inodes,
            Signal::Imagefs => space(true).bytes,
            Signal::ImagefsInodes => space(true).inodes,
            Signal::Pids => self.processes,
        }
    }
}

/// Pods that may be evicted, in the order of eviction.
pub(super) fn rank(mut pods: Vec<Candidate>, signal: Signal, disks: Disks) -> Vec<Candidate> {
    pods.retain(|one| !is_critical(&one.pod));
    pods.sort_by_cached_key(|one| {
        let spec = spec(&one.pod);
        let used = one.used.as_ref().map(|used| i128::from(used.of(signal, disks)));
        let asked = match signal {
            // There are no requests for process IDs.
            Signal::Pids => 0,
            _ => i128::from(pod_request(&spec, signal.resource())).div_euclid(1000),
        };
        let more = used.unwrap_or(0) - asked;
        let within = signal != Signal::Pids && more <= 0;
        (used.is_some(), within, spec.priority.unwrap_or(0), Reverse(more))
    });
    pods
}

fn bytes(value: u64) -> Quantity {
    Quantity::from_bytes(i64::try_from(value).unwrap_or(i64::MAX))
}

fn count(value: u64) -> Quantity {
    Quantity::new(i64::try_from(value).unwrap_or(i64::MAX))
}

/// The containers that use more of a resource than they request, each with its usage and its request.
fn offenders(one: &Candidate, resource: &str) -> Vec<(String, Quantity, Quantity)> {
    let spec = spec(&one.pod);
    let offender = |container: &Container| {
        let used = one.used.as_ref()?.containers.get(&container.name)?;
        let used = bytes(match resource {
            "memory" => used.memory,
            "ephemeral-storage" => used.space().bytes,
            _ => return None,
        });
        let requests = container.resources.as_ref().and_then(|one| one.requests.as_ref());
        let requested = quantity(requests, resource).unwrap_or_default();
        (used > requested).then(|| (container.name.clone(), used, requested))
    };
    spec.containers.iter().chain(init_containers(&spec)).filter_map(offender).collect()
}

/// The message of an eviction, and the annotations of its Event.
pub(super) fn explain(
    one: &Candidate,
    threshold: &Threshold,
    level: Option<Observation>,
) -> (String, BTreeMap<String, String>) {
    let resource = threshold.signal.resource();
    let mut text = format!("The node was low on resource: {resource}. ");
    if let Some(level) = level {
        let least = match threshold.min_available {
            Amount::Units(quantity) => quantity,
            share => count(share.of(level.total)),
        };
        let available =
            if matches!(resource, "inodes" | "pids") { count(level.free) } else { bytes(level.free) };
        text.push_str(&format!("Threshold quantity: {least}, available: {available}. "));
    }
    let (mut names, mut usages) = (Vec::new(), Vec::new());
    for (name, used, requested) in offenders(one, resource) {
        text.push_str(&format!(
            "Container {name} was using {used}, request is {requested}, has larger consumption of {resource}. "
        ));
        names.push(name);
        usages.push(used.to_string());
    }
    let annotations = [
        ("offending_containers", names.join(",")),
        ("offending_containers_usage", usages.join(",")),
        ("starved_resource", resource.to_owned()),
    ];
    (text, annotations.map(|(key, value)| (key.to_owned(), value)).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const MIB: u64 = 1 << 20;

    fn pod(name: &str, priority: i32, resources: Value, volumes: Value) -> Arc<Pod> {
        let value = json!({
            "metadata": {"name": name, "resourceVersion": "1"},
            "spec": {"priority": priority, "containers": [{"name": "c", "resources": resources}], "volumes": volumes},
        });
        Arc::new(serde_json::from_value(value).unwrap())
    }

    fn used(memory: u64, layer: u64, volume: u64, processes: u64) -> PodUsage {
        let space = |mib: u64| Space { bytes: mib * MIB, inodes: mib };
        let container = ContainerUsage { memory: memory * MIB, layer: space(layer), logs: space(0) };
        PodUsage {
            containers: [("c".to_owned(), container)].into(),
            volumes: [("v".to_owned(), space(volume))].into(),
            memory: container.memory,
            processes,
            ..PodUsage::default()
        }
    }

    #[test]
    fn candidates_are_ranked() {
        let one = |name: &str, priority, memory: &str, used: Option<PodUsage>| Candidate {
            pod: pod(
                name,
                priority,
                json!({"requests": {"memory": memory, "ephemeral-storage": "10Mi"}}),
                json!([]),
            ),
            used,
        };
        let mut own = one("static", 0, "0", Some(used(900, 900, 900, 900)));
        Arc::make_mut(&mut own.pod).metadata.resource_version = None;
        let pods = vec![
            own,
            one("critical", 2_000_000_000, "0", Some(used(900, 900, 900, 900))),
            one("modest", 0, "200Mi", Some(used(100, 5, 0, 5))),
            one("greedy", 0, "50Mi", Some(used(100, 90, 0, 4))),
            one("greediest", 0, "50Mi", Some(used(200, 0, 60, 3))),
            one("important", 100, "50Mi", Some(used(500, 0, 20, 2))),
            one("unknown", 1000, "1Gi", None),
        ];
        for (signal, disks, expect) in [
            (Signal::Memory, Disks::One, ["unknown", "greediest", "greedy", "important", "modest"]),
            (Signal::Nodefs, Disks::One, ["unknown", "greedy", "greediest", "important", "modest"]),
            (Signal::Nodefs, Disks::Two, ["unknown", "greediest", "important", "modest", "greedy"]),
            (Signal::Imagefs, Disks::Two, ["unknown", "greedy", "modest", "greediest", "important"]),
            (Signal::Pids, Disks::One, ["unknown", "modest", "greedy", "greediest", "important"]),
        ] {
            let order = rank(pods.clone(), signal, disks);
            let names: Vec<_> = order.iter().map(|one| one.pod.metadata.name.as_deref().unwrap()).collect();
            assert_eq!(names, expect, "{signal:?} {disks:?}");
        }
    }

    #[test]
    fn every_file_counts_for_the_rank_on_its_disk() {
        let [files, sandbox, layer, logs] = [1, 2, 4, 8].map(|bytes| Space { bytes, inodes: 1 });
        let ended = vec![ContainerUsage { memory: 0, layer, logs }];
        let used = PodUsage { files, sandbox, ended, ..PodUsage::default() };
        assert_eq!(used.of(Signal::Nodefs, Disks::One), 15);
        assert_eq!([Signal::Nodefs, Signal::Imagefs].map(|signal| used.of(signal, Disks::Two)), [9, 6]);
    }

    #[test]
    fn eviction_messages_match_upstream() {
        let one = Candidate {
            pod: pod("a", 0, json!({"requests": {"memory": "1k"}}), json!([])),
            used: Some(used(100, 0, 0, 0)),
        };
        for (min_available, least) in [
            (Amount::Units("100Mi".parse().unwrap()), "100Mi"),
            (Amount::Units("500M".parse().unwrap()), "500M"),
            (Amount::Percent(50.0), "536870912"),
        ] {
            let threshold = Threshold { signal: Signal::Memory, min_available, grace: None, reclaim: None };
            let (message, annotations) =
                explain(&one, &threshold, Some(Observation { free: 50 * MIB + 1024, total: 1 << 30 }));
            let expect = format!(
                "The node was low on resource: memory. Threshold quantity: {least}, available: 51201Ki. \
                 Container c was using 100Mi, request is 1k, has larger consumption of memory. "
            );
            assert_eq!(message, expect);
            let expect = json!({"offending_containers": "c", "offending_containers_usage": "100Mi", "starved_resource": "memory"});
            assert_eq!(json!(annotations), expect);
        }
    }
}
