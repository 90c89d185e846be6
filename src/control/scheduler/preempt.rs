//! Preemption: selects the lower-priority pods to delete so that a pod fits. No I/O: the driver deletes them.
//!
//! Invariants:
//! - Every victim has a lower priority than the pod.
//! - The pod fits on the node without the victims, and no victim could be spared.
//! - A PodDisruptionBudget is violated only if there is no alternative.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;

use crate::cycle::{Diagnosis, PreparedPlugins, tally};
use crate::plugins::Reject;
use crate::pod::{PendingPod, PodInfo};
use crate::profile::Profile;
use crate::snapshot::{NodeInfo, Snapshot};

/// A preemption plan.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The node to nominate.
    pub(crate) node: String,
    /// The pods to delete.
    pub(crate) victims: Vec<Arc<PodInfo>>,
}

/// A node on which preemption would make the pod fit.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) plan: Plan,
    /// Number of victims whose deletion violates a PodDisruptionBudget.
    pub(crate) violations: usize,
    /// All lower-priority pods on the node: an extender may choose other victims among them.
    pub(crate) lesser: Vec<Arc<PodInfo>>,
}

/// Finds the preemption candidates for an unschedulable pod. If there are none, `Err` is the message for the
/// event.
pub(crate) fn candidates(
    snapshot: &Snapshot,
    pod: &PendingPod,
    profile: &Profile,
    diagnosis: &Diagnosis,
) -> Result<Vec<Candidate>, String> {
    let enough = profile.args.preemption.candidates(diagnosis.nodes);
    let mut refusals: Vec<Cow<'static, str>> = Vec::new();
    let mut candidates = Vec::new();
    // The snapshot is copied only at the first node with lower-priority pods: most unschedulable pods find
    // none.
    let mut trial = Cow::Borrowed(snapshot);
    for (name, rejection) in &diagnosis.rejected {
        let Some(node) = snapshot.node(name).filter(|_| rejection.reject.resolvable) else {
            refusals.push("Preemption is not helpful for scheduling".into());
            continue;
        };
        if candidates.len() >= enough {
            break;
        }
        match select_victims(&mut trial, pod, profile, node) {
            Ok(candidate) => candidates.push(candidate),
            Err(reject) => refusals.extend(reject.reasons),
        }
    }
    if candidates.is_empty() {
        return Err(format!(
            "preemption: 0/{} nodes are available: {}.",
            diagnosis.nodes,
            tally(refusals.iter())
        ));
    }
    Ok(candidates)
}

/// The plan with the lowest cost.
pub(crate) fn best(candidates: Vec<Candidate>) -> Result<Plan, String> {
    let best = candidates.into_iter().min_by_key(cost);
    best.map(|c| c.plan).ok_or_else(|| "preemption: no candidate node for preemption.".to_owned())
}

/// Whether the pod may preempt now. It may not while it waits for victims on a node that can still take it.
pub(crate) fn eligible(
    snapshot: &Snapshot,
    pod: &PendingPod,
    diagnosis: &Diagnosis,
) -> Result<(), &'static str> {
    if pod.spec().preemption_policy.as_deref() == Some("Never") {
        return Err("preemption: not eligible due to preemptionPolicy=Never.");
    }
    let is_hopeless =
        |name: &str| diagnosis.rejected.iter().any(|(node, r)| node == name && !r.reject.resolvable);
    let nominated =
        snapshot.nomination(pod.uid()).filter(|name| !is_hopeless(name)).and_then(|n| snapshot.node(n));
    let leaving =
        |node: &NodeInfo| node.pods.values().any(|p| p.is_preempted() && p.priority() < pod.priority());
    if nominated.is_some_and(leaving) {
        return Err("preemption: not eligible due to a terminating pod on the nominated node.");
    }
    Ok(())
}

