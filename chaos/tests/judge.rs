//! `chaos/run` as a user runs it: a correct cluster passes, and each planted bug violates the rule that is meant to
//! find it. The tests need root and `TRIREME_BIN`; the planted bugs need a debug build.

#![allow(clippy::unwrap_used, reason = "clippy knows test functions, but not their helpers")]

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use chaos::store::disk::FakeSync;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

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

/// Asserts that both pods of the StatefulSet started running on other nodes while `fault` was in effect.
fn assert_statefulset_left(fault: &Value) {
    let history = std::fs::read_to_string(directory("correct").join("history.jsonl")).unwrap();
    let samples = history.lines().filter(|line| line.starts_with("{\"containers\""));
    let samples: Vec<Value> = samples.map(|line| serde_json::from_str(line).unwrap()).collect();
    let before = |time: &Value| {
        let microseconds = time.as_f64().unwrap() * 1e6;
        samples.partition_point(|sample| sample["containers"]["at"].as_f64().unwrap() < microseconds)
    };
    let has_left = |sample: &Value| {
        let running = sample["containers"]["running"].as_array().unwrap();
        running.len() == 2 && running.iter().all(|container| container["host"] != fault["victims"][0])
    };
    assert!(samples[before(&fault["start"]) - 1..before(&fault["end"])].iter().any(has_left));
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
    let faults = "kill-leader pause-store poweroff-leader poweroff-all partition kill-scheduler \
                  kill-controller-manager rolling-restart isolate-node";
    let mut command =
        chaos_run(&format!("{faults} --seed 1 --minutes 2.2 --flag kubelet=--self-fence-after=20s"));
    assert_eq!(run("correct", &mut command, drop), Some(0));
    let first = report("correct");
    let verified: Vec<_> =
        first["faults"].as_array().unwrap().iter().filter(|it| it["verified"] == true).collect();
    for fault in faults.split_whitespace() {
        assert!(verified.iter().any(|it| it["kind"] == fault), "{fault} was not verified");
    }
    assert_statefulset_left(verified.iter().find(|it| it["kind"] == "isolate-node").unwrap());
    assert!(chaos_run("report").arg(directory("correct")).status().unwrap().success());
    assert_eq!(report("correct"), first, "the saved history is judged the same");
    assert!(["report.html", "junit.xml"].iter().all(|file| directory("correct").join(file).is_file()));
}

#[test]
#[ignore = "needs root and TRIREME_BIN; tests/run judge runs it"]
fn an_interrupted_run_leaves_nothing_behind() {
    let interrupt = |pid: u32| kill(Pid::from_raw(pid as i32), Signal::SIGINT).unwrap();
    assert_eq!(run("interrupted", &mut chaos_run("slow-disk"), interrupt), Some(130));
    let sandbox = root().join(".sandbox/chaos");
    assert!(!sandbox.exists() && !Path::new("/run/netns/trireme-chaos-m1").exists());
    let processes = chaos::output("ps", &["-eo", "args"]).unwrap().text;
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

/// An API server built from git commit 737672f has a bug: it answers from its cache before the cache is
/// filled.
#[test]
#[ignore = "needs root and the binary of commit 737672f in TRIREME_FORMER_BIN"]
fn the_bug_of_737672f_is_caught() {
    let binary =
        std::env::var("TRIREME_FORMER_BIN").expect("TRIREME_FORMER_BIN names the binary of commit 737672f");
    let mut command = chaos_run("--seed 1");
    assert_caught("737672f", command.arg("--trireme").arg(binary), drop, &["complete-lists", "watch-replay"]);
}
