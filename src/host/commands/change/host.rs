//! The part of `trireme change` and `trireme reboot` that runs on each host.

use std::{collections::BTreeSet, net::IpAddr, path::Path, time::Duration};

use cluster::{
    api::{connect_locally, within_timeout},
    at_rest::DerivedKey,
    info::{self, ClusterInfo},
    probe::{Server, server_at},
    reboot::{self, Boot},
};
use host_base::{
    Error, Result, Steps,
    os::address,
    waiting::{self, retry},
};
use host_config::{
    balancer,
    change::{State, advance},
    components::{Cluster, Host, Role},
    options::{Options, endpoint_url},
    settings::{EncryptionStage, SafeDefault, Tunnel},
    setup::Setup,
};
use machine::{converge::Lock, firewall, kernel, preflight, records::setup, sources};
use ping::{Answers, FULL, Probe, Sender};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use crate::{
    launch::{check::pool, command_line, request::Request},
    {
        certs,
        relocate::{set_kubeconfig_server, worker},
        restart, rotate_keys,
    },
};

/// The time that a new tunnel or endpoint gets to work. WireGuard repeats a handshake after five seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(15);

/// One host's share of a change.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum HostRequest {
    /// Do nothing.
    Ping,
    /// Fail if the whole change cannot be made here. Print its effects on this host.
    Check { from: State, to: State },
    /// Fail unless the cluster answers at this URL.
    TestEndpoint(String),
    /// Fail unless all nodes answer packets of full size through the standby tunnel, at their addresses in it.
    TestTunnel { tunnel: Tunnel, own: IpAddr, nodes: Vec<(String, IpAddr)> },
    /// Restart in the next state. `servers` are the masters that serve the API.
    Apply { from: State, to: State, servers: Vec<IpAddr> },
    /// Print the safe defaults that this master's files turn off.
    ListDeclined,
    /// Restart the control plane in a stage of encryption at rest. Fail unless the [`DerivedKey`] has this name.
    Encrypt { stage: EncryptionStage, key: String },
    /// Print the present [`Boot`]. Fail if the host would not start again.
    DescribeBoot,
    /// End the boot with this ID.
    Reboot(String),
}

/// Performs a request, and returns the lines for the operator.
pub(super) fn perform(request: HostRequest, handle: &Handle) -> Result<String> {
    let setup = setup::read()?;
    match request {
        HostRequest::Ping => {}
        HostRequest::Check { from, to } => return check(setup, &from, &to),
        HostRequest::TestEndpoint(url) => handle.block_on(test_endpoint(&setup, &url))?,
        HostRequest::TestTunnel { tunnel, own, nodes } => handle.block_on(test_tunnel(tunnel, own, nodes))?,
        HostRequest::Apply { from, to, servers } => apply(&from, &to, &servers, handle)?,
        HostRequest::ListDeclined => return Ok(serde_json::json!(declined(&setup)?).to_string()),
        HostRequest::Encrypt { stage, key } => encrypt(&setup, stage, &key, handle)?,
        HostRequest::DescribeBoot => {
            return restart::check(&setup).map(|()| serde_json::json!(Boot::current()).to_string());
        }
        HostRequest::Reboot(boot) => reboot::schedule(&setup, &boot, handle)?,
    }
    Ok(String::new())
}

/// Refuses a state that cluster-info lacks, so that the right to write a request is not the right to change settings.
/// A reboot needs the turn that its command takes there.
pub(super) async fn check_published(request: &HostRequest, own: &Host) -> Result<()> {
    let agrees: &dyn Fn(&ClusterInfo) -> bool = match request {
        HostRequest::Apply { to, servers, .. } => &move |info| is_published(to, servers, info),
        HostRequest::Encrypt { stage, .. } => &move |info| {
            own.is_master() && info.settings.as_ref().is_some_and(|it| it.encryption == Some(*stage))
        },
        HostRequest::Reboot(_) => &|info| !info.turns.is_empty(),
        _ => return Ok(()),
    };
    let read = async || match own.role() {
        Role::Master => ClusterInfo::get(&connect_locally(own).await?).await,
        Role::Worker => info::get_as_host(own).await,
    };
    eventually(async || match within_timeout(read()).await {
        Ok(info) if agrees(&info) => None,
        Ok(_) => Some("the request differs from kube-public/cluster-info".into()),
        Err(error) => Some(error.with_cause()),
    })
    .await
}

