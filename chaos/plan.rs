//! The plan of a chaos run: a pure function of scenarios, seed and duration.
//!
//! The same seed gives the same plan, but not the same timing. The plan names victims by role, such as the
//! store's leader; a role is resolved to a host only when the fault begins.

mod dense;
mod kinds;
pub(crate) mod victims;

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::{Error, Result};
pub(crate) use kinds::{Action, CLOCK_JUMPS, CONTROL_PLANE, Target};
pub use kinds::{FAULT_KINDS, FaultKind, Stage};

/// The scenario in which all faults occur, up to three at a time.
pub const EVERYTHING: &str = "everything";

/// The pause after each round.
pub(crate) const ROUND_PAUSE: Duration = Duration::from_secs(3);
/// The time that a round is assumed to take for injecting its faults and recovering from them.
const ROUND_OVERHEAD: Duration = Duration::from_secs(2);

/// A moment in the store at which a fault can strike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Election,
    Snapshot,
    MemberChange,
}

/// One fault of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) kind: &'static FaultKind,
    /// When it begins, counted from the start of its round.
    pub(crate) delay: Duration,
    /// The event that lets it begin earlier.
    pub(crate) event: Option<Event>,
    pub(crate) hold: Duration,
    /// Seeds the choices within the fault: which node, which direction, which bytes.
    pub(crate) seed: u64,
}

impl Step {
    /// The source of the choices within the fault. The seed's low bits choose the victims, so it is rotated.
    pub(crate) fn random(&self) -> StdRng {
        StdRng::seed_from_u64(self.seed.rotate_left(32))
    }
}

/// Rounds of faults. The faults of a round overlap; rounds do not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub(crate) seed: u64,
    pub(crate) rounds: Vec<Vec<Step>>,
    /// The reason why each component has a process of its own; `None` for one process per host, as on real hosts.
    pub(crate) separation: Option<String>,
    /// The pause before each round.
    pub(crate) pause: Duration,
    /// The optional workloads that were drawn; `None` for all.
    pub(crate) workloads: Option<Vec<&'static str>>,
}

/// The choice of the faults in a plan.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    /// The names of scenarios or of single faults.
    pub names: &'a [String],
    /// The kind of cluster.
    pub stage: Stage,
    /// The option that asks for one process per component, if one was given.
    pub separating_option: Option<&'a str>,
}

impl Plan {
    /// Plans enough faults to last about `length`, but at least one fault. Every selected fault occurs once
    /// before any occurs again.
    pub fn new(selection: Selection<'_>, seed: u64, length: Duration) -> Result<Self> {
        let kinds = selection.kinds()?;
        let overlap = selection.names.iter().any(|name| name == EVERYTHING);
        let mut random = StdRng::seed_from_u64(seed);
        let (mut rounds, mut remaining, mut planned) = (Vec::new(), Vec::new(), Duration::ZERO);
        while planned < length || rounds.is_empty() {
            if remaining.is_empty() {
                remaining.clone_from(&kinds);
                remaining.shuffle(&mut random);
            }
            let size = if overlap { random.random_range(2..=3) } else { 1 };
            let round = next_round(&mut remaining, size, &mut random);
            planned += round.iter().map(|step| step.delay + step.hold).max().unwrap_or_default()
                + ROUND_OVERHEAD
                + ROUND_PAUSE;
            rounds.push(round);
        }
        Ok(Self {
            seed,
            rounds,
            separation: selection.separation().map(String::from),
            pause: ROUND_PAUSE,
            workloads: None,
        })
    }

    /// The number of faults.
    pub fn steps(&self) -> usize {
        self.rounds.iter().map(Vec::len).sum()
    }

    /// Keeps only the faults with these numbers, which count from 1.
    pub fn retain(&mut self, numbers: &[usize]) {
        let mut all = 1..;
        for round in &mut self.rounds {
            round.retain(|_| all.next().is_some_and(|number| numbers.contains(&number)));
        }
        self.rounds.retain(|round| !round.is_empty());
    }

    /// The names of the faults, in order.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.rounds.iter().flatten().map(|step| step.kind.name.as_str())
    }
}

/// Parses the length of a plan.
pub fn parse_minutes(text: &str) -> std::result::Result<f64, String> {
    let minutes = text.parse().ok().filter(|minutes| (0.0..=1440.0).contains(minutes));
    minutes.ok_or("give a number from 0 to 1440".into())
}

impl Selection<'_> {
    /// The option or the name that needs one process per component. `everything` and `network` do not.
    fn separation(&self) -> Option<&str> {
        let separates = |name: &&str| {
            *name == "components"
                || FaultKind::named(name).is_some_and(|kind| kind.action.needs_separate_processes())
        };
        self.separating_option.or(self.names.iter().map(String::as_str).find(separates))
    }

    /// The selected faults. A scenario has those of its faults that the cluster can have.
    fn kinds(&self) -> Result<Vec<&'static FaultKind>> {
        let selects = |name: &str, kind: &FaultKind| [EVERYTHING, kind.scenario, &kind.name].contains(&name);
        let is_possible = |kind: &&FaultKind| {
            // In a shared process, the API server reaches its store member without a connection.
            kind.only_in().is_none_or(|stage| stage == self.stage)
                && (kind.action != Action::CutStore || self.separation().is_some())
        };
        let possible = || FAULT_KINDS.iter().filter(is_possible);
        if let Some(name) = self.names.iter().find(|name| !possible().any(|kind| selects(name, kind))) {
            let problem =
                match FAULT_KINDS.iter().find(|kind| selects(name, kind)).and_then(FaultKind::only_in) {
                    Some(Stage::Simulator) => {
                        format!("{name} exists only in the simulator: use chaos/run simulate")
                    }
                    Some(Stage::Sandbox) => {
                        format!("{name} is not simulated: use chaos/run without simulate")
                    }
                    None => format!("there is no scenario or fault {name:?}: see chaos/run list"),
                };
            return Err(Error::Invalid(problem));
        }
        match Vec::from_iter(possible().filter(|kind| self.names.iter().any(|name| selects(name, kind)))) {
            kinds if kinds.is_empty() => {
                Err(Error::Invalid("no scenario was given: see chaos/run list".into()))
            }
            kinds => Ok(kinds),
        }
    }
}

