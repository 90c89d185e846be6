//! `chaos/run` as a user runs it: a correct cluster passes, and each planted bug violates the rule that is meant to
//! find it. The tests need root and `TRIREME_BIN`; the planted bugs need a debug build.

#![allow(clippy::unwrap_used, reason = "clippy knows test functions, but not their helpers")]

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use chaos::plan::{Plan, Selection, Stage};
use chaos::store::disk::FakeSync;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

/// The target for the gap after each loss of one master, in seconds.
const GAP_TARGETS: [(&str, f64); 6] = [
    ("stop-leader", 0.5),
    ("kill-leader", 1.5),
    ("pause-leader", 1.5),
    ("partition", 1.5),
    ("poweroff-leader", 1.5),
    ("poweroff-master", 1.5),
];
/// The factor by which a gap may exceed its target, because the machine may be busy.
const TIME_SLACK: f64 = 5.0;
/// The seconds between the end of a fault and the earliest start of the next.
const AFTERMATH: f64 = 3.0;
/// A seed that puts `poweroff-all` last.
const SEED: u64 = 46;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn chaos_run(words: &str) -> Command {
    let mut command = Command::new(root().join("chaos/run"));
    command.args(words.split_whitespace()).env("TRIREME_CHAOS", env!("CARGO_BIN_EXE_chaos-run"));
    command
}

fn directory(name: &str) -> PathBuf {
    root().join("target/chaos").join(name)
}

/// Runs the command, and calls `at_first_fault` with its process ID. Returns the exit code.
fn run(name: &str, command: &mut Command, at_first_fault: impl FnOnce(u32)) -> Option<i32> {
    let mut child = command.arg("--out").arg(directory(name)).stdout(Stdio::piped()).spawn().unwrap();
    let mut action = Some(at_first_fault);
    for line in BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap) {
        println!("{line}");
        if let Some(action) = action.take_if(|_| line.contains(" begin ")) {
            action(child.id());
        }
    }
    child.wait().unwrap().code()
}

fn report(name: &str) -> Value {
    serde_json::from_slice(&std::fs::read(directory(name).join("report.json")).unwrap()).unwrap()
}

fn assert_caught(name: &str, command: &mut Command, at_first_fault: impl FnOnce(u32), rules: &[&str]) {
    assert_eq!(run(name, command.args(["--patience", "20"]), at_first_fault), Some(1));
    let report = report(name);
    assert_eq!(report["verdict"], "fail");
    for rule in rules {
        assert!(report["violations"].as_array().unwrap().iter().any(|it| it["rule"] == *rule), "{rule}");
    }
}

fn assert_planted_bug_is_caught(bug: &str, fault: &str, rule: &str) {
    let mut command = chaos_run(&format!("{fault} --seed 1 --minutes 0.3"));
    assert_caught(bug, command.env("TRIREME_PLANTED_BUG", bug), drop, &[rule]);
}

/// Runs each of `faults` exactly once. The run must pass, and verify all of them. Returns its report.
fn assert_passes(name: &str, faults: &str, seed: u64, options: &str) -> Value {
    let faults: Vec<String> = faults.split_whitespace().map(String::from).collect();
    // Every fault takes at least six seconds of a plan, so no number of faults is skipped.
    let selection = Selection { names: &faults, stage: Stage::Sandbox, separating_option: None };
    let steps = |tenths: u32| Plan::new(selection, seed, Duration::from_secs(6) * tenths).unwrap().steps();
    let minutes = f64::from((0..1000).find(|tenths| steps(*tenths) == faults.len()).unwrap()) / 10.0;
    let mut command = chaos_run(&format!("{} --seed {seed} --minutes {minutes} {options}", faults.join(" ")));
    assert_eq!(run(name, &mut command, drop), Some(0));
    let report = report(name);
    faults.iter().for_each(|kind| assert_eq!(fault(&report, kind)["verified"], true, "{kind}"));
    report
}

fn fault<'a>(report: &'a Value, kind: &str) -> &'a Value {
    let mut faults = report["faults"].as_array().unwrap().iter();
    faults.find(|fault| fault["kind"] == kind).unwrap_or_else(|| panic!("{kind} did not occur"))
}

/// The records of one type in the history of the run "correct".
fn records(kind: &str) -> Vec<Value> {
    let history = std::fs::read_to_string(directory("correct").join("history.jsonl")).unwrap();
    let prefix = format!("{{\"{kind}\":");
    let lines = history.lines().filter(|line| line.starts_with(&prefix));
    lines.map(|line| serde_json::from_str::<Value>(line).unwrap()[kind].take()).collect()
}

