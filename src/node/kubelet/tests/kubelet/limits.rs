//! Limits of memory, CPU, processes and huge pages, and out-of-memory kills, with real containers. They hold for either
//! cgroup version; `tests/cgroup-v2` runs them on v2.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kubelet::context::Context;
use nix::mount::{MsFlags, mount};
use serde_json::{Value, json};

use crate::support::{
    Kubelet, TIMEOUT, api::Api, context, context_with, machine::Machine, phase, pod, status_of, until,
    until_runtime_is_ready,
};

/// Fills a buffer that is larger than any memory limit here.
const HOG: &str = "busybox dd if=/dev/zero of=/dev/null bs=200M count=1";

/// A Guaranteed pod that runs a script once.
fn limited(script: &str, limits: &Value) -> Value {
    json!({"nodeName": "t1", "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "c", "image": "test.local/box:1", "command": ["sh", "-c", script],
            "resources": {"requests": limits, "limits": limits}}]})
}

fn id(api: &Api, pod: &str) -> String {
    status_of(api, pod).container_id.unwrap().replace("containerd://", "")
}

/// The output of a script in a pod's container, unless it could not run. An emulated guest needs the long timeout.
async fn run(context: &Context, api: &Api, pod: &str, script: &str) -> Option<String> {
    let command = ["sh", "-c", script].map(String::from).into();
    let answer = context.runtime.exec_sync(&id(api, pod), command, 60).await.ok()?;
    Some(String::from_utf8_lossy(&answer.stdout).into_owned())
}

/// The cgroup of a Guaranteed pod. The controller matters only for v1.
fn group(context: &Context, machine: &Machine, api: &Api, controller: &str, pod: &str) -> PathBuf {
    let controller = if context.cgroups.is_unified() { "" } else { controller };
    let uid = api.pod(pod).unwrap().metadata.uid.unwrap();
    Path::new("/sys/fs/cgroup").join(controller).join(machine.name()).join(format!("kubepods/pod{uid}"))
}

fn read(group: &Path, file: &str) -> String {
    let path = group.join(file);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())).trim().to_owned()
}

/// Whether a file of `KEY NUMBER` lines has more than 0 for this key.
fn has_counted(group: &Path, file: &str, key: &str) -> bool {
    read(group, file).lines().filter_map(|line| line.split_once(' ')).any(|one| one.0 == key && one.1 != "0")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pod_and_its_container_get_their_limits_and_are_throttled() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let spec = limited("while true; do true; done", &json!({"cpu": "250m", "memory": "64Mi"}));
    let kubelet = Kubelet::start(&context, vec![api.put(pod("busy", spec))]);
    until("it runs", TIMEOUT, || status_of(&api, "busy").ready).await;
    let group = |controller| group(&context, &machine, &api, controller, "busy");
    let container = |controller| group(controller).join(id(&api, "busy"));
    let (files, swap) = if context.cgroups.is_unified() {
        assert_eq!(read(&container("memory"), "memory.oom.group"), "1");
        ([("cpu", "cpu.max", "25000 100000"), ("memory", "memory.max", "67108864")], ("memory.swap.max", "0"))
    } else {
        (
            [("cpu", "cpu.cfs_quota_us", "25000"), ("memory", "memory.limit_in_bytes", "67108864")],
            ("memory.memsw.limit_in_bytes", "67108864"),
        )
    };
    for (controller, file, expect) in files {
        assert_eq!(
            [read(&group(controller), file), read(&container(controller), file)],
            [expect; 2],
            "{file}"
        );
    }
    if container("memory").join(swap.0).exists() {
        assert_eq!(read(&container("memory"), swap.0), swap.1, "it does not swap");
    }
    let groups = [group("cpu"), container("cpu")];
    until("it is throttled", TIMEOUT, || {
        groups.iter().any(|one| has_counted(one, "cpu.stat", "nr_throttled"))
    })
    .await;
    kubelet.delete(&context, &api, "busy").await;
    until("its cgroup is removed", TIMEOUT, || !groups[0].exists()).await;
    kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pod_cannot_fork_beyond_its_limit() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let mut context = context(&machine, &api);
    let own = Arc::get_mut(&mut context).unwrap();
    own.cgroups = own.cgroups.clone().with_pod_limits(40, true);
    until_runtime_is_ready(&context).await;
    // A shell exits when a fork fails, so a subshell forks.
    let script = format!("({}) 2>/dev/null; exec sleep 1000", "sleep 1000 & ".repeat(60));
    let spec = limited(&script, &json!({"cpu": "1", "memory": "64Mi"}));
    let kubelet = Kubelet::start(&context, vec![api.put(pod("forks", spec))]);
    until("it runs", TIMEOUT, || status_of(&api, "forks").ready).await;
    let group = group(&context, &machine, &api, "pids", "forks");
    assert_eq!(read(&group, "pids.max"), "40");
    // Depending on the kernel, a refusal counts for the cgroup with the limit or for that of the process.
    let groups = [group.clone(), group.join(id(&api, "forks"))];
    until("a fork is refused", TIMEOUT, || groups.iter().any(|one| has_counted(one, "pids.events", "max")))
        .await;
    let processes: u32 = read(&group, "pids.current").parse().unwrap();
    assert!((30..=40).contains(&processes), "{processes}");
    kubelet.stop().await;
}

