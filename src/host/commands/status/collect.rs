//! Collects a report: each master is queried directly, and the API for everything else. Failures are part of
//! the report.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use cluster::{
    api::{connect, connect_to, is_serving},
    nodes::{self, is_schedulable},
    store_members::{self, StoreClient},
};
use futures::future::{join_all, select_ok, try_join_all};
use host_base::{Error, Result, printable};
use host_config::{
    components::{API_PORT, Master, Role, url},
    setup::{Setup, spares_master},
};
use jiff::Timestamp;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, NodeCondition},
};
use kube::{Api, Client};
use meta::network::{is_behind_nat, tunnel_address};
use rustls::pki_types::ServerName;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};
use tokio_rustls::TlsConnector;

use super::{
    deadline::{Answer, ask},
    doctor,
    report::{HostReport, Leader, NodeReport, Report},
    store,
};

/// The timeout of each query.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a query that needs the answer to another one.
const FOLLOW_UP_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const KUBELET_PORT: u16 = 10250;
const STORE_PORT: u16 = 2379;
const LEASES: [&str; 2] = ["kube-scheduler", "kube-controller-manager"];

/// Collects the full report of masters, nodes and Leases.
pub(crate) async fn full_report(setup: &Setup) -> Report {
    Box::pin(report(setup, list_nodes(setup))).await
}

/// The number of other masters on which the quorum can rely.
pub(crate) async fn ready_masters_except(setup: &Setup, name: &str) -> usize {
    count_ready_except(&Box::pin(masters(setup)).await.hosts, name)
}

fn count_ready_except(masters: &[HostReport], name: &str) -> usize {
    masters.iter().filter(|host| host.ready && !host.lags() && host.name != name).count()
}

/// The names of the masters whose store members lag.
pub(crate) async fn lagging_masters(setup: &Setup) -> Vec<String> {
    Box::pin(masters(setup)).await.hosts.into_iter().filter(HostReport::lags).map(|host| host.name).collect()
}

/// Fails if the quorum depends on this master because another is down or lags.
pub(crate) async fn check_spared(setup: &Setup, name: &str) -> Result<()> {
    // The list in `setup` follows the store's members only seconds after a master has joined or left.
    let masters = Box::pin(masters(setup)).await.hosts;
    if spares_master(count_ready_except(&masters, name), masters.len()) {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "the quorum needs {name}, because another master is down or lags: see trireme doctor"
    )))
}

/// Collects the full report, with the result of [`list_nodes`]. It takes at most the sum of the two timeouts.
pub(super) async fn report(setup: &Setup, nodes: impl Future<Output = Answer<Vec<Node>>>) -> Report {
    let has_proxy = setup.host.is_node() && !doctor::is_held(setup);
    let nodes = async {
        Ok::<_, String>(join_all(nodes.await?.iter().map(|node| node_report(node, has_proxy))).await)
    };
    let (mut report, nodes, leaders) =
        tokio::join!(Box::pin(masters(setup)), Box::pin(nodes), ask(QUERY_TIMEOUT, leaders(setup)));
    let endpoint = std::fs::read_to_string(admin_kubeconfig(setup)).ok();
    report.endpoint = endpoint.and_then(|text| pki::Kubeconfig::parse_cluster(&text)).unwrap_or_default().0;
    match nodes.and_then(|nodes| Ok((nodes, leaders?))) {
        Ok((nodes, leaders)) => {
            nodes.into_iter().for_each(|node| report.add_node(node));
            report.leaders = leaders;
        }
        Err(why) => report.api_failure = Some(why),
    }
    report
}

pub(crate) async fn list_nodes(setup: &Setup) -> Answer<Vec<Node>> {
    ask(QUERY_TIMEOUT, async { nodes::list(&connect(&admin_kubeconfig(setup)).await?).await }).await
}

/// Collects the part of the report that is cheap enough to poll, regardless of the number of nodes.
pub(super) async fn probe(setup: &Setup) -> Report {
    let masters = join_all(setup.cluster.masters.iter().map(|one| master_report(setup, one, QUERY_TIMEOUT)));
    let api = async { is_serving(&connect(&admin_kubeconfig(setup)).await?).await.map_err(Error::Refused) };
    let store = ask(QUERY_TIMEOUT, store_state(setup, setup.host.address));
    let (hosts, api, store) = tokio::join!(masters, ask(QUERY_TIMEOUT, api), store);
    Report { hosts, alarms: store.unwrap_or_default().1, api_failure: api.err(), ..Report::default() }
}

