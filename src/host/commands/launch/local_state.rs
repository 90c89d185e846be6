//! Follows the cluster's settings and masters, on masters and workers alike. Nothing is changed while a command has the
//! host's lock.

use std::{fs, path::Path};

use cluster::info::ClusterInfo;
use host_base::{Error, Result, os::exec};
use host_config::{
    components::Master,
    settings::{NetworkPlugin, Tunnel},
    setup::Setup,
    units::FOLLOW_UNIT,
};
use machine::{
    converge::{Goal, Lock, STATE_DIR},
    records::{applied::Applied, journal::Entry, setup},
};
use process::Limit;
use tokio::task::block_in_place;

/// Takes the lock, unless a command has it, or has changed the setup since it was read.
pub(crate) fn lock(setup: &Setup) -> Result<Option<Lock>> {
    let lock = Lock::try_take()?;
    Ok(if setup::read()? == *setup { lock } else { None })
}

/// Saves the cluster's settings for this host's next start. WireGuard stays unless a command has replaced it, because
/// the cluster also loses it by the restore of an earlier backup.
pub(crate) fn save_settings(setup: &mut Setup, info: &ClusterInfo) -> Result<()> {
    let Some(settings) = &info.settings else { return Ok(()) };
    // A restored store has the backup's settings until the command publishes its own.
    if Entry::Restore.exists() {
        return Ok(());
    }
    let Some(_lock) = lock(setup)? else { return Ok(()) };
    let own = &setup.cluster.settings;
    let keeps_wireguard = own.pod_tunnel == Tunnel::Wireguard
        && settings.pod_tunnel != Tunnel::Wireguard
        && settings.network_plugin == NetworkPlugin::Trireme
        && info.wireguard_ended <= Applied::read(setup).wireguard_ended;
    Applied::update(setup, |applied| {
        applied.keeps_wireguard = keeps_wireguard && settings.transition.is_none();
        if settings.pod_tunnel == Tunnel::Wireguard {
            applied.wireguard_ended = applied.wireguard_ended.max(info.wireguard_ended);
        }
    })?;
    if keeps_wireguard || settings == own {
        return Ok(());
    }
    tracing::info!(generation = info.generation, "the cluster's settings have changed");
    setup.cluster.settings = settings.clone();
    setup::write(setup)
}

/// Saves another list of masters, and gives it to the load balancer. After a failure, the next call tries again.
pub(crate) fn save_masters(
    lock: &Lock,
    setup: &mut Setup,
    masters: Vec<Master>,
    goal: Goal<'_>,
) -> Result<()> {
    let names: Vec<&str> = masters.iter().map(|master| master.name.as_str()).collect();
    tracing::info!(masters = names.join(" "), "the masters have changed");
    let mut next = setup.clone();
    next.cluster.masters = masters;
    block_in_place(|| lock.converge(&next, goal).inspect_err(|_| drop(setup::write(setup))))?;
    *setup = next;
    Ok(())
}

pub(crate) fn is_outdated(setup: &Setup) -> bool {
    Applied::read(setup).is_outdated(&setup.cluster.settings)
}

/// Restarts this host in its turn. A restart that has failed is repeated only for other settings, or after a boot.
pub(crate) fn restart(lock: &Lock, setup: &Setup) -> Result<()> {
    let attempt = Path::new(STATE_DIR).join("attempt");
    let settings = serde_json::json!(setup.cluster.settings).to_string();
    if Applied::read(setup).is_restarting && fs::read_to_string(&attempt).is_ok_and(|last| last == settings) {
        return Ok(());
    }
    tracing::info!("restarting with the cluster's settings: see journalctl -u {FOLLOW_UNIT}");
    Applied::update(setup, |applied| applied.is_restarting = true)?;
    start_command(lock, &["config", "follow"])?;
    fs::write(&attempt, settings).map_err(Error::file("write", attempt))
}

/// Starts a command in a unit that outlives the agent. It fails while the last one runs.
pub(crate) fn start_command(_: &Lock, arguments: &[&str]) -> Result<()> {
    start_unit(FOLLOW_UNIT, arguments)
}

/// Runs this program in a transient unit.
pub(crate) fn start_unit(unit: &str, arguments: &[&str]) -> Result<()> {
    let program = exec::installed_program()?.display().to_string();
    let words = ["--quiet", "--collect", "--no-block", "--unit", unit, &program];
    Ok(block_in_place(|| process::run("systemd-run", &[&words, arguments].concat(), Limit::BRIEF))
        .map(drop)?)
}
