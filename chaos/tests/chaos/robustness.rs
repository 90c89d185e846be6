//! Injects faults into a store of three members and checks the clients' history against etcd's guarantees.
//!
//! Trireme's store must not violate any guarantee. Debian's etcd 3.4.23 is run too, to validate the checkers:
//! it may violate only the rules that its scenario lists, which are known upstream bugs. Two of the etcd
//! scenarios must show a violation, one from such a bug and one from clients that misreport their reads. A
//! run also fails if it had too little activity, or if the linearizability search is undecided. A failed run
//! leaves its history, logs and data in `target/robustness`.
//!
//! Environment variables:
//! - `TRIREME_SEED` repeats the clients' choices. Every scenario prints its seed.
//! - `TRIREME_KEEP=1` keeps the files of successful runs too.
//! - `TRIREME_ROUNDS=N` runs all scenarios N times, each round with its own seed.
//! - `TRIREME_FAULT=NAME` runs only one fault.
//! - `TRIREME_HISTORY=FILE` checks a saved history instead.

#![allow(clippy::unwrap_used, reason = "clippy knows test functions, but not their helpers")]

use std::path::{Path, PathBuf};
use std::time::Instant;

use chaos::store::faults::{Fault, FaultAction, Store};
use chaos::store::members::Kind;
use chaos::store::sizes::Sizes;
use chaos::store::workload::{Counts, Workload};
use guarantees::history::{Answer, History, MemberEvent, Request};
use guarantees::mix::{EVERYTHING, Mix, OPTIMISTIC};
use guarantees::{Rule, Violation, check, check_hashes};

/// Acknowledged writes before a fault, and after it.
const WRITES: usize = 250;
/// How many extra batches of `WRITES` writes a run may add until [`time_dependent_counters`] reach their minimums.
const MAX_EXTRA_BATCHES: usize = 4;
/// The maximum number of violations to print. All are counted.
const MAX_PRINTED: usize = 20;

/// A fault, a workload, and the expected violations.
struct Scenario {
    /// The name of the fault.
    fault: &'static str,
    /// The clients' requests.
    mix: Mix,
    /// Extra flags for the members.
    flags: &'static [&'static str],
    /// Whether the seed draws [`Sizes`], and a follower is restarted after the fault.
    draws_sizes: bool,
    /// Rules that this store is known to violate.
    known: &'static [Rule],
    /// Rules for which the checkers must find a violation.
    finds: &'static [Rule],
}

/// A scenario for Trireme's store, which may violate no rule.
const fn trireme(fault: &'static str, mix: Mix) -> Scenario {
    Scenario { fault, mix, flags: &[], draws_sizes: false, known: &[], finds: &[] }
}

/// As [`trireme`], with drawn sizes. A member that was down then has to catch up from a snapshot.
const fn drawn(fault: &'static str, mix: Mix) -> Scenario {
    Scenario { draws_sizes: true, ..trireme(fault, mix) }
}

/// A scenario for etcd 3.4.23, which drops a delete event when exactly its revision is compacted (etcd-io/etcd#18089),
/// and sends a slow watch the events after a compaction without the earlier ones (etcd-io/etcd#17529).
const fn etcd(fault: &'static str, mix: Mix) -> Scenario {
    let mix = Mix { progress: false, ..mix };
    Scenario { flags: PROGRESS_NOTIFY, known: &[Rule::Tombstone, Rule::Reliable], ..trireme(fault, mix) }
}

/// Periodic progress notifications, which watchers need not request.
const PROGRESS_NOTIFY: &[&str] = &["--experimental-watch-progress-notify-interval=100ms"];

