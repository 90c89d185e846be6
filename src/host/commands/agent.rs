//! `trireme agent`: the background tasks of a running host. The agent tracks the cluster's masters and
//! settings, keeps the firewall open for pods, offers the API on loopback, and records that the host's configuration
//! works. On a master it also renews certificates, labels the Node, spreads the DNS pods, makes backups, applies add-ons, keeps
//! Traefik's redirects, copies local volumes, approves kubelets' certificates after a takeover, and records the history for `trireme doctor`.
//! On a node it imports image archives.
//!
//! This file has the loops; the modules below have one pass of each job.

mod cluster_info;
mod dns;
mod images;
mod loopback;
mod manifests;
mod master;
mod redirects;
mod requests;
mod serving_certs;
mod worker;

use std::{path::Path, time::Duration};

use client::tasks::restarting;
use cluster::{
    api::{connect_as_agent, within_timeout},
    reboot,
};
use host_base::{Result, error::warn_once};
use host_config::{
    components::{Host, Role},
    paths::{ADDONS_DIR, HOST_JSON, IMAGE_FOLDER},
    setup::Setup,
    units::Unit,
};
use machine::{
    firewall, keys,
    records::{
        last_known_good::{LastKnownGood, TRIAL_PERIOD},
        setup,
    },
    watched_dir,
};
use platform::files::FileWatch;
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use volume_manager::manager;

use crate::{
    launch::{local_state, own_address},
    status,
};

/// The interval for checking the masters, their health, the firewall and this host's address.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which a loop that waits for events looks for changes that had none.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which a host with outdated settings looks for its turn.
const TURN_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The shortest pause between two watches, or between two syncs.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// Runs the agent until `stop` is cancelled. `is_kubelet` means that it runs in the systemd unit of a
/// master's kubelet, where it only imports images and records that the configuration works.
///
/// # Errors
/// If this host is not set up.
pub async fn agent(is_kubelet: bool, stop: CancellationToken) -> Result<()> {
    let setup = setup::read()?;
    let images = job("image import", &stop, || image_import_loop(&setup.host));
    if is_kubelet {
        tokio::join!(stop.run_until_cancelled(mark_config_good(Unit::MasterKubelet.name())), images);
        return Ok(());
    }
    let is_master = setup.host.is_master();
    let is_server = setup.host.is_server();
    let info_changed = Notify::new();
    let has_traefik = watch::Sender::new(false);
    // The loops run concurrently, because tracking the masters hangs while the store has no quorum.
    tokio::join!(
        stop.run_until_cancelled(mark_config_good(setup.unit())),
        job("firewall", &stop, || firewall_loop(setup.cluster.settings.pod_network)),
        job("address", &stop, address_loop),
        job("loopback", &stop, loopback_loop),
        job("uncordon", &stop, || uncordon_loop(&setup.host)),
        job("certificate approval", &stop, || approval_loop(&setup.host)),
        job("watches", &stop, || watch_loop(&info_changed)),
        job("faults", &stop, status::publish_faults),
        job("history", &stop, || history_loop(is_master)),
        job("backups", &stop, backup::schedule::run),
        job("bucket", &stop, backup::shared::follow),
        job("history's start", &stop, backup::newest::publish),
        job("volumes", &stop, || volume_loop(is_server)),
        job("manifests", &stop, || manifest_loop(is_server, &has_traefik)),
        job("redirects", &stop, || redirect_loop(&has_traefik)),
        async { if is_master { None } else { images.await } },
        job("host", &stop, || sync_loop(setup.clone(), &info_changed)),
    );
    Ok(())
}

/// Runs a loop until `stop`, and restarts it after a panic.
async fn job<F: Future>(
    name: &'static str,
    stop: &CancellationToken,
    start: impl FnMut() -> F,
) -> Option<F::Output> {
    stop.run_until_cancelled(restarting(name, start)).await
}

/// Records that the unit's configuration works, once the unit has run for long enough.
async fn mark_config_good(unit: &str) {
    tokio::time::sleep(TRIAL_PERIOD).await;
    warn_once(LastKnownGood::confirm(unit), &mut String::new());
}

