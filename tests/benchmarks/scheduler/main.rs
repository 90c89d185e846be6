//! Benchmark of scheduling decisions per second in a cluster of 5,000 nodes: `tests/bench scheduler`.
//!
//! Measures only selecting a node and assuming the pod on it. Bindings are API requests, which `tests/bench
//! api` measures.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Parser;
use scheduler::{Decision, Options, PendingPod, Profile, Snapshot, decide};
use serde_json::{Value, json};

/// The allocator of the `trireme` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const NODES: usize = 5_000;
const ZONES: usize = 10;
/// Pods of other applications that run on each node.
const RUNNING: usize = 4;
/// Number of pending pods to prepare for each second of measurement. It exceeds every scenario's `goal`.
const WAITING: u64 = 10_000;

/// A benchmark scenario: one kind of pod.
struct Row {
    name: &'static str,
    /// Target for the median, in decisions per second.
    goal: f64,
    /// Pod metadata in addition to name and labels.
    metadata: fn() -> Value,
    /// Pod spec fields in addition to the container.
    spec: fn() -> Value,
}

const ROWS: [Row; 5] = [
    Row { name: "basic", goal: 7_000.0, metadata: || json!({}), spec: || json!({}) },
    Row { name: "replicas", goal: 2_000.0, metadata: replica, spec: || json!({}) },
    Row {
        name: "anti-affinity",
        goal: 2_000.0,
        metadata: || json!({}),
        spec: || affinity("podAntiAffinity", "kubernetes.io/hostname"),
    },
    Row {
        name: "affinity",
        goal: 2_000.0,
        metadata: || json!({}),
        spec: || affinity("podAffinity", "topology.kubernetes.io/zone"),
    },
    Row {
        name: "spread",
        goal: 2_000.0,
        metadata: || json!({}),
        spec: || {
            let mut spread = near("topology.kubernetes.io/zone");
            spread["maxSkew"] = 1.into();
            spread["whenUnsatisfiable"] = "DoNotSchedule".into();
            json!({"topologySpreadConstraints": [spread]})
        },
    },
];

/// Measures scheduling decisions per second.
#[derive(Parser)]
struct Arguments {
    /// Number of measurements per scenario.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 2)]
    seconds: u64,
    /// Scenarios to run: basic, replicas, anti-affinity, affinity, spread (default: all).
    rows: Vec<String>,
}

/// A term that selects the application's other pods within a topology domain.
fn near(topology: &str) -> Value {
    json!({"topologyKey": topology, "labelSelector": {"matchLabels": {"app": "new"}}})
}

fn affinity(kind: &str, topology: &str) -> Value {
    json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [near(topology)]}}})
}

/// Pods of a Deployment, which are spread over hosts and zones by default.
fn replica() -> Value {
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "new", "uid": "new", "controller": true});
    json!({"ownerReferences": [owner]})
}

fn pod(name: &str, app: &str, mut metadata: Value, mut spec: Value) -> PendingPod {
    let requests = json!({"cpu": "100m", "memory": "200Mi"});
    spec["containers"] = json!([{"name": "c", "image": "i", "resources": {"requests": requests}}]);
    for (field, value) in [("name", name), ("uid", name), ("namespace", "default")] {
        metadata[field] = value.into();
    }
    metadata["labels"] = json!({"app": app});
    let pod = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).expect("a pod");
    PendingPod::new(Arc::new(pod))
}

fn cluster() -> Snapshot {
    let mut snapshot = Snapshot::default();
    for i in 0..NODES {
        let name = format!("node-{i}");
        let labels = json!({
            "kubernetes.io/hostname": name,
            "topology.kubernetes.io/zone": format!("zone-{}", i % ZONES),
        });
        let node = json!({
            "metadata": {"name": name, "labels": labels},
            "status": {"allocatable": {"cpu": "32", "memory": "128Gi", "pods": "110"}},
        });
        snapshot.set_node(Arc::new(serde_json::from_value(node).expect("a node")));
        for j in 0..RUNNING {
            let app = format!("app-{}", (i + j) % 100);
            snapshot.set_pod(
                pod(&format!("{name}-{j}"), &app, json!({}), json!({"nodeName": name})).info().clone(),
            );
        }
    }
    snapshot
}

/// Schedules `pods` one by one for at most `time`, and returns the decisions per second.
fn measure(mut snapshot: Snapshot, pods: &[PendingPod], time: Duration) -> f64 {
    let (profile, mut start, mut decided) = (Profile::default(), 0, 0);
    let begun = Instant::now();
    for (tie, pod) in (0..).zip(pods).take_while(|_| begun.elapsed() < time) {
        match decide(&snapshot, pod, &profile, Options { start, tie }) {
            Decision::Node { name, evaluated } => {
                start += evaluated;
                snapshot.assume(pod, &name);
                decided += 1;
            }
            Decision::Unschedulable(why) => panic!("{}: {}", pod.name(), why.message()),
        }
    }
    f64::from(decided) / begun.elapsed().as_secs_f64()
}

fn main() {
    let arguments = Arguments::parse();
    let time = Duration::from_secs(arguments.seconds);
    println!("{NODES} nodes with {} pods; scheduling decisions per second", NODES * RUNNING);
    println!("{:16} {:>8} {:>8} {:>8} {:>8}", "", "median", "least", "most", "goal");
    let wanted = |row: &Row| arguments.rows.is_empty() || arguments.rows.iter().any(|name| name == row.name);
    for Row { name, goal, metadata, spec } in ROWS.into_iter().filter(wanted) {
        // With anti-affinity, only one pod fits on each node.
        let most = if name == "anti-affinity" { NODES as u64 } else { u64::MAX };
        let waiting = 0..most.min(WAITING * arguments.seconds);
        let pods: Vec<_> = waiting.map(|i| pod(&format!("new-{i}"), "new", metadata(), spec())).collect();
        let rounds = 0..arguments.rounds.max(1);
        let mut rates: Vec<f64> = rounds.map(|_| measure(cluster(), &pods, time)).collect();
        rates.sort_by(f64::total_cmp);
        let (median, least, most) = (rates[rates.len() / 2], rates[0], rates[rates.len() - 1]);
        let verdict = if median >= goal { "" } else { "  MISSED" };
        println!("{name:16} {median:8.0} {least:8.0} {most:8.0} {goal:8.0}{verdict}");
    }
}