const TRIREME_SCENARIOS: &[Scenario] = &[
    trireme("none", EVERYTHING),
    drawn("leader-killed", EVERYTHING),
    drawn("follower-killed", OPTIMISTIC),
    drawn("all-killed", EVERYTHING),
    trireme("leader-stopped", OPTIMISTIC),
    trireme("leader-paused", OPTIMISTIC),
    drawn("follower-paused", EVERYTHING),
    drawn("leader-isolated", EVERYTHING),
    drawn("follower-isolated", OPTIMISTIC),
    drawn("leader-cut-off", OPTIMISTIC),
    drawn("leader-mute", OPTIMISTIC),
    drawn("leader-deaf", EVERYTHING),
    drawn("follower-mute", EVERYTHING),
    drawn("follower-deaf", OPTIMISTIC),
    trireme("all-late", OPTIMISTIC),
];

const ETCD_SCENARIOS: &[Scenario] = &[
    etcd("none", EVERYTHING),
    etcd("leader-killed", OPTIMISTIC),
    etcd("leader-paused", EVERYTHING),
    etcd("leader-isolated", EVERYTHING),
    // etcd answers a progress request before it has sent the events up to that revision (etcd-io/etcd#15220). If those
    // events are then compacted, the watch appears to be canceled without reason.
    Scenario {
        fault: "none",
        mix: OPTIMISTIC,
        flags: &[],
        draws_sizes: false,
        known: &[Rule::Bookmarkable, Rule::Canceled, Rule::Tombstone, Rule::Reliable],
        finds: &[Rule::Bookmarkable],
    },
    // An isolated member serves stale data to serializable reads, which the clients record as linearizable. The search
    // may run out of steps before it has ruled out every order.
    Scenario {
        fault: "follower-isolated",
        mix: Mix { name: "lies", progress: false, misreports_reads: true, ..OPTIMISTIC },
        flags: PROGRESS_NOTIFY,
        draws_sizes: false,
        known: &[Rule::RealTime, Rule::Linearizable, Rule::Undecided, Rule::Tombstone, Rule::Reliable],
        finds: &[Rule::RealTime, Rule::Linearizable],
    },
];

struct Outcome {
    history: History,
    violations: Vec<Violation>,
    counters: Vec<Counter>,
    repairs: Vec<String>,
}

