//! `trireme agent`: the upkeep of a running host. It follows the cluster's masters and settings, keeps the firewall open
//! for pods, and records that the host's configuration works. On a master it also renews certificates, labels the Node,
//! spreads cluster DNS, makes backups, applies add-ons, and keeps the history for `trireme doctor`. On a node it imports
//! image archives.

mod dns;
mod images;
mod manifests;

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use admin::{Kubeconfig, Mode};
use tokio::task::block_in_place;
use tokio_util::sync::CancellationToken;

use crate::{
    Error, Result,
    cluster::{
        api::{connect, endpoint},
        info::{self, ClusterInfo, name_masters},
        nodes,
        store_members::Group,
    },
    commands::certs,
    config::{
        balancer,
        components::{Host, Master, Role, nameless},
        own_address,
        setup::Setup,
        trial::{PROBATION, Trial},
        units::Unit,
    },
    machine::{exec, firewall, preflight},
    status,
};

/// How often it is asked who the masters are, how they are, and what the firewall does.
const MEMBERS: Duration = Duration::from_secs(10);
/// How often certificates are looked at, and whether a cluster with a balancer has lost it.
const SELDOM: Duration = Duration::from_secs(3600);

/// Works until `stop`. In the unit of a master's kubelet (`is_kubelet`), it only imports images and records that
/// the configuration works.
///
/// # Errors
/// When this host was not set up.
pub async fn agent(is_kubelet: bool, stop: CancellationToken) -> Result<()> {
    let setup = Setup::read()?;
    let images = stop.run_until_cancelled(keep_images_imported(&setup.host));
    if is_kubelet {
        tokio::join!(stop.run_until_cancelled(end_probation(Unit::MasterKubelet.name())), images);
        return Ok(());
    }
    let is_master = setup.host.role == Role::Master;
    // Side by side: without the store's majority, following the masters hangs.
    tokio::join!(
        stop.run_until_cancelled(end_probation(setup.unit())),
        stop.run_until_cancelled(keep_firewall_open(setup.cluster.settings.pod_network)),
        stop.run_until_cancelled(watch_address()),
        stop.run_until_cancelled(Box::pin(keep_history(is_master))),
        stop.run_until_cancelled(Box::pin(crate::backup::schedule::keep())),
        async {
            if is_master { stop.run_until_cancelled(keep_manifests_applied()).await } else { images.await }
        },
        follow(setup.clone(), &stop),
    );
    Ok(())
}

/// Records that the unit's configuration works, once the unit has run for long enough.
async fn end_probation(unit: &str) {
    tokio::time::sleep(PROBATION).await;
    warn_once(Trial::confirm(unit), &mut String::new());
}

async fn keep_firewall_open(pods: ipnet::Ipv4Net) {
    let mut said = String::new();
    loop {
        // On another thread: iptables may wait for its lock, and the other loops share this task.
        if let Ok(done) = tokio::task::spawn_blocking(move || firewall::open(pods)).await {
            warn_once(done, &mut said);
        }
        tokio::time::sleep(MEMBERS).await;
    }
}

async fn watch_address() {
    let mut said = String::new();
    loop {
        tokio::time::sleep(MEMBERS).await;
        if let Ok(done) = tokio::task::spawn_blocking(own_address::watch).await {
            warn_once(done, &mut said);
        }
    }
}

async fn keep_images_imported(host: &Host) {
    let (mut said, mut is_first) = (String::new(), true);
    loop {
        warn_once(images::import(host, std::mem::take(&mut is_first)).await, &mut said);
        tokio::time::sleep(images::PERIOD).await;
    }
}

async fn keep_manifests_applied() {
    let (mut said, mut addons) = (String::new(), manifests::Addons::default());
    loop {
        // First, because the API server of this process has only just been started.
        tokio::time::sleep(manifests::PERIOD).await;
        warn_once(addons.tick().await, &mut said);
    }
}

async fn keep_history(is_master: bool) {
    if !is_master {
        return;
    }
    let mut said = String::new();
    loop {
        warn_once(status::note().await, &mut said);
        tokio::time::sleep(MEMBERS).await;
    }
}

/// Logs a failure, unless it is the one that was `said` last: what fails is tried again soon.
fn warn_once(done: Result<()>, said: &mut String) {
    let failure = done.err().map(|error| error.whole()).unwrap_or_default();
    if !failure.is_empty() && failure != *said {
        tracing::warn!("{failure}");
    }
    *said = failure;
}

async fn follow(mut setup: Setup, stop: &CancellationToken) {
    let (mut looked, mut said): (Option<Instant>, _) = (None, String::new());
    let mut pause = MEMBERS;
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        let work = async {
            // A command may have changed it.
            setup = Setup::read()?;
            match setup.host.role {
                Role::Master => master(&mut setup, &mut looked).await,
                Role::Worker => worker(&mut setup).await,
            }
        };
        // Without the store's majority requests hang, and the host's other components stop only after this one.
        let Some(done) = stop.run_until_cancelled(Box::pin(work)).await else { break };
        let has_nothing_to_follow = setup.host.role == Role::Worker && setup.cluster.masters.is_empty();
        pause = if done.is_ok() && has_nothing_to_follow { SELDOM } else { MEMBERS };
        warn_once(done, &mut said);
    }
}

