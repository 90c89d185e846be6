//! The rule `undisturbed-nodes`: a node that no fault touches stays Ready, and its Service answers.
//!
//! An outage is reported once, at the first unhealthy sample that no injected fault accounts for. The outage
//! ends with the next healthy sample.

use std::collections::HashSet;

use super::facts::Facts;
use super::tally::Tally;
use crate::history::{Failure, Fault, ProbeTarget, SECOND, Time};
use crate::plan::{Action, FaultKind};

/// The time that a node gets to recover from a fault.
const RECOVERY_PERIOD: Time = 30 * SECOND;
/// The time for which probes may still be slow after a load has ended.
const BACKLOG_PERIOD: Time = 5 * SECOND;

pub(super) fn check(facts: &Facts<'_>, tally: &mut Tally) {
    check_readiness(facts, tally);
    check_services(facts, tally);
}

fn check_readiness(facts: &Facts<'_>, tally: &mut Tally) {
    let mut reported = HashSet::new();
    for census in facts.history.censuses.iter().filter(|census| facts.restores.era(census.at).is_some()) {
        tally.checked += 1;
        reported.retain(|node| census.unready_nodes.contains(node));
        for node in &census.unready_nodes {
            if !is_touched(&facts.history.faults, node, census.at) && reported.insert(node.clone()) {
                tally.report(
                    census.at,
                    format!("node {node} is not Ready, although no fault touches it"),
                    &[],
                );
            }
        }
    }
}

fn check_services(facts: &Facts<'_>, tally: &mut Tally) {
    let faults = &facts.history.faults;
    let mut reported = HashSet::new();
    for probe in facts.history.probes.iter().filter(|probe| facts.restores.era(probe.at).is_some()) {
        let ProbeTarget::Service(node) = &probe.subject else { continue };
        tally.checked += 1;
        let Some(failure) = &probe.failure else {
            reported.remove(node);
            continue;
        };
        let only_slow = *failure == Failure::TimedOut && is_loaded(faults, probe.at);
        if !only_slow && !is_touched(faults, node, probe.at) && reported.insert(node) {
            let message =
                format!("the Service on node {node} does not answer, although no fault touches the node");
            tally.report(probe.at, message, &[failure]);
        }
    }
}

/// Whether an injected fault may be disturbing `node` at time `at`. A fault of an unknown kind is assumed to
/// disturb its victims.
pub(super) fn is_touched(faults: &[Fault], node: &str, at: Time) -> bool {
    in_effect(faults, at, RECOVERY_PERIOD)
        .filter(|fault| fault.victims.iter().any(|victim| victim == node))
        .any(|fault| FaultKind::named(&fault.kind).is_none_or(|kind| kind.action.disturbs_node()))
}

/// Whether a fault makes the whole machine slow.
pub(super) fn is_loaded(faults: &[Fault], at: Time) -> bool {
    in_effect(faults, at, BACKLOG_PERIOD)
        .filter_map(|fault| FaultKind::named(&fault.kind))
        .any(|kind| matches!(kind.action, Action::Starve | Action::Overload))
}

pub(super) fn in_effect(faults: &[Fault], at: Time, grace: Time) -> impl Iterator<Item = &Fault> {
    faults.iter().filter(move |fault| (fault.start..=fault.end.saturating_add(grace)).contains(&at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Census, Probe};
    use crate::rules::testing::{Script, fault};

    const RULE: &str = "undisturbed-nodes";

    fn after(kind: &str) -> Script {
        Script::new().with(Fault { victims: vec!["w1".into()], ..fault(kind, 10, 20) })
    }

    fn unready(second: u64, node: &str) -> Census {
        Census { at: second * SECOND, ready_pods: 0, unready_nodes: vec![node.into()] }
    }

    fn probe(second: u64, failure: Option<Failure>) -> Probe {
        Probe { at: second * SECOND, subject: ProbeTarget::Service("w1".into()), failure }
    }

    #[test]
    fn only_the_victim_of_a_disturbing_fault_may_be_unready() {
        after("reboot-node").with(unready(10, "w1")).with(unready(50, "w1")).obeys(RULE);
        after("reboot-node").with(unready(51, "w1")).violates(RULE, "w1 is not Ready");
        after("reboot-node").with(unready(15, "w2")).violates(RULE, "w2 is not Ready");
        after("kill-proxy").with(unready(15, "w1")).violates(RULE, "w1 is not Ready");
        after("starve").with(unready(15, "w1")).violates(RULE, "w1 is not Ready");
    }

    #[test]
    fn a_service_may_be_slow_under_load_but_not_closed() {
        after("starve").with(probe(25, Some(Failure::TimedOut))).obeys(RULE);
        after("starve").with(probe(26, Some(Failure::TimedOut))).violates(RULE, "does not answer");
        after("overload")
            .with(probe(15, Some(Failure::Cut("reset".into()))))
            .violates(RULE, "does not answer");
    }

    #[test]
    fn each_outage_is_reported_once() {
        let (mut probes, mut censuses) = (Script::new(), Script::new());
        for (second, down) in (0..).zip([true, true, false, true, true]) {
            probes = probes.with(probe(second, down.then_some(Failure::TimedOut)));
            censuses = censuses.with(if down { unready(second, "w1") } else { Census::default() });
        }
        assert_eq!([probes.finding(RULE).count, censuses.finding(RULE).count], [2, 2]);
    }
}
