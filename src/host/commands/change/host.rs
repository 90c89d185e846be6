//! The part of `trireme change` that runs on each host.

use std::{
    fs, io,
    net::IpAddr,
    path::Path,
    time::{Duration, Instant},
};

use probe::{Probe, Sender};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::plan::State;
use crate::{
    Error, Result, Steps,
    cluster::probe::{Server, server_at},
    commands::{
        certs,
        relocate::{
            set_kubeconfig_server,
            worker::{Route, follow},
        },
        restart,
    },
    config::{
        balancer, components::Role, options::Options, request::Request, settings::Tunnel, setup::Setup,
        units::Unit,
    },
    machine::{address, exec, firewall, kernel, preflight},
};

/// The time that a new tunnel or endpoint gets to work. WireGuard repeats a handshake after five seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The input of `trireme change --take`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Order {
    /// Fail if the whole change cannot be made here. Print its effects on this host.
    Check { from: State, to: State },
    /// Fail unless the cluster answers at this URL.
    TestEndpoint(String),
    /// Fail unless all nodes answer through the standby tunnel, at their addresses in it.
    TestTunnel { tunnel: Tunnel, own: IpAddr, nodes: Vec<(String, IpAddr)> },
    /// Restart in the next state. `servers` are the masters that serve the API.
    Apply { from: State, to: State, servers: Vec<IpAddr> },
}

/// Performs the order on the standard input.
pub(super) fn take(handle: &Handle) -> Result<String> {
    let order =
        serde_json::from_reader(io::stdin()).map_err(Error::api("read the order of trireme change"))?;
    let setup = Setup::read()?;
    match order {
        Order::Check { from, to } => return check(setup, &from, &to),
        Order::TestEndpoint(url) => handle.block_on(test_endpoint(&setup, &url))?,
        Order::TestTunnel { tunnel, own, nodes } => handle.block_on(test_tunnel(tunnel, own, nodes))?,
        Order::Apply { from, to, servers } => apply(setup, &from, &to, servers, handle)?,
    }
    Ok(String::new())
}

/// The options that describe a state.
fn options(state: &State) -> Options {
    Options {
        pod_network: Some(state.pod_network),
        service_network: Some(state.service_network),
        pod_tunnel: Some(state.pod_tunnel),
        ..Options::default()
    }
}

fn check(mut setup: Setup, from: &State, to: &State) -> Result<String> {
    restart::check(&setup)?;
    let has_balancer = !balancer::unit_names(&setup).is_empty();
    to.apply_to(&mut setup.cluster);
    let (request, host, root) = (Request::new(&options(to))?, &setup.host, Path::new("/"));
    request.check_options(&setup)?;
    request.check_networks(
        &setup,
        to.pod_network.families().filter(|family| from.pod_network.of(*family).is_none()),
    )?;
    let needs_balancer = if host.role == Role::Worker {
        to.endpoint.is_none()
    } else {
        !balancer::unit_names(&setup).is_empty()
    };
    if needs_balancer && !has_balancer && from.endpoint != to.endpoint {
        preflight::check_balancer(host.role)?;
    }
    if let Some(far) =
        to.virtual_address.filter(|ip| host.is_server() && !address::shares_subnet(host.address, *ip))
    {
        return Err(Error::Refused(format!(
            "the virtual IP {far} is not in this master's subnet: choose another endpoint"
        )));
    }
    let is_strict = |name: &String| {
        from.pod_tunnel != to.pod_tunnel && host.is_node() && kernel::filters_strictly(root, name)
    };
    if let Some(name) = address::interface(host.address).ok().filter(is_strict) {
        return Err(Error::Refused(format!(
            "strict reverse path filtering would drop packets while nodes use different tunnels: until the change has \
             ended, set the sysctl net.ipv4.conf.{name}.rp_filter to 2"
        )));
    }
    let settings = &setup.cluster.settings;
    let warnings = firewall::blocked(&setup).unwrap_or_default().into_iter();
    let warnings =
        warnings.map(|one| format!("warning: {}: {}", one.description(), one.remedy(settings.pod_network)));
    let lines =
        kernel::changes(root, settings).into_iter().chain(firewall::pending_changes(settings.pod_network));
    Ok(lines.chain(warnings).map(|line| line + "\n").collect())
}