async fn master(setup: &mut Setup, looked: &mut Option<Instant>) -> Result<()> {
    let (mut done, names) = (follow_members(setup).await, setup.cluster.settings.tls_san.clone());
    done = done.and(tend_cluster(setup).await);
    if names != setup.cluster.settings.tls_san || looked.is_none_or(|at| at.elapsed() > SELDOM) {
        done = done.and(block_in_place(|| certs::renew(setup, false)));
        *looked = Some(Instant::now());
    }
    done
}

/// Takes over who the members of the store are now.
async fn follow_members(setup: &mut Setup) -> Result<()> {
    let pki = setup.host.places.config.join("pki");
    let masters = Group::reach(&pki, &[setup.host.address]).await?.masters().await?;
    if masters == setup.cluster.masters {
        return Ok(());
    }
    let next = changed(setup, masters);
    // Only what is written and in use counts as known: the rest is tried again.
    block_in_place(|| {
        balancer::configure(&next)?;
        if next.cluster.virtual_address.is_some() {
            exec::run("systemctl", &["reload", balancer::HAPROXY])?;
        }
        next.write()
    })?;
    *setup = next;
    Ok(())
}

/// Publishes who the masters are, takes over the cluster's settings, labels this master's Node, and spreads DNS.
async fn tend_cluster(setup: &mut Setup) -> Result<()> {
    let config = setup.host.places.config.clone();
    let (client, endpoint) = (connect(&config.join("admin.conf")).await?, endpoint(&config)?);
    let work = async {
        name_masters(&client, &endpoint, &setup.cluster).await?;
        follow_settings(setup, &ClusterInfo::get(&client).await?)?;
        if setup.host.node {
            nodes::label_master(&client, &setup.host.name).await?;
        }
        dns::spread(&client).await
    };
    tokio::time::timeout(MEMBERS, Box::pin(work)).await.map_err(Error::api("reach the API"))?
}

/// Keeps the cluster's settings for this host's next start.
fn follow_settings(setup: &mut Setup, info: &ClusterInfo) -> Result<()> {
    let Some(settings) = info.settings.as_ref().filter(|settings| **settings != setup.cluster.settings)
    else {
        return Ok(());
    };
    tracing::info!("the cluster's settings have changed: trireme config apply restarts this host with them");
    setup.cluster.settings = settings.clone();
    setup.write()
}

/// Takes over which masters the cluster names now. One that names none has a balancer, or does not do so yet.
async fn worker(setup: &mut Setup) -> Result<()> {
    let (config, info) = (setup.host.places.config.clone(), info::of_host(&setup.host).await?);
    follow_settings(setup, &info)?;
    let masters = nameless(&info.masters);
    if masters.is_empty() {
        return Ok(());
    }
    if masters != setup.cluster.masters {
        let next = changed(setup, masters);
        block_in_place(|| {
            if setup.cluster.masters.is_empty() {
                preflight::balancer(Role::Worker)?;
            }
            next.start().inspect_err(|_| drop(setup.write()))
        })?;
        *setup = next;
    }
    block_in_place(|| lead_to_balancer(&config, setup.unit()))
}

fn changed(setup: &Setup, masters: Vec<Master>) -> Setup {
    let names: Vec<&str> = masters.iter().map(|master| master.name.as_str()).collect();
    tracing::info!(masters = names.join(" "), "the masters have changed");
    let mut next = setup.clone();
    next.cluster.masters = masters;
    next
}

/// Has this worker's components use its own balancer. Those that joined with an earlier version use one master.
fn lead_to_balancer(config: &Path, unit: &str) -> Result<()> {
    let mut is_new = false;
    for file in ["bootstrap-kubelet.conf", "kubelet.conf"].map(|file| config.join(file)) {
        let text = fs::read_to_string(&file).map_err(Error::file("read", &file))?;
        if let Some(text) = led_to_balancer(&text) {
            admin::write(&file, &text, Mode::Secret)?;
            is_new = true;
        }
    }
    // Pods go on meanwhile. This process is part of the unit.
    let restart = || exec::run("systemctl", &["restart", "--no-block", unit]).map(drop);
    if is_new { restart() } else { Ok(()) }
}

/// The text of a kubeconfig with the balancer as its server, unless it has that.
fn led_to_balancer(text: &str) -> Option<String> {
    let (server, _) = Kubeconfig::parse_cluster(text)?;
    (server != balancer::LOCAL).then(|| text.replace(&server, balancer::LOCAL))
}

#[cfg(test)]
mod tests {
    use admin::Credential;

    use super::*;

    #[test]
    fn a_kubeconfig_is_led_to_the_balancer_once() {
        let made = |endpoint: &str| Kubeconfig {
            endpoint: endpoint.into(),
            authority: "authority".into(),
            user: "kubelet-bootstrap".into(),
            credential: Credential::Token("abcdef.0123456789abcdef".into()),
        };
        let ours = made(balancer::LOCAL).to_yaml();
        assert_eq!(led_to_balancer(&made("https://10.0.0.1:6443").to_yaml()), Some(ours.clone()));
        assert_eq!(led_to_balancer(&ours), None);
    }
}