async fn firewall_loop(pods: meta::network::Ranges) {
    let mut last_error = String::new();
    let mut opened = status::Passed::<u32>::default();
    loop {
        // A listing that fails looks like an open chain, so an unchanged firewall is checked again now and then.
        let generation = firewall::generation();
        // On another thread: iptables may wait for its lock, and the other loops share this task.
        if !opened.is_recent(generation)
            && let Ok(done) = tokio::task::spawn_blocking(move || firewall::open(pods)).await
        {
            opened.record(generation, done.is_ok());
            warn_once(done, &mut last_error);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn address_loop() {
    let mut last_error = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        warn_once(own_address::watch().await, &mut last_error);
    }
}

async fn loopback_loop() {
    let mut last_error = String::new();
    loop {
        // In a task of its own, because the other loops block this one while they run programs.
        let served = AbortOnDropHandle::new(tokio::spawn(loopback::serve())).await;
        warn_once(served.unwrap_or(Ok(())), &mut last_error);
        tokio::time::sleep(MIN_PAUSE).await;
    }
}

/// Ends the cordon of `trireme reboot`. Other loops log an API that does not answer.
async fn uncordon_loop(host: &Host) {
    while host.is_node() && within_timeout(Box::pin(reboot::finish(host))).await.is_err() {
        tokio::time::sleep(MIN_PAUSE).await;
    }
}

/// Watches the requests to this host, and cluster-info.
async fn watch_loop(info_changed: &Notify) {
    let mut last_error = String::new();
    let mut last_info = None;
    loop {
        let watch = async {
            let host = setup::read()?.host;
            let client = connect_as_agent(&host).await?;
            tokio::select! {
                done = requests::watch(&client, &host.name) => done,
                never = cluster_info::watch(&client, host.role(), &mut last_info, info_changed) => match never {},
            }
        };
        warn_once(Box::pin(watch).await, &mut last_error);
        tokio::time::sleep(MIN_PAUSE).await;
    }
}

/// Adds a folder to a watch on another thread, because it may be a network mount.
async fn watching(mut files: FileWatch, folder: &'static str) -> FileWatch {
    let add = move || {
        files.add_tree(Path::new(folder));
        files
    };
    tokio::task::spawn_blocking(add).await.unwrap_or_default()
}

async fn image_import_loop(host: &Host) {
    let mut last_error = String::new();
    let mut is_first = true;
    let mut files = FileWatch::default();
    loop {
        files = watching(files, IMAGE_FOLDER).await;
        files.add(&host.paths.runtime);
        let done = images::import(host, std::mem::take(&mut is_first)).await;
        let is_imported = matches!(done, Ok(true));
        warn_once(done.map(drop), &mut last_error);
        if is_imported {
            files.changed(SLOW_POLL_INTERVAL).await;
            tokio::time::sleep(watched_dir::DEBOUNCE).await;
        } else {
            tokio::time::sleep(images::RETRY_INTERVAL).await;
        }
    }
}

async fn manifest_loop(is_server: bool, has_traefik: &watch::Sender<bool>) {
    if !is_server {
        return;
    }
    let mut last_error = String::new();
    let mut addons = manifests::Addons::default();
    let mut files = FileWatch::default();
    // The API server in this process has only just started.
    let mut pause = manifests::RETRY_INTERVAL;
    loop {
        files.changed(pause.saturating_sub(watched_dir::DEBOUNCE)).await;
        files = watching(files, ADDONS_DIR).await;
        files.add(Path::new(HOST_JSON));
        // After this, each file is either stable or has raised an event.
        tokio::time::sleep(watched_dir::DEBOUNCE).await;
        let done = addons.tick().await;
        pause = match done {
            Ok(()) => addons.next_pass().unwrap_or(SLOW_POLL_INTERVAL),
            Err(_) => manifests::RETRY_INTERVAL,
        };
        warn_once(done, &mut last_error);
        has_traefik.send_replace(addons.has_traefik());
    }
}

async fn redirect_loop(has_traefik: &watch::Sender<bool>) {
    let mut last_error = String::new();
    loop {
        let follow = async { redirects::follow(&connect_as_agent(&setup::read()?.host).await?).await };
        warn_once(redirects::with_traefik(has_traefik, Box::pin(follow)).await, &mut last_error);
        tokio::time::sleep(manifests::RETRY_INTERVAL).await;
    }
}

async fn approval_loop(host: &Host) {
    if !host.is_server() {
        return;
    }
    let pki = host.paths.pki();
    let mut last_error = String::new();
    let mut files = FileWatch::default();
    loop {
        tokio::time::sleep(serving_certs::POLL_INTERVAL).await;
        files.add(&pki);
        if keys::cluster_ca_signs_kubelets(&pki) {
            warn_once(serving_certs::approve().await, &mut last_error);
        } else {
            files.changed(SLOW_POLL_INTERVAL).await;
        }
    }
}

async fn volume_loop(is_server: bool) {
    if !is_server {
        return;
    }
    let mut last_error = String::new();
    loop {
        // Sleep first: the store in this process has only just started.
        tokio::time::sleep(manager::POLL_INTERVAL).await;
        warn_once(manager::run().await, &mut last_error);
    }
}

async fn history_loop(is_master: bool) {
    if !is_master {
        return;
    }
    let mut last_error = String::new();
    loop {
        warn_once(status::record_history().await, &mut last_error);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Keeps this host in line with the cluster: its masters and its settings.
async fn sync_loop(mut setup: Setup, info_changed: &Notify) {
    let mut memory = master::Memory::default();
    let mut last_error = String::new();
    let mut pause = POLL_INTERVAL;
    loop {
        let (woken, ()) =
            tokio::join!(tokio::time::timeout(pause, info_changed.notified()), tokio::time::sleep(MIN_PAUSE));
        let work = async {
            // A command may have changed the setup.
            setup = setup::read()?;
            match setup.host.role() {
                Role::Master => master::sync(&mut setup, &mut memory).await,
                Role::Worker => worker::sync(&mut setup).await,
            }
        };
        let done = Box::pin(work).await;
        let has_nothing_to_follow = setup.host.is_worker() && setup.cluster.masters.is_empty();
        pause = match done {
            Ok(()) if local_state::is_outdated(&setup) => TURN_POLL_INTERVAL,
            // A sync does nothing while a command has the lock, so a change gets a second one.
            Ok(()) if has_nothing_to_follow && woken.is_err() => SLOW_POLL_INTERVAL,
            _ => POLL_INTERVAL,
        };
        warn_once(done, &mut last_error);
    }
}
