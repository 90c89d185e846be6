//! `trireme reset`: removes a host from its cluster and deletes its cluster data.
//!
//! Invariants:
//! - A store that may be the last or the newest copy is set aside with its keys, and local volumes stay.
//! - A copy of a host changes nothing in the cluster.

use std::{
    io::{IsTerminal, Write},
    net::Ipv4Addr,
    path::Path,
};

use tokio::runtime::Handle;

use crate::{
    Error, Result, Steps,
    cluster::{copies::Verdict, membership},
    commands::clean,
    config::{
        components::Role,
        leaving::{Departure, Leaving},
        options::Options,
        own_address, previous_cluster,
        setup::Setup,
        unfinished::Job,
    },
    machine::address,
};

/// The flags of `trireme reset`.
#[derive(clap::Args, Clone, Debug)]
pub struct ResetFlags {
    /// Do not ask for confirmation, and continue after any failure. What could not be removed is listed.
    #[arg(short, long)]
    pub force: bool,
}

/// Resets the host. Returns the message for the operator.
pub(crate) fn reset(flags: &ResetFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let leaving = Leaving::read().map_or_else(|| depart(flags.force, steps, handle), Ok)?;
    let notes = clean::clean(&leaving, flags.force, steps, handle)?;
    if Setup::exists() {
        return Err(Error::Refused(format!(
            "this host is not reset, and units that could not be removed start again at its next boot.{notes}"
        )));
    }
    Ok(format!("\nThis host no longer belongs to a cluster.{notes}\n"))
}

/// Checks the host, asks for confirmation, and removes a master's member from the store.
fn depart(force: bool, steps: &Steps, handle: &Handle) -> Result<Leaving> {
    if !Setup::has_cluster_files() {
        return Err(Error::Refused("this host belongs to no cluster: there is nothing to reset".into()));
    }
    let setup = match Setup::read() {
        Err(error) if Setup::exists() && !force => return Err(error),
        // `host.json` was not written yet, or is unreadable.
        read => read.unwrap_or_else(|_| infer()),
    };
    let verdict = steps.step("checks", |_| {
        if !force {
            clean::check(&setup)?;
        }
        Ok::<_, Error>(own_address::examine(&setup, handle))
    })?;
    let departure = match &verdict {
        Verdict::Copy(evidence) | Verdict::CopyOfRunning(evidence) => {
            let copy = own_address::copy_message(&setup, evidence);
            confirm(&format!("This cleans only this machine, because {copy}."), force)?;
            if matches!(verdict, Verdict::Copy(_)) { Departure::Copy } else { Departure::CopyOfRunning }
        }
        Verdict::Original | Verdict::Unknown => {
            let is_restoring = Path::new(previous_cluster::UNFINISHED_RESTORE).exists();
            let hint = " A restore is unfinished: trireme restore --roll-back takes it back instead.";
            confirm(&(loss(&setup) + if is_restoring { hint } else { "" }), force)?;
            remove_member(&setup, force, steps, handle)?
        }
    };
    Ok(Leaving { setup, departure })
}

/// The setup of a host without a readable `host.json`. An `init` or `join` that was killed early has no units either.
fn infer() -> Setup {
    // A host without a valid name or a default route can still be reset.
    let name = address::name(None).unwrap_or_else(|_| "localhost".into());
    let mut setup = Setup::infer(name, address::choose(None, None).unwrap_or(Ipv4Addr::LOCALHOST.into()));
    let is_begun = |command| Job::new(&[command], &Options::default()).is_begun_with_any_options();
    if !Setup::exists() && (is_begun("init") || is_begun("join")) {
        let has = |file| setup.host.paths.config.join(file).exists();
        // A kubelet that has run is not that of this command.
        let is_node = has("bootstrap-kubelet.conf") && !has("kubelet.conf");
        let role = if is_node && !has("pki/ca.key") { Role::Worker } else { Role::Master };
        (setup.host.role, setup.host.node) = (role, is_node);
    }
    setup
}

fn remove_member(setup: &Setup, force: bool, steps: &Steps, handle: &Handle) -> Result<Departure> {
    if setup.host.role == Role::Worker {
        return Ok(Departure::Worker);
    }
    if !Setup::exists() {
        return Ok(Departure::Last);
    }
    steps.step("remove the store member", |progress| match handle.block_on(membership::leave(setup)) {
        Err(_) if setup.cluster.masters.len() == 1 => Ok(Departure::Last),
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
    })
}

/// The sentence that says what a host loses when it is removed.
pub(crate) fn loss(setup: &Setup) -> String {
    let what = match setup.host.role {
        Role::Master if setup.cluster.masters.len() < 2 => {
            "ALL data of the cluster, because it is the last master. The store and the keys are set aside"
        }
        Role::Master if setup.host.node => {
            "its pods, its copy of the cluster's data, and the keys of its CAs"
        }
        Role::Master => "its copy of the cluster's data, and the keys of its certificate authorities",
        Role::Worker => "its pods. Local volumes stay on its disk",
    };
    format!("This removes {} from its cluster, with {what}.", setup.host.name)
}

/// Asks for confirmation, unless `force` is set.
pub(crate) fn confirm(what: &str, force: bool) -> Result<()> {
    if force || confirmed(what)? { Ok(()) } else { Err(Error::Refused("nothing was changed".into())) }
}

pub(crate) fn confirmed(what: &str) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        return Err(Error::Refused(format!("{what} There is no terminal to confirm this: use --force")));
    }
    admin::print(&format!("{what} Go on? [y/N] "))?;
    std::io::stdout().flush().map_err(Error::file("write", "the terminal"))?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(Error::file("read", "the terminal"))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