/// Prefers the fewest budget violations, then the lowest victim priorities, then the fewest victims, then the
/// most recently started.
fn cost(candidate: &Candidate) -> (usize, i32, i64, usize, Reverse<Option<Timestamp>>) {
    let victims = &candidate.plan.victims;
    let highest = victims.iter().map(|v| v.priority()).max().unwrap_or(i32::MIN);
    // Priorities are offset so that every victim adds to the sum, even with a negative priority.
    let sum = victims.iter().map(|v| i64::from(v.priority()) - i64::from(i32::MIN)).sum();
    let oldest = victims.iter().filter(|v| v.priority() == highest).map(|v| started(v)).min();
    (candidate.violations, highest, sum, victims.len(), Reverse(oldest))
}

/// A pod that has not started counts as the newest.
fn started(pod: &PodInfo) -> Timestamp {
    pod.started.unwrap_or(Timestamp::MAX)
}

/// Selects the victims on one node: removes all lower-priority pods, then adds back each one that still
/// leaves the pod enough resources. Restores `trial` before returning.
fn select_victims(
    trial: &mut Cow<'_, Snapshot>,
    pod: &PendingPod,
    profile: &Profile,
    node: &NodeInfo,
) -> Result<Candidate, Reject> {
    let mut lesser: Vec<Arc<PodInfo>> =
        node.pods.values().filter(|p| p.priority() < pod.priority()).cloned().collect();
    if lesser.is_empty() {
        Reject::new("No preemption victims found for incoming pod")?;
    }
    lesser.sort_by_key(|p| (Reverse(p.priority()), started(p)));
    let trial = trial.to_mut();
    for victim in &lesser {
        trial.remove_pod(victim.uid());
    }
    if let Err(reject) = fit(trial, pod, profile, node.name()) {
        lesser.into_iter().for_each(|p| trial.set_pod(p));
        return Err(reject);
    }
    let (guarded, free) = partition(trial, lesser.clone());
    let violations_before = guarded.len();
    let mut victims = Vec::new();
    let mut violations = 0;
    for (i, candidate) in guarded.into_iter().chain(free).enumerate() {
        trial.set_pod(candidate.clone());
        if fit(trial, pod, profile, node.name()).is_err() {
            trial.remove_pod(candidate.uid());
            violations += usize::from(i < violations_before);
            victims.push(candidate);
        }
    }
    victims.iter().for_each(|victim| trial.set_pod(victim.clone()));
    Ok(Candidate { plan: Plan { node: node.name().to_owned(), victims }, violations, lesser })
}

fn fit(snapshot: &Snapshot, pod: &PendingPod, profile: &Profile, node: &str) -> Result<(), Reject> {
    let Some(node) = snapshot.node(node) else { return Reject::unresolvable("node not found") };
    PreparedPlugins::new(snapshot, pod, profile).filter(node).map_err(|rejection| rejection.reject)
}

