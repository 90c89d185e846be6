//! `trireme agent`: the background tasks of a running host. The agent tracks the cluster's masters and
//! settings, keeps the firewall open for pods, and records that the host's configuration works. On a master
//! it also renews certificates, labels the Node, spreads the DNS pods, makes backups, applies add-ons and
//! records the history for `trireme doctor`. On a node it imports image archives.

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
        store_members::StoreClient,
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

/// The interval for checking the masters, their health, the firewall and this host's address.
const POLL: Duration = Duration::from_secs(10);
/// The interval for checking certificates, and for polling cluster-info on a worker without a local load
/// balancer.
const SLOW_POLL: Duration = Duration::from_secs(3600);

/// Runs the agent until `stop` is cancelled. `is_kubelet` means that it runs in the systemd unit of a
/// master's kubelet, where it only imports images and records that the configuration works.
///
/// # Errors
/// If this host is not set up.
pub async fn agent(is_kubelet: bool, stop: CancellationToken) -> Result<()> {
    let setup = Setup::read()?;
    let images = stop.run_until_cancelled(keep_images_imported(&setup.host));
    if is_kubelet {
        tokio::join!(stop.run_until_cancelled(end_probation(Unit::MasterKubelet.name())), images);
        return Ok(());
    }
    let is_master = setup.host.role == Role::Master;
    // The loops run concurrently, because tracking the masters hangs while the store has no quorum.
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
    let mut last_error = String::new();
    loop {
        // On another thread: iptables may wait for its lock, and the other loops share this task.
        if let Ok(done) = tokio::task::spawn_blocking(move || firewall::open(pods)).await {
            warn_once(done, &mut last_error);
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn watch_address() {
    let mut last_error = String::new();
    loop {
        tokio::time::sleep(POLL).await;
        if let Ok(done) = tokio::task::spawn_blocking(own_address::watch).await {
            warn_once(done, &mut last_error);
        }
    }
}

async fn keep_images_imported(host: &Host) {
    let (mut last_error, mut is_first) = (String::new(), true);
    loop {
        warn_once(images::import(host, std::mem::take(&mut is_first)).await, &mut last_error);
        tokio::time::sleep(images::PERIOD).await;
    }
}

async fn keep_manifests_applied() {
    let (mut last_error, mut addons) = (String::new(), manifests::Addons::default());
    loop {
        // Sleep first: the API server in this process has only just started.
        tokio::time::sleep(manifests::PERIOD).await;
        warn_once(addons.tick().await, &mut last_error);
    }
}

async fn keep_history(is_master: bool) {
    if !is_master {
        return;
    }
    let mut last_error = String::new();
    loop {
        warn_once(status::note().await, &mut last_error);
        tokio::time::sleep(POLL).await;
    }
}

/// Logs an error unless it repeats `last_error`. The loops retry often, and would flood the log.
fn warn_once(done: Result<()>, last_error: &mut String) {
    let failure = done.err().map(|error| error.with_cause()).unwrap_or_default();
    if !failure.is_empty() && failure != *last_error {
        tracing::warn!("{failure}");
    }
    *last_error = failure;
}

async fn follow(mut setup: Setup, stop: &CancellationToken) {
    let (mut looked, mut last_error): (Option<Instant>, _) = (None, String::new());
    let mut pause = POLL;
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        let work = async {
            // A command may have changed the setup.
            setup = Setup::read()?;
            match setup.host.role {
                Role::Master => master(&mut setup, &mut looked).await,
                Role::Worker => worker(&mut setup).await,
            }
        };
        // The work must be cancellable: requests hang without a quorum, and the other components stop only
        // after the agent.
        let Some(done) = stop.run_until_cancelled(Box::pin(work)).await else { break };
        let has_nothing_to_follow = setup.host.role == Role::Worker && setup.cluster.masters.is_empty();
        pause = if done.is_ok() && has_nothing_to_follow { SLOW_POLL } else { POLL };
        warn_once(done, &mut last_error);
    }
}

async fn master(setup: &mut Setup, looked: &mut Option<Instant>) -> Result<()> {
    let (mut done, names) = (follow_members(setup).await, setup.cluster.settings.tls_san.clone());
    done = done.and(tend_cluster(setup).await);
    if names != setup.cluster.settings.tls_san || looked.is_none_or(|at| at.elapsed() > SLOW_POLL) {
        done = done.and(block_in_place(|| certs::renew(setup, false)));
        *looked = Some(Instant::now());
    }
    done
}

/// Updates the local list of masters, and the load balancer, from the store's member list.
async fn follow_members(setup: &mut Setup) -> Result<()> {
    let pki = setup.host.places.config.join("pki");
    let masters = StoreClient::reach(&pki, &[setup.host.address]).await?.masters().await?;
    if masters == setup.cluster.masters {
        return Ok(());
    }
    let next = changed(setup, masters);
    // `setup` is updated only after all of this succeeds, so that a failure is retried.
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

/// Publishes the list of masters, saves the cluster's settings, labels this master's Node, and spreads the
/// DNS pods.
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
    tokio::time::timeout(POLL, Box::pin(work)).await.map_err(Error::api("reach the API"))?
}

/// Saves the cluster's settings for this host's next start.
fn follow_settings(setup: &mut Setup, info: &ClusterInfo) -> Result<()> {
    let Some(settings) = info.settings.as_ref().filter(|settings| **settings != setup.cluster.settings)
    else {
        return Ok(());
    };
    tracing::info!("the cluster's settings have changed: trireme config apply restarts this host with them");
    setup.cluster.settings = settings.clone();
    setup.write()
}

/// Updates a worker's list of masters from cluster-info. cluster-info lists no masters if the cluster has an
/// endpoint, or if the masters have not published their addresses yet.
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
    block_in_place(|| use_local_balancer(&config, setup.unit()))
}

fn changed(setup: &Setup, masters: Vec<Master>) -> Setup {
    let names: Vec<&str> = masters.iter().map(|master| master.name.as_str()).collect();
    tracing::info!(masters = names.join(" "), "the masters have changed");
    let mut next = setup.clone();
    next.cluster.masters = masters;
    next
}

/// Points this worker's kubeconfigs at its local load balancer. Workers that joined with an earlier release
/// use a single master.
fn use_local_balancer(config: &Path, unit: &str) -> Result<()> {
    let mut is_new = false;
    for file in ["bootstrap-kubelet.conf", "kubelet.conf"].map(|file| config.join(file)) {
        let text = fs::read_to_string(&file).map_err(Error::file("read", &file))?;
        if let Some(text) = with_local_balancer(&text) {
            admin::write(&file, &text, Mode::Secret)?;
            is_new = true;
        }
    }
    // `--no-block`, because this process is part of the unit. Pods keep running.
    let restart = || exec::run("systemctl", &["restart", "--no-block", unit]).map(drop);
    if is_new { restart() } else { Ok(()) }
}

/// The kubeconfig with the local load balancer as its server; `None` if it already has that server.
fn with_local_balancer(text: &str) -> Option<String> {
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
        assert_eq!(with_local_balancer(&made("https://10.0.0.1:6443").to_yaml()), Some(ours.clone()));
        assert_eq!(with_local_balancer(&ours), None);
    }
}
