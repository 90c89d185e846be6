//! Gives a cluster that was upgraded or taken over the safe defaults of new ones, unless a master's files say otherwise.
//!
//! The program that is replaced runs the upgrade, so a master's agent starts this once all hosts have the new one.
//! `trireme upgrade --finish` does the same in the foreground.
//!
//! Invariants:
//! - It never overlaps with itself, or with another command that restarts all hosts, on any master.
//! - A tunnel that does not come up is taken back, and `trireme doctor` has the reason.
//! - Every master accepts the key of Secrets before any master encrypts with it.

use std::collections::BTreeSet;

use cluster::{
    addons::ingress::TRUSTED_WORKERS,
    api::{connect_locally, within_timeout},
    at_rest::DerivedKey,
    change_plan,
    defaults::{Record, lacking, lacking_with, unblocked},
    info::{self, ClusterInfo},
    nodes, privileged, sites,
};
use host_base::{DryRun, Error, Result, Steps};
use host_config::{
    change::Plan,
    settings::{EncryptionStage, Hardening, Ingress, SafeDefault, Settings},
    setup::Setup,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};
use machine::records::setup;
use meta::rules::hosts::MASTER_LABEL;
use serde_json::json;
use tokio::runtime::Handle;

use crate::{
    kubeadm::way_back,
    status::{self, waiting_for},
    {
        change::{self, HostRequest, Link},
        hold::exclusively,
        rolling::Rollout,
        rotate_keys,
    },
};

/// An agent's look for defaults that are due.
#[derive(Default)]
pub(crate) struct Watch {
    /// The generation of the settings with which nothing was lacking. It spares the reads of a change's plan.
    complete_at: Option<u64>,
}

impl Watch {
    /// Whether this master should begin, or go on after an interruption.
    pub(crate) async fn are_due(
        &mut self,
        client: &Client,
        setup: &Setup,
        info: &ClusterInfo,
    ) -> Result<bool> {
        if !setup.host.is_server() || self.complete_at == Some(info.generation) {
            return Ok(false);
        }
        let settings = &setup.cluster.settings;
        if let Some(master) = &settings.way_back {
            return end_way_back(client, setup, info, master).await.map(|()| false);
        }
        let plan = change_plan::read(client).await?;
        let lacking = lacking_with(&setup.cluster, plan.as_ref());
        if lacking.is_empty() {
            self.complete_at = (info.settings.as_ref() == Some(settings)).then_some(info.generation);
            return Ok(false);
        }
        // An interrupted change keeps its turn.
        let is_free = plan.as_ref().map_or(info.turns.is_empty(), Plan::encrypts);
        let record = Record::read(client).await?;
        if !is_free
            || record.failure.is_some()
            || record.holder(Timestamp::now()).is_some()
            || unblocked(client, lacking).await?.is_empty()
        {
            return Ok(false);
        }
        let report = status::full_report(setup).await;
        Ok(report.api_failure.is_none() && waiting_for(&report.hosts).is_empty())
    }
}

/// Lets the defaults begin once `master` has given up the way back from its takeover, or has left the cluster.
async fn end_way_back(client: &Client, setup: &Setup, info: &ClusterInfo, master: &String) -> Result<()> {
    let has_ended =
        if *master == setup.host.name { way_back::is_given_up() } else { !info.names.contains(master) };
    if has_ended { update(client, |settings| settings.way_back = None).await } else { Ok(()) }
}

