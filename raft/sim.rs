//! The deterministic simulator: a cluster in one thread, with simulated disks, network and clocks.
//!
//! Each seed runs in its own process and replays exactly; a failure prints the command for that.
//! `TRIREME_SIM_SEEDS` sets the number of seeds and `TRIREME_SIM_FIRST` the first. `TRIREME_SIM_TRACE=1`
//! prints all events, and `TRIREME_SIM_LOG=1` the members' logs. A run that exercises too little fails.
//!
//! `drive.rs` runs a seed, with `member.rs`, `client.rs`, `faults.rs` and the shared `world.rs`. `truth.rs`,
//! `check.rs` and `told.rs` check it. `failover.rs` times the loss of a leader, and `mutant.rs` lists
//! injected bugs. TLS, gRPC, paused processes and clock drift are not simulated; `chaos/` covers them.

mod call;
mod check;
mod client;
mod drive;
mod failover;
mod faults;
pub(crate) mod mark;
mod member;
pub(crate) mod mutant;
pub(crate) mod net;
mod random;
mod told;
pub(crate) mod truth;
pub(crate) mod work;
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

const SEED: &str = "TRIREME_SIM_SEED";
/// The command that replays one seed.
const REPLAY: &str = "cargo test --workspace --lib -- sim::one_seed --exact --ignored --nocapture";
/// Seeds that once found a bug, and always run: a log that ended before the state (6), stale IDs for re-added
/// members (20, 38), a leader that removed itself (142), a leadership transfer to a learner (685). A seed
/// reproduces its scenario only until the code draws random numbers differently.
const FOUND: [u64; 5] = [6, 20, 38, 142, 685];

/// Events that must occur at least once per ten seeds.
const RARE: [&str; 19] = [
    "added-members",
    "compactions",
    "crashes-of-leader",
    "deaf",
    "delayed",
    "disk-errors",
    "hand-overs",
    "held",
    "installed-snapshots",
    "kills",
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

/// The first panic of a task, which tokio would otherwise swallow.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

/// A panic to ignore: openraft's debug assertion about a leader that its own membership change has removed.
/// In production that member exits a moment later.
const HARMLESS: &str = "Only leader is allowed to call update_effective_membership()";

fn panicked() -> Result<(), String> {
    let panic = PANIC.lock().take().filter(|panic| !panic.contains(HARMLESS));
    panic.map_or(Ok(()), |panic| Err(format!("a task panicked: {panic}")))
}

/// Whether `TRIREME_SIM_TRACE` is set.
fn traced() -> bool {
    static TRACED: OnceLock<bool> = OnceLock::new();
    *TRACED.get_or_init(|| std::env::var_os("TRIREME_SIM_TRACE").is_some())
}

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Runs a seed with random faults, and returns its report.
fn one(seed: u64, mutant: Option<mutant::Mutant>) -> Result<String, String> {
    in_new_process(seed, mutant.map(|mutant| (mutant::VARIABLE, format!("{mutant:?}"))))
}

/// Runs [`one_seed`] in a new process, with an optional environment variable, and returns its report.
fn in_new_process(seed: u64, variable: Option<(&str, String)>) -> Result<String, String> {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["sim::one_seed", "--exact", "--ignored", "--nocapture"]).env(SEED, seed.to_string());
    command.env_remove(mutant::VARIABLE).env_remove(failover::VARIABLE).envs(variable);
    let output = command.stdin(Stdio::null()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = text.lines().find_map(|line| line.split_once("SIM ")).map(|(_, line)| line.to_owned());
    match line {
        Some(line) if output.status.success() => Ok(line),
        None if output.status.success() => panic!("no test is named sim::one_seed: {text}"),
        line => Err(line.unwrap_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())),
    }
}

#[test]
#[ignore = "runs one seed; other tests start it as a separate process"]
fn one_seed() {
    let seed = number(SEED, 0);
    if std::env::var_os("TRIREME_SIM_LOG").is_some() {
        tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG).with_writer(std::io::stderr).init();
    }
    let shown = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        PANIC.lock().get_or_insert(info.to_string().replace('\n', " "));
        shown(info);
    }));
    let memory = std::path::Path::new("/dev/shm");
    let folder = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() }.unwrap();
    let path = folder.path().to_owned();
    let run = move || {
        random::seed(seed);
        if std::env::var_os(failover::VARIABLE).is_some() {
            return failover::run(seed, &path);
        }
        drive::run(seed, &path).map(|report| report.to_string())
    };
    match std::thread::spawn(run).join().unwrap() {
        Ok(report) => println!("SIM {report}"),
        Err(problem) => {
            println!("SIM seed={seed} broken: {problem}");
            panic!("seed {seed}: {problem}");
        }
    }
}