/// Takes up to `size` faults from `remaining`, the shuffled faults not yet used, to form one round. Each later
/// fault begins while the first is in effect.
fn next_round(remaining: &mut Vec<&'static FaultKind>, size: usize, random: &mut StdRng) -> Vec<Step> {
    let mut round: Vec<Step> = Vec::new();
    while round.len() < size {
        let fits = |kind: &&FaultKind| {
            round.first().is_none_or(|first| !first.kind.action.runs_alone() && !kind.action.runs_alone())
        };
        let Some(index) = remaining.iter().position(fits) else { break };
        let kind = remaining.remove(index);
        let delay = round.first().map_or(0, |first| random.random_range(0..first.hold.as_millis() as u64));
        let hold = random.random_range(kind.hold.start() * 1000..=kind.hold.end() * 1000);
        let (delay, hold) = (Duration::from_millis(delay), Duration::from_millis(hold));
        round.push(Step { kind, delay, event: None, hold, seed: random.random() });
    }
    round
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn plan_on(stage: Stage, names: &str, seed: u64, minutes: u64) -> Result<Plan> {
        let names: Vec<String> = names.split(' ').map(String::from).collect();
        let selection = Selection { names: &names, stage, separating_option: None };
        Plan::new(selection, seed, Duration::from_secs(60 * minutes))
    }

    fn plan(names: &str, seed: u64, minutes: u64) -> Plan {
        plan_on(Stage::Sandbox, names, seed, minutes).unwrap()
    }

    #[test]
    fn a_seed_repeats_its_plan() {
        assert_eq!(plan(EVERYTHING, 1, 5), plan(EVERYTHING, 1, 5));
        assert_ne!(plan(EVERYTHING, 1, 5).rounds, plan(EVERYTHING, 2, 5).rounds);
    }

    #[test]
    fn the_default_run_has_every_fault_of_masters_one_at_a_time() {
        for seed in 0..50 {
            let rounds = plan("masters", seed, 2).rounds;
            assert!(rounds.iter().all(|round| round.len() == 1));
            let names: BTreeSet<_> = rounds.iter().map(|round| &round[0].kind.name).collect();
            assert_eq!(names.len(), FAULT_KINDS.iter().filter(|kind| kind.scenario == "masters").count());
        }
    }

    #[test]
    fn everything_overlaps_except_what_must_run_alone() {
        let rounds = plan(EVERYTHING, 3, 60).rounds;
        let others = [plan_on(Stage::Simulator, EVERYTHING, 3, 60).unwrap(), plan("cut-store", 3, 0)];
        let steps = rounds.iter().chain(others.iter().flat_map(|plan| &plan.rounds)).flatten();
        let names: BTreeSet<_> = steps.map(|step| &step.kind.name).collect();
        assert_eq!(names.len(), FAULT_KINDS.len(), "all faults occur, and their names differ");
        assert!(rounds.iter().any(|round| round.len() == 3));
        for round in rounds.iter().filter(|round| round.len() > 1) {
            assert!(round.iter().all(|step| !step.kind.action.runs_alone() && step.delay < round[0].hold));
        }
    }

    #[test]
    fn a_name_selects_a_scenario_or_one_fault() {
        assert!(plan("kill-store", 0, 1).rounds.iter().all(|round| round[0].kind.name == "kill-store"));
        assert_eq!(plan("nodes", 0, 0).steps(), 1);
    }

    #[test]
    fn a_name_that_selects_nothing_is_explained() {
        let table = [
            (Stage::Sandbox, "master", "there is no scenario or fault \"master\": see chaos/run list"),
            (Stage::Sandbox, "outages", "outages exists only in the simulator: use chaos/run simulate"),
            (Stage::Simulator, "kill-proxy", "kill-proxy is not simulated: use chaos/run without simulate"),
        ];
        for (stage, name, error) in table {
            assert_eq!(plan_on(stage, name, 0, 0).unwrap_err().to_string(), error);
        }
    }

    #[test]
    fn components_share_a_process_unless_a_name_aims_at_one() {
        let table = [
            ("masters nodes network disks clocks operations load everything", None),
            ("kill-containerd stop-relay pause-containerd", None),
            ("network cut-store", Some("cut-store")),
            ("masters pause-store", Some("pause-store")),
            ("components", Some("components")),
            ("stop-kubelet", Some("stop-kubelet")),
        ];
        for (names, reason) in table {
            let plan = plan(names, 1, 60);
            assert_eq!(plan.separation.as_deref(), reason, "{names}");
            assert_eq!(plan.names().any(|name| name == "cut-store"), names.contains("cut-store"), "{names}");
        }
    }

    #[test]
    fn a_shrunk_plan_keeps_the_chosen_faults_as_they_were() {
        let (whole, mut shrunk) = (plan(EVERYTHING, 1, 5), plan(EVERYTHING, 1, 5));
        shrunk.retain(&[2, 7]);
        let steps: Vec<_> = whole.rounds.concat();
        assert_eq!(shrunk.rounds, [[steps[1].clone()], [steps[6].clone()]]);
    }
}