/// Runs out of memory in the first process of one container, and in a child process of another.
async fn run_out_of_memory(single_process: bool) {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context_with(&machine, &api, &format!("singleProcessOOMKill: {single_process}\n"));
    until_runtime_is_ready(&context).await;
    let limits = json!({"cpu": "1", "memory": "48Mi"});
    // containerd watches for kills only once it has started the container, so the scripts wait for a file.
    let wait = "until [ -e /tmp/go ]; do sleep 1; done";
    let scripts = [
        ("first", format!("{wait}; exec {HOG}")),
        ("child", format!("{wait}; {HOG}; echo $? >/tmp/status; sleep 1000")),
    ];
    let pods = scripts.map(|(name, script)| api.put(pod(name, limited(&script, &limits))));
    let kubelet = Kubelet::start(&context, pods.into());
    for name in ["first", "child"] {
        until(name, TIMEOUT, || status_of(&api, name).ready).await;
        // The kill may take this command too.
        run(&context, &api, name, "echo >/tmp/go").await;
        if name == "child" && (single_process || !context.cgroups.is_unified()) {
            let status = run(&context, &api, name, "until grep . /tmp/status; do sleep 1; done").await;
            assert_eq!(status.as_deref(), Some("137\n"), "the container outlives its child");
            assert_eq!(phase(&api, name), "Running");
            continue;
        }
        until("it is killed", TIMEOUT, || phase(&api, name) == "Failed").await;
        let end = status_of(&api, name).state.unwrap().terminated.unwrap();
        assert_eq!((end.reason.as_deref(), end.exit_code), (Some("OOMKilled"), 137), "{name}");
    }
    kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn out_of_memory_kills_the_whole_container_on_v2() {
    run_out_of_memory(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn out_of_memory_kills_a_single_process_if_configured() {
    run_out_of_memory(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the controller hugetlb and four free pages of 2 MiB: tests/run cgroup-v2"]
async fn a_pod_gets_only_the_huge_pages_that_it_requests() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let mut context = context(&machine, &api);
    Arc::get_mut(&mut context).unwrap().allocatable.insert("hugepages-2Mi".into(), Quantity("8Mi".into()));
    until_runtime_is_ready(&context).await;
    // Unlike an emptyDir, this mount has no size, so only the cgroup can refuse a page.
    let pages = machine.directory().join("pages");
    fs::create_dir(&pages).unwrap();
    mount(Some("nodev"), &pages, Some("hugetlbfs"), MsFlags::empty(), Some("pagesize=2M")).unwrap();
    let pods = [
        ("some", json!({"cpu": "1", "memory": "64Mi", "hugepages-2Mi": "4Mi"})),
        ("none", json!({"cpu": "1", "memory": "64Mi"})),
    ];
    let pods = pods.map(|(name, limits)| {
        let mut spec = limited("sleep 1000", &limits);
        spec["volumes"] = json!([{"name": "pages", "hostPath": {"path": pages}}]);
        spec["containers"][0]["volumeMounts"] = json!([{"name": "pages", "mountPath": "/pages"}]);
        api.put(pod(name, spec))
    });
    let kubelet = Kubelet::start(&context, pods.into());
    let file = if context.cgroups.is_unified() { "max" } else { "limit_in_bytes" };
    for (name, bytes, expect) in [("some", "4194304", "1\n2\n"), ("none", "0", "")] {
        until(name, TIMEOUT, || status_of(&api, name).ready).await;
        let group = group(&context, &machine, &api, "hugetlb", name);
        for kind in ["", "rsvd."] {
            assert_eq!(read(&group, &format!("hugetlb.2MB.{kind}{file}")), bytes, "{name} {kind}");
        }
        let script = format!("for n in 1 2 3; do busybox fallocate -l 2M /pages/{name}$n && echo $n; done");
        assert_eq!(run(&context, &api, name, &script).await.as_deref(), Some(expect), "{name}");
    }
    kubelet.stop().await;
}
