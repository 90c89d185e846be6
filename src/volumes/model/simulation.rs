//! Plays random sequences of operations and faults on the real planner, and checks the rules of `docs/architecture.md`.
//!
//! The executor performs any part of a plan, while pods start and write, and may crash after any step.
//! `TRIREME_VOLUME_SEEDS=FIRST..END` selects other sequences, and a single one is logged.

mod cluster;
mod events;
mod executor;
mod rules;
mod standbys;

use std::{collections::BTreeMap, ops::Range};

use self::cluster::Cluster;
use crate::mutant::{Mutant, PLANTED};

/// The number of operations and faults in a sequence.
const EVENTS: usize = 24;

/// The error is the rule that was broken.
type Checked = Result<(), String>;

fn play(seed: u64, is_logged: bool) -> (Cluster, Checked) {
    let mut cluster = Cluster::new(seed, is_logged);
    let checked = cluster.run(EVENTS).and_then(|()| cluster.come_to_rest());
    (cluster, checked)
}

fn seeds() -> Range<u64> {
    let text = std::env::var("TRIREME_VOLUME_SEEDS").unwrap_or_else(|_| "0..10000".into());
    let (first, end) = text.split_once("..").expect("TRIREME_VOLUME_SEEDS is FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn no_sequence_breaks_a_rule() {
    let mut reached: BTreeMap<&str, usize> = BTreeMap::new();
    let mut broken = Vec::new();
    for seed in seeds() {
        let (cluster, checked) = play(seed, seeds().count() == 1);
        broken.extend(checked.err().map(|rule| format!("seed {seed}: {rule}")));
        cluster.reached.into_iter().for_each(|path| *reached.entry(path).or_default() += 1);
    }
    assert!(
        broken.is_empty(),
        "{} sequences break a rule:\n{}",
        broken.len(),
        broken[..broken.len().min(20)].join("\n")
    );
    println!("sequences that reached each path: {reached:#?}");
    let paths =
        ["move", "restore", "going back", "failover", "return", "clone", "newer copy", "take back", "found"];
    for path in paths.into_iter().chain(["drain", "standby", "standbys together", "standby by hand"]) {
        assert!(
            reached.get(path).copied().unwrap_or(0) >= seeds().count() / 1000,
            "too few sequences reach {path:?}"
        );
    }
}

#[test]
fn planted_bugs_are_found() {
    let bugs = [
        (Mutant::LeaveDeletes, "last copy"),
        (Mutant::IgnoresLabels, "older data"),
        (Mutant::SwitchesFirst, "before its data"),
        (Mutant::AnyHistory, "a drill's data"),
        (Mutant::FailsOverAlone, "without the pod's other claim"),
        (Mutant::IgnoresReturn, "older data"),
        (Mutant::DisplacesPredecessor, "last copy"),
        (Mutant::ExpiresLastBackup, "last backup"),
        (Mutant::TrustsNamedBackup, "newer backup"),
        (Mutant::AcknowledgesBeforeSync, "incomplete snapshot"),
        (Mutant::PromotesPartialCopy, "incomplete snapshot"),
        (Mutant::IgnoresEpoch, "its current copy did not have"),
        (Mutant::AssumesLag, "without anyone's consent"),
        (Mutant::TrustsSilence, "while its pod writes"),
        (Mutant::IgnoresLateWrites, "loses the writes"),
        (Mutant::StartsUnchecked, "older data"),
        (Mutant::ForgetsLastPod, "which the pods exclude"),
    ];
    for (mutant, rule) in bugs {
        PLANTED.set(Some(mutant));
        let found = (0..10_000).find(|seed| play(*seed, false).1.is_err_and(|broken| broken.contains(rule)));
        println!("{mutant:?}: seed {}", found.unwrap_or_else(|| panic!("{mutant:?} is not found")));
    }
}
