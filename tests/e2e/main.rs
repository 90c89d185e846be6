//! End-to-end tests of what the manual promises, each on its own cluster with real containers.
//!
//! Every step waits for a condition, never for a fixed time. Promised times and memory sizes are measured and
//! printed. A time fails only above five times its target, because the machine may be busy; the benchmarks
//! check the targets themselves. Memory fails above its target.
//!
//! Needs root, kubectl, etcdctl and the packages of `deploy/up`; `tests/run` installs the tools.

use std::path::{Path, PathBuf};

use sandbox::{Options, Sandbox, Spec, Steps};

mod adapter;
mod charts;
mod csi;
mod daily;
mod demo;
mod endpoints;
mod failures;
mod held;
mod jobs;
mod logs;
mod master_nodes;
mod measure;
mod monitoring;
mod network;
mod paused;
mod reach;
mod rollout;
mod session;
mod stores;
mod terminals;
mod tools;
mod tour;
mod workloads;

use demo::Demo;

/// The name and port of each cluster.
const SEPARATE_PROCESSES: (&str, u16) = ("e2e", 16443);
const ONE_PROCESS: (&str, u16) = ("e2e-one", 16444);

#[test]
#[ignore = "needs root and TRIREME_BIN; tests/run runs it"]
fn the_demo() {
    on_a_cluster(
        SEPARATE_PROCESSES,
        |spec| spec,
        |demo| {
            tools(demo);
            failures(demo);
        },
    );
}

/// The layout of real hosts: the components of a host share a process, and masters are Nodes.
#[test]
#[ignore = "needs root and TRIREME_BIN; tests/run runs it"]
fn one_process_per_host() {
    let customize = |spec| Spec { one_process: true, master_nodes: true, ..spec };
    on_a_cluster(ONE_PROCESS, customize, |demo| {
        demo.chapter("one process: workers run the app", master_nodes::move_app_to_workers);
        demo.chapter("one process: reach", reach::from_everywhere);
        demo.chapter("one process: pod start", tools::pod_start);
        demo.chapter("one process: killed on a worker", failures::killed_kubelet);
        demo.chapter("master nodes: they run the app", master_nodes::run_the_app);
        demo.chapter("master nodes: one is power-cycled", master_nodes::power_cycle);
        demo.chapter("master nodes: volumes outlive a failover", master_nodes::volumes_outlive_a_failover);
    });
}

/// Runs `chapters`, the steps of a test, on a cluster of their own. `shape` can change the default of three
/// masters and two workers.
fn on_a_cluster((name, port): (&str, u16), customize: fn(Spec) -> Spec, chapters: impl FnOnce(&Demo)) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let binary =
        PathBuf::from(std::env::var("TRIREME_BIN").expect("TRIREME_BIN names the binary under test"));
    let binary = binary.canonicalize().expect("TRIREME_BIN exists");
    let demo = Demo::new(up(root, name, customize(Spec::new(3, 2, port, binary))));
    chapters(&demo);
    demo.chapter("memory", measure::memory);
    demo.chapter("the stores agree", stores::agree);
    demo.close();
    Sandbox::open(root, name).and_then(|sandbox| sandbox.check_panics()).expect("no component has panicked");
    if !demo.is_partial() {
        Sandbox::down(root, name).expect("the sandbox can be removed");
    }
}

/// Everyday use of a healthy cluster.
fn tools(demo: &Demo) {
    demo.chapter("jobs: a CronJob is created", jobs::create_cron_job);
    demo.chapter("reach", reach::from_everywhere);
    demo.chapter("network policies", network::policies);
    demo.chapter("load balancers", network::load_balancers);
    demo.chapter("a health check node port", network::health_check_node_port);
    demo.chapter("scale", rollout::scale);
    demo.chapter("update and roll back without a failed request", rollout::update_and_back);
    demo.chapter("tools", tools::all);
    demo.chapter("kubectl debug", tools::debug);
    demo.chapter("server-side apply", tools::server_side);
    demo.chapter("a Secret is encrypted", stores::encrypted);
    demo.chapter("logs", logs::all);
    demo.chapter("terminals", terminals::all);
    demo.chapter("why a pod does not fit", daily::why_it_does_not_fit);
    demo.chapter("events", daily::events);
    demo.chapter("jobs", jobs::all);
    demo.chapter("a database with its disks", workloads::disks);
    demo.chapter("an ephemeral volume", workloads::ephemeral_volume);
    demo.chapter("a CSI driver's volume", csi::volume);
    demo.chapter("a static pod", workloads::static_pod);
    demo.chapter("an agent on every node", workloads::agents);
    demo.chapter("a shop grows under load", workloads::load);
    demo.chapter("autoscalers follow a metrics adapter", adapter::autoscalers);
    demo.chapter("what nodes and pods use", daily::top);
    demo.chapter("metrics for dashboards", monitoring::pages);
    demo.chapter("drain", daily::drain);
    demo.chapter("an operator's chart", charts::operator);
    demo.chapter("a program in Python", tools::python);
    demo.chapter("a program in Java", tools::fabric8);
    demo.chapter("an Ansible playbook", tools::ansible);
    demo.chapter("tour with every kubectl", tour::with_every_kubectl);
    demo.chapter("pod start", tools::pod_start);
}

/// Failures of pods, components and workers, one at a time. Failures of masters are tested in
/// `chaos/tests/chaos/judge.rs`.
fn failures(demo: &Demo) {
    demo.chapter("a deleted pod comes back", failures::deleted_pod);
    demo.chapter("a killed process comes back", failures::killed_process);
    demo.chapter("a killed kubelet adopts its containers", failures::killed_kubelet);
    demo.chapter("a paused scheduler is fenced", paused::scheduler);
    demo.chapter("a paused controller manager is fenced", paused::controller_manager);
    demo.chapter("API servers come and go", endpoints::follow_api_servers);
    demo.chapter("a fourth API server", endpoints::additional_api_server);
    demo.chapter("a worker loses its power", failures::worker_poweroff);
}

/// Starts a new cluster, or reuses the running one if only some chapters are selected. After a failed start
/// the sandbox stays for inspection.
fn up(root: &Path, name: &str, spec: Spec) -> Sandbox {
    if demo::selected_chapters().is_none() {
        Sandbox::down(root, name).expect("what an earlier run left can be removed");
    }
    let options = Options { spec, demo: true };
    match Sandbox::up(root, name, &options, &Steps::printed()) {
        Ok(sandbox) => sandbox,
        Err(error) => panic!("{}; logs are in .sandbox/{name}", sandbox::error_chain(&error)),
    }
}
