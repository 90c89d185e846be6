//! The kubelet's operation counters and latencies for `/metrics`, under upstream's names. They are global, because a
//! process runs one kubelet.

pub(crate) mod probes;

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};

/// Buckets in seconds for operations that usually take milliseconds.
const SHORT_BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
/// Buckets in seconds for operations that may include image pulls.
const LONG_BUCKETS: [f64; 14] =
    [0.1, 0.25, 0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0];

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Operation {
    operation_type: String,
}

impl Operation {
    fn of(name: &str) -> Self {
        Self { operation_type: name.to_owned() }
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Storage {
    operation_name: &'static str,
    volume_plugin: String,
    status: &'static str,
    migrated: &'static str,
}

type Durations<Labels> = Family<Labels, Histogram, fn() -> Histogram>;

fn short() -> Histogram {
    Histogram::new(SHORT_BUCKETS)
}

fn long() -> Histogram {
    Histogram::new(LONG_BUCKETS)
}

struct Metrics {
    calls: Family<Operation, Counter>,
    failures: Family<Operation, Counter>,
    answers: Durations<Operation>,
    cgroups: Durations<Operation>,
    relists: Histogram,
    intervals: Histogram,
    relisted: Mutex<Option<Instant>>,
    starts: Histogram,
    work: Durations<Operation>,
    storage: Durations<Storage>,
}

static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    calls: Family::default(),
    failures: Family::default(),
    answers: Family::new_with_constructor(short),
    cgroups: Family::new_with_constructor(short),
    relists: short(),
    intervals: short(),
    relisted: Mutex::default(),
    starts: long(),
    work: Family::new_with_constructor(long),
    storage: Family::new_with_constructor(long),
});

/// A registry with these metrics and those of the process and the API client.
pub(crate) fn registry() -> Registry {
    let (mut registry, all) = (serve::metrics::registry(), &*METRICS);
    client::register(&mut registry);
    let help = "Runtime operations by operation type";
    registry.register("kubelet_runtime_operations", help, all.calls.clone());
    let help = "Runtime operation errors by operation type";
    registry.register("kubelet_runtime_operations_errors", help, all.failures.clone());
    let help = "Duration in seconds of runtime operations";
    registry.register("kubelet_runtime_operations_duration_seconds", help, all.answers.clone());
    let help = "Duration in seconds for cgroup manager operations";
    registry.register("kubelet_cgroup_manager_duration_seconds", help, all.cgroups.clone());
    let help = "Duration in seconds for relisting pods in PLEG";
    registry.register("kubelet_pleg_relist_duration_seconds", help, all.relists.clone());
    let help = "Interval in seconds between relisting in PLEG";
    registry.register("kubelet_pleg_relist_interval_seconds", help, all.intervals.clone());
    let help = "Duration in seconds from kubelet seeing a pod for the first time to the pod starting to run";
    registry.register("kubelet_pod_start_duration_seconds", help, all.starts.clone());
    let help = "Duration in seconds to sync a single pod. Broken down by operation type";
    registry.register("kubelet_pod_worker_duration_seconds", help, all.work.clone());
    registry.register(
        "storage_operation_duration_seconds",
        "Storage operation duration",
        all.storage.clone(),
    );
    registry
}

/// Measures a call of the container runtime.
pub(crate) async fn call<T, E>(name: &str, call: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let begun = Instant::now();
    let answer = call.await;
    let operation = Operation::of(&name.replace("pod_sandbox", "podsandbox"));
    METRICS.answers.get_or_create(&operation).observe(begun.elapsed().as_secs_f64());
    METRICS.calls.get_or_create(&operation).inc();
    if answer.is_err() {
        METRICS.failures.get_or_create(&operation).inc();
    }
    answer
}

/// Measures a cgroup operation: `create` or `destroy`.
pub(crate) async fn cgroup<T>(name: &'static str, change: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let done = change.await;
    METRICS.cgroups.get_or_create(&Operation::of(name)).observe(begun.elapsed().as_secs_f64());
    done
}

/// Measures a relist and the interval since the previous one.
pub(crate) async fn relist<T>(list: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let before = METRICS.relisted.lock().replace(begun);
    if let Some(before) = before {
        METRICS.intervals.observe((begun - before).as_secs_f64());
    }
    let done = list.await;
    METRICS.relists.observe(begun.elapsed().as_secs_f64());
    done
}

/// Records the time from first seeing a pod until it runs.
pub(crate) fn started(took: Duration) {
    METRICS.starts.observe(took.as_secs_f64());
}

/// Measures an operation of a pod worker: `sync` or `kill`.
pub(crate) async fn work<T>(name: &'static str, work: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let done = work.await;
    METRICS.work.get_or_create(&Operation::of(name)).observe(begun.elapsed().as_secs_f64());
    done
}

/// Measures the mount of a volume.
pub(crate) async fn mount<T, E>(plugin: String, mount: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let begun = Instant::now();
    let done = mount.await;
    let status = if done.is_ok() { "success" } else { "fail-unknown" };
    let labels = Storage { operation_name: "volume_mount", volume_plugin: plugin, status, migrated: "false" };
    METRICS.storage.get_or_create(&labels).observe(begun.elapsed().as_secs_f64());
    done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_is_counted_under_upstreams_names() {
        for answer in [Ok(()), Err("refused")] {
            let _ = call("run_pod_sandbox", std::future::ready(answer)).await;
            let _ = mount("kubernetes.io/test".into(), std::future::ready(answer)).await;
        }
        relist(std::future::ready(())).await;
        let text = serve::metrics::text(&registry()).unwrap();
        let storage = "volume_plugin=\"kubernetes.io/test\",status=\"fail-unknown\",migrated=\"false\"} 1";
        for part in [
            "kubelet_runtime_operations_total{operation_type=\"run_podsandbox\"} 2",
            "kubelet_runtime_operations_errors_total{operation_type=\"run_podsandbox\"} 1",
            "kubelet_pleg_relist_duration_seconds_bucket{le=\"10.0\"} ",
            "process_resident_memory_bytes ",
            storage,
        ] {
            assert!(text.contains(part), "no {part} in {text}");
        }
    }
}