/// Repeats a test until it succeeds, or fails with its last reason.
async fn eventually(mut test: impl AsyncFnMut() -> Option<String>) -> Result<()> {
    let begun = Instant::now();
    while let Some(why) = test().await {
        if begun.elapsed() > TEST_TIMEOUT {
            return Err(Error::Refused(why));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn test_endpoint(setup: &Setup, url: &str) -> Result<()> {
    let file = setup.host.paths.config.join("pki/ca.crt");
    let authority = fs::read_to_string(&file).map_err(Error::file("read", &file))?;
    let why = || format!("the cluster does not answer at {url}: make that lead to port 6443 of the masters");
    eventually(async || (server_at(url, &authority).await != Server::Ours).then(why)).await
}

async fn test_tunnel(tunnel: Tunnel, own: IpAddr, mut silent: Vec<(String, IpAddr)>) -> Result<()> {
    silent.retain(|(_, address)| *address != own);
    let remedy = match tunnel {
        Tunnel::Wireguard => "open UDP port 51820 between these hosts",
        Tunnel::Vxlan => "open UDP port 4789 between these hosts",
        Tunnel::Auto => {
            "the network must pass the addresses of pods within a subnet, and UDP port 4789 between subnets"
        }
    };
    let test = async || {
        let probe =
            Probe { from: Sender::Host(own), to: silent.iter().map(|(_, address)| *address).collect() };
        let answers = probe.send().await.unwrap_or_default();
        silent.retain(|(_, address)| answers.get(address).is_none_or(|answer| answer.largest == 0));
        let names = silent.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
        (!silent.is_empty())
            .then(|| format!("pings through the new tunnel get no answer from {names}: {remedy}"))
    };
    eventually(test).await
}

fn apply(mut setup: Setup, from: &State, to: &State, servers: Vec<IpAddr>, handle: &Handle) -> Result<()> {
    restart::check(&setup)?;
    let virtual_address = to.virtual_address.filter(|_| setup.host.role == Role::Master);
    to.apply_to(&mut setup.cluster);
    setup.cluster.virtual_address = virtual_address;
    update_config(to)?;
    kernel::prepare(&setup.cluster.settings)?;
    if from.endpoint != to.endpoint {
        use_endpoint(&mut setup, to.endpoint.clone(), servers)?;
    }
    setup.write()?;
    // An API server listens on all addresses unless HAProxy has a virtual IP, so whichever has too many goes first.
    setup.remove_unused_balancer()?;
    let (steps, units) = (Steps::quiet(), Unit::of(&setup.host));
    if setup.host.role == Role::Master {
        restart::one(Unit::ControlPlane, &setup, &steps, handle)?;
    }
    setup.start()?;
    // A reload moves the virtual IP, so other changes do without.
    if from.serves_other_endpoints(to) && balancer::unit_names(&setup).contains(&balancer::KEEPALIVED_UNIT) {
        exec::run("systemctl", &["reload", balancer::KEEPALIVED_UNIT])?;
    }
    let is_due = |unit: &&Unit| {
        **unit == Unit::Worker || **unit == Unit::MasterKubelet && from.matters_to_kubelets(to)
    };
    units.iter().filter(is_due).try_for_each(|unit| restart::one(*unit, &setup, &steps, handle))
}

/// Corrects the keys of `config.yaml` that would contradict the state.
fn update_config(state: &State) -> Result<()> {
    fn outdated<T: PartialEq>(written: Option<T>, wanted: Option<T>) -> Option<T> {
        wanted.filter(|wanted| written.is_some_and(|written| written != *wanted))
    }
    let (file, wanted) = (Options::current(), options(state));
    let endpoint = state.endpoint.as_ref().map(|url| url.trim_start_matches("https://").to_owned());
    let edits = Options {
        pod_network: outdated(file.pod_network, wanted.pod_network),
        service_network: outdated(file.service_network, wanted.service_network),
        pod_tunnel: outdated(file.pod_tunnel, wanted.pod_tunnel),
        endpoint: outdated(file.endpoint, endpoint),
        ..Options::default()
    };
    Request::new(&edits)?.save()
}

/// Points this host's kubeconfigs to an endpoint, or to the `servers` if there is none.
fn use_endpoint(setup: &mut Setup, endpoint: Option<String>, servers: Vec<IpAddr>) -> Result<()> {
    if setup.host.role == Role::Worker {
        let local = Route { server: balancer::LOCAL_URL.into(), masters: servers };
        return follow(setup, &endpoint.map_or(local, |server| Route { server, masters: Vec::new() }));
    }
    let server = endpoint.unwrap_or_else(|| setup.nearest_server());
    certs::renew_for(setup, &server, false)?;
    set_kubeconfig_server(&setup.host.paths.config.join("kubelet.conf"), &server)
}
