//! Measures the available resources of the node and the usage of its pods.

use std::{os::unix::fs::MetadataExt, path::Path, sync::Arc};

use crate::{
    config::thresholds::Signal,
    context::Context,
    logs::log_dir,
    node::{machine, usage},
    pod::driver::Snapshot,
    podspec::{
        resources::{qos, units},
        spec, uid,
    },
    runtime::{
        cri,
        samples::{Sample, number},
    },
    volume,
};

use super::{
    observation::{Observation, Observations},
    rank::{Candidate, ContainerUsage, Disks, PodUsage, Space},
};

impl From<(u64, u64)> for Space {
    fn from((bytes, inodes): (u64, u64)) -> Self {
        Self { bytes, inodes }
    }
}

fn working_set(one: &cri::ContainerStats) -> u64 {
    number(one.memory.as_ref().and_then(|memory| memory.working_set_bytes.as_ref())).unwrap_or(0)
}

/// The working set of all pods: that of their cgroup, or else the sum over the running containers.
async fn pods_working_set(context: &Context, pods: &[Snapshot]) -> Option<u64> {
    if let Some(used) = context.cgroups.working_set(&context.config.cgroups.all()) {
        return Some(used);
    }
    let sample = context.samples.last(context.runtime.as_ref()).await.ok()?;
    let alive = pods.iter().flat_map(|pod| pod.view.alive());
    Some(alive.filter_map(|one| sample.containers.get(&one.id)).map(working_set).sum())
}

/// Measures the available and total amount for every eviction signal, and reports whether nodefs and imagefs
/// are the same filesystem.
pub(super) async fn observe(context: &Context, pods: &[Snapshot]) -> (Observations, Disks) {
    let root = &context.config.root;
    let images = context.runtime.image_fs().await.unwrap_or_default();
    let images = images.into_iter().find_map(|one| one.fs_id).map(|place| place.mountpoint);
    let images = images.as_deref().map_or(root.as_path(), Path::new);
    let device = |path: &Path| std::fs::metadata(path).ok().map(|found| found.dev());
    let disks = if device(images) == device(root) { Disks::One } else { Disks::Two };
    let memory = usage::memory().map(|memory| (memory.total.saturating_sub(memory.working), memory.total));
    let all = machine::enforceable(&context.config, &context.capacity);
    let all = u64::try_from(units(Some(&all), "memory")).unwrap_or(0);
    let of_pods = pods_working_set(context, pods).await.map(|used| (all.saturating_sub(used), all));
    let processes = usage::processes().map(|(max, present)| (max.saturating_sub(present), max));
    let found = [
        (Signal::Memory, memory),
        (Signal::PodsMemory, of_pods),
        (Signal::Nodefs, machine::disk(root)),
        (Signal::NodefsInodes, machine::inodes(root)),
        (Signal::Imagefs, machine::disk(images)),
        (Signal::ImagefsInodes, machine::inodes(images)),
        (Signal::Pids, processes),
    ];
    let found = found.into_iter().filter_map(|(signal, level)| level.map(|level| (signal, level)));
    (found.map(|(signal, (free, total))| (signal, Observation { free, total })).collect(), disks)
}

/// Usage of these pods. Slow: it walks their files.
pub(crate) async fn measure_pods(context: &Arc<Context>, pods: Vec<Snapshot>) -> Vec<Candidate> {
    let sample = context.samples.last(context.runtime.as_ref()).await.ok();
    let mut candidates = Vec::new();
    // One blocking task per pod, so that a stopping kubelet waits for at most one pod's measurement.
    for pod in pods {
        let (context, sample) = (context.clone(), sample.clone());
        let measure = move || Candidate {
            pod: pod.pod.clone(),
            used: sample.map(|sample| measure_pod(&context, &pod, &sample)),
        };
        candidates.extend(tokio::task::spawn_blocking(measure).await.ok());
    }
    candidates
}

fn measure_pod(context: &Context, snapshot: &Snapshot, sample: &Sample) -> PodUsage {
    let pod = &snapshot.pod;
    let mut used = PodUsage::default();
    // The files of exited containers belong to the garbage collection. Only their logs stay with the next instance.
    for instance in snapshot.view.alive() {
        let stats = sample.containers.get(&instance.id);
        let layer = stats.and_then(|one| one.writable_layer.as_ref());
        let layer = layer.map(|layer| Space {
            bytes: number(layer.used_bytes.as_ref()).unwrap_or(0),
            inodes: number(layer.inodes_used.as_ref()).unwrap_or(0),
        });
        let container = used.containers.entry(instance.name.clone()).or_insert_with(|| ContainerUsage {
            logs: volume::size(&log_dir(&context.config, pod).join(&instance.name))
                .unwrap_or_default()
                .into(),
            ..ContainerUsage::default()
        });
        container.memory += stats.map_or(0, working_set);
        container.layer = container.layer + layer.unwrap_or_default();
    }
    used.volumes =
        volume::empty_dir_usage(context, pod).into_iter().map(|(name, space)| (name, space.into())).collect();
    let group = context.config.cgroups.pod(qos(&spec(pod)), uid(pod));
    let of_containers = || used.containers.values().map(|one| one.memory).sum();
    used.memory = context.cgroups.working_set(&group).unwrap_or_else(of_containers);
    used.processes = context.cgroups.processes(&group).unwrap_or(0);
    used
}
