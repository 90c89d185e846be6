//! The rules about the run as a whole: `convergence`, `no-panics` and `enough-load`.

use super::facts::Facts;
use super::tally::Tally;
use crate::history::{Change, Check, Failover, Fault, Goal, History, SECOND, Time};
use crate::plan::FaultKind;

pub(super) fn convergence(Facts { history, .. }: &Facts<'_>, tally: &mut Tally) {
    tally.checked = history.checks.len() + history.failovers.len();
    for Failover { at, lost, missing } in &history.failovers {
        if let Some(missing) = missing {
            tally.report(*at, format!("no new pod became ready without {lost}"), &[missing]);
        }
    }
    for (goal, text) in Goal::ALL {
        // Prefer a successful check of this goal, if there is one.
        match history
            .checks
            .iter()
            .filter(|check| check.goal == goal)
            .min_by_key(|check| check.missing.is_some())
        {
            Some(Check { missing: None, .. }) => {}
            Some(Check { at, missing: Some(missing), .. }) => {
                tally.report(*at, format!("not reached after the last fault: {text}"), &[missing]);
            }
            None => tally.report(history.end(), format!("not checked after the last fault: {text}"), &[]),
        }
    }
}

pub(super) fn no_panics(Facts { history, .. }: &Facts<'_>, tally: &mut Tally) {
    tally.checked = history.setup.hosts.len();
    for panic in &history.panics {
        tally.report(panic.at, format!("there is a panic in {}", panic.log), &[&panic.text]);
    }
}

pub(super) fn enough_load(Facts { history, .. }: &Facts<'_>, tally: &mut Tally) {
    for (what, count, minimum) in load(history) {
        tally.checked += 1;
        if count < minimum {
            tally.report(
                history.end(),
                format!("too few {what}: {count}, and the minimum is {minimum}"),
                &[],
            );
        }
    }
}

/// Lists the activities that a run must contain, each with its actual count and the required minimum.
fn load(history: &History) -> [(&'static str, usize, usize); 10] {
    let is_outage =
        |fault: &&Fault| FaultKind::named(&fault.kind).is_some_and(|kind| kind.action.is_outage());
    let outages = history.faults.iter().filter(is_outage).map(|fault| fault.end.saturating_sub(fault.start));
    let one_per_second = outages.fold(history.end(), Time::saturating_sub).div_ceil(SECOND).max(1) as usize;
    let writes = history.calls.iter().filter(|call| call.is_acknowledged_write());
    let reads = history.calls.iter().filter(|call| !call.is_write() && call.failure().is_none());
    let events = history.watches.iter().flat_map(|watch| &watch.events);
    let faults = history.faults.iter().filter(|fault| fault.verified);
    let drawn = history.setup.workloads.as_ref();
    let one_with =
        |workload: &str| usize::from(drawn.is_none_or(|all| all.iter().any(|name| name == workload)));
    [
        ("acknowledged writes", writes.count(), one_per_second),
        ("successful reads", reads.count(), one_per_second),
        ("watch events", events.filter(|event| event.change != Change::Bookmark).count(), 1),
        ("verified faults", faults.count(), history.setup.planned.div_ceil(2).max(1)),
        ("observations for fencing", history.fenced_writes.len(), one_with("operator")),
        ("observations for never-two", history.containers.len(), 1),
        (
            "observations for unique-assignment",
            history.holdings.len() + history.bindings.len(),
            one_with("bindings"),
        ),
        ("observations for job-count", history.jobs.len(), one_with("Job")),
        ("observations for live-owners", history.dependents.len(), one_with("owners")),
        ("observations for undisturbed-nodes", history.censuses.len(), 1),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{
        Binding, Census, Containers, DeletionState, Dependent, FencedWrite, JobCount, Panic, Record, Setup,
    };
    use crate::rules::testing::{Script, fault, put};

    #[test]
    fn every_goal_must_be_checked_and_reached() {
        let check = |goal, missing| Check { at: 0, goal, missing };
        let others =
            || Goal::ALL[..5].iter().fold(Script::new(), |it, &(goal, _)| it.with(check(goal, None)));
        let failed = || others().with(check(Goal::WritesEnd, Some("9 writes".into())));
        others().violates("convergence", "not checked");
        failed().violates("convergence", "not reached after the last fault: controllers stop writing");
        failed().with(check(Goal::WritesEnd, None)).obeys("convergence");
    }

    #[test]
    fn an_awaited_failover_must_happen() {
        let run = |missing| {
            let reached = |it: Script, (goal, _)| it.with(Check { at: 0, goal, missing: None });
            Goal::ALL.into_iter().fold(Script::new(), reached).with(Failover {
                at: 0,
                lost: "m2".into(),
                missing,
            })
        };
        run(None).obeys("convergence");
        run(Some("no replica".into())).violates("convergence", "without m2");
    }

    #[test]
    fn a_panic_is_a_violation() {
        Script::new().obeys("no-panics");
        let panic = Panic { at: 0, log: "m1/store.log".into(), text: "overflow".into() };
        Script::new().with(panic).violates("no-panics", "m1/store.log");
    }

    #[test]
    fn a_run_needs_requests_faults_and_observations() {
        let run = |seconds, planned| {
            (Script::new().create(1, 10).get(1, Some(10)).watch(5, &[put(1, 10)]))
                .with(Record::Setup(Setup { planned, ..Setup::default() }))
                .with(fault("kill-all", 0, seconds))
                .with(FencedWrite { at: 0, epoch: 1, revision: None })
                .with(Containers { at: 0, running: Vec::new() })
                .with(Binding { at: 0, pod: "a".into(), node: "w1".into() })
                .with(Dependent { at: 0, name: "a".into(), orphaned: false, life: DeletionState::Alive })
                .with(Census::default())
        };
        run(1, 2).with(JobCount::default()).obeys("enough-load");
        run(1, 2).violates("enough-load", "job-count");
        run(2, 2).with(JobCount::default()).violates("enough-load", "successful reads");
        run(1, 3).with(JobCount::default()).violates("enough-load", "verified faults");
    }
}