/// Runs `act` for each item, on all processors.
fn each<T: Send>(numbers: impl Iterator<Item = T> + Send, act: impl Fn(T) + Sync) {
    let numbers = Mutex::new(numbers);
    let workers = std::thread::available_parallelism().map_or(2, usize::from);
    let take = || numbers.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(number) = take() {
                    act(number);
                }
            });
        }
    });
}

#[test]
fn seeds_break_no_promise() {
    let (first, count) = (number("TRIREME_SIM_FIRST", 0), number("TRIREME_SIM_SEEDS", 10));
    let sums: Mutex<BTreeMap<String, u64>> = Mutex::default();
    let broken = Mutex::new(Vec::new());
    let seeds =
        (first..first + count).chain(FOUND.into_iter().filter(|seed| !(first..first + count).contains(seed)));
    each(seeds, |seed| match one(seed, None) {
        Ok(line) => {
            let mut sums = sums.lock();
            for (name, value) in line.split_whitespace().filter_map(|part| part.split_once('=')) {
                *sums.entry(name.into()).or_default() += value.parse().unwrap_or(0);
            }
        }
        Err(problem) => {
            let problem = format!("{problem}\n    {SEED}={seed} {REPLAY}");
            println!("{problem}");
            broken.lock().push(problem);
        }
    });
    let (sums, broken) = (sums.into_inner(), broken.into_inner());
    println!("{count} seeds from {first}: {sums:?}");
    assert!(broken.is_empty(), "{} of {count} seeds:\n{}", broken.len(), broken.join("\n"));
    vacuous(&sums, count);
}

/// Fails if the runs exercised too little. Common events must reach a minimum count per seed, and each event
/// in [`RARE`] must occur once per ten seeds.
fn vacuous(sums: &BTreeMap<String, u64>, seeds: u64) {
    let reached = |what: &str| sums.get(what).copied().unwrap_or_default();
    for (what, each) in [("acknowledged", 300), ("watches", 20), ("told", 300), ("leaders", 2), ("leases", 5)]
    {
        let all = reached(what);
        assert!(all >= each * seeds, "{seeds} seeds reached only {all} {what}");
    }
    for what in RARE {
        let all = reached(what);
        assert!(all * 10 >= seeds, "{seeds} seeds reached only {all} {what}");
    }
}

#[test]
fn writes_resume_soon_after_the_leader_is_lost() {
    // Four seeds for each way to lose the leader.
    each(0..12, |seed| match in_new_process(seed, Some((failover::VARIABLE, "1".into()))) {
        Ok(report) => println!("{report}"),
        Err(problem) => panic!("{problem}\n    {}=1 {SEED}={seed} {REPLAY}", failover::VARIABLE),
    });
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..2 {
        assert_eq!(one(seed, None).unwrap(), one(seed, None).unwrap());
    }
}

/// Finds the first seed that fails only with the mutant. Returns the number of seeds tried and the failure.
fn hunt(mutant: mutant::Mutant, tries: u64) -> Option<(u64, String)> {
    (0..tries).find_map(|seed| {
        let broken = one(seed, Some(mutant)).err()?;
        one(seed, None).ok().map(|_| (seed + 1, broken))
    })
}

#[test]
#[ignore = "takes minutes: tests/run simulator"]
fn mutants_are_caught() {
    // Most mutants are caught within the first seeds. Two need rare timing, and which seed produces that
    // timing changes with the code.
    let (tries, caught) = (number("TRIREME_SIM_TRIES", 300), AtomicU64::new(0));
    let verdicts = Mutex::new(Vec::new());
    each(mutant::ALL.iter(), |mutant| {
        let found = hunt(*mutant, tries);
        caught.fetch_add(u64::from(found.is_some()), Ordering::Relaxed);
        let verdict = found.map_or("SURVIVED".into(), |(seeds, how)| format!("{seeds:2} seeds: {how:.200}"));
        verdicts.lock().push(format!("{:20} {verdict}", format!("{mutant:?}")));
    });
    let (verdicts, all) = (verdicts.into_inner().join("\n"), mutant::ALL.len() as u64);
    println!("{verdicts}");
    assert!(caught.load(Ordering::Relaxed) * 100 >= all * 95, "too many survived:\n{verdicts}");
}