fn is_published(state: &State, servers: &[IpAddr], info: &ClusterInfo) -> bool {
    let mut cluster = Cluster { settings: info.settings.clone().unwrap_or_default(), ..Cluster::default() };
    state.apply_to(&mut cluster);
    let has_endpoint = match &state.endpoint {
        Some(url) => *url == info.endpoint,
        None => !servers.is_empty() && servers.iter().all(|server| info.masters.contains(server)),
    };
    has_endpoint && cluster.virtual_address == info.virtual_address && Some(cluster.settings) == info.settings
}

fn declined(setup: &Setup) -> Result<BTreeSet<SafeDefault>> {
    let options = sources::current_options();
    let flags = options.arguments("kube-apiserver");
    let has_own_encryption = DerivedKey::read(&setup.host.paths.pki())?.has_other_file()
        || flags.iter().any(|flag| command_line::name(flag) == Some("--encryption-provider-config"));
    let mut declined = options.new_cluster_settings().declined;
    declined.extend(has_own_encryption.then_some(SafeDefault::Encryption));
    Ok(declined)
}

fn encrypt(setup: &Setup, stage: EncryptionStage, name: &str, handle: &Handle) -> Result<()> {
    let key = DerivedKey::read(&setup.host.paths.pki())?;
    if key.name != name || key.has_other_file() {
        return Err(Error::Refused(
            "its keys differ from those of another master: give all the same files in pki/".into(),
        ));
    }
    rotate_keys::install(&key.files(stage), &Steps::quiet(), handle)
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
    let endpoint = Options { endpoint: to.endpoint.clone(), ..Options::default() };
    if let Some(range) = pool::conflicts(&setup, &endpoint, &[]).first() {
        return Err(Error::Refused(format!("{} {} {}", range.key, range.value, range.why)));
    }
    request.check_networks(
        &setup,
        to.pod_network.families().filter(|family| from.pod_network.of(*family).is_none()),
    )?;
    let needs_balancer =
        if host.is_worker() { to.endpoint.is_none() } else { !balancer::unit_names(&setup).is_empty() };
    if needs_balancer && !has_balancer && from.endpoint != to.endpoint {
        preflight::check_balancer(host.role())?;
    }
    if let Some(far) =
        to.virtual_address.filter(|ip| host.is_server() && !address::shares_subnet(host.address, *ip))
    {
        return Err(Error::Refused(format!(
            "the virtual IP {far} is not in this master's subnet: choose another endpoint"
        )));
    }
    let is_strict = |name: &String| {
        from.pod_tunnel != to.pod_tunnel && !host.is_witness() && kernel::filters_strictly(root, name)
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
    retry(TEST_TIMEOUT, waiting::INTERVAL, async || test().await.map_or(Ok(()), Err))
        .await
        .map_err(Error::Refused)
}

async fn test_endpoint(setup: &Setup, url: &str) -> Result<()> {
    let authority = cluster::api::authority(&setup.host.paths)?;
    let why = || format!("the cluster does not answer at {url}: make that lead to port 6443 of the masters");
    eventually(async || (server_at(url, &authority).await != Server::Ours).then(why)).await
}

async fn test_tunnel(tunnel: Tunnel, own: IpAddr, mut unproven: Vec<(String, IpAddr)>) -> Result<()> {
    unproven.retain(|(_, address)| *address != own);
    let test = async || {
        let probe =
            Probe { from: Sender::Host(own), to: unproven.iter().map(|(_, address)| *address).collect() };
        let answers = probe.send().await.unwrap_or_default();
        unproven.retain(|(_, address)| answers.get(address).is_none_or(|answer| answer.largest < FULL));
        tunnel_fault(tunnel, &unproven, &answers)
    };
    eventually(test).await
}

/// The most basic reason why the tunnel to these nodes cannot be used.
fn tunnel_fault(tunnel: Tunnel, nodes: &[(String, IpAddr)], answers: &Answers) -> Option<String> {
    let largest = |address: &IpAddr| answers.get(address).map_or(0, |answer| answer.largest);
    let below = |size| {
        let faulty = nodes.iter().filter(|(_, address)| largest(address) < size);
        faulty.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let remedy = match tunnel {
        Tunnel::Wireguard => "open UDP port 51820 between these hosts",
        Tunnel::Vxlan => "open UDP port 4789 between these hosts",
        Tunnel::None => {
            "the network must pass the addresses of pods within a subnet, and UDP port 4789 between subnets"
        }
    };
    match nodes.iter().map(|(_, address)| largest(address)).min()? {
        FULL.. => None,
        0 => Some(format!("pings through the new tunnel get no answer from {}: {remedy}", below(1))),
        size => Some(format!(
            "the new tunnel carries packets of {size} bytes to {}, but loses larger ones: set the MTU of these hosts' \
             interfaces to that of the network between them",
            below(FULL)
        )),
    }
}

fn apply(from: &State, to: &State, servers: &[IpAddr], handle: &Handle) -> Result<()> {
    // The URL goes into kubeconfigs, which can name programs.
    let endpoint = to.endpoint.as_deref().map(endpoint_url).transpose()?;
    let lock = Lock::wait()?;
    let mut setup = setup::read()?;
    restart::check(&setup)?;
    let units = advance(&mut setup, from, to, servers);
    Request::correcting(&setup.cluster.settings)?.correcting_endpoint(endpoint.as_deref()).save()?;
    if from.endpoint != to.endpoint {
        use_endpoint(&setup, endpoint.as_deref())?;
    }
    restart::units(&lock, &units, &setup, &Steps::quiet(), handle)
}

/// Points this host's kubeconfigs to an endpoint, or to the masters if there is none.
fn use_endpoint(setup: &Setup, endpoint: Option<&str>) -> Result<()> {
    if setup.host.is_worker() {
        return worker::set_server(&setup.host, endpoint.unwrap_or(balancer::LOCAL_URL));
    }
    let nearest = setup.nearest_server();
    let server = endpoint.unwrap_or(&nearest);
    certs::renew_for(setup, server, false)?;
    set_kubeconfig_server(&setup.host.paths.kubelet_conf(), server)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tunnel_must_carry_packets_of_full_size() {
        let fault = |sizes: [usize; 2]| {
            let nodes = [("a".to_owned(), [10, 244, 1, 0].into()), ("b".to_owned(), [10, 244, 2, 0].into())];
            let answer = |largest| ping::Answer { largest, source: None };
            let answers = nodes.iter().map(|(_, address)| *address).zip(sizes.map(answer)).collect();
            tunnel_fault(Tunnel::Wireguard, &nodes, &answers).unwrap_or_default()
        };
        assert_eq!(fault([FULL, FULL]), "");
        assert!(fault([1280, 0]).contains("no answer from b: open UDP port 51820"));
        assert!(fault([1400, 1280]).contains("1280 bytes to a, b, but loses larger ones"));
    }

    #[test]
    fn only_the_state_of_cluster_info_counts_as_published() {
        let info = ClusterInfo::new("https://api.test:6443", "authority", &Cluster::default());
        let accepts = |edit: fn(&mut State)| {
            let mut state = State::of(&Cluster::default(), Some(info.endpoint.clone()));
            edit(&mut state);
            is_published(&state, &[[10, 0, 0, 9].into()], &info)
        };
        assert!(accepts(|_| {}));
        assert!(!accepts(|state| state.pod_tunnel = Tunnel::Vxlan));
        assert!(!accepts(|state| state.endpoint = None));
        assert!(!accepts(|state| state.endpoint = Some("https://other.test:6443".into())));
        assert!(!accepts(|state| state.virtual_address = Some([10, 0, 0, 100].into())));
    }
}
