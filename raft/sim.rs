//! The store's deterministic simulator: a cluster of members in the crate `simulation`.
//!
//! Each seed runs in its own process and replays exactly; a failure prints the command for that.
//! `TRIREME_SIM_SEEDS` sets the number of seeds and `TRIREME_SIM_FIRST` the first. `TRIREME_SIM_TRACE=1`
//! prints all events, and `TRIREME_SIM_LOG=1` the members' logs. A run that exercises too little fails.
//!
//! `drive.rs` runs a seed, with `hosts.rs`, `member.rs`, `client.rs`, `faults.rs` and the shared `world.rs`. The crate
//! `guarantees` checks the clients' history from `recorder.rs`; `observer.rs` and `leases.rs` check what only the
//! members know. `failover.rs` times the loss of a leader, `ordeals.rs` checks the rules of `service.rs` under lasting
//! faults and the conditions of the seed, and `mutant.rs` lists injected bugs. TLS, gRPC, paused processes and clock
//! drift are not simulated; `chaos/run simulate` covers them.

mod call;
mod client;
mod drive;
mod failover;
mod faults;
mod hosts;
mod leases;
pub(crate) mod mark;
mod member;
pub(crate) mod mutant;
pub(crate) mod observer;
mod ordeals;
mod recorder;
mod service;
mod world;

use std::{
    collections::BTreeMap,
    process::{Command, Stdio},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use world::Scenario;

const SEED_VARIABLE: &str = "TRIREME_SIM_SEED";
const SCENARIO_VARIABLE: &str = "TRIREME_SIM_SCENARIO";
/// The command that replays one seed.
const REPLAY_COMMAND: &str = "deploy/cargo test -p raft --lib -- sim::one_seed --exact --ignored --nocapture";

/// Events that must occur at least once per ten seeds.
const RARE_EVENTS: [&str; 22] = [
    "added-members",
    "compactions",
    "crashes-of-leader",
    "cut-links",
    "deaf",
    "delayed",
    "disk-errors",
    "hand-overs",
    "held",
    "hung-disks",
    "installed-snapshots",
    "kills",
    "lost-large-packets",
    "lost-writes",
    "mute",
    "partitions",
    "power-cuts",
    "power-cuts-of-all",
    "power-cuts-of-most",
    "removed-members",
    "revisions",
    "slow-disks",
];

/// Whether `TRIREME_SIM_TRACE` is set.
fn is_tracing() -> bool {
    static TRACED: OnceLock<bool> = OnceLock::new();
    *TRACED.get_or_init(|| std::env::var_os("TRIREME_SIM_TRACE").is_some())
}

/// Fails with a lazily formatted message unless `holds`.
fn require(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise()) }
}

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Runs [`one_seed`] in a new process. Returns its report, or the problem with the command that replays it.
fn run_seed(scenario: Scenario, seed: u64, mutant: Option<mutant::Mutant>) -> Result<String, String> {
    let mut variables = vec![(SCENARIO_VARIABLE, format!("{scenario:?}")), (SEED_VARIABLE, seed.to_string())];
    variables.extend(mutant.map(|mutant| (mutant::VARIABLE, format!("{mutant:?}"))));
    let replay = String::from_iter(variables.iter().map(|(name, value)| format!("{name}={value} ")));
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["sim::one_seed", "--exact", "--ignored", "--nocapture"]);
    command.env_remove(mutant::VARIABLE).envs(variables);
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = text.lines().find_map(|line| line.split_once("SIM ")).map(|(_, line)| line.to_owned());
    match line {
        Some(line) if output.status.success() => Ok(line),
        None if output.status.success() => panic!("no test is named sim::one_seed: {text}"),
        line => {
            let problem = line.unwrap_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned());
            Err(format!("{problem}\n    {replay}{REPLAY_COMMAND}"))
        }
    }
}

#[test]
#[ignore = "runs one seed; other tests start it as a separate process"]
fn one_seed() {
    let seed = env_number(SEED_VARIABLE, 0);
    let scenario = match std::env::var(SCENARIO_VARIABLE).as_deref() {
        Ok("Faults") | Err(_) => Scenario::Faults,
        Ok("Failover") => Scenario::Failover,
        Ok("Ordeal") => Scenario::Ordeal,
        Ok(other) => panic!("{SCENARIO_VARIABLE}: there is no scenario {other}"),
    };
    if std::env::var_os("TRIREME_SIM_LOG").is_some() {
        tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_writer(std::io::stderr).init();
    }
    let memory = std::path::Path::new("/dev/shm");
    let folder = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }.unwrap();
    let path = folder.path().to_owned();
    let run = async move || {
        let world = world::World::new(seed, scenario, &path);
        let result = match scenario {
            Scenario::Faults => drive::run(&world).await.map(|report| report.to_string()),
            Scenario::Failover => failover::run(&world).await,
            Scenario::Ordeal => ordeals::run(&world).await,
        };
        world.end();
        result
    };
    match simulation::run(seed, run) {
        Ok(report) => println!("SIM {report}"),
        Err(problem) => {
            println!("SIM seed={seed} broken: {problem}");
            panic!("seed {seed}: {problem}");
        }
    }
}

/// Runs `act` for each item, on all processors.
fn for_each_parallel<T: Send>(items: impl Iterator<Item = T> + Send, act: impl Fn(T) + Sync) {
    let items = Mutex::new(items);
    let workers = std::thread::available_parallelism().map_or(2, usize::from);
    let take = || items.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(item) = take() {
                    act(item);
                }
            });
        }
    });
}

