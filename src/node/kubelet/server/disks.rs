//! Disk usage of pods for `/stats/summary`: their claims, emptyDir volumes on disk and ephemeral storage.
//!
//! Files are walked in the background, at most a tenth of the time. A request only reads the last result.

use std::{
    collections::{BTreeMap, HashMap},
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::{Value, json};
use volume_node::os::{free_bytes, free_inodes};

use crate::{
    context::Context,
    csi::Usage,
    eviction::{self, PodUsage, Space},
    manager::Manager,
    os::blocking,
    pod::driver::Snapshot,
    podspec::{namespace, spec, uid},
    volume,
};

/// Shortest interval of measurements; upstream's default of `volumeStatsAggPeriod`.
const MIN_INTERVAL: Duration = Duration::from_secs(60);

/// Usage of claims, by namespace and name.
pub(super) type Claims = BTreeMap<(String, String), Usage>;

/// A pod's `volume` and `ephemeral-storage` in the summary, and its containers' `logs` by their names.
#[derive(Clone, Default)]
pub(super) struct PodDisks {
    pub(super) volumes: Vec<Value>,
    pub(super) ephemeral: Option<Value>,
    pub(super) logs: BTreeMap<String, Value>,
}

/// The last measurement, by pod UID.
#[derive(Default)]
pub(super) struct Disks(Mutex<HashMap<String, PodDisks>>);

impl Disks {
    /// Empty for a pod that is newer than the last measurement.
    pub(super) fn of(&self, pod: &Pod) -> PodDisks {
        self.0.lock().get(uid(pod)).cloned().unwrap_or_default()
    }

    /// Measures until dropped.
    pub(super) async fn run(&self, context: &Arc<Context>, manager: &Manager) -> Infallible {
        loop {
            let begun = Instant::now();
            let found = measure(context, manager).await;
            *self.0.lock() = found;
            tokio::time::sleep(MIN_INTERVAL.max(begun.elapsed() * 10)).await;
        }
    }
}

/// Usage of the filesystem that a path is on. The headroom of a local volume is left out.
fn filesystem(path: &Path) -> Option<Usage> {
    if let Some((capacity, claim)) = volume_node::usage_of_claim(path) {
        return Some(Usage { bytes: Some([claim.free, capacity, claim.used]), inodes: None });
    }
    let used = |(left, all): (u64, u64)| [left, all, all.saturating_sub(left)];
    Some(Usage { bytes: Some(used(free_bytes(path)?)), inodes: free_inodes(path).map(used) })
}

/// Usage of these pods' claims: local and hostPath volumes that respond, and volumes that CSI drivers measure.
pub(super) async fn claims(context: &Context, pods: &[Snapshot]) -> Claims {
    let mut paths = BTreeMap::new();
    for one in pods.iter().filter(|one| !one.terminated) {
        for (claim, path) in volume::claims(context, &one.pod) {
            paths.insert((namespace(&one.pod).to_owned(), claim), path);
        }
    }
    let found = futures::future::join_all(paths.values().cloned().map(path_usage)).await;
    let local = paths.into_keys().zip(found).filter_map(|(claim, usage)| Some((claim, usage?)));
    local.chain(context.csi.usage()).collect()
}

/// Usage of the file system that a path is on; `None` if it does not respond.
pub(super) async fn path_usage(path: PathBuf) -> Option<Usage> {
    let own = path.clone();
    blocking::call(&path, "statistics", blocking::OPTIONAL_TIMEOUT, move |_| filesystem(&own)).await.ok()?
}

async fn measure(context: &Arc<Context>, manager: &Manager) -> HashMap<String, PodDisks> {
    let mut pods = manager.snapshots();
    pods.retain(|one| !one.terminated);
    let claims = claims(context, &pods).await;
    let pods = eviction::pod_usage(context, pods).await;
    let (root, at) = (filesystem(&context.config.root).unwrap_or_default(), Timestamp::now().to_string());
    let mut found = HashMap::new();
    for one in pods {
        found.insert(uid(&one.pod).to_owned(), pod_disks(&one.pod, one.used.as_ref(), root, &claims, &at));
    }
    found
}

/// Builds a pod's disk statistics. `root` is the usage of the filesystem that holds the kubelet's root
/// directory; its capacity and free space are reported for the pod's ephemeral storage.
fn pod_disks(pod: &Pod, used: Option<&PodUsage>, root: Usage, claims: &Claims, at: &str) -> PodDisks {
    let on_root = |space: Space| {
        let mut stats = fs_stats(root, at);
        stats["usedBytes"] = space.bytes.into();
        stats["inodesUsed"] = space.inodes.into();
        stats
    };
    let spec = spec(pod);
    let volumes = spec.volumes.iter().flatten().filter_map(|one| {
        let mut stats = match volume::claim_name(pod, one) {
            Some(claim) => {
                let key = (namespace(pod).to_owned(), claim);
                let mut stats = fs_stats(*claims.get(&key)?, at);
                stats["pvcRef"] = json!({"namespace": key.0, "name": key.1});
                stats
            }
            None => on_root(*used?.volumes.get(&one.name)?),
        };
        stats["name"] = one.name.as_str().into();
        Some(stats)
    });
    let logs =
        used.iter().flat_map(|used| &used.containers).map(|(name, one)| (name.clone(), on_root(one.logs)));
    PodDisks {
        volumes: volumes.collect(),
        ephemeral: used.map(|used| on_root(used.space())),
        logs: logs.collect(),
    }
}

fn fs_stats(usage: Usage, at: &str) -> Value {
    let bytes =
        ["availableBytes", "capacityBytes", "usedBytes"].into_iter().zip(usage.bytes.into_iter().flatten());
    let inodes = ["inodesFree", "inodes", "inodesUsed"].into_iter().zip(usage.inodes.into_iter().flatten());
    let mut stats = json!({"time": at});
    for (field, value) in bytes.chain(inodes) {
        stats[field] = value.into();
    }
    stats
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_listed_but_are_not_ephemeral_storage() {
        let pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"containers": [], "volumes": [
            {"name": "cache", "emptyDir": {}},
            {"name": "data", "persistentVolumeClaim": {"claimName": "c"}},
            {"name": "unmeasured", "persistentVolumeClaim": {"claimName": "d"}}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let mut used = PodUsage::default();
        used.volumes.insert("cache".into(), Space { bytes: 7, inodes: 2 });
        let usage = |bytes: [u64; 3]| Usage { bytes: Some(bytes), inodes: None };
        let claims = Claims::from([(("n".to_owned(), "c".to_owned()), usage([1, 4, 3]))]);
        let found = pod_disks(&pod, Some(&used), usage([60, 100, 40]), &claims, "t");
        let mut cache = json!({"time": "t", "availableBytes": 60, "capacityBytes": 100, "usedBytes": 7,
            "inodesUsed": 2});
        assert_eq!(found.ephemeral.as_ref(), Some(&cache));
        cache["name"] = "cache".into();
        let data = json!({"name": "data", "pvcRef": {"namespace": "n", "name": "c"}, "time": "t",
            "availableBytes": 1, "capacityBytes": 4, "usedBytes": 3});
        assert_eq!(found.volumes, [cache, data]);
    }
}
