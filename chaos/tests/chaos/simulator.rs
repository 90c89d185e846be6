//! `chaos/run simulate` as a user runs it: a seed passes and replays exactly, and each planted bug violates the rule
//! that is meant to find it. The planted bugs need a debug build.

#![allow(clippy::unwrap_used, reason = "clippy knows test functions, but not their helpers")]

use std::fs;
use std::process::{Command, Output};

/// A seed whose short plan has overlapping faults of masters and controllers.
const SHORT_RUN: &str = "everything --seed 6 --minutes 0.3";

fn simulate(words: &str, bug: &str) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_chaos-run"));
    let Output { status, stdout, stderr } = command
        .arg("simulate")
        .args(words.split_whitespace())
        .env("TRIREME_PLANTED_BUG", bug)
        .output()
        .unwrap();
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    println!("chaos/run simulate {words}\n{text}");
    (status.code(), text)
}

#[test]
fn mistakes_in_the_command_are_named() {
    let table = [
        ("kill-proxy", "kill-proxy is not simulated"),
        ("--seeds 0", "--seeds"),
        ("kill-leader --minutes 0 --seed 1 --only 2", "the plan has the faults 1 to 1"),
        ("--seeds 2 --flag scheduler=--absent", "--absent"),
    ];
    for (words, expected) in table {
        let (code, text) = simulate(words, "");
        assert!(code == Some(2) && text.contains(expected), "{words}");
    }
}

#[test]
#[ignore = "takes a minute; tests/run runs it"]
fn a_seed_passes_and_replays_exactly_whatever_is_logged() {
    let replay = |options: &str| {
        let out = tempfile::tempdir().unwrap();
        let (code, _) = simulate(&format!("{SHORT_RUN} {options} --out {}", out.path().display()), "");
        assert_eq!(code, Some(0));
        ["trace.json", "history.jsonl", "objects.json"]
            .map(|file| fs::read_to_string(out.path().join(file)).unwrap())
    };
    let (one, other) = std::thread::scope(|scope| {
        let other = scope.spawn(|| replay("--log info,controllers=debug,client=debug"));
        (replay("--quiet"), other.join().unwrap())
    });
    assert_eq!(one[0], other[0], "the packets differ");
    assert!(one == other, "the histories or the objects differ");
    for observed in ["\"quota\"", "\"disruption-budget\"", "\"deletion\"", "volume ", "device "] {
        assert!(one[1].contains(observed), "no workload has recorded {observed}");
    }
}

#[test]
#[ignore = "takes minutes; tests/run judge runs it"]
fn slow_masters_stay_calm() {
    for fault in ["slow-syncs", "distance", "starve"] {
        assert_eq!(
            simulate(&format!("{fault} --minutes 0.1 --seeds 2 --no-shrink"), "").0,
            Some(0),
            "{fault}"
        );
    }
}

/// Asserts that a search among `options` finds the bug. Returns its output.
fn assert_caught(bug: &str, options: &str, rule: &str) -> String {
    let (code, text) = simulate(&format!("{options} --seeds 1"), bug);
    assert!(code == Some(1) && text.contains(&format!("FAILED {rule}:")), "{bug} is not caught by {rule}");
    text
}

#[test]
#[ignore = "takes minutes; tests/run judge runs it"]
fn planted_bugs_are_caught() {
    assert_caught("NoFence", "kill-scheduler --minutes 0.1 --pace 2 --no-shrink", "fencing");
    assert_caught("StaleCache", "partition --minutes 0.1 --no-shrink", "linearizable");
    assert_caught("LostEvent", "kill-scheduler --minutes 0.1 --pace 1 --no-shrink", "watch-replay");
    assert_caught("DoubleBinding", "kill-scheduler --minutes 0.1 --no-shrink", "unique-assignment");
    assert_caught("FrozenCache", "lose-large-packets --minutes 0.1 --no-shrink", "current-cache");
}

/// Real runs found these bugs first. A change of the product gives a seed another course, so the search goes on from it.
#[test]
#[ignore = "takes minutes; tests/run judge runs it"]
fn planted_bugs_of_real_runs_are_caught_by_dense_plans() {
    for (bug, first, rule) in [
        ("ForeignClock", 1008, "disruption-budget"),
        ("OvertakenWatch", 2005, "watch-replay"),
        ("LateCreate", 3002, "no-leftovers"),
    ] {
        let is_caught = |seed| {
            let (_, text) =
                simulate(&format!("--dense --minutes 0.5 --no-shrink --seed {seed} --seeds 1"), bug);
            text.contains(&format!("FAILED {rule}:"))
        };
        assert!((first..first + 40).any(is_caught), "{bug} is not caught by {rule}");
    }
}

/// Commit 737672f had this bug. It shows only when an API server starts.
#[test]
#[ignore = "takes minutes; tests/run judge runs it"]
fn planted_empty_start_is_caught_and_shrunk_to_the_restart() {
    let text = assert_caught("EmptyStart", "kill-all compact --minutes 0.2", "complete-lists");
    assert!(text.contains("faults: kill-all ("), "it is not shrunk");
    let (_, replay) = text.split_once("replay: chaos/run simulate ").unwrap();
    let out = tempfile::tempdir().unwrap();
    let words = format!("{} --out {}", replay.lines().next().unwrap(), out.path().display());
    let (code, text) = simulate(&words, "EmptyStart");
    assert!(
        code == Some(1) && text.contains("Rule complete-lists: broken"),
        "the printed command does not replay it"
    );
}
