//! Brings a host to its description: its kernel's settings, generated files and units, its container runtime, and a
//! master's certificates.
//!
//! ```text
//! Setup, Facts ─► render ─► Description ─┐
//! Machine ──────► observe ─► Observed ───┴─► plan ─► Actions ─► Machine
//! ```
//!
//! Invariants:
//! - Each file is in one description: the host's, the runtime's or that of the certificates. Each has a lock of its
//!   own, because a command that has the host's waits for units that converge the others.
//! - After a kill at any action, the next plan has the actions that remain, with the restarts that they need.
//! - No program restarts unless one of its files has changed.
//! - No store is created or deleted here, and no CA but for [`Goal::FirstCertificates`].

mod containerd;
#[cfg(test)]
mod model;
mod plan;
mod render;
mod runtime;
mod system;
#[cfg(test)]
mod tests;

use std::time::Duration;

use host_base::{Error, Result, error::warn, os::files};
use host_config::{
    components::Host,
    options::Options,
    setup::Setup,
    units::{self, DEFAULTS_UNIT, FOLLOW_UNIT, Unit},
};
use process::Limit;

pub use plan::Goal;
use plan::{Action, Observed};
pub use render::certificates;
use render::{Description, Facts, Reader};
pub use runtime::Stage;
use system::System;
pub use system::{Lock, STATE_DIR, state_lock};

use crate::{keys, records::setup};

/// The time within which the agent usually releases the lock.
const AGENT_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest wait of a removal for the lock. A forced reset must finish, also beside a command that hangs.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// A machine that can be a host: this one, or the model of the tests.
trait Machine {
    fn facts(&self, setup: &Setup) -> Result<Facts>;
    fn runtime_facts(&self, setup: &Setup, options: &Options, stage: Stage) -> runtime::Facts;
    fn observe(&self, description: &Description) -> Observed;
    fn perform(&mut self, host: &Host, action: &Action) -> Result<()>;
}

fn plan_on(machine: &impl Machine, setup: &Setup, goal: Goal<'_>) -> Result<Vec<Action>> {
    let description = match goal {
        Goal::Stopped | Goal::Clean => render::nothing(&setup.host),
        Goal::Kernel | Goal::Masters | Goal::Running(_) => render::render(setup, &machine.facts(setup)?),
        Goal::Kubelet { .. } => render::new_kubelet(setup, &machine.facts(setup)?),
        Goal::Runtime(stage, options) => {
            runtime::render(setup, options, stage, machine.runtime_facts(setup, options, stage))
        }
        Goal::FirstCertificates(wanted) => {
            Description { certificates: Some(wanted.clone()), ..Description::default() }
        }
        Goal::Certificates(wanted) => render::renewal(&setup.host, wanted),
    };
    Ok(plan::plan(&description, &machine.observe(&description), goal))
}

/// Performs the plan for a goal. Some goals continue after a failure, and return the first.
fn execute(machine: &mut impl Machine, setup: &Setup, goal: Goal<'_>) -> Result<()> {
    let mut outcome = Ok(());
    // A unit that could not be stopped keeps its file, by which the next run finds it.
    let mut kept = Vec::new();
    // The programs that this run has put into the journal, and for which it has changed nothing yet.
    let mut unchanged = Vec::new();
    let planned = plan_on(machine, setup, goal)?;
    let restarts_docker = planned.contains(&Action::Reload(Reader::Docker));
    for action in planned {
        let action = match action {
            Action::Update(file) if kept.contains(&file.path) => continue,
            Action::Reload(reader) if unchanged.contains(&reader) => Action::Unmark(reader),
            // The restart that follows reads both files.
            Action::Reload(Reader::IdleDocker) if restarts_docker && !unchanged.contains(&Reader::Docker) => {
                Action::Unmark(Reader::IdleDocker)
            }
            other => other,
        };
        if let Action::MarkStale(reader) = action {
            unchanged.push(reader);
        }
        let Err(error) = machine.perform(&setup.host, &action) else {
            unchanged.retain(|reader| !action.concerns(*reader));
            continue;
        };
        match action {
            Action::Stop(unit) => kept.push(units::file(unit)),
            // A containerd that does not run shows no pods, so their cgroup driver would change.
            Action::Start(_) => return outcome.and(Err(error)),
            _ => {}
        }
        if action.is_optional() || outcome.is_err() {
            warn(Err(error));
        } else if goal.outlasts_failures() {
            outcome = Err(error);
        } else {
            return Err(error);
        }
    }
    outcome
}