/// Queries the masters. Those that the agent has saved are queried at once, because the store lists its
/// members only with a quorum.
async fn masters(setup: &Setup) -> Report {
    let query = async |master: &Master, limit| {
        let port = if setup.cluster.servers().contains(master) { API_PORT } else { STORE_PORT };
        let pki = setup.host.paths.pki();
        let metrics = async { StoreClient::connect(&pki, master.address).await?.metrics().await };
        let (report, certificate_expires, metrics) = tokio::join!(
            master_report(setup, master, limit),
            expiry(master.address, port),
            ask(limit, metrics)
        );
        (HostReport { certificate_expires, ..report }, (master.name.clone(), metrics.unwrap_or_default()))
    };
    let (saved, end) = (&setup.cluster.masters, Instant::now() + QUERY_TIMEOUT + FOLLOW_UP_TIMEOUT);
    let current = async {
        let (members, alarms) = any_store_state(setup).await?;
        let limit = QUERY_TIMEOUT.min(end.saturating_duration_since(Instant::now()));
        let new = members.iter().filter(|member| !saved.contains(member));
        let new = join_all(new.map(|member| query(member, limit))).await;
        Ok::<_, String>((members, alarms, new))
    };
    let (answers, current) =
        tokio::join!(join_all(saved.iter().map(|one| query(one, QUERY_TIMEOUT))), Box::pin(current));
    let (mut hosts, mut metrics): (Vec<_>, Vec<_>) = answers.into_iter().unzip();
    let mut report = match current {
        Ok((members, alarms, new)) => {
            let is = |host: &HostReport, one: &Master| {
                host.name == one.name && host.address == one.address.to_string()
            };
            hosts.retain(|host| members.iter().any(|member| is(host, member)));
            for (host, text) in new {
                hosts.push(host);
                metrics.push(text);
            }
            hosts.sort_by(|one, other| one.name.cmp(&other.name));
            Report { hosts, alarms, ..Report::default() }
        }
        Err(why) => Report { hosts, store_failure: Some(why), ..Report::default() },
    };
    store::attach(&mut report.hosts, &metrics);
    report
}

/// Queries a master's store member and API server.
async fn master_report(setup: &Setup, master: &Master, limit: Duration) -> HostReport {
    let pki = setup.host.paths.pki();
    let member = async { StoreClient::connect(&pki, master.address).await?.status().await };
    let is_own = master.name == setup.host.name;
    let witness = if is_own {
        setup.host.is_witness()
    } else {
        setup.cluster.settings.witnesses.contains(&master.name)
    };
    let server = async {
        if witness {
            return Ok(None);
        }
        let client = connect_to(&admin_kubeconfig(setup), &url(master.address, API_PORT)).await?;
        let ready = http::Request::get("/readyz").body(Vec::new()).map_err(Error::api("ask"))?;
        client.request_text(ready).await.map_err(Error::api("ask its API server for /readyz"))?;
        let version = client.apiserver_version().await.map_err(Error::api("ask for the version"))?;
        Ok(Some(version.git_version))
    };
    let (member, server) = tokio::join!(ask(limit, member), ask(limit, server));
    let store = member.as_ref().ok().map(|status| match &status.header {
        _ if status.is_learner => "learner",
        Some(header) if header.member_id == status.leader => "leader",
        _ => "follower",
    });
    let leaderless = |status: etcd::pb::StatusResponse| {
        (status.leader == 0).then(|| "its store member has no leader".into())
    };
    let message = member.map_or_else(Some, leaderless).or(server.as_ref().err().cloned());
    HostReport {
        name: master.name.clone(),
        address: master.address.to_string(),
        role: Role::Master,
        witness,
        ready: message.is_none(),
        since: None,
        message,
        version: server.ok().flatten(),
        store,
        lag: None,
        space: None,
        certificate_expires: None,
        node: None,
    }
}

/// The members and the alarms according to this host's member, or else any other. A member that is stopped or
/// removed knows neither.
async fn any_store_state(setup: &Setup) -> Answer<(Vec<Master>, Vec<String>)> {
    let query = |address| Box::pin(ask(QUERY_TIMEOUT, store_state(setup, address)));
    let addresses = setup.cluster.masters.iter().map(|master| master.address);
    let others: Vec<_> = addresses.filter(|address| *address != setup.host.address).map(query).collect();
    let mut own = query(setup.host.address);
    if others.is_empty() {
        return own.await;
    }
    let mut others = select_ok(others);
    tokio::select! {
        own = &mut own => match own {
            Ok(state) => Ok(state),
            Err(why) => others.await.map(|(state, _)| state).or(Err(why)),
        },
        others = &mut others => {
            let other = others.map(|(state, _)| state);
            own.await.or_else(|why| other.or(Err(why)))
        }
    }
}

