//! Measures the available resources of the node and the usage of its pods.

use std::{
    collections::{BTreeSet, HashMap},
    os::unix::fs::MetadataExt,
    path::Path,
    sync::Arc,
    time::Duration,
};

use volume_node::os::{free_bytes, free_inodes};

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
        Files, cri,
        samples::{Sample, number},
    },
    volume,
};

use super::{
    observation::{Observation, Observations},
    rank::{Candidate, ContainerUsage, Disks, PodUsage, Space},
    unlinked::{self, Place},
};

/// The longest wait for the runtime's lists of files. An eviction must not wait for a runtime that hangs.
const FILES_TIMEOUT: Duration = Duration::from_secs(10);

impl From<(u64, u64)> for Space {
    fn from((bytes, inodes): (u64, u64)) -> Self {
        Self { bytes, inodes }
    }
}

fn working_set(one: &cri::ContainerStats) -> u64 {
    number(one.memory.as_ref().and_then(|memory| memory.working_set_bytes.as_ref())).unwrap_or(0)
}

/// The memory that all pods need: that of their cgroup, or else the working sets of the running containers.
async fn pods_memory(context: &Context, pods: &[Snapshot]) -> Option<u64> {
    if let Some(used) = context.cgroups.needed_memory(&context.config.cgroups.all()) {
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
    let memory = usage::memory().map(|memory| (memory.total.saturating_sub(memory.needed), memory.total));
    let all = machine::enforceable(&context.config, &context.capacity);
    let all = u64::try_from(units(Some(&all), "memory")).unwrap_or(0);
    let of_pods = pods_memory(context, pods).await.map(|used| (all.saturating_sub(used), all));
    let processes = usage::processes().map(|(max, present)| (max.saturating_sub(present), max));
    let found = [
        (Signal::Memory, memory),
        (Signal::PodsMemory, of_pods),
        (Signal::Nodefs, free_bytes(root)),
        (Signal::NodefsInodes, free_inodes(root)),
        (Signal::Imagefs, free_bytes(images)),
        (Signal::ImagefsInodes, free_inodes(images)),
        (Signal::Pids, processes),
    ];
    let found = found.into_iter().filter_map(|(signal, level)| level.map(|level| (signal, level)));
    (found.map(|(signal, (free, total))| (signal, Observation { free, total })).collect(), disks)
}

/// Usage of these pods. Slow: it walks their files.
pub(crate) async fn measure_pods(context: &Arc<Context>, pods: Vec<Snapshot>) -> Vec<Candidate> {
    let sample = context.samples.last(context.runtime.as_ref()).await.ok();
    let files = Arc::new(runtime_files(context, &pods).await);
    let mut candidates = Vec::new();
    // One blocking task per pod, so that a stopping kubelet waits for at most one pod's measurement.
    for pod in pods {
        let (context, sample) = (context.clone(), sample.clone());
        let files = files.clone();
        let measure = move || Candidate {
            pod: pod.pod.clone(),
            used: sample.map(|sample| measure_pod(&context, &pod, &sample, &files)),
        };
        candidates.extend(tokio::task::spawn_blocking(measure).await.ok());
    }
    candidates
}

/// The runtime's files by container ID.
async fn runtime_files(context: &Context, pods: &[Snapshot]) -> HashMap<String, Files> {
    let mut all = HashMap::new();
    let query = async {
        for pod in pods {
            for one in &pod.view.containers {
                let files = context.runtime.container_files(&one.id, &one.sandbox).await;
                all.insert(one.id.clone(), files.unwrap_or_default());
            }
        }
    };
    if tokio::time::timeout(FILES_TIMEOUT, query).await.is_err() {
        tracing::warn!("the container runtime is slow, so some files of pods are not measured this time");
    }
    all
}

fn size(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Space {
    paths.into_iter().filter_map(|path| volume::size(path.as_ref())).map(Space::from).sum()
}

fn layer(stats: Option<&cri::ContainerStats>) -> Option<Space> {
    let layer = stats?.writable_layer.as_ref()?;
    Some(Space {
        bytes: number(layer.used_bytes.as_ref()).unwrap_or(0),
        inodes: number(layer.inodes_used.as_ref()).unwrap_or(0),
    })
}

/// The usage of a pod's running and ended containers.
fn measure_containers(
    logs: &Path,
    snapshot: &Snapshot,
    sample: &Sample,
    files: &HashMap<String, Files>,
) -> PodUsage {
    let mut used = PodUsage::default();
    let mut shared = BTreeSet::new();
    // The logs of all instances of a container are in one directory, and count for the newest.
    let mut names = BTreeSet::new();
    for instance in &snapshot.view.containers {
        let stats = sample.containers.get(&instance.id);
        let files = files.get(&instance.id);
        shared.extend(files.into_iter().flat_map(|files| &files.shared));
        let layer = layer(stats).unwrap_or_default() + size(files.into_iter().flat_map(|files| &files.own));
        let logs = size(names.insert(&instance.name).then(|| logs.join(&instance.name)));
        if snapshot.view.alive().any(|one| one.id == instance.id) {
            let container = used.containers.entry(instance.name.clone()).or_default();
            container.memory += stats.map(working_set).unwrap_or_default();
            container.layer = container.layer + layer;
            container.logs = container.logs + logs;
        } else {
            used.ended.push(ContainerUsage { memory: 0, layer, logs });
        }
    }
    PodUsage { sandbox: size(shared), ..used }
}

fn add_unlinked(context: &Context, snapshot: &Snapshot, group: &str, used: &mut PodUsage) {
    let mut seen = BTreeSet::new();
    for instance in snapshot.view.alive() {
        let pids = context.cgroups.pids(&context.config.cgroups.container(group, &instance.id));
        for (place, space) in unlinked::of(&instance.id, &pids, &mut seen) {
            let sum = match place {
                Place::Layer => used.containers.get_mut(&instance.name).map(|one| &mut one.layer),
                Place::EmptyDir(name) => used.volumes.get_mut(&name),
            };
            if let Some(sum) = sum {
                *sum = *sum + space;
            }
        }
    }
}

fn measure_pod(
    context: &Context,
    snapshot: &Snapshot,
    sample: &Sample,
    files: &HashMap<String, Files>,
) -> PodUsage {
    let pod = &snapshot.pod;
    let mut used = measure_containers(&log_dir(&context.config, pod), snapshot, sample, files);
    used.files = size(["etc-hosts", "containers"].map(|name| context.config.pod_dir(uid(pod)).join(name)));
    used.volumes =
        volume::empty_dir_usage(context, pod).into_iter().map(|(name, space)| (name, space.into())).collect();
    let group = context.config.cgroups.pod(qos(&spec(pod)), uid(pod));
    add_unlinked(context, snapshot, &group, &mut used);
    let of_containers = || used.containers.values().map(|one| one.memory).sum();
    used.memory = context.cgroups.needed_memory(&group).unwrap_or_else(of_containers);
    used.processes = context.cgroups.processes(&group).unwrap_or(0);
    used
}
