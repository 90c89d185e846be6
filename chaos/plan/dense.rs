//! Dense plans, for the simulator's search: a few kinds of fault, short and overlapping, that often strike at an event.
//!
//! A seed draws few kinds, so that they meet each other many times. One kind can also hide the effects of another.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use super::{Action, Event, FaultKind, Plan, Selection, Step};
use crate::{Error, Result, workloads};

const KINDS: usize = 6;
const WORKLOADS: usize = 5;
const PAUSE: Duration = Duration::from_millis(500);
/// The shortest fault ends within an election, and the longest outlasts a leader's Lease.
const HOLD_MILLISECONDS: [u64; 6] = [200, 500, 1000, 2000, 3000, 5000];

impl Plan {
    /// The seconds that a clock may be ahead; `None` unless the plan is dense. A CronJob has one Job for each time only while
    /// the masters' clocks are within five minutes of each other, and one may be a minute behind.
    pub(crate) fn max_clock_error(&self) -> Option<i64> {
        Some(if self.workloads.as_ref()?.contains(&"CronJob") { 230 } else { 3600 })
    }

    pub(crate) fn dense(selection: Selection<'_>, seed: u64, length: Duration) -> Result<Self> {
        let mut random = StdRng::seed_from_u64(seed);
        let separation = selection.separation().map(String::from);
        // In a shared process, the faults of single components repeat those of masters.
        let is_useful = |kind: &&FaultKind| {
            kind.is_short() && (separation.is_some() || !kind.action.needs_separate_processes())
        };
        let kinds = selection.kinds()?.into_iter().filter(is_useful).sample(&mut random, KINDS);
        if kinds.is_empty() {
            return Err(Error::Invalid("these faults last too long for --dense: leave it out".into()));
        }
        let drawn = workloads::optional().sample(&mut random, WORKLOADS);
        let mut rounds = Vec::new();
        let mut planned = Duration::ZERO;
        while planned < length || rounds.is_empty() {
            let round = next_round(&kinds, &mut random);
            planned += PAUSE + round.iter().map(|step| step.delay + step.hold).max().unwrap_or_default();
            rounds.push(round);
        }
        Ok(Self { seed, rounds, separation, pause: PAUSE, workloads: Some(drawn) })
    }
}

fn next_round(kinds: &[&'static FaultKind], random: &mut StdRng) -> Vec<Step> {
    let mut round: Vec<Step> = Vec::new();
    for kind in Vec::from_iter(kinds.sample(random, 3).copied()) {
        let hold = Duration::from_millis(HOLD_MILLISECONDS[random.random_range(0..HOLD_MILLISECONDS.len())]);
        let (delay, event) = match round.first() {
            None => (Duration::ZERO, None),
            Some(first) if kind.action.runs_alone() || events_of(first.kind.action).is_empty() => continue,
            Some(first) if random.random() => (first.hold.mul_f64(random.random()), None),
            Some(first) => (first.hold + 2 * PAUSE, events_of(first.kind.action).choose(random).copied()),
        };
        round.push(Step { kind, delay, event, hold, seed: random.random() });
    }
    round
}

/// The events that a fault may cause; none if no other fault may overlap it.
fn events_of(action: Action) -> &'static [Event] {
    match action {
        Action::DamageDisk | Action::WipeDisk | Action::ReplaceMember => {
            &[Event::MemberChange, Event::Snapshot]
        }
        _ if action.runs_alone() => &[],
        _ => &[Event::Election, Event::Election, Event::Snapshot],
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::plan::{EVERYTHING, Stage};

    #[test]
    fn a_plan_has_many_faults_of_few_kinds_and_never_loses_two_members_data() {
        let selection =
            Selection { names: &[EVERYTHING.into()], stage: Stage::Simulator, separating_option: None };
        let plans = Vec::from_iter(
            (0..50).map(|seed| Plan::dense(selection, seed, Duration::from_secs(60)).unwrap()),
        );
        assert!(plans.iter().all(|plan| BTreeSet::from_iter(plan.names()).len() <= KINDS));
        assert!(plans.iter().map(Plan::steps).sum::<usize>() > 50 * 25);
        let later = || plans.iter().flat_map(|plan| &plan.rounds).flat_map(|round| &round[1..]);
        assert!(later().all(|step| !step.kind.action.runs_alone()));
        for event in [Event::Election, Event::Snapshot, Event::MemberChange] {
            assert!(later().any(|step| step.event == Some(event)), "{event:?}");
        }
    }
}
