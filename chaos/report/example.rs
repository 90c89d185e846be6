//! Histories and findings for the tests of the report.

use crate::history::{
    BALANCER, Call, Census, Check, Failure, Fault, Goal, History, Leader, LeaderRole, Outcome, Probe,
    ProbeTarget, Request, Restart, SECOND, Time,
};
use crate::rules::{Finding, RULES, Violation};

/// Arguments for [`broken`]: whether to pick a rule that upstream Kubernetes also guarantees.
pub(super) const PROMISED: bool = true;
pub(super) const NOT_PROMISED: bool = false;

const TICK: Time = SECOND / 10;

/// A finding with one violation, which has `text` as its message and its evidence.
pub(super) fn broken(promised_upstream: bool, text: &str) -> Finding {
    let rule = RULES.iter().find(|rule| rule.promised_upstream == promised_upstream).unwrap();
    let violation = Violation { at: SECOND, message: text.into(), evidence: vec![text.into()] };
    Finding { rule, checked: 10, violations: vec![violation], count: 1 }
}

/// Builds a history with `faults` faults, each in its own period of ten seconds and lasting from second 2 to
/// second 6 of it. From the start of a fault, writes fail for 0.5 s at the master and for 1 s at the load
/// balancer, and the scheduler's probes fail for 2 s.
pub(super) fn history(faults: u64) -> History {
    let mut history = History::default();
    history.setup.hosts = vec!["m0".into(), "m1".into(), "m2".into()];
    for tick in 0..faults * 100 {
        let at = tick * TICK;
        let failure = |ticks| match (tick % 100).checked_sub(20) {
            Some(0) => Some(Failure::Cut("reset".into())),
            since => since.filter(|&since| since < ticks).map(|_| Failure::TimedOut),
        };
        let (server, ticks) = if tick % 2 == 0 { (BALANCER, 10) } else { ("m0", 5) };
        let request = Request::Delete { key: tick, expects: 1 };
        let outcome = failure(ticks).map_or(Outcome::Deleted, Outcome::Failed);
        history.add(Call { client: 0, server: server.into(), start: at, end: at + 5000, request, outcome });
        history.add(Probe { at, subject: ProbeTarget::Scheduler, failure: failure(20) });
    }
    for index in 0..faults {
        let (at, host) = ((index * 10 + 2) * SECOND, format!("m{}", index % 3));
        let (kind, proof) = ("kill-leader".into(), "4 processes exited with SIGKILL".into());
        history.add(Fault {
            kind,
            victims: vec![host.clone()],
            start: at,
            end: at + 4 * SECOND,
            verified: true,
            proof,
        });
        for office in [LeaderRole::Store, LeaderRole::Scheduler, LeaderRole::ControllerManager] {
            history.add(Leader { at, office, host: Some(host.clone()), term: None });
        }
        history.add(Census { at, ready_pods: 9, unready_nodes: vec![host.clone()] });
        history.add(Restart { at, host, component: "scheduler".into() });
    }
    history.add(Check { at: faults * 10 * SECOND, goal: Goal::DesiredState, missing: None });
    history
}
