//! `trireme restore`: makes this host the first master of a cluster restored from a backup, or from a point
//! in time in the archive.
//!
//! Invariants:
//! - Nothing is stopped until the new store and keys are complete, beside the old ones.
//! - The old store and keys are set aside, and `--roll-back` returns to them.

mod endpoint;
mod flags;
mod journal;
mod keys;
mod later;
mod objects;
mod plan;
mod rivals;
mod stage;
mod swap;
mod text;
mod volume_backups;
mod volumes;

use std::time::Duration;

use backup::{
    lineage::Replaced,
    newest,
    shared::{self, Take},
};
use cluster::{
    addons::built_in,
    api::{JOURNAL_HINT, apply, connect_to, wait_until_ready},
    info::ClusterInfo,
    probe::{Server, server_at},
    rewrite::Migration,
};
use host_base::{Consent, Error, Result, StepProgress, Steps, conclude, consent, steps, waiting::poll};
use host_config::components::{API_PORT, url};
use kube::Client;
use machine::{
    converge, preflight,
    records::{
        setup,
        unfinished::{self, Job},
    },
    sources,
};
use tokio::runtime::Handle;

pub use self::flags::RestoreFlags;
use self::{
    endpoint::Endpoint,
    journal::{Journal, Phase},
};
use crate::init;