/// A time of the history, in seconds as in the report.
fn seconds(time: &Value) -> f64 {
    time.as_f64().unwrap() / 1e6
}

/// The time from the start of a fault until `aftermath` seconds after its end.
fn period(fault: &Value, aftermath: f64) -> Range<f64> {
    fault["start"].as_f64().unwrap()..fault["end"].as_f64().unwrap() + aftermath
}

/// The longest part of `period` in which none of `calls` ended.
fn longest_gap<'a>(calls: impl Iterator<Item = &'a Value>, period: &Range<f64>) -> f64 {
    let ends = calls.map(|call| seconds(&call["end"])).filter(|end| period.contains(end));
    let mut times: Vec<f64> = ends.chain([period.start, period.end]).collect();
    times.sort_by(f64::total_cmp);
    times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)
}

fn has_failed(call: &Value) -> bool {
    !call["outcome"]["failed"].is_null()
}

fn is_acknowledged_write(call: &Value) -> bool {
    let is_write = ["create", "update", "delete"].iter().any(|verb| !call["request"][verb].is_null());
    is_write && (call["outcome"] == "deleted" || !call["outcome"]["object"].is_null())
}

/// Asserts the [`GAP_TARGETS`] for acknowledged writes at any server and at the load balancer, and for the answers to
/// each client of the load balancer, because only some of them are connected to the lost master.
fn assert_gaps_are_short(report: &Value) {
    let all = records("call");
    let balanced = || all.iter().filter(|call| call["server"] == "lb");
    // The client that sets the run up and checks its end makes no updates.
    let updates = balanced().filter(|call| !call["request"]["update"].is_null());
    let clients: BTreeSet<_> = updates.map(|call| call["client"].as_u64()).collect();
    assert_eq!(clients.len(), 3);
    for (kind, target) in GAP_TARGETS {
        let period = period(fault(report, kind), AFTERMATH);
        let anywhere = longest_gap(all.iter().filter(|call| is_acknowledged_write(call)), &period);
        let writes = longest_gap(balanced().filter(|call| is_acknowledged_write(call)), &period);
        let of_client = |id: &Option<u64>| {
            longest_gap(
                balanced().filter(|call| call["client"].as_u64() == *id && !has_failed(call)),
                &period,
            )
        };
        let single = clients.iter().map(of_client).fold(0.0, f64::max);
        let gaps =
            format!("{anywhere:.2} s, at the load balancer {writes:.2} s, for one client {single:.2} s");
        println!("gap after {kind:<16} {gaps}; target {target} s");
        assert!(anywhere.max(writes).max(single) <= target * TIME_SLACK, "gap after {kind}: {gaps}");
    }
}

/// Asserts that the load balancer drained the masters that `fault` stopped, and that no request through it failed.
fn assert_no_request_failed(fault: &Value) {
    let log = std::fs::read_to_string(directory("correct").join("history.logs/lb-relay.log")).unwrap();
    for victim in fault["victims"].as_array().unwrap().iter().filter_map(Value::as_str) {
        assert!(log.contains(&format!("draining server={victim:?}")), "{victim} was not drained");
    }
    let period = period(fault, 0.0);
    for call in records("call").iter().filter(|call| call["server"] == "lb" && has_failed(call)) {
        assert!(!period.contains(&seconds(&call["start"])), "{} failed a request: {call}", fault["kind"]);
    }
}

/// Asserts that the paused master went on in the same process.
fn assert_not_restarted(fault: &Value) {
    let period = period(fault, AFTERMATH);
    for restart in records("restart").iter().filter(|restart| restart["host"] == fault["victims"][0]) {
        assert!(!period.contains(&seconds(&restart["at"])), "{restart}");
    }
}

/// Asserts that the history has the victim's mark-down. The rule `calm` relies on such records.
fn assert_marked_down(fault: &Value) {
    let of_victim = |record: &Value| record["master"] == fault["victims"][0];
    let is_during = |record: &Value| period(fault, AFTERMATH).contains(&seconds(&record["at"]));
    assert!(records("mark-down").iter().any(|record| of_victim(record) && is_during(record)));
}

/// Asserts that both pods of the StatefulSet started running on other nodes while `fault` was in effect.
fn assert_statefulset_left(fault: &Value) {
    let (samples, period) = (records("containers"), period(fault, 0.0));
    let before = |time: f64| samples.partition_point(|sample| seconds(&sample["at"]) < time);
    let has_left = |sample: &Value| {
        let running = sample["running"].as_array().unwrap();
        running.len() == 2 && running.iter().all(|container| container["host"] != fault["victims"][0])
    };
    let during = &samples[before(period.start) - 1..before(period.end)];
    assert!(during.iter().any(has_left), "{fault}: {during:?}");
}

