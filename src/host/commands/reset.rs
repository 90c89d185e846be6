//! `trireme reset`: removes a host from its cluster and deletes its cluster data.
//!
//! Invariants:
//! - A store that may be the last or the newest copy is set aside with its keys, and local volumes stay.
//! - A copy of a host changes nothing in the cluster.

use std::net::Ipv4Addr;

use cluster::{copies::Verdict, membership};
use host_base::{Changes, DryRun, Error, Result, Steps, os::address};
use host_config::{components::HostKind, options::Options, setup::Setup};
use machine::records::{
    journal::Entry,
    leaving::{Departure, Leaving},
    setup,
    unfinished::Job,
};
use tokio::runtime::Handle;

use crate::{clean, launch::own_address};

/// The flags of `trireme reset`.
#[derive(clap::Args, Clone, Debug)]
pub struct ResetFlags {
    /// Do not ask for confirmation, and continue after any failure. What could not be removed is listed.
    #[arg(short, long)]
    pub force: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// Resets the host. Returns the message for the operator.
pub(crate) fn reset(flags: &ResetFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let changes = Changes::new(flags.plan, steps);
    let leaving = match Leaving::read() {
        Some(begun) => begun,
        None => {
            let (setup, verdict) = check(flags.force, steps, handle)?;
            changes.confirm(&effect(&setup, &verdict), flags.yes || flags.force)?;
            let departure = match verdict {
                Verdict::Copy(_) => Departure::Copy,
                Verdict::CopyOfRunning(_) => Departure::CopyOfRunning,
                Verdict::Original | Verdict::Unknown => remove_member(&setup, flags.force, &changes, handle)?,
            };
            Leaving { setup, departure }
        }
    };
    let cleaned = clean::clean(&leaving, flags.force, &changes, handle)?;
    changes.conclude(|| {
        if setup::exists() {
            return Err(Error::Refused(format!(
                "this host is not reset, and units that could not be removed start again at its next boot.{}",
                cleaned.notes
            )));
        }
        cleaned.conclude("This host no longer belongs to a cluster.")
    })
}

/// Checks the host, and finds out whether it is a copy of another.
fn check(force: bool, steps: &Steps, handle: &Handle) -> Result<(Setup, Verdict)> {
    if !setup::has_cluster_files() {
        return Err(Error::Refused("this host belongs to no cluster: there is nothing to reset".into()));
    }
    let setup = match setup::read() {
        Err(error) if setup::exists() && !force => return Err(error),
        // `host.json` was not written yet, or is unreadable.
        read => read.unwrap_or_else(|_| infer()),
    };
    let verdict = steps.step("checks", |_| {
        if !force {
            clean::check(&setup)?;
        }
        Ok::<_, Error>(own_address::examine(&setup, handle))
    })?;
    Ok((setup, verdict))
}

fn effect(setup: &Setup, verdict: &Verdict) -> String {
    match verdict {
        Verdict::Copy(evidence) | Verdict::CopyOfRunning(evidence) => {
            format!("This cleans only this machine, because {}.", own_address::copy_message(setup, evidence))
        }
        _ if Entry::Restore.exists() => {
            loss(setup) + " A restore is unfinished: trireme restore --roll-back takes it back instead."
        }
        _ => loss(setup),
    }
}

/// The setup of a host without a readable `host.json`. An `init` or `join` that was killed early has no units either.
fn infer() -> Setup {
    // A host without a valid name or a default route can still be reset.
    let name = address::name(None).unwrap_or_else(|_| "localhost".into());
    let mut setup = setup::infer(name, address::choose(None, None).unwrap_or(Ipv4Addr::LOCALHOST.into()));
    let is_begun = |command| Job::new(&[command], &Options::default()).is_begun_with_any_options();
    if !setup::exists() && (is_begun("init") || is_begun("join")) {
        let paths = &setup.host.paths;
        // A kubelet that has run is not that of this command.
        setup.host.kind = if !paths.bootstrap_conf().exists() || paths.kubelet_conf().exists() {
            HostKind::Master
        } else if paths.ca_key().exists() {
            HostKind::MasterNode
        } else {
            HostKind::Worker
        };
    }
    setup
}

fn remove_member(setup: &Setup, force: bool, changes: &Changes<'_>, handle: &Handle) -> Result<Departure> {
    if setup.host.is_worker() {
        return Ok(Departure::Worker);
    }
    if !setup::exists() {
        return Ok(Departure::Last);
    }
    let is_last = setup.cluster.masters.len() == 1;
    let departure = changes.step("remove the store member", |progress| match handle.block_on(membership::leave(setup)) {
        Err(_) if is_last => Ok(Departure::Last),
        Err(_) if membership::is_known_removed(setup) => Ok(Departure::RemovedEarlier),
        Err(error) if force => {
            progress.note(&format!("warning: the member stays: {}", error.with_cause()));
            Ok(Departure::StillMember)
        }
        Err(error) => Err(Error::Refused(format!(
            "cannot remove this master from the store, and nothing was changed: {}. trireme reset --force continues \
             anyway, and sets this master's data aside",
            error.with_cause()
        ))),
        removed => removed,
    })?;
    Ok(departure.unwrap_or(if is_last { Departure::Last } else { Departure::Removed }))
}

/// The sentence that says what a host loses when it is removed.
pub(crate) fn loss(setup: &Setup) -> String {
    let what = match setup.host.kind {
        HostKind::Worker => "its pods. Local volumes stay on its disk",
        _ if setup.cluster.masters.len() < 2 => {
            "ALL data of the cluster, because it is the last master. The store and the keys are set aside"
        }
        HostKind::MasterNode => "its pods, its copy of the cluster's data, and the keys of its CAs",
        HostKind::Master | HostKind::Witness => {
            "its copy of the cluster's data, and the keys of its certificate authorities"
        }
    };
    format!("This removes {} from its cluster, with {what}.", setup.host.name)
}