/// The members and the alarms, according to the member at `address`.
async fn store_state(setup: &Setup, address: IpAddr) -> Result<(Vec<Master>, Vec<String>)> {
    let mut store = StoreClient::connect(&setup.host.paths.pki(), address).await?;
    let (members, alarms) = (store.members().await?, store.alarms().await?);
    let named = |id: u64| members.iter().find(|member| member.id == id).map(|member| member.name.clone());
    let text = |alarm: &etcd::pb::AlarmMember| {
        let name = named(alarm.member_id).unwrap_or_else(|| format!("{:x}", alarm.member_id));
        format!("{} of {name}", alarm.alarm().as_str_name())
    };
    Ok((store_members::to_masters(&members), alarms.iter().map(text).collect()))
}

/// Reads the leader election Leases.
async fn leaders(setup: &Setup) -> Result<Vec<Leader>> {
    let client = connect(&admin_kubeconfig(setup)).await?;
    try_join_all(LEASES.map(|lease| leader(&client, lease))).await
}

async fn leader(client: &Client, lease: &'static str) -> Result<Leader> {
    let leases: Api<Lease> = Api::namespaced(client.clone(), "kube-system");
    let found = leases.get_opt(lease).await.map_err(Error::api(format!("read the Lease {lease}")))?;
    let spec = found.and_then(|lease| lease.spec).unwrap_or_default();
    Ok(Leader {
        lease,
        holder: spec.holder_identity.filter(|holder| !holder.is_empty()).as_deref().map(printable),
        renewed: spec.renew_time.map(|time| time.0),
    })
}

/// The address at which masters reach a Node; empty if there is none.
pub(super) fn node_address(node: &Node) -> String {
    if let Some(address) = tunnel_address(node).filter(|_| is_behind_nat(node)) {
        return address.to_string();
    }
    let mut addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses
        .find(|address| address.type_ == "InternalIP")
        .map(|found| found.address.clone())
        .unwrap_or_default()
}

async fn node_report(node: &Node, has_proxy: bool) -> HostReport {
    let status = node.status.clone().unwrap_or_default();
    let address = node_address(node);
    let conditions = status.conditions.unwrap_or_default();
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready");
    let is_ready = ready.is_some_and(|condition| condition.status == "True");
    let pressing =
        conditions.iter().find(|condition| condition.type_ != "Ready" && condition.status == "True");
    let told: Option<&NodeCondition> = if is_ready { pressing } else { ready };
    // Without kube-proxy, as on a witness, this host's packets to a node behind NAT would take the default route.
    let certificate = match address.parse() {
        Ok(address) if has_proxy || !is_behind_nat(node) => expiry(address, KUBELET_PORT).await,
        _ => None,
    };
    let since =
        told.or(ready).and_then(|condition| condition.last_transition_time.as_ref()).map(|time| time.0);
    let message = told.map(|condition| {
        let text = |part: &Option<String>| printable(part.as_deref().unwrap_or_default());
        format!("{}: {}", text(&condition.reason), text(&condition.message))
    });
    HostReport {
        name: node.metadata.name.clone().unwrap_or_default(),
        address: printable(&address),
        role: Role::Worker,
        witness: false,
        ready: is_ready,
        since,
        message: message.clone(),
        version: status.node_info.map(|info| printable(&info.kubelet_version)),
        store: None,
        lag: None,
        space: None,
        certificate_expires: certificate,
        node: Some(NodeReport { ready: is_ready, takes_pods: is_schedulable(node), since, message }),
    }
}

/// The expiration time of a server's certificate. The certificate is not verified, and is used for nothing
/// else.
async fn expiry(address: IpAddr, port: u16) -> Option<Timestamp> {
    let shown = async {
        let stream = TcpStream::connect((address, port)).await.ok()?;
        let connector = TlsConnector::from(serve::unverified());
        let stream = connector.connect(ServerName::from(address), stream).await.ok()?;
        let end = pki::not_after(stream.get_ref().1.peer_certificates()?.first()?)?;
        Timestamp::from_second(end).ok()
    };
    timeout(FOLLOW_UP_TIMEOUT, shown).await.ok().flatten()
}

/// The path of `admin.conf`.
pub(super) fn admin_kubeconfig(setup: &Setup) -> PathBuf {
    setup.host.paths.admin_conf()
}
