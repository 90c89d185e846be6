//! The rules that judge a history. Each is a pure function of it, and takes O(n log n) time.
//!
//! Invariant: a rule reports only what no correct cluster can produce. If a history leaves doubt, it is
//! legal.

mod address;
mod caches;
mod calm;
mod chain;
mod cluster;
mod durable;
mod facts;
mod limits;
mod linearizable;
mod lists;
mod majority;
mod nodes;
mod restores;
mod revisions;
mod run;
#[cfg(test)]
mod simulation;
mod tally;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod watches;

use crate::history::History;
use facts::Facts;
use tally::Tally;
pub(crate) use tally::Violation;

/// A property that every history must have.
pub(crate) struct Rule {
    pub(crate) name: &'static str,
    /// The property, in one sentence.
    pub(crate) about: &'static str,
    /// Whether upstream Kubernetes guarantees it too.
    pub(crate) promised_upstream: bool,
    check: fn(&Facts<'_>, &mut Tally),
}

/// The result of applying one rule.
pub(crate) struct Finding {
    pub(crate) rule: &'static Rule,
    /// The number of observations that were examined.
    pub(crate) checked: usize,
    /// The earliest violations, ordered by time.
    pub(crate) violations: Vec<Violation>,
    /// The number of all violations.
    pub(crate) count: usize,
}

impl Rule {
    const fn new(name: &'static str, check: fn(&Facts<'_>, &mut Tally), about: &'static str) -> Self {
        Self { name, about, promised_upstream: true, check }
    }

    const fn only_trireme(self) -> Self {
        Self { promised_upstream: false, ..self }
    }
}

/// All rules, in the order of the report.
#[rustfmt::skip]
pub(crate) static RULES: [Rule; 23] = [
    Rule::new("durable", durable::check, "No acknowledged write is lost."),
    Rule::new("linearizable", linearizable::check, "Each read and write takes effect at one moment between its request and its response."),
    Rule::new("monotonic-versions", revisions::check, "Resource versions never decrease, and no two writes share one."),
    Rule::new("complete-lists", lists::check, "Each list, cached or not, is a complete snapshot at its resource version."),
    Rule::new("watch-replay", watches::check, "A watch delivers every change exactly once and in order."),
    Rule::new("current-cache", caches::check, "The cache of a ready API server has every write that was acknowledged 20 s ago.").only_trireme(),
    Rule::new("majority-serves", majority::check, "Writes succeed again within 15 s, while a majority of the masters has no fault.").only_trireme(),
    Rule::new("fencing", cluster::fencing, "No write of a deposed leader is accepted.").only_trireme(),
    Rule::new("never-two", cluster::never_two, "At most one container runs for each ordinal of a StatefulSet."),
    Rule::new("unique-assignment", cluster::unique_assignment, "No address, port, volume or device has two holders, and no pod is bound to two nodes."),
    Rule::new("job-count", cluster::job_count, "A Job counts each of its pods once."),
    Rule::new("live-owners", cluster::live_owners, "No object is deleted while its owner exists, or removed while it has a finalizer."),
    Rule::new("cron-once", limits::cron_once, "A CronJob creates at most one Job for each scheduled time."),
    Rule::new("quota", limits::quota, "A namespace never has more objects than its quota allows.").only_trireme(),
    Rule::new("disruption-budget", limits::disruption_budget, "Evictions never exceed a disruption budget."),
    Rule::new("no-leftovers", limits::no_leftovers, "No object outlives its namespace or its definition.").only_trireme(),
    Rule::new("undisturbed-nodes", nodes::check, "Nodes that no fault touches stay Ready, and their Services answer."),
    Rule::new("one-holder", address::one_holder, "One node answers for a load balancer address while no node has a fault.").only_trireme(),
    Rule::new("address-gap", address::gap, "A load balancer address answers again within 5 s, unless all nodes have a fault.").only_trireme(),
    Rule::new("calm", calm::check, "Masters that are all merely slow hold no election, and are not marked down.").only_trireme(),
    Rule::new("convergence", run::convergence, "After the last fault, all servers agree, the desired state is reached, and writes end."),
    Rule::new("no-panics", run::no_panics, "No component panics."),
    Rule::new("enough-load", run::enough_load, "The run has enough requests, observations and verified faults to prove something."),
];

/// Applies every rule to a history.
pub(crate) fn judge(history: &History) -> Vec<Finding> {
    let facts = Facts::new(history);
    let apply = |rule: &'static Rule| {
        let mut tally = Tally::default();
        (rule.check)(&facts, &mut tally);
        Finding { rule, checked: tally.checked, violations: tally.violations, count: tally.count }
    };
    RULES.iter().map(apply).collect()
}
