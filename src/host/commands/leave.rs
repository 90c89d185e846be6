//! `trireme leave`: drains a host and removes it from the cluster.
//!
//! Invariants:
//! - A node's pods are evicted before the host stops.
//! - Local volumes stay on the host's disk.
//! - A master is removed from the store's members before it stops.
//! - The last master cannot leave, nor one that the majority or a node depends on.

use std::time::Duration;

use cluster::{
    api::{connect, endpoint},
    drain::{Pace, drain},
    membership,
};
use host_base::{Changes, DryRun, Error, Result, Steps, printable, steps};
use host_config::{
    components::{host_of, is_master_address},
    setup::Setup,
};
use machine::records::{
    leaving::{Departure, Leaving},
    setup,
};
use tokio::runtime::Handle;
use volume_manager::departure;

use crate::{
    kubeadm,
    launch::own_address,
    status, {clean, reset},
};

/// The flags of `trireme leave`.
#[derive(clap::Args, Clone, Debug)]
pub struct LeaveFlags {
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
    /// Time limit for draining the node. PodDisruptionBudgets are respected.
    #[arg(long, value_parser = serve::flags::duration, default_value = "5m")]
    pub timeout: Duration,
}

/// Removes the host from the cluster. Returns the message for the operator.
pub(crate) fn leave(flags: &LeaveFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let changes = Changes::new(flags.plan, steps);
    let leaving = match Leaving::read() {
        Some(begun) => begun,
        None => {
            let (setup, drains) = check(steps, handle)?;
            changes.confirm(&reset::loss(&setup), flags.yes)?;
            depart(setup, drains.then_some(flags.timeout), &changes, handle)?
        }
    };
    let cleaned = clean::clean(&leaving, false, &changes, handle)?;
    changes.conclude(|| cleaned.conclude(&format!("{} has left the cluster.", leaving.setup.host.name)))
}

/// Checks the host, and returns whether it has a Node to drain.
fn check(steps: &Steps, handle: &Handle) -> Result<(Setup, bool)> {
    if !setup::exists() {
        return Err(Error::Refused("this host belongs to no cluster".into()));
    }
    let setup = setup::read()?;
    let is_master = setup.host.is_master();
    let is_in_cluster = steps.step("checks", |_| {
        own_address::refuse_copy(&setup, handle)?;
        clean::check(&setup)?;
        if is_master { handle.block_on(check_may_leave(&setup)) } else { Ok(true) }
    })?;
    steps::print(&departure::before_leaving(&setup, handle))?;
    let drains = setup.host.is_node() && is_in_cluster;
    Ok((setup, drains))
}

/// Drains the host, and removes a master's member from the store.
fn depart(
    setup: Setup,
    drain_timeout: Option<Duration>,
    changes: &Changes<'_>,
    handle: &Handle,
) -> Result<Leaving> {
    let is_master = setup.host.is_master();
    if let Some(timeout) = drain_timeout {
        let kubeconfig = setup.host.kubeconfig();
        changes.step("drain the node", |progress| {
            handle.block_on(async {
                let name = &setup.host.name;
                drain(&connect(&kubeconfig).await?, name, Pace::AtOnce, timeout, progress).await.map_err(
                    |error| {
                        let why = error.with_cause();
                        Error::Refused(format!(
                            "{why}. The node stays cordoned; undo that with kubectl uncordon {name}"
                        ))
                    },
                )?;
                departure::wait_for_standbys(&setup, progress).await;
                Ok::<_, Error>(())
            })
        })?;
    }
    if !is_master {
        return Ok(Leaving { setup, departure: Departure::Worker });
    }
    match changes.step("remove the store member", |_| handle.block_on(membership::leave(&setup)))? {
        Some(Departure::Last) => Err(last_master_error()),
        departure => Ok(Leaving { setup, departure: departure.unwrap_or(Departure::Removed) }),
    }
}

/// Fails if the cluster cannot work without this master. Returns `false` if its member is removed already, as after
/// an interrupted run.
async fn check_may_leave(setup: &Setup) -> Result<bool> {
    let paths = &setup.host.paths;
    let (_, members) = membership::majority(setup).await.map_err(|error| {
        Error::Refused(format!(
            "no majority of the store answers, so this master cannot leave: {}. trireme doctor has details",
            error.with_cause()
        ))
    })?;
    let Some(own_id) = membership::own_member(setup, &members).map(|member| member.id) else {
        return Ok(false);
    };
    let is_server = |name: &String| !setup.cluster.settings.witnesses.contains(name);
    if !members.iter().any(|member| !member.is_learner && member.id != own_id && is_server(&member.name)) {
        return Err(last_master_error());
    }
    let (own, endpoint) = (setup.host.address, endpoint(paths)?);
    let is_here = host_of(&endpoint).is_some_and(|host| host == own.to_string());
    if is_here && !is_master_address(&endpoint, &setup.cluster.masters) {
        return Err(Error::Refused(format!(
            "all hosts reach the cluster at {endpoint}, which is on this master, so this master cannot leave"
        )));
    }
    membership::check_majority_remains(setup, &members, &status::lagging_masters(setup).await).await?;
    let all: Vec<_> = setup.cluster.masters.iter().map(|master| master.address).collect();
    let dependents = kubeadm::dependents(&connect(&paths.admin_conf()).await?, &all).await?;
    let problems = dependents.iter().filter(|dependent| dependent.master == own);
    let problems: String =
        problems.map(|problem| format!("\n- {}", printable(&problem.to_string()))).collect();
    if problems.is_empty() {
        return Ok(true);
    }
    Err(Error::Refused(format!(
        "the cluster still depends on this master, so it cannot leave yet:{problems}"
    )))
}

fn last_master_error() -> Error {
    Error::Refused(
        "this is the last master: it cannot leave. trireme reset ends the cluster; save it first with trireme backup"
            .into(),
    )
}
