//! `trireme move`: changes a host's address in its cluster.
//!
//! Every step is idempotent, and the store member is looked up by name, so a second run completes an
//! interrupted one.

pub(crate) mod worker;

use std::{fs, net::IpAddr, path::Path, time::Duration};

use cluster::{
    api::{JOURNAL_HINT, connect_to, endpoint, is_serving, wait_until_ready},
    info, nodes, reachability,
    store_members::StoreClient,
};
use host_base::{
    Changes, DryRun, Error, Result, StepProgress, Steps,
    os::{address, exec},
    waiting::wait,
};
use host_config::{
    balancer,
    components::{API_PORT, Cluster, Host, Master, Role, is_master_address, url},
    options::Options,
    setup::Setup,
    units::Unit,
};
use machine::{records::setup, sources};
use pki::{Kubeconfig, Mode};
use tokio::runtime::Handle;

use crate::{
    certs,
    launch::{obstacles, own_address, request::Request},
    node,
};

/// Timeout for another master's readiness check.
const READY_TIMEOUT: Duration = Duration::from_secs(3);

/// The flags of `trireme move`.
#[derive(clap::Args, Clone, Debug)]
pub struct MoveFlags {
    /// New IP address of this host [default: detected automatically].
    #[arg(long)]
    pub address: Option<IpAddr>,
    /// On a worker: new IP address of a master, after a restore or after all masters have changed their
    /// addresses.
    #[arg(long, value_name = "ADDRESS")]
    pub master: Option<IpAddr>,
    /// On a worker: new endpoint of the cluster, after a restore with --endpoint.
    #[arg(long, value_name = "HOST[:PORT]", conflicts_with = "master")]
    pub endpoint: Option<String>,
    /// Do not check that another master can connect to the new address.
    #[arg(long)]
    pub skip_address_check: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// Moves this host, and returns what the operator still has to do.
pub(crate) fn relocate(flags: &MoveFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    if !setup::exists() {
        return Err(Error::Refused("this host belongs to no cluster".into()));
    }
    let setup = setup::read()?;
    match setup.host.role() {
        Role::Master if flags.master.is_some() || flags.endpoint.is_some() => Err(Error::Refused(
            "--master and --endpoint are for workers. To give this master a new address, run trireme move without \
             them. To add it to a cluster that was restored elsewhere, reset it and join again"
                .into(),
        )),
        Role::Master => move_master(flags, setup, steps, handle),
        Role::Worker => worker::relocate(flags, setup, steps, handle),
    }
}

fn move_master(flags: &MoveFlags, old: Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    let address = steps.step("the new address", |progress| {
        let address = flags.address.map_or_else(|| detect_new_address(&old), Ok)?;
        address::interface(address)?;
        check(&old, address)?;
        obstacles::check(&old, Unit::ControlPlane)?;
        if address != old.host.address && !flags.skip_address_check {
            handle.block_on(check_reachable(&old, address, progress))?;
        }
        own_address::take_place(&old, flags.plan, handle).map(|()| address)
    })?;
    let new = with_address(&old, address);
    let changes = Changes::new(flags.plan, steps);
    let paths = &new.host.paths;
    if address != old.host.address && address::is_local(old.host.address) {
        // With two masters, the request to update the store member must be sent while the old address is
        // still reachable. The update may not commit until after the move, so an error is ignored.
        let _ = changes.unlisted(|| handle.block_on(update_member(&old, address)).map(drop));
    }
    changes.step("stop", |_| stop(&old))?;
    // The master list keeps the old address here, so that `renew` can tell whether the endpoint is this master.
    let renewed = Setup { host: new.host.clone(), ..with_address(&old, old.host.address) };
    changes.step("certificates and kubeconfigs", |_| {
        certs::renew(&renewed, false)?;
        set_kubeconfig_server(&paths.kubelet_conf(), &endpoint(paths)?)?;
        if sources::current_options().address.is_some() {
            configure(address)?;
        }
        setup::write(&new)
    })?;
    changes.details(|| certs::preview(&renewed, false))?;
    node::start(&new, &sources::current_options(), &changes)?;
    changes.end_with(&format!("publish the address {address}"), || announce(new, steps, handle))
}

/// Gives the store's members and cluster-info this master's address.
fn announce(new: Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    let Host { name, paths, .. } = &new.host;
    let address = new.host.address;
    let masters = steps.step("the store's member", |progress| {
        let hint = "the store needs a majority: start the other masters and run trireme move again, or, if their \
            addresses have changed too, run trireme recover here";
        let update = async || update_member(&new, address).await.map_err(|error| error.with_cause());
        handle.block_on(wait("the update of the member's address", hint, progress, update))
    })?;
    let cluster = Cluster { masters, ..new.cluster.clone() };
    steps.step("cluster-info", |progress| handle.block_on(publish(&new, &cluster, progress)))?;
    let endpoint = endpoint(paths)?;
    let has_own_balancer =
        cluster.virtual_address.is_none() && !is_master_address(&endpoint, &cluster.masters);
    // With an external load balancer, the kubelet may not reach the API until the operator updates it.
    if new.host.is_master_node() && !has_own_balancer {
        steps.step("node Ready", |progress| handle.block_on(await_node(&new, progress)))?;
    }
    Ok(format!("\n{name} is a master at {address}.\n{}", manual_steps(&cluster, &endpoint, address)))
}

/// Detects a master's new address: the configured one, one in its former subnet, or the source address of its
/// route to the cluster.
fn detect_new_address(setup: &Setup) -> Result<IpAddr> {
    let (old, virtual_ip) = (setup.host.address, setup.cluster.virtual_address);
    let kept = sources::current_options()
        .address
        .into_iter()
        .chain([old])
        .find(|address| address::is_local(*address));
    match kept.or_else(|| address::in_subnet_of(virtual_ip.unwrap_or(old))) {
        Some(address) => Ok(address),
        None => address::choose(
            None,
            other_masters(setup).next().map(|other| url(other.address, API_PORT)).as_deref(),
        ),
    }
}

fn other_masters(setup: &Setup) -> impl Iterator<Item = &Master> {
    setup.cluster.masters.iter().filter(|master| master.name != setup.host.name)
}

/// Refuses an address that a master of this cluster cannot have.
fn check(setup: &Setup, address: IpAddr) -> Result<()> {
    let why = match (
        setup.cluster.virtual_address,
        other_masters(setup).find(|other| other.address == address),
    ) {
        (_, Some(other)) => {
            format!("is still the address of the master {0}: move or remove {0} first", other.name)
        }
        (Some(virtual_ip), _) if virtual_ip == address => {
            "is the cluster's virtual IP: give another --address".into()
        }
        (Some(virtual_ip), _) if !setup.host.is_witness() && !address::shares_subnet(address, virtual_ip) => {
            format!(
                "is not in the subnet of the virtual IP {virtual_ip}, which all masters must share. Only trireme \
                     restore takes a cluster to another subnet"
            )
        }
        _ => return Ok(()),
    };
    Err(Error::Refused(format!("{address} {why}")))
}

/// Asks the first other ready master to connect to `address`.
async fn check_reachable(setup: &Setup, address: IpAddr, progress: &mut StepProgress) -> Result<()> {
    for other in other_masters(setup) {
        let client = connect_to(&setup.host.paths.admin_conf(), &url(other.address, API_PORT)).await?;
        if let Ok(Ok(())) = tokio::time::timeout(READY_TIMEOUT, is_serving(&client)).await {
            return reachability::check(&client, Role::Master, address, progress).await;
        }
    }
    Ok(())
}

fn with_address(setup: &Setup, address: IpAddr) -> Setup {
    let mut moved = setup.clone();
    moved.host.address = address;
    for master in moved.cluster.masters.iter_mut().filter(|master| master.name == setup.host.name) {
        master.address = address;
    }
    moved
}

/// Sets the key `address` of `config.yaml`.
fn configure(address: IpAddr) -> Result<()> {
    Request::new(&Options { address: Some(address), ..Options::default() })?.save()
}

fn stop(setup: &Setup) -> Result<()> {
    let balancer = balancer::unit_names(setup).iter().copied();
    let units: Vec<&str> = Unit::of(&setup.host).iter().map(|unit| unit.name()).chain(balancer).collect();
    exec::systemctl(&[&["stop"], &units[..]].concat()).map(drop)
}

/// Points a kubeconfig, if it exists, to a server.
pub(crate) fn set_kubeconfig_server(file: &Path, server: &str) -> Result<()> {
    let Ok(text) = fs::read_to_string(file) else { return Ok(()) };
    if let Some(text) = Kubeconfig::replace_server(&text, server) {
        pki::write(file, &text, Mode::Secret)?;
    }
    Ok(())
}

/// Updates the peer URL of this master's member, and returns all masters. The local member is tried last,
/// because the leader cannot reach it yet.
async fn update_member(setup: &Setup, address: IpAddr) -> Result<Vec<Master>> {
    let all: Vec<IpAddr> =
        other_masters(setup).map(|other| other.address).chain([setup.host.address]).collect();
    let mut group = StoreClient::connect_any(&setup.host.paths.pki(), &all).await?;
    group.update(&setup.host.name, address).await?;
    group.masters().await
}

/// Writes the masters' addresses to cluster-info.
async fn publish(setup: &Setup, cluster: &Cluster, progress: &mut StepProgress) -> Result<()> {
    let paths = &setup.host.paths;
    let (admin, here) = (paths.admin_conf(), setup.nearest_server());
    wait_until_ready(&admin, &here, JOURNAL_HINT, progress).await?;
    let client = connect_to(&admin, &here).await?;
    let endpoint = endpoint(paths)?;
    info::update(&client, |info| info.set_endpoint(&endpoint, cluster)).await.map(drop)
}

async fn await_node(setup: &Setup, progress: &mut StepProgress) -> Result<()> {
    let has_moved = async || {
        let addresses = nodes::ready_node(setup).await?.status.and_then(|status| status.addresses);
        let has_it = addresses.iter().flatten().any(|one| one.address.parse() == Ok(setup.host.address));
        has_it.then_some(()).ok_or_else(|| "the Node still has its former address".to_owned())
    };
    wait("the Node's new address", "journalctl -u kubelet has details", progress, has_moved).await
}

/// Instructions for what the operator must update manually after a master has moved.
fn manual_steps(cluster: &Cluster, endpoint: &str, address: IpAddr) -> String {
    let users = "Kubeconfigs that name its former address need the new one.\n";
    match cluster.masters.len() {
        _ if cluster.virtual_address.is_some() => String::new(),
        _ if !is_master_address(endpoint, &cluster.masters) => {
            format!("Make sure that {endpoint} leads to that address.\n")
        }
        1 => format!(
            "{users}Workers cannot discover it, because there is no other master. Run on each worker:\n\n  trireme move \
             --master {address}\n"
        ),
        _ => users.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    /// The master m1 in a cluster of `count` masters.
    fn setup(count: u8) -> Setup {
        let mut setup = Setup::example(Role::Master);
        setup.cluster.masters =
            (1..=count).map(|n| Master { name: format!("m{n}"), address: address(n) }).collect();
        setup
    }

    #[test]
    fn only_this_master_moves() {
        let Setup { cluster, host } = with_address(&setup(2), address(9));
        let masters: Vec<IpAddr> = cluster.masters.iter().map(|master| master.address).collect();
        assert_eq!((host.address, masters), (address(9), vec![address(9), address(2)]));
    }

    #[test]
    fn addresses_of_the_cluster_are_refused() {
        let mut setup = setup(2);
        assert!(check(&setup, address(9)).is_ok());
        assert!(check(&setup, address(2)).unwrap_err().to_string().contains("of the master m2"));
        setup.cluster.virtual_address = Some(address(100));
        assert!(check(&setup, address(100)).unwrap_err().to_string().contains("virtual IP"));
    }

    #[test]
    fn remaining_manual_steps_are_listed() {
        let told = |count, endpoint: &str| manual_steps(&setup(count).cluster, endpoint, address(1));
        assert!(told(1, "https://10.0.0.1:6443").contains("trireme move --master 10.0.0.1"));
        assert!(!told(3, "https://10.0.0.1:6443").contains("trireme move"));
        assert!(told(3, "https://api.test:6443").contains("https://api.test:6443 leads to"));
        let virtual_ip = Cluster { virtual_address: Some(address(100)), ..setup(1).cluster };
        assert_eq!(manual_steps(&virtual_ip, "https://10.0.0.100:6443", address(1)), "");
    }
}