/// How long the operator's load balancer gets to notice the restored API server.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Restores the cluster with this host as its first master.
pub(crate) fn restore(flags: &RestoreFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let _lock = journal::lock()?;
    if flags.roll_back {
        return roll_back(flags, steps, handle);
    }
    let job = journal::job(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    let mut journal = match Journal::unfinished()? {
        Some(begun) if begun.is_rolling_back => {
            return Err(Error::Refused(
                "a roll-back was interrupted: finish it with trireme restore --roll-back".into(),
            ));
        }
        Some(begun) if begun.job == job => resume(begun, flags, steps, handle)?,
        // Once a restored cluster has started, another restore replaces it as it does any other.
        Some(begun) if begun.phase < Phase::Installed || !setup::exists() => {
            return Err(Error::Refused(format!(
                "the restore to {} is unfinished: {}",
                begun.moment(),
                text::UNFINISHED
            )));
        }
        _ => {
            Job::new(&["restore"], &flags.options).refuse_other()?;
            let mut plan = plan::make(flags, job, steps, handle)?;
            steps::print(&text::plan(&plan))?;
            if flags.check {
                preflight::changes(&plan.journal.setup, Consent { yes: true }, &mut steps.progress())?;
                return Ok(text::checked(&plan));
            }
            preflight::changes(&plan.journal.setup, flags.consent, &mut steps.progress())?;
            confirm(plan.journal.was_master, flags, &text::question(&plan.journal))?;
            plan.journal.reach(Phase::Staged)?;
            plan.stage.keep();
            plan.journal
        }
    };
    let done = swap::install(&mut journal, flags, steps).and_then(|()| start(&journal, steps, handle));
    let text = done.map_err(|error| {
        let aside = journal.set_aside.as_ref().map(|sentence| format!("\n{sentence}")).unwrap_or_default();
        Error::Refused(format!(
            "{}\nThe restore is unfinished: {}.{aside}",
            error.with_cause(),
            text::UNFINISHED
        ))
    })?;
    unfinished::finish()?;
    conclude(&text, Journal::finish)
}

fn confirm(is_needed: bool, flags: &RestoreFlags, what: &str) -> Result<()> {
    consent::confirm(what, !is_needed || flags.force || flags.consent.yes)
}

/// Repeats the checks whose results may have changed since a restore was interrupted.
fn resume(journal: Journal, flags: &RestoreFlags, steps: &Steps, handle: &Handle) -> Result<Journal> {
    steps.progress().note(&format!("continuing the interrupted restore to {}", journal.moment()));
    if journal.phase < Phase::Installed || !setup::exists() {
        handle.block_on(journal.rivals.ensure_stopped(journal.setup.host.address))?;
    }
    // The old cluster may have run since.
    confirm(journal.was_master && journal.phase == Phase::Staged, flags, &text::question(&journal))?;
    Ok(journal)
}

fn roll_back(flags: &RestoreFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let is_current =
        |last: &Journal| setup::read().is_ok_and(|now| now.cluster.token == last.setup.cluster.token);
    let found = match Journal::unfinished()? {
        None => Journal::last_finished()?.filter(is_current),
        begun => begun,
    };
    let mut journal = found.ok_or_else(|| Error::Refused("this host has no restore to take back".into()))?;
    swap::check_roll_back(&journal, handle)?;
    let phase = journal.phase;
    let what = "This stops the restored cluster, sets its data aside, and returns to the data from before the restore.";
    confirm(phase == Phase::Installed && !journal.is_rolling_back, flags, what)?;
    let restored = swap::roll_back(&mut journal, steps)?;
    let text = text::rolled_back(&journal, phase, restored.sentence());
    conclude(&text, || restored.finish().and_then(|_| journal.forget()))
}

/// Starts the restored master, and returns the message for the operator.
fn start(journal: &Journal, steps: &Steps, handle: &Handle) -> Result<String> {
    // Masters may have joined since an earlier run wrote `host.json`.
    let setup = &setup::read().unwrap_or_else(|_| journal.setup.clone());
    let (admin, here) = (setup.host.paths.admin_conf(), url(setup.host.address, API_PORT));
    let replaced = if journal.was_master { Replaced::of(&setup.host)? } else { Replaced::default() };
    newest::resume(journal.history_floor)?;
    steps.step("start", |_| converge::start(setup))?;
    let client = steps.step("the restored API", |progress| {
        handle.block_on(wait_until_ready(&admin, &here, JOURNAL_HINT, progress))?;
        replaced.record(&setup.host, handle)?;
        // A master's file may be older than its copy of the cluster's bucket.
        let take = if journal.was_master { Take::Edited } else { Take::All };
        let adopt =
            || if journal.was_master { Ok(()) } else { volume_manager::password::adopt(&setup.host, handle) };
        let shared = shared::sync(&setup.host, take, handle).and_then(|()| adopt());
        if let Err(error) =
            shared.and(shared::check(&setup.host, &sources::own_options().backup, Take::Edited, handle))
        {
            progress.note(&format!("warning: {}", error.with_cause()));
        }
        handle.block_on(connect_to(&admin, &here))
    })?;
    let (deleted, is_reachable) = steps.step("cluster-info and former masters", |progress| {
        let authority = cluster::api::authority(&setup.host.paths)?;
        let info = ClusterInfo::new(&journal.endpoint.url(), &authority, &setup.cluster);
        handle.block_on(info.publish(&client))?;
        let deleted = handle.block_on(update_objects(&client, journal, progress));
        Ok::<_, Error>((deleted, handle.block_on(leads_here(&journal.endpoint, &authority, progress))))
    })?;
    let joining = if is_reachable {
        init::bootstrap_cluster(setup, &journal.endpoint.url(), &[], steps, handle)?
    } else {
        format!("{}{}\n", text::unreachable(journal), init::install_root_kubeconfig(&admin).trim())
    };
    let volumes = handle.block_on(volumes::report(&client, &setup.host.name, !journal.was_master));
    let volumes = volumes
        .unwrap_or_else(|error| format!("\nThe local volumes were not checked: {}.\n", error.with_cause()));
    Ok(format!("{}{joining}{volumes}", text::restored(journal, &deleted)))
}

/// Updates the objects that name former masters, and returns the deleted Nodes. A failure is only a warning: the
/// cluster's admission webhooks may reject changes until their pods run.
async fn update_objects(client: &Client, journal: &Journal, progress: &mut StepProgress) -> Vec<String> {
    let mut warn =
        |error: Error, remedy: &str| progress.note(&format!("warning: {}. {remedy}", error.with_cause()));
    // The backup may lack some of the rules.
    if let Err(error) = apply(client, built_in::RBAC).await {
        warn(error, "trireme upgrade --here applies these roles later");
    }
    let endpoint = journal.endpoint.url();
    if let Err(error) = objects::redirect_kube_proxy(client, &journal.former.urls(), &endpoint).await {
        warn(error, &format!("Put {endpoint} into that ConfigMap, and restart its pods"));
    }
    if let Err(error) = Box::pin(cluster::reboot::uncordon_all(client)).await {
        warn(error, "Run kubectl uncordon for a node that trireme reboot had cordoned");
    }
    for resource in &journal.rewritten {
        if let Err(error) = Migration::begin(client, resource).await {
            warn(
                error,
                &format!("Some {resource} keep an earlier key until you run trireme certs rotate-keys"),
            );
        }
    }
    objects::delete_dead_masters(client, &journal.setup.host).await.unwrap_or_else(|error| {
        warn(error, "Run trireme remove for each former master that does not join again");
        Vec::new()
    })
}

/// Whether the endpoint leads to the restored cluster. Only the operator can make an external one do so.
async fn leads_here(endpoint: &Endpoint, authority: &str, progress: &mut StepProgress) -> bool {
    let Endpoint::External(url) = endpoint else { return true };
    let look = async || match server_at(url, authority).await {
        Server::Ours => Ok(()),
        _ => Err(format!("{url} does not lead to this host yet")),
    };
    poll("the endpoint", ENDPOINT_TIMEOUT, POLL_INTERVAL, progress, look).await.is_ok()
}
