//! Gives an upgraded cluster the safe defaults of new ones, unless a master's `config.yaml` says otherwise.
//!
//! The earlier release's program runs the upgrade, so a master's agent starts this once all hosts have the new one.
//! `trireme upgrade --finish` does the same in the foreground.
//!
//! Invariants:
//! - It never overlaps with itself, or with another command that restarts all hosts, on any master.
//! - A tunnel that does not come up is taken back, and `trireme doctor` has the reason.

use std::collections::BTreeSet;

use cluster::{
    addons::ingress::TRUSTED_WORKERS,
    api::{connect_locally, within_timeout},
    change_plan,
    defaults::{Record, lacking, lacking_with},
    info::{self, ClusterInfo},
    nodes, privileged,
};
use host_base::{DryRun, Error, Result, Steps};
use host_config::{
    change::Plan,
    components::Role,
    settings::{Hardening, Ingress, SafeDefault, Settings},
    setup::Setup,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};
use meta::rules::hosts::MASTER_LABEL;
use serde_json::json;
use tokio::runtime::Handle;

use crate::{
    commands::{
        change::{self, HostRequest, Link},
        hold::exclusively,
        rolling::Rollout,
    },
    status::{self, waiting_for},
};

/// Whether a master's agent should begin, or go on after an interruption.
pub(crate) async fn are_due(client: &Client, setup: &Setup, info: &ClusterInfo) -> Result<bool> {
    let plan = change_plan::read(client).await?;
    // An interrupted change keeps its turn.
    let is_free = plan.as_ref().map_or(info.turns.is_empty(), Plan::encrypts);
    if !setup.host.is_server() || !is_free || lacking_with(&setup.cluster.settings, plan.as_ref()).is_empty()
    {
        return Ok(false);
    }
    let record = Record::read(client).await?;
    if record.failure.is_some() || record.holder(Timestamp::now()).is_some() {
        return Ok(false);
    }
    let report = status::full_report(setup).await;
    Ok(report.api_failure.is_none() && waiting_for(&report.hosts).is_empty())
}

/// Gives the cluster what it lacks. Only an operator repeats an attempt that has failed.
pub(crate) fn adopt(is_by_agent: bool, steps: &Steps, handle: &Handle) -> Result<String> {
    exclusively(DryRun::default(), steps, handle, || {
        let setup = &Setup::read()?;
        let client = || handle.block_on(connect_locally(&setup.host));
        let has_failed = || handle.block_on(Record::read(&client()?)).map(|record| record.failure.is_some());
        if handle.block_on(lacking(&client()?))?.is_empty() || is_by_agent && has_failed()? {
            return Ok(String::new());
        }
        let declined = steps.step("the masters' files", |_| ask_masters(setup, handle))?;
        handle.block_on(update(&client()?, |settings| settings.declined.extend(&declined)))?;
        let wanted = handle.block_on(lacking(&client()?))?;
        let report = handle.block_on(status::full_report(setup));
        if let Some(name) = waiting_for(&report.hosts).first().filter(|_| !wanted.is_empty()) {
            let effect = "so the cluster does not get this release's defaults yet";
            return Err(Error::Refused(format!("{name} is not ready or runs another release, {effect}")));
        }
        let mut text = String::new();
        let mut outcome = Ok(());
        for default in wanted {
            let done = match default {
                SafeDefault::Wireguard => change::encrypt(setup, steps, handle).map(|()| ENCRYPTED.into()),
                SafeDefault::ScheduledBackups => handle.block_on(schedule_backups(&client()?)),
                SafeDefault::Hardening => handle.block_on(harden(&client()?)),
            };
            outcome = outcome.and(done.map(|line| text += &line));
        }
        let failure = outcome.as_ref().err().map(Error::with_cause);
        handle.block_on(Record::update(&client()?, |record| record.failure.clone_from(&failure)))?;
        outcome.map(|()| text)
    })
}

const ENCRYPTED: &str = "The traffic of pods between hosts is now encrypted.\n";

async fn settings(client: &Client) -> Result<Settings> {
    Ok(within_timeout(ClusterInfo::get(client)).await?.settings.unwrap_or_default())
}

async fn update(client: &Client, change: impl Fn(&mut Settings)) -> Result<()> {
    let change = |info: &mut ClusterInfo| change(info.settings.get_or_insert_default());
    within_timeout(info::update(client, change)).await.map(drop)
}

/// The safe defaults that any master's file turns off. A worker has no say in the cluster's settings.
fn ask_masters(setup: &Setup, handle: &Handle) -> Result<BTreeSet<SafeDefault>> {
    let link = Link { own: &setup.host, ssh: None, handle };
    let mut declined = BTreeSet::new();
    let hosts = Rollout::begin_with(setup, "", handle, |_| Ok(()))?;
    for master in hosts.targets().iter().filter(|host| host.role == Role::Master) {
        let answer = link.send(master, &HostRequest::ListDeclined)?;
        let listed: Vec<SafeDefault> = serde_json::from_str(&answer)
            .map_err(Error::api(format!("read the answer of {}", master.name)))?;
        declined.extend(listed);
    }
    Ok(declined)
}

/// Labels what the hardening would stop, and turns it on. The hosts then restart by themselves.
async fn harden(client: &Client) -> Result<String> {
    let namespaces = privileged::label(client).await?;
    let has_traefik = settings(client).await?.ingress == Ingress::Traefik;
    let workers = if has_traefik { trust_workers(client).await? } else { Vec::new() };
    update(client, |settings| settings.hardening = Hardening::Default).await?;
    let mut text =
        "The cluster now has the default hardening, and its hosts restart one at a time.\n".to_owned();
    let privileged = format!("{}=privileged", privileged::LABEL);
    for (what, names, label) in
        [("namespaces", namespaces, &*privileged), ("Nodes", workers, TRUSTED_WORKERS)]
    {
        if !names.is_empty() {
            text += &format!(
                "warning: these {what} got the label {label}, to keep working: {}\n",
                names.join(", ")
            );
        }
    }
    Ok(text)
}

/// Keeps Traefik on the workers that run it, and returns their names.
async fn trust_workers(client: &Client) -> Result<Vec<String>> {
    let workers = ListParams::default().labels(&format!("!{MASTER_LABEL}"));
    let workers =
        Api::<Node>::all(client.clone()).list_metadata(&workers).await.map_err(Error::api("list nodes"))?;
    let names: Vec<String> = workers.iter().map(ResourceExt::name_any).collect();
    let (key, value) = TRUSTED_WORKERS.split_once('=').unwrap_or_default();
    for name in &names {
        nodes::patch(client, name, json!({"metadata": {"labels": {key: value}}}), "label the node").await?;
    }
    Ok(names)
}

async fn schedule_backups(client: &Client) -> Result<String> {
    update(client, |settings| settings.scheduled_backups = true).await?;
    Ok("The masters now make backups, unless their files say otherwise.\n".into())
}
