//! The rules about limits: quotas, disruption budgets, objects after a deletion, and the runs of a CronJob.

use std::collections::HashMap;

use super::cluster::{judged, line};
use super::facts::Facts;
use super::tally::Tally;
use crate::history::{Count, CronRun, Limit};

pub(super) fn quota(facts: &Facts<'_>, tally: &mut Tally) {
    check(facts, tally, Limit::Quota);
}

pub(super) fn disruption_budget(facts: &Facts<'_>, tally: &mut Tally) {
    check(facts, tally, Limit::DisruptionBudget);
}

pub(super) fn no_leftovers(facts: &Facts<'_>, tally: &mut Tally) {
    check(facts, tally, Limit::Deletion);
}

fn check(facts: &Facts<'_>, tally: &mut Tally, wanted: Limit) {
    let counts = judged(facts, &facts.history.counts, |count| count.at);
    for (_, Count { at, subject, count, allowed, .. }) in counts.iter().filter(|(_, it)| it.limit == wanted) {
        tally.checked += 1;
        if count > allowed {
            tally.report(*at, format!("there are {count} {subject}, and the limit is {allowed}"), &[]);
        }
    }
}

pub(super) fn cron_once(facts: &Facts<'_>, tally: &mut Tally) {
    let mut firsts = HashMap::new();
    for (era, run) in judged(facts, &facts.history.cron_runs, |run| run.at) {
        tally.checked += 1;
        let first = *firsts.entry((era, &run.name)).or_insert(run);
        if first.uid != run.uid {
            let seen = |run: &CronRun| line(run.at, format!("it has the UID {}", run.uid));
            tally.report(run.at, format!("Job {} was created twice", run.name), &[&seen(first), &seen(run)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::Script;

    #[test]
    fn a_count_may_reach_its_limit_but_not_exceed_it() {
        let rules = [
            (Limit::Quota, "quota"),
            (Limit::DisruptionBudget, "disruption-budget"),
            (Limit::Deletion, "no-leftovers"),
        ];
        for (limit, rule) in rules {
            let counted =
                |count| Script::new().with(Count { at: 0, limit, subject: "pods".into(), count, allowed: 2 });
            counted(2).obeys(rule);
            counted(3).violates(rule, "there are 3 pods, and the limit is 2");
        }
    }

    #[test]
    fn a_scheduled_time_has_one_job() {
        let run = |name: &str, uid: &str| CronRun { at: 0, name: name.into(), uid: uid.into() };
        Script::new().with(run("tick-1", "a")).with(run("tick-2", "b")).obeys("cron-once");
        Script::new().with(run("tick-1", "a")).with(run("tick-1", "b")).violates("cron-once", "tick-1");
    }
}