/// Splits pods into those whose loss would violate a disruption budget and the others. The first pods use up
/// the disruptions that a budget allows.
fn partition(snapshot: &Snapshot, pods: Vec<Arc<PodInfo>>) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let budgets: Vec<_> = snapshot.budgets().collect();
    let mut left: HashMap<usize, i32> = budgets.iter().enumerate().map(|(i, b)| (i, b.allowed)).collect();
    pods.into_iter().partition(|pod| {
        let mut violates = false;
        for (i, budget) in budgets.iter().enumerate() {
            let concerns = budget.namespace == pod.namespace() && budget.selector.matches(pod.labels());
            if concerns && !budget.disrupted.iter().any(|name| name == pod.name()) {
                let allowed = left.entry(i).or_default();
                *allowed = allowed.saturating_sub(1);
                violates |= *allowed < 0;
            }
        }
        violates
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{best, candidates};
    use crate::cycle::{Decision, Options, decide};
    use crate::profile::Profile;
    use crate::snapshot::Snapshot;
    use crate::testing::{MakePod, node, pod};

    fn cluster(pods: &[MakePod]) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for name in ["w1", "w2"] {
            snapshot.set_node(node(name).cpu("2").build());
        }
        pods.iter().for_each(|p| snapshot.set_pod(p.clone().info()));
        snapshot
    }

    fn check(snapshot: &Snapshot, wanted: MakePod, expect: Result<(&str, &[&str]), &str>) {
        let wanted = wanted.pending();
        let profile = Profile::default();
        let Decision::Unschedulable(diagnosis) = decide(snapshot, &wanted, &profile, Options::default())
        else {
            panic!("fits without preemption")
        };
        let got = candidates(snapshot, &wanted, &profile, &diagnosis).and_then(best);
        match (got, expect) {
            (Ok(plan), Ok((node, victims))) => {
                let names: Vec<&str> = plan.victims.iter().map(|v| v.name()).collect();
                assert_eq!((plan.node.as_str(), names.as_slice()), (node, victims));
            }
            (Err(text), Err(expect)) => assert_eq!(text, expect),
            (got, _) => panic!("{got:?}"),
        }
    }

    #[test]
    fn victims_are_the_fewest_lowest_priority_pods() {
        let snapshot = cluster(&[
            pod("a").cpu("1").priority(1).on("w1"),
            pod("b").cpu("1").priority(5).on("w1"),
            pod("c").cpu("1").priority(3).on("w2"),
            pod("d").cpu("1").priority(5).on("w2"),
        ]);
        check(&snapshot, pod("vip").cpu("1").priority(10), Ok(("w1", &["a"])));
        check(&snapshot, pod("vip").cpu("2").priority(10), Ok(("w1", &["b", "a"])));
        check(
            &snapshot,
            pod("peer").cpu("1").priority(1),
            Err("preemption: 0/2 nodes are available: 2 No preemption victims found for incoming pod."),
        );
        check(
            &snapshot,
            pod("huge").cpu("9").priority(10),
            Err("preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling."),
        );
        let why = "preemption: 0/2 nodes are available: 2 Insufficient cpu.";
        check(&snapshot, pod("middle").cpu("2").priority(4), Err(why));
    }

    #[test]
    fn pods_that_have_not_started_go_first() {
        let old = |name: &str| pod(name).set("/status/startTime", "2026-01-01T00:00:00Z");
        let full = pod("full").cpu("2").priority(9).on("w2");
        let one_node = cluster(&[old("a").cpu("1").on("w1"), pod("b").cpu("1").on("w1"), full]);
        check(&one_node, pod("vip").cpu("1").priority(1), Ok(("w1", &["b"])));
        let two_nodes = cluster(&[pod("a").cpu("2").on("w1"), old("b").cpu("2").on("w2")]);
        check(&two_nodes, pod("vip").cpu("1").priority(1), Ok(("w1", &["a"])));
    }

    fn budget(snapshot: &mut Snapshot, allowed: i32) {
        let budget = json!({"metadata": {"name": "db", "namespace": "default"},
            "spec": {"selector": {"matchLabels": {"app": "db"}}},
            "status": {"disruptionsAllowed": allowed, "currentHealthy": 1, "desiredHealthy": 1, "expectedPods": 1}});
        snapshot.set_budget(&serde_json::from_value(budget).unwrap());
    }

    #[test]
    fn the_allowed_disruption_goes_to_the_pod_with_the_highest_priority() {
        let db = |name: &str, priority| pod(name).cpu("1").priority(priority).label("app", "db").on("w1");
        let mut snapshot = cluster(&[db("a", 1), db("b", 5), pod("full").cpu("2").priority(20).on("w2")]);
        budget(&mut snapshot, 1);
        check(&snapshot, pod("vip").cpu("1").priority(10), Ok(("w1", &["b"])));
    }

    #[test]
    fn budgets_are_respected_where_possible() {
        let mut snapshot = cluster(&[
            pod("a").cpu("2").priority(1).label("app", "db").on("w1"),
            pod("b").cpu("2").priority(2).on("w2"),
        ]);
        budget(&mut snapshot, 0);
        check(&snapshot, pod("vip").cpu("1").priority(10), Ok(("w2", &["b"])));
    }
}