/// Gives the cluster what it lacks. Only an operator repeats an attempt that has failed.
pub(crate) fn adopt(is_by_agent: bool, steps: &Steps, handle: &Handle) -> Result<String> {
    exclusively(DryRun::default(), steps, handle, || {
        let setup = &setup::read()?;
        let client = || handle.block_on(connect_locally(&setup.host));
        let has_failed = || handle.block_on(Record::read(&client()?)).map(|record| record.failure.is_some());
        let lacking = handle.block_on(lacking(&client()?, setup))?;
        if lacking.is_empty() || is_by_agent && has_failed()? {
            return Ok(String::new());
        }
        let masters = Rollout::list(setup, "", handle)?.control_planes();
        let declined =
            &lacking & &steps.step("the masters' files", |_| ask_masters(setup, &masters, handle))?;
        handle.block_on(update(&client()?, |settings| settings.declined.extend(&declined)))?;
        if handle.block_on(settings(&client()?))?.way_back.is_some() {
            return Ok(String::new());
        }
        let wanted = handle.block_on(unblocked(&client()?, &lacking - &declined))?;
        if let Some(name) = waiting_for(&masters.reports).first().filter(|_| !wanted.is_empty()) {
            let effect = "so the cluster does not get this release's defaults yet";
            return Err(Error::Refused(format!("{name} is not ready or runs another release, {effect}")));
        }
        let mut text = String::new();
        let mut outcome = Ok(());
        for default in wanted {
            let done = match default {
                SafeDefault::Wireguard => change::encrypt(setup, steps, handle).map(|()| ENCRYPTED.into()),
                SafeDefault::Encryption => encrypt_at_rest(setup, steps, handle),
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

/// As [`adopt`], and lists what the upgrade has changed. That is so also if an agent has begun first, and in lines that
/// `trireme apply` passes on. A failure is only a warning: the upgrade itself is complete, and `trireme doctor` fails.
pub(crate) fn finish(mut setup: Setup, steps: &Steps, handle: &Handle) -> String {
    let host = setup.host.clone();
    let read = || handle.block_on(async { settings(&connect_locally(&host).await?).await });
    let lacked = setup.cluster.settings.lacking_defaults();
    let warning = |error: Error| format!("warning: {}. See trireme doctor\n", error.with_cause());
    let text = adopt(false, steps, handle).unwrap_or_else(warning);
    if let Ok(now) = read() {
        setup.cluster.settings = now;
    }
    let notes = ways_out(&lacked, &setup.cluster.settings) + &handle.block_on(exceptions(&setup));
    text + &String::from_iter(
        notes.lines().filter(|line| !line.is_empty()).map(|line| format!("note: {line}\n")),
    )
}

/// A line for each of the `lacked` defaults that the cluster has got, and that a file can turn off. `trireme apply` of 1.0.0
/// tells the hosts nothing of a key that has the cluster's value.
fn ways_out(lacked: &BTreeSet<SafeDefault>, now: &Settings) -> String {
    let gained = &(lacked - &now.lacking_defaults()) - &now.declined;
    let line = |(key, value)| {
        format!(
            "the cluster now has the default of {key}. If its file for trireme apply has \"{key}: {value}\", apply that again\n"
        )
    };
    gained.into_iter().filter_map(SafeDefault::declined_by).map(line).collect()
}

/// Lists the namespaces and sites that are exempt from this release's defaults. On a worker, it lists none.
pub(crate) async fn exceptions(setup: &Setup) -> String {
    if setup.host.is_worker() {
        return String::new();
    }
    let namespaces =
        within_timeout(async { privileged::note(&connect_locally(&setup.host).await?).await }).await;
    let warning =
        |error| format!("\nwarning: {error}. To list the privileged namespaces, run trireme doctor\n");
    namespaces.unwrap_or_else(warning) + &sites::after_upgrade(setup).await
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
fn ask_masters(setup: &Setup, masters: &Rollout, handle: &Handle) -> Result<BTreeSet<SafeDefault>> {
    let link = Link { own: &setup.host, ssh: None, handle };
    let mut declined = BTreeSet::new();
    for master in masters.targets() {
        let answer = link.send(master, &HostRequest::ListDeclined)?;
        let listed: Vec<SafeDefault> = serde_json::from_str(&answer)
            .map_err(Error::api(format!("read the answer of {}", master.name)))?;
        declined.extend(listed);
    }
    Ok(declined)
}

/// Turns on the encryption of Secrets, with the steps of a rotation. They may all be repeated.
fn encrypt_at_rest(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    let link = Link { own: &setup.host, ssh: None, handle };
    let client = || handle.block_on(connect_locally(&setup.host));
    let publish = |stage| handle.block_on(update(&client()?, |settings| settings.encryption = Some(stage)));
    let key = DerivedKey::read(&setup.host.paths.pki())?.name;
    for (stage, effect) in
        [(EncryptionStage::Accept, "accepts the key of Secrets"), (EncryptionStage::Use, "encrypts Secrets")]
    {
        publish(stage)?;
        let request = HostRequest::Encrypt { stage, key: key.clone() };
        let mut done = Vec::new();
        // A master that joins meanwhile may have read the settings of the stage before.
        loop {
            let mut masters = Rollout::list(setup, "", handle)?.control_planes();
            masters.retain(|master| !done.contains(&master.name));
            if masters.targets().is_empty() {
                break;
            }
            masters.for_each_host(effect, steps, handle, |master| link.send(master, &request).map(drop))?;
            done.extend(masters.names());
        }
    }
    rotate_keys::rewrite(&client()?, "secrets", steps, handle)?;
    publish(EncryptionStage::Done)?;
    Ok("The cluster's Secrets are now encrypted at rest.\n".into())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_default_that_the_cluster_has_just_got_has_a_way_out() {
        let lacked = Settings::default().lacking_defaults();
        let keys = |now: &str| {
            let text = ways_out(&lacked, &serde_json::from_str(now).unwrap());
            ["pod-tunnel: auto", "hardening: none"].map(|line| text.contains(line))
        };
        assert_eq!(keys("{}"), [false, false]);
        assert_eq!(keys(r#"{"podTunnel": "wireguard", "declined": ["hardening"]}"#), [true, false]);
        assert_eq!(keys(r#"{"hardening": "default"}"#), [false, true]);
    }
}
