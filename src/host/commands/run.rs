//! `trireme run`: the command of a host's systemd units.
//!
//! Invariants:
//! - Nothing is written or started while a disk, the keys or the store are missing. The unit fails with the reason,
//!   and systemd starts it again.
//! - A master that has lost its store never creates a cluster. It can only get a copy from a majority.

use std::{
    convert::Infallible, io::ErrorKind, os::unix::process::CommandExt, path::Path, process::Command,
    time::Duration,
};

use cluster::{
    info::{self, ClusterInfo},
    store_members::{self, StoreClient},
};
use host_base::{
    Error, Result,
    error::warn,
    os::{disks, files},
    waiting::retry_blocking,
};
use host_config::{
    components::COMPONENTS,
    settings::Tunnel,
    setup::Setup,
    sources::Sources,
    units::{PROXY_FAILURE_FILE, Unit},
};
use machine::{
    converge::{self, Goal, Stage},
    records::{applied::Applied, last_known_good::LastKnownGood, setup},
    sources, store_folder,
};
use tokio::runtime::Handle;

use crate::{
    certs,
    launch::{check, command_line, facts::Facts, local_state::save_settings, obstacles, own_address},
};

/// How long a unit waits for missing files before it fails. This keeps the message from flooding the journal.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for asking a master for the store's members, or for cluster-info.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The flags of `trireme run`.
#[derive(clap::Args, Clone, Debug)]
pub struct RunFlags {
    /// On a master, run only the kubelet, not the control plane.
    #[arg(long)]
    pub kubelet: bool,
    /// Only close the pod network, as the unit trireme-boot does before the host has a network.
    #[arg(long, conflicts_with = "kubelet")]
    pub boot: bool,
}

/// Replaces this process with the components of a unit, so that `ps` shows their flags. It returns only if that fails.
pub(crate) fn run(flags: &RunFlags, handle: &Handle) -> Result<Infallible> {
    let mut setup = setup::read().map_err(|error| match error {
        Error::File { source, .. } if source.kind() == ErrorKind::NotFound => Error::Refused(
            "this host is not set up: trireme init makes the first master of a cluster, trireme join adds others".into(),
        ),
        error => error,
    })?;
    if flags.boot {
        return close_pod_network(&setup);
    }
    crate::remember_history();
    let unit = if flags.kubelet { Unit::MasterKubelet } else { Unit::of(&setup.host)[0] };
    obstacles::required_folders(&setup.host, unit).iter().for_each(|folder| disks::request_mount(folder));
    wait_for(|| obstacles::check(&setup, unit))?;
    if may_have_missed_wireguard(unit, setup.cluster.settings.pod_tunnel) {
        update_address_and_tunnel(&mut setup, handle)?;
    } else {
        own_address::update_before_start(&mut setup, flags.kubelet, handle)?;
    }
    if unit == Unit::ControlPlane {
        prepare_store(&mut setup, handle)?;
    }
    let sources = configuration(unit, &setup);
    warn(Applied::begin(&setup, &sources));
    let options = sources.options().unwrap_or_default();
    warn(match unit {
        Unit::ControlPlane => certs::renew(&setup, false),
        Unit::MasterKubelet | Unit::Worker => converge::reach(&setup, Goal::Runtime(Stage::Start, &options)),
    });
    let mut facts = Facts::read(&setup, &options, unit == Unit::ControlPlane);
    if unit == Unit::ControlPlane {
        // With a configuration on trial, the unit's exit brings back the last one that worked.
        facts.outlives_proxy = !LastKnownGood::read(unit.name()).is_on_trial();
        warn(files::remove(Path::new(PROXY_FAILURE_FILE)));
    }
    let words = |facts: &Facts| command_line::of_unit(unit, &setup, &options, facts);
    facts.prepare_places(&words(&facts));
    let words = words(&facts);
    let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
    let mut command = Command::new(&program);
    match unit {
        Unit::ControlPlane => command.arg("all").args(words),
        // Storage drivers such as Longhorn look for a process that is called kubelet.
        Unit::MasterKubelet | Unit::Worker => command.arg0(&words[0]).args(&words[1..]),
    };
    Err(process::Error::start(program.as_os_str())(command.exec()).into())
}