#[test]
fn seeds_break_no_promise() {
    let (first, count) = (env_number("TRIREME_SIM_FIRST", 0), env_number("TRIREME_SIM_SEEDS", 10));
    let sums: Mutex<BTreeMap<String, u64>> = Mutex::default();
    let failures = Mutex::new(Vec::new());
    for_each_parallel(first..first + count, |seed| match run_seed(Scenario::Faults, seed, None) {
        Ok(line) => {
            let mut sums = sums.lock();
            for (name, value) in line.split_whitespace().filter_map(|part| part.split_once('=')) {
                *sums.entry(name.into()).or_default() += value.parse().unwrap_or(0);
            }
        }
        Err(problem) => {
            println!("{problem}");
            failures.lock().push(problem);
        }
    });
    let (sums, failures) = (sums.into_inner(), failures.into_inner());
    println!("{count} seeds from {first}: {sums:?}");
    assert!(failures.is_empty(), "{} of {count} seeds:\n{}", failures.len(), failures.join("\n"));
    assert_coverage(&sums, count);
}

/// Fails if the runs exercised too little. Common events must reach a minimum count per seed, and each event
/// in [`RARE_EVENTS`] must occur once per ten seeds.
fn assert_coverage(sums: &BTreeMap<String, u64>, seeds: u64) {
    let count = |what: &str| sums.get(what).copied().unwrap_or_default();
    for (what, min) in
        [("acknowledged", 300), ("watches", 20), ("watch-responses", 300), ("leaders", 2), ("leases", 5)]
    {
        let all = count(what);
        assert!(all >= min * seeds, "{seeds} seeds reached only {all} {what}");
    }
    for what in RARE_EVENTS {
        let all = count(what);
        assert!(all * 10 >= seeds, "{seeds} seeds reached only {all} {what}");
    }
}

/// Runs seeds and prints their reports. Fails with the problems of all.
fn assert_seeds_pass(scenario: Scenario, seeds: std::ops::Range<u64>) {
    let failures = Mutex::new(Vec::new());
    for_each_parallel(seeds, |seed| match run_seed(scenario, seed, None) {
        Ok(report) => println!("{report}"),
        Err(problem) => failures.lock().push(problem),
    });
    let failures = failures.into_inner();
    assert!(failures.is_empty(), "{} seeds:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn writes_resume_soon_after_the_leader_is_lost() {
    // Four seeds for each way to lose the leader.
    assert_seeds_pass(Scenario::Failover, 0..12);
}

#[test]
fn a_connected_majority_serves_and_a_connected_member_catches_up() {
    let first = env_number("TRIREME_SIM_FIRST", 0);
    let count = (env_number("TRIREME_SIM_SEEDS", 0) / 2).max(ordeals::ALL.len() as u64);
    assert_seeds_pass(Scenario::Ordeal, first..first + count);
}

#[test]
fn voters_with_slow_disks_do_not_depose_the_leader_that_they_elect() {
    assert_seeds_pass(Scenario::Ordeal, 20_119..20_120);
}

#[test]
fn a_seed_replays_exactly() {
    let run = |(scenario, seed)| run_seed(scenario, seed, None).unwrap();
    let runs = [(Scenario::Faults, 0), (Scenario::Faults, 1), (Scenario::Ordeal, 2)];
    for_each_parallel(runs.into_iter(), |one| assert_eq!(run(one), run(one)));
}

/// Finds a seed that fails only with the mutant. Returns the number of seeds tried and the failure.
fn find_failing_seed(mutant: mutant::Mutant, tries: u64) -> Option<(u64, String)> {
    let hints = mutant::SEED_HINTS.iter().filter(|(hinted, _)| *hinted == mutant).map(|(_, seed)| *seed);
    hints.chain(0..tries).zip(1..).find_map(|(seed, tried)| {
        let failure = run_seed(mutant.scenario(), seed, Some(mutant)).err()?;
        passes_without_mutant(mutant.scenario(), seed).then_some((tried, failure))
    })
}

/// Whether a seed passes on the unchanged code. Many mutants are caught by the same seed, so the result is kept.
fn passes_without_mutant(scenario: Scenario, seed: u64) -> bool {
    static RESULTS: Mutex<BTreeMap<(Scenario, u64), bool>> = Mutex::new(BTreeMap::new());
    let cached = RESULTS.lock().get(&(scenario, seed)).copied();
    let passes = cached.unwrap_or_else(|| run_seed(scenario, seed, None).is_ok());
    RESULTS.lock().insert((scenario, seed), passes);
    passes
}

#[test]
#[ignore = "takes minutes: tests/run judge"]
fn mutants_are_caught() {
    let (tries, caught) = (env_number("TRIREME_SIM_TRIES", 300), AtomicU64::new(0));
    let verdicts = Mutex::new(Vec::new());
    for_each_parallel(mutant::ALL.iter(), |mutant| {
        let found = find_failing_seed(*mutant, tries);
        caught.fetch_add(u64::from(found.is_some()), Ordering::Relaxed);
        let verdict = found.map_or("SURVIVED".into(), |(seeds, how)| format!("{seeds:2} seeds: {how:.200}"));
        verdicts.lock().push(format!("{:20} {verdict}", format!("{mutant:?}")));
    });
    let (verdicts, all) = (verdicts.into_inner().join("\n"), mutant::ALL.len() as u64);
    println!("{verdicts}");
    assert!(caught.load(Ordering::Relaxed) * 100 >= all * 95, "too many survived:\n{verdicts}");
}
