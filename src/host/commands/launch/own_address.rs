//! Whether this machine may run as the host in `host.json`. A worker adopts a new IP address, unless its address is
//! configured. A master needs `trireme move`, because its address is in its certificates and in the store's
//! member list. A copy of a host does not start, and neither does a master that the cluster has removed.

use std::{
    fs,
    net::{IpAddr, SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use cluster::{
    copies::{self, Verdict},
    membership,
};
use host_base::{
    DryRun, Error, Result,
    os::{address, exec},
    waiting::retry_blocking,
};
use host_config::{
    balancer::{KEEPALIVED_UNIT, RELAY_UNIT},
    components::{API_PORT, Host, Role},
    paths::LOCAL_ADDRESS_FILE,
    setup::Setup,
    units::Unit,
};
use machine::{
    records::{Record, leaving::Leaving, recovering::Recovering, setup},
    runtime::NodeRuntime,
    sources,
};
use pki::Kubeconfig;
use tokio::runtime::Handle;

/// How long a starting master waits for its address, which DHCP may assign late.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a starting master waits for the other masters to say whether it is a member.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which a worker's copy looks for its original and reports itself.
const COPY_INTERVAL: Duration = Duration::from_secs(5);

/// Brings `setup` up to date before a unit starts its components. Fails if this machine must not run them.
pub(crate) fn update_before_start(setup: &mut Setup, is_master_kubelet: bool, handle: &Handle) -> Result<()> {
    if setup.host.is_master() {
        check_master(setup, is_master_kubelet, handle)?;
    } else {
        wait_while_copy(setup, handle)?;
        follow_address(setup)?;
    }
    // A full disk must not keep the components from starting.
    let _ = copies::adopt();
    let _ = Leaving::forget();
    Ok(())
}

fn check_master(setup: &Setup, is_kubelet: bool, handle: &Handle) -> Result<()> {
    let begun = Instant::now();
    // The control plane does not wait for a query of the Node unless the machine has changed.
    let is_doubtful = is_kubelet || is_lost(&setup.host) || !copies::is_adopted();
    if let Some(evidence) = is_doubtful.then(|| examine_at_start(setup, handle)).and_then(Verdict::evidence) {
        // An address that DHCP assigns late is no evidence.
        let has_address = !is_lost(&setup.host) || await_address(&setup.host, begun);
        if !has_address || known_original_of(setup).is_some() {
            return Err(halt(setup, copy_error(setup, &evidence)));
        }
    }
    await_address(&setup.host, begun);
    if let Some(loss) = lost_message(&setup.host) {
        return Err(Error::Refused(format!("{loss}: {REMEDY}")));
    }
    if !is_kubelet {
        Recovering::check_start(setup)?;
    }
    handle.block_on(check_membership(setup, MEMBERSHIP_TIMEOUT))
}

/// Waits for the host's address. Returns whether it is there.
fn await_address(host: &Host, begun: Instant) -> bool {
    let limit = ADDRESS_TIMEOUT.saturating_sub(begun.elapsed());
    retry_blocking(limit, POLL_INTERVAL, || if is_lost(host) { Err(()) } else { Ok(()) }).is_ok()
}

async fn check_membership(setup: &Setup, limit: Duration) -> Result<()> {
    if !membership::was_removed(setup, limit).await {
        return Ok(());
    }
    let why = format!("{}, so it stops: {}", membership::REMOVED_MESSAGE, membership::REMOVED_REMEDY);
    Err(tokio::task::block_in_place(|| halt(setup, Error::Refused(why))))
}

/// Stops a master's units and pods, so that systemd does not restart them and the virtual IP stays with the cluster.
/// The reason is logged first, because this process is one of those that stop.
fn halt(setup: &Setup, reason: Error) -> Error {
    // `leave` and `reset` stop the units themselves, in an order that loses no request.
    if Leaving::read().is_some() {
        return reason;
    }
    tracing::error!("{reason}");
    // Units that this host does not have make systemctl fail.
    let _ = exec::systemctl(&["stop", KEEPALIVED_UNIT, RELAY_UNIT]);
    let mut own = vec!["stop"];
    own.extend(Unit::of(&setup.host).iter().map(|unit| unit.name()));
    if setup.host.is_master_node() && copies::kubelet_runs() {
        let _ = exec::systemctl(&["stop", Unit::MasterKubelet.name()]);
        let _ = NodeRuntime::of(&setup.host).remove_pods();
    }
    let _ = exec::systemctl(&own);
    reason
}

/// Keeps a worker's copy from starting its kubelet. The process stays, so that the masters' `doctor` hears of it.
fn wait_while_copy(setup: &Setup, handle: &Handle) -> Result<()> {
    let (mut is_logged, mut is_emptied) = (false, false);
    loop {
        let evidence = match examine_at_start(setup, handle) {
            Verdict::Original => return Ok(()),
            Verdict::Unknown => {
                let loss = lost_message(&setup.host).unwrap_or_default();
                return Err(Error::Refused(format!(
                    "{loss}, and no API server answers: the kubelet starts once the cluster shows that no other \
                     machine runs as this Node"
                )));
            }
            Verdict::CopyOfRunning(evidence) => {
                // A copy of a running machine's memory has the original's containers.
                is_emptied = is_emptied || NodeRuntime::of(&setup.host).remove_pods().is_ok();
                evidence
            }
            Verdict::Copy(evidence) => evidence,
        };
        if !std::mem::replace(&mut is_logged, true) {
            tracing::error!("the kubelet does not start: {}", copy_error(setup, &evidence));
        }
        handle.block_on(copies::report(setup, detect_new_address(setup).unwrap_or(setup.host.address)));
        std::thread::sleep(COPY_INTERVAL);
    }
}

fn follow_address(setup: &mut Setup) -> Result<()> {
    let old = setup.host.address;
    if let Some(new) =
        sources::current_options().address.or_else(|| detect_new_address(setup)).filter(|new| *new != old)
    {
        tracing::info!(%old, %new, "this host's address has changed");
        setup.host.address = new;
        setup::write(setup)?;
    }
    if address::is_local(setup.host.address) && !was_seen(setup.host.address) {
        // A full disk must not keep the kubelet from starting.
        let _ = Record::public(LOCAL_ADDRESS_FILE).write_text(&setup.host.address.to_string());
    }
    Ok(())
}

/// Checks a running host's address, and stops a master that the cluster has removed.
pub(crate) async fn watch() -> Result<()> {
    // A blocking task must not wait for the runtime, whose timers panic when the agent stops.
    let check = || setup::read().and_then(|setup| check_address(&setup).map(|()| setup));
    let setup =
        tokio::task::spawn_blocking(check).await.map_err(Error::api("check this host's address"))??;
    match setup.host.role() {
        Role::Master => check_membership(&setup, membership::PROBE_TIMEOUT).await,
        Role::Worker => Ok(()),
    }
}

/// Restarts a running worker that has a new address. Fails on any other host that has lost its address.
fn check_address(setup: &Setup) -> Result<()> {
    let Some(loss) = lost_message(&setup.host) else { return Ok(()) };
    if setup.host.is_master() || sources::current_options().address.is_some() {
        return Err(Error::Refused(format!("{loss}: {REMEDY}")));
    }
    match detect_new_address(setup) {
        // Pods keep running. This process is part of the unit.
        Some(_) => exec::systemctl(&["restart", "--no-block", setup.unit()]).map(drop),
        None => Err(Error::Refused(format!("{loss}, and no other address reaches a master"))),
    }
}

/// Looks for an original of which this machine is a copy. It may take 15 s if the address or the machine ID has changed.
pub(crate) fn examine(setup: &Setup, handle: &Handle) -> Verdict {
    handle.block_on(copies::examine(setup, is_lost(&setup.host)))
}

fn examine_at_start(setup: &Setup, handle: &Handle) -> Verdict {
    handle.block_on(copies::examine_at_start(setup, is_lost(&setup.host)))
}

/// The evidence of a copy that the host's last start has found, as a phrase for [`copy_message`].
pub(crate) fn known_original_of(setup: &Setup) -> Option<String> {
    copies::recorded(setup, is_lost(&setup.host))
}

/// Fails on a copy of a host.
pub(crate) fn refuse_copy(setup: &Setup, handle: &Handle) -> Result<()> {
    examine(setup, handle).evidence().map_or(Ok(()), |evidence| Err(copy_error(setup, &evidence)))
}

/// Lets this machine be the host from now on, as `trireme move` does. Fails on a copy whose original runs.
pub(crate) fn take_place(setup: &Setup, plan: DryRun, handle: &Handle) -> Result<()> {
    match examine(setup, handle) {
        Verdict::CopyOfRunning(evidence) => Err(copy_error(setup, &evidence)),
        _ if plan.dry_run => Ok(()),
        _ => copies::adopt(),
    }
}

/// The statement that this machine is a copy.
pub(crate) fn copy_message(setup: &Setup, evidence: &str) -> String {
    format!("this machine is a copy of the host {}: {evidence}", setup.host.name)
}

/// The advice that follows [`copy_message`].
pub(crate) const COPY_REMEDY: &str = "run trireme reset here, which cleans only this machine, and join it under its own \
    name; or, if it replaces the original, turn that off for good and run trireme move here";

fn copy_error(setup: &Setup, evidence: &str) -> Error {
    Error::Refused(format!("{}. To go on, {COPY_REMEDY}", copy_message(setup, evidence)))
}

/// The advice that is printed when the host has lost its address (see [`lost_message`]).
pub(crate) const REMEDY: &str =
    "give the host that address again, or run trireme move [--address ADDRESS] on it";

/// An error message if the host's address is no longer on any interface.
pub(crate) fn lost_message(host: &Host) -> Option<String> {
    is_lost(host).then(|| format!("this host's address {} is on none of its interfaces", host.address))
}

fn is_lost(host: &Host) -> bool {
    (host.is_master() || was_seen(host.address)) && !address::is_local(host.address)
}

fn was_seen(address: IpAddr) -> bool {
    Record::public(LOCAL_ADDRESS_FILE).has_text(&address.to_string())
}

/// A worker's new address: the source address of a connection to the cluster. A route lookup is not enough,
/// because during boot it may return another interface that came up first.
fn detect_new_address(setup: &Setup) -> Option<IpAddr> {
    if !is_lost(&setup.host) {
        return None;
    }
    let source =
        |server: SocketAddr| TcpStream::connect_timeout(&server, CONNECT_TIMEOUT).ok()?.local_addr().ok();
    servers(setup)
        .into_iter()
        .filter_map(source)
        .map(|source| source.ip())
        .find(|source| !source.is_loopback())
}

/// The API addresses that a worker connects to, bypassing its local load balancer.
fn servers(setup: &Setup) -> Vec<SocketAddr> {
    if !setup.cluster.masters.is_empty() {
        return setup
            .cluster
            .masters
            .iter()
            .map(|master| SocketAddr::new(master.address, API_PORT))
            .collect();
    }
    let text = fs::read_to_string(setup.host.paths.kubelet_conf()).unwrap_or_default();
    Kubeconfig::parse_cluster(&text).and_then(|(url, _)| address::resolve(&url)).into_iter().collect()
}