/// Replaces this process with a kube-proxy that only does this. It gets the operator's flags, such as the trusted interfaces.
fn close_pod_network(setup: &Setup) -> Result<Infallible> {
    let options = check::valid_options(setup);
    let proxy = COMPONENTS.iter().filter(|one| one.program == "kube-proxy");
    let facts = Facts::read(setup, &options, false);
    let words = proxy.flat_map(|one| command_line::build(one, setup, &options, &facts));
    let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
    let source = Command::new(&program).args(words).arg("--close-and-exit").exec();
    Err(process::Error::start(program.as_os_str())(source).into())
}

/// A change of the tunnel needs all masters, but goes on without a worker that is off.
fn may_have_missed_wireguard(unit: Unit, tunnel: Tunnel) -> bool {
    unit == Unit::Worker && tunnel != Tunnel::Wireguard
}

/// Takes the cluster's WireGuard before a worker's pods start. The query adds no time to a boot, because it runs beside
/// the query for the worker's Node, which has the same timeout.
fn update_address_and_tunnel(setup: &mut Setup, handle: &Handle) -> Result<()> {
    let saved = setup.clone();
    let (updated, found) = std::thread::scope(|scope| {
        let query = scope.spawn(|| handle.block_on(info_with_wireguard(&saved)));
        let updated = own_address::update_before_start(setup, false, handle);
        (updated, query.join().ok().flatten())
    });
    updated?;
    if let Some(info) = found {
        warn(save_settings(setup, &info));
    }
    Ok(())
}

async fn info_with_wireguard(setup: &Setup) -> Option<ClusterInfo> {
    let info =
        tokio::time::timeout(QUERY_TIMEOUT, Box::pin(info::get_from_any_server(setup))).await.ok()??;
    let tunnel = info.settings.as_ref()?.pod_tunnel;
    (tunnel == Tunnel::Wireguard).then_some(info)
}

/// Repeats a check until it succeeds or times out.
fn wait_for(check: impl Fn() -> Result<()>) -> Result<()> {
    let Err(obstacle) = check() else { return Ok(()) };
    tracing::error!("not starting: {obstacle}");
    retry_blocking(OBSTACLE_TIMEOUT, POLL_INTERVAL, check)
}

/// Records what this master has, and lets it start without its store only as a member of a running cluster.
fn prepare_store(setup: &mut Setup, handle: &Handle) -> Result<()> {
    warn(store_folder::confirm(&store_folder::of(&setup.host)));
    if !setup.cluster.encrypts_secrets && setup::has_encryption_config(setup) {
        warn(setup::write(setup));
    }
    wait_for(|| obstacles::check_store(setup).or_else(|lost| handle.block_on(check_majority(setup, lost))))?;
    // This is not saved: with its data, the first master checks that they are of its cluster.
    setup.cluster.joined |= store_folder::is_lost(&store_folder::of(&setup.host));
    Ok(())
}

/// Fails with `lost` unless a majority of the masters runs and has this one as a member.
async fn check_majority(setup: &Setup, lost: Error) -> Result<()> {
    let pki = setup.host.paths.pki();
    for other in setup.other_masters() {
        let members = async { StoreClient::connect(&pki, other).await?.members().await };
        let Ok(Ok(members)) = tokio::time::timeout(QUERY_TIMEOUT, members).await else { continue };
        if store_members::find(&members, setup.host.address).is_none() {
            return Err(Error::Refused(
                "this master has no store, and the cluster goes on without it: run trireme reset, and join again".into(),
            ));
        }
        tracing::warn!("this master has lost its store, and gets a copy from the others");
        return Ok(());
    }
    Err(lost)
}

/// The configuration to start with: the host's files, unless they are invalid or the unit keeps failing with them.
fn configuration(unit: Unit, setup: &Setup) -> Sources {
    let mut trial = LastKnownGood::read(unit.name());
    let sources = match sources::read() {
        Err(error) => trial.reject(error.with_cause()).unwrap_or_default(),
        Ok(files) => match check::validate(&files, setup, &check::parse_with_component).as_slice() {
            [] => trial.start(files),
            config_errors => trial.reject(check::format_errors(config_errors)).unwrap_or_default(),
        },
    };
    if let Some(why) = &trial.rejected {
        tracing::error!("starting with the last working configuration: {}", why.replace('\n', "; "));
    }
    warn(trial.write(unit.name()));
    sources
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_worker_without_wireguard_asks_for_the_tunnel() {
        assert!(may_have_missed_wireguard(Unit::Worker, Tunnel::None));
        assert!(!may_have_missed_wireguard(Unit::Worker, Tunnel::Wireguard));
        assert!(!may_have_missed_wireguard(Unit::MasterKubelet, Tunnel::Vxlan));
    }
}