/// A counter's name, its value, and the required minimum.
type Counter = (&'static str, usize, usize);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a built trireme: TRIREME_BIN"]
async fn the_store_keeps_its_promises() {
    if let Some(file) = std::env::var_os("TRIREME_HISTORY") {
        let violations = check(&chaos::store::history::load(Path::new(&file)).unwrap());
        show(&violations);
        assert!(violations.is_empty(), "{} violations", violations.len());
        return;
    }
    let binary = std::env::var_os("TRIREME_BIN").expect("TRIREME_BIN is the path of a built trireme");
    let failed = all(&Kind::Ours(PathBuf::from(binary)), TRIREME_SCENARIOS).await;
    assert!(failed.is_empty(), "failed: {failed:#?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Debian's etcd"]
async fn etcd_is_judged_by_the_same_rules() {
    let failed = all(&Kind::Etcd("/usr/bin/etcd".into()), ETCD_SCENARIOS).await;
    assert!(failed.is_empty(), "failed: {failed:#?}");
}

/// Runs the scenarios `TRIREME_ROUNDS` times. Returns the names of the failed ones.
async fn all(kind: &Kind, scenarios: &[Scenario]) -> Vec<String> {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
    let first = number("TRIREME_SEED").unwrap_or_else(rand::random);
    let only = std::env::var("TRIREME_FAULT").ok();
    let (mut failed, mut tried) = (Vec::new(), 0);
    for round in 0..number("TRIREME_ROUNDS").unwrap_or(1) {
        let chosen = scenarios.iter().filter(|s| only.as_deref().is_none_or(|only| only == s.fault));
        for scenario in chosen {
            let (seed, start) = (first.wrapping_add(round), Instant::now());
            tried += 1;
            let what = format!("{} {} {}", kind.name(), scenario.fault, scenario.mix.name);
            let name = format!("{what} TRIREME_SEED={seed}");
            let folder = folder(&what, seed);
            let verdict = judge(run(kind, scenario, seed, &folder).await, scenario, &folder);
            println!("{:<70} {verdict} in {:.1} s", name, start.elapsed().as_secs_f64());
            if verdict.starts_with("ok") && std::env::var_os("TRIREME_KEEP").is_none() {
                std::fs::remove_dir_all(&folder).unwrap();
            } else if !verdict.starts_with("ok") {
                failed.push(format!("{name}: {verdict}, see {}", folder.display()));
            }
        }
    }
    assert!(tried > 0, "no row of the table was run: TRIREME_FAULT={only:?}, TRIREME_ROUNDS");
    failed
}

fn folder(what: &str, seed: u64) -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let folder = target.join(format!("robustness/{}-{seed}", what.replace(' ', "-")));
    let _ = std::fs::remove_dir_all(&folder);
    folder
}

/// Saves the history and returns a one-line verdict.
fn judge(outcome: chaos::Result<Outcome>, scenario: &Scenario, folder: &Path) -> String {
    let Outcome { history, violations, counters, repairs } = match outcome {
        Ok(outcome) => outcome,
        Err(error) => return format!("FAILED: {error}: {:?}", std::error::Error::source(&error)),
    };
    chaos::store::history::save(&history, &folder.join("history.jsonl")).unwrap();
    let (known, new): (Vec<Violation>, Vec<Violation>) =
        violations.into_iter().partition(|violation| scenario.known.contains(&violation.rule));
    let missed = counters.iter().filter(|(_, count, min)| count < min);
    let mut missed: Vec<String> =
        missed.map(|(what, count, min)| format!("{what}: {count}, at least {min} are needed")).collect();
    let hidden = scenario.finds.iter().filter(|rule| known.iter().all(|found| found.rule != **rule));
    missed.extend(hidden.map(|rule| format!("{rule:?} is broken, and it was not found")));
    let size = size(&history, &known);
    show(&new);
    match (new.len(), missed) {
        _ if !repairs.is_empty() => format!("FAILED: a member damaged its own data: {repairs:?}"),
        (0, missed) if missed.is_empty() => format!("ok: {size}, {}", closest(&counters)),
        (0, missed) => format!("TOO LITTLE: {missed:?} ({size})"),
        (count, _) => format!("VIOLATED: {count} times ({size})"),
    }
}

fn size(History { calls, watches, .. }: &History, known: &[Violation]) -> String {
    let unknown = calls.iter().filter(|call| call.answer.is_unknown()).count();
    let events: usize = watches.iter().flat_map(|w| &w.responses).map(|r| r.events.len()).sum();
    let size =
        format!("{} calls, {unknown} unknown, {} watches, {events} events", calls.len(), watches.len());
    match known.len() {
        0 => size,
        count => format!("{size}, {count} known violations"),
    }
}

/// The counters that are closest to their minimum.
fn closest(counters: &[Counter]) -> String {
    let mut open: Vec<&Counter> = counters.iter().filter(|(_, _, min)| *min != WRITES).collect();
    open.sort_by_key(|(_, count, min)| 100 * count / min);
    let word = |(what, count, min): &&Counter| format!("{what} {count}/{min}");
    format!("closest: {}", open.iter().take(5).map(word).collect::<Vec<_>>().join(", "))
}

fn show(violations: &[Violation]) {
    violations.iter().take(MAX_PRINTED).for_each(|violation| println!("  {violation}"));
}

async fn run(kind: &Kind, scenario: &Scenario, seed: u64, folder: &Path) -> chaos::Result<Outcome> {
    let fault = Fault::named(scenario.fault).expect("a row of the table of faults");
    // Each scenario of a round gets other sizes.
    let own_seed = scenario.fault.bytes().fold(seed, |seed, byte| seed.rotate_left(5) ^ u64::from(byte));
    let sizes = scenario.draws_sizes.then(|| Sizes::draw(own_seed));
    let settings: Vec<String> = sizes.iter().flat_map(Sizes::settings).collect();
    let flags: Vec<&str> =
        settings.iter().map(String::as_str).chain(scenario.flags.iter().copied()).collect();
    let mut store = Store::start(kind.clone(), folder, &flags).await?;
    let mut workload = Workload::start(store.members.client_urls(), scenario.mix, seed);
    if let Some(sizes) = sizes {
        workload.add_large_entries(sizes.entry_bytes, seed);
    }
    workload.wait_for_writes(WRITES).await?;
    let before = workload.counts();
    store.inject(fault, &mut workload).await?;
    let after = workload.counts();
    workload.wait_for_writes(WRITES / 2).await?;
    if scenario.draws_sizes {
        // The follower starts while the clients go on, so this takes no time of its own.
        store.restart_follower(&mut workload).await?;
    }
    workload.wait_for_writes(WRITES - WRITES / 2).await?;
    store.members.ready().await?;
    for _ in 0..MAX_EXTRA_BATCHES {
        if time_dependent_counters(workload.counts()).iter().all(|(_, count, min)| count >= min) {
            break;
        }
        workload.wait_for_writes(WRITES).await?;
    }
    let end = workload.counts();
    let (history, last) = workload.finish().await?;
    let mut counters = counters(&history, last, fault, [before, after, end]);
    counters.extend(sizes.map(|_| ("large entries", end.large_entries, 10)));
    let mut violations = check(&history);
    violations.extend(check_hashes(last, &store.members.hashes(last).await?));
    let repairs = if matches!(kind, Kind::Ours(_)) { store.members.repairs()? } else { Vec::new() };
    Ok(Outcome { history, violations, counters, repairs })
}

/// The counters that depend on time and chance rather than on writes. A fast run is extended until they suffice.
fn time_dependent_counters(counts: Counts) -> [Counter; 4] {
    [
        ("compactions", counts.compactions, 3),
        ("watches", counts.watches, 20),
        ("watches of what was compacted", counts.compacted, 1),
        ("progress notifications", counts.notifications, 30),
    ]
}

/// The activity that a meaningful verdict requires: each counter with its minimum.
fn counters(history: &History, last: i64, fault: &Fault, counts: [Counts; 3]) -> Vec<Counter> {
    let [before, after, end] = counts;
    let calls = |fits: &dyn Fn(&Request, &Answer) -> bool| {
        history.calls.iter().filter(|call| fits(&call.request, &call.answer)).count()
    };
    let condition = |wanted: bool| {
        calls(&|_, answer| matches!(answer, Answer::Txn { succeeded, .. } if *succeeded == wanted))
    };
    let read = |wanted: bool| {
        calls(&|request, answer| {
            let range = matches!(request, Request::Range { serializable, .. } if *serializable == wanted);
            range && matches!(answer, Answer::Range { .. })
        })
    };
    let marks = |what: &[MemberEvent]| history.marks.iter().filter(|mark| what.contains(&mark.what)).count();
    let done = match fault.action {
        FaultAction::None => 1,
        FaultAction::Kill | FaultAction::Stop => {
            marks(&[MemberEvent::Ended]).min(marks(&[MemberEvent::Started]))
        }
        FaultAction::Pause(_) => marks(&[MemberEvent::Paused]).min(marks(&[MemberEvent::Resumed])),
        FaultAction::Links(_) | FaultAction::Outbound(_) | FaultAction::Inbound(_) => {
            marks(&[MemberEvent::Disturbed]).min(marks(&[MemberEvent::Healed]))
        }
    };
    let witnessed = history.watches.iter().filter(|watch| watch.until == last).count();
    let counted = [
        ("writes before the fault", before.written, WRITES),
        ("writes after the fault", end.written - after.written, WRITES),
        ("requests before the fault", before.answered, 2 * WRITES),
        ("linearizable reads", read(false), 200),
        ("serializable reads", read(true), 40),
        ("conditions that held", condition(true), 30),
        ("conditions that did not hold", condition(false), 10),
        ("events", end.events, 1000),
        ("witnesses that saw the end", witnessed, 3),
        ("the fault", done, 1),
    ];
    counted.into_iter().chain(time_dependent_counters(end)).collect()
}