/// The actions that this host needs for a goal.
fn actions(setup: &Setup, goal: Goal<'_>) -> Result<Vec<Action>> {
    plan_on(&System::default(), setup, goal)
}

/// The lines of those actions, for `--dry-run`. Fails if the plan does.
pub fn preview(setup: &Setup, goal: Goal<'_>) -> Result<Vec<String>> {
    let actions = actions(setup, goal)?;
    match (goal, actions.first()) {
        (Goal::Runtime(Stage::Setup, _), Some(Action::Refuse(why))) => Err(Error::Refused(why.clone())),
        _ => Ok(describe(&actions)),
    }
}

/// Two restarts of Docker are performed as one.
fn describe(actions: &[Action]) -> Vec<String> {
    let mut lines: Vec<String> = actions.iter().filter_map(Action::describe).collect();
    lines.dedup();
    lines
}

/// The lines of [`Goal::Running`], and of what the kubelet's unit changes if that starts it with `options`.
pub fn preview_start(setup: &Setup, restarts: &[Unit], options: &Options) -> Result<Vec<String>> {
    let mut all = actions(setup, Goal::Running(restarts))?;
    if all.iter().any(Action::starts_kubelet) {
        all.extend(actions(setup, Goal::Runtime(Stage::Start, options))?);
    }
    Ok(describe(&all))
}

/// The files, modules and sysctls in which this host differs from its description; none while a command changes it.
pub fn differences(setup: &Setup) -> Result<Vec<String>> {
    let find = |setup: &Setup| -> Result<Vec<String>> {
        Ok(actions(setup, Goal::Running(&[]))?.iter().filter_map(Action::difference).collect())
    };
    if find(setup)?.is_empty() {
        return Ok(Vec::new());
    }
    match Lock::wait_for(AGENT_TIMEOUT) {
        Ok(_lock) => find(&setup::read()?),
        Err(_) => Ok(Vec::new()),
    }
}

impl Lock {
    /// Brings this host to a goal.
    pub fn converge(&self, setup: &Setup, goal: Goal<'_>) -> Result<()> {
        execute(&mut System::default(), setup, goal)
    }

    /// Brings this host to its whole description, and restarts these units with `restart`.
    pub fn converge_and_restart(
        &self,
        setup: &Setup,
        units: &[Unit],
        restart: &dyn Fn(Unit) -> Result<()>,
    ) -> Result<()> {
        keys::restrict_permissions(&setup.host.paths.pki())?;
        execute(&mut System { restart }, setup, Goal::Running(units))
    }
}

/// Brings this host to a goal, under the lock that the goal needs.
pub fn reach(setup: &Setup, goal: Goal<'_>) -> Result<()> {
    let _lock = match goal {
        Goal::FirstCertificates(_) | Goal::Certificates(_) => Lock::named("certificates.lock")?,
        Goal::Runtime(..) => Lock::named("runtime.lock")?,
        _ => Lock::wait()?,
    };
    execute(&mut System::default(), setup, goal)
}

/// Removes the registries and the proxy from the container runtime.
pub fn release_runtime(setup: &Setup) -> Result<()> {
    reach(setup, Goal::Runtime(Stage::Removal, &Options::default()))
}

/// Brings this host to its whole description. Units that run are not restarted.
pub fn start(setup: &Setup) -> Result<()> {
    Lock::wait()?.converge_and_restart(setup, &[], &|_| Ok(()))
}

/// Stops and removes all units.
pub fn stop(setup: &Setup) -> Result<()> {
    remove(setup, Goal::Stopped)
}

/// Removes all that a description can have, but for `host.json`.
pub fn clean(setup: &Setup) -> Result<()> {
    remove(setup, Goal::Clean).and(files::remove(STATE_DIR.as_ref()))
}

fn remove(setup: &Setup, goal: Goal<'_>) -> Result<()> {
    // The unit may have the lock, or the agent may have it and be about to start the unit.
    let stop_following =
        || drop(process::output("systemctl", &["stop", FOLLOW_UNIT, DEFAULTS_UNIT], Limit::BRIEF));
    stop_following();
    let _lock = Lock::wait_for(REMOVAL_TIMEOUT).map_err(|error| warn(Err(error)));
    stop_following();
    execute(&mut System::default(), setup, goal)
}