#[test]
fn mistakes_in_the_command_are_named() {
    let check = |words: &str, expected: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_chaos-run")).args(words.split(' ')).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && errors.contains(expected), "{words}: {errors}");
    };
    check("master", "see chaos/run list");
    check("--minutes=-1", "from 0 to 1440");
    check("--flag kublet=--v=2", "kubelet");
    check("--trireme /absent", "cannot find /absent");
    check("report /absent", "history.jsonl");
}

#[test]
#[ignore = "needs root and TRIREME_BIN; tests/run runs it"]
fn a_correct_cluster_passes() {
    let faults = "kill-leader stop-leader pause-leader poweroff-leader poweroff-master poweroff-all partition \
                  rolling-restart isolate-node";
    // At the default pace, a debug build saturates two cores, and the gaps would depend on their speed.
    let options = "--await-failover --pace 5 --flag kubelet=--self-fence-after=20s";
    let first = assert_passes("correct", faults, SEED, options);
    assert_eq!(first["setup"]["one_process"], true);
    assert_eq!(first["faults"][8]["kind"], "poweroff-all", "its outage must not reach into a measured gap");
    assert_eq!(
        records("failover").len(),
        GAP_TARGETS.len() + 1,
        "a pod was started during each loss of one master, and during that of a node"
    );
    assert_gaps_are_short(&first);
    assert_no_request_failed(fault(&first, "stop-leader"));
    assert_not_restarted(fault(&first, "pause-leader"));
    assert_marked_down(fault(&first, "pause-leader"));
    assert_statefulset_left(fault(&first, "isolate-node"));
    assert!(chaos_run("report").arg(directory("correct")).status().unwrap().success());
    assert_eq!(report("correct"), first, "the saved history is judged the same");
    assert!(["report.html", "junit.xml"].iter().all(|file| directory("correct").join(file).is_file()));
}

#[test]
#[ignore = "needs root and TRIREME_BIN; tests/run judge runs it"]
fn faults_of_single_components_pass_in_separate_processes() {
    let report =
        assert_passes("separate", "kill-leader pause-store kill-scheduler kill-controller-manager", 1, "");
    assert_eq!(report["setup"]["one_process"], false);
}

#[test]
#[ignore = "needs root and TRIREME_BIN; tests/run judge runs it"]
fn starved_masters_stay_calm() {
    assert_passes("starved", "starve", 1, "");
}

#[test]
#[ignore = "needs root and TRIREME_BIN; tests/run judge runs it"]
fn an_interrupted_run_leaves_nothing_behind() {
    let interrupt = |pid: u32| kill(Pid::from_raw(pid as i32), Signal::SIGINT).unwrap();
    assert_eq!(run("interrupted", &mut chaos_run("slow-disk"), interrupt), Some(130));
    let sandbox = root().join(".sandbox/chaos");
    assert!(!sandbox.exists() && !Path::new("/run/netns/trireme-chaos-m1").exists());
    let processes = sandbox::output("ps", &["-eo", "args"]).unwrap().text();
    assert!(!processes.contains(&format!("{}/", sandbox.display())), "{processes}");
}

#[test]
#[ignore = "needs root and a debug build in TRIREME_BIN; tests/run judge runs it"]
fn a_missing_fence_is_caught() {
    assert_planted_bug_is_caught("NoFence", "kill-scheduler", "fencing");
}

#[test]
#[ignore = "needs root and a debug build in TRIREME_BIN; tests/run judge runs it"]
fn a_stale_cache_is_caught() {
    assert_planted_bug_is_caught("StaleCache", "cut-store", "linearizable");
}

#[test]
#[ignore = "needs root and a debug build in TRIREME_BIN; tests/run judge runs it"]
fn a_lost_event_is_caught() {
    assert_planted_bug_is_caught("LostEvent", "kill-scheduler", "watch-replay");
}

#[test]
#[ignore = "needs root and a debug build in TRIREME_BIN; tests/run judge runs it"]
fn a_double_binding_is_caught() {
    assert_planted_bug_is_caught("DoubleBinding", "kill-scheduler", "unique-assignment");
}

#[test]
#[ignore = "needs root and TRIREME_BIN; tests/run judge runs it"]
fn a_skipped_sync_is_caught() {
    let folder = tempfile::tempdir().unwrap();
    let fake_sync = FakeSync::make(folder.path(), Path::new("trireme")).unwrap();
    let mut command = chaos_run("poweroff-all --seed 1 --minutes 0.2");
    assert_caught(
        "SkippedSync",
        command.envs(fake_sync.environment.clone()),
        |_| fake_sync.begin().unwrap(),
        &["durable"],
    );
}
