//! Restarts a host's units for `upgrade`, `config apply` and `certs rotate-ca`, and waits until they work.

use cluster::{
    api::{connect_locally, is_serving},
    health::{self, Heartbeat},
    nodes,
    store_members::{self, StoreClient},
};
use host_base::{Error, Result, Steps, error::warn, os::exec};
use host_config::{components::Host, setup::Setup, units::Unit};
use machine::{
    converge::{self, Lock},
    records::{applied::Applied, last_known_good::LastKnownGood, proxy_failure},
    sources,
};
use tokio::runtime::Handle;

use crate::{
    certs,
    launch::{check::kubelet_files, obstacles},
};

/// Restarts all units with the installed program, one after the other.
pub(crate) fn all(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<()> {
    units(&Lock::wait()?, Unit::of(&setup.host), setup, steps, handle)
}

/// The actions of [`all`], with those that the units perform at their start.
pub(crate) fn preview(setup: &Setup) -> Result<Vec<String>> {
    let mut actions = converge::preview_start(setup, Unit::of(&setup.host), &sources::current_options())?;
    if setup.host.is_master() {
        actions
            .extend(certs::preview(setup, false).unwrap_or_else(|error| vec![format!("warning: {error}")]));
    }
    Ok(actions)
}

/// Brings the host to its description with a restart of these units, and records that it works with its settings.
pub(crate) fn units(
    lock: &Lock,
    units: &[Unit],
    setup: &Setup,
    steps: &Steps,
    handle: &Handle,
) -> Result<()> {
    check(setup)?;
    let settings = &setup.cluster.settings;
    // A full disk must not prevent a restart.
    warn(Applied::update(setup, |applied| applied.is_restarting = applied.is_outdated(settings)));
    lock.converge_and_restart(setup, units, &|unit| one(unit, setup, steps, handle))?;
    warn(Applied::update(setup, |applied| {
        applied.settings = settings.clone();
        applied.started = None;
        applied.is_restarting = false;
        applied.keeps_wireguard = false;
    }));
    Ok(())
}

/// Fails if a unit would not start again. Its running process may still have files that the disk has lost.
pub(crate) fn check(setup: &Setup) -> Result<()> {
    obstacles::check_all(setup).and_then(|()| kubelet_files(setup)).map_err(not_restarted)
}

fn not_restarted(obstacle: Error) -> Error {
    Error::Refused(format!("this host is not restarted, because {obstacle}"))
}

/// Restarts one unit.
pub(crate) fn one(unit: Unit, setup: &Setup, steps: &Steps, handle: &Handle) -> Result<()> {
    obstacles::check(setup, unit).map_err(not_restarted)?;
    let (kubeconfig, mut heartbeat) = (setup.host.paths.kubelet_conf(), Heartbeat::default());
    let works = async || {
        if unit == Unit::ControlPlane {
            return control_plane_works(&setup.host).await;
        }
        heartbeat.check(&kubeconfig, &setup.host.name).await?;
        nodes::ready_node(setup).await.map(drop)
    };
    steps.step(&format!("restart {}", unit.name()), |progress| {
        exec::systemctl(&["restart", unit.name()])?;
        handle.block_on(health::wait_until_stable(unit.name(), progress, works))?;
        LastKnownGood::confirm(unit.name())
    })
}

async fn control_plane_works(host: &Host) -> std::result::Result<(), String> {
    let paths = &host.paths;
    let mut group =
        StoreClient::connect_any(&paths.pki(), &[host.address]).await.map_err(|error| error.to_string())?;
    store_members::check_voter(&mut group, host.address).await?;
    if host.is_witness() {
        return Ok(());
    }
    if let Some(why) = proxy_failure() {
        return Err(format!("kube-proxy does not start: {why}"));
    }
    is_serving(&connect_locally(host).await.map_err(|error| error.to_string())?).await
}
