//! Brings a host to its description: its kernel's settings, its generated files and its units.
//!
//! ```text
//! Setup, Facts ─► render ─► Description ─┐
//! Machine ──────► observe ─► Observed ───┴─► plan ─► Actions ─► Machine
//! ```
//!
//! Invariants:
//! - One process at a time converges a host.
//! - After a kill at any action, the next plan has the actions that remain.
//! - No store, key or certificate is created or deleted here.

#[cfg(test)]
mod model;
mod plan;
mod render;
mod system;
#[cfg(test)]
mod tests;

use std::time::Duration;

use host_base::{Result, error::warn, os::files};
use host_config::{
    setup::Setup,
    units::{self, DEFAULTS_UNIT, FOLLOW_UNIT, Unit},
};
use process::Limit;

pub use plan::Goal;
use plan::{Action, Observed};
use render::{Description, Facts};
use system::System;

use crate::{keys, records::setup};
pub use system::{Lock, STATE_DIR, state_lock};

/// The time within which the agent usually releases the lock.
const AGENT_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest wait of a removal for the lock. A forced reset must finish, also beside a command that hangs.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// A machine that can be a host: this one, or the model of the tests.
trait Machine {
    fn facts(&self, setup: &Setup) -> Result<Facts>;
    fn observe(&self, description: &Description) -> Observed;
    fn perform(&mut self, action: &Action) -> Result<()>;
}

fn plan_on(machine: &impl Machine, setup: &Setup, goal: Goal<'_>) -> Result<Vec<Action>> {
    let description = if goal.removes() {
        render::nothing(&setup.host)
    } else {
        render::render(setup, &machine.facts(setup)?)
    };
    Ok(plan::plan(&description, &machine.observe(&description), goal))
}

/// Performs the plan for a goal. A removal continues after a failure, and returns the first.
fn execute(machine: &mut impl Machine, setup: &Setup, goal: Goal<'_>) -> Result<()> {
    let mut outcome = Ok(());
    // A unit that could not be stopped keeps its file, by which the next run finds it.
    let mut kept = Vec::new();
    for action in plan_on(machine, setup, goal)? {
        if matches!(&action, Action::Update(file) if kept.contains(&file.path)) {
            continue;
        }
        match machine.perform(&action) {
            done if action.is_optional() => warn(done),
            Err(error) if goal.removes() => {
                if let Action::Stop(unit) = action {
                    kept.push(units::file(unit));
                }
                outcome = outcome.and(Err(error));
            }
            done => done?,
        }
    }
    outcome
}

/// The actions that this host needs for a goal.
fn actions(setup: &Setup, goal: Goal<'_>) -> Result<Vec<Action>> {
    plan_on(&System::default(), setup, goal)
}

/// The lines of those actions, for `--dry-run`.
pub fn preview(setup: &Setup, goal: Goal<'_>) -> Result<Vec<String>> {
    Ok(actions(setup, goal)?.iter().filter_map(Action::describe).collect())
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

/// Prepares the kernel for the container runtime. Its files also show `reset` that a command has begun.
pub fn prepare_kernel(setup: &Setup) -> Result<()> {
    Lock::wait()?.converge(setup, Goal::Kernel)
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
