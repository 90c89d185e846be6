//! `trireme move` on a worker: its own new address, or the new address of its cluster.

use std::{net::IpAddr, time::Duration};

use cluster::{
    api::{anonymous, config, with_server},
    info::ClusterInfo,
    probe::{Server, server_at},
};
use host_base::{Changes, Error, Result, StepProgress, Steps, error::warn, os::address, waiting::poll};
use host_config::{
    balancer,
    components::{API_PORT, Host, Role, unnamed_masters, url},
    options::Options,
    setup::Setup,
};
use machine::{preflight, records::setup, sources};
use tokio::runtime::Handle;

use super::{MoveFlags, configure, set_kubeconfig_server};
use crate::{
    init,
    launch::{own_address, request::Request},
    restart,
};

/// How long the cluster gets to answer at its new address.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The way in which a worker reaches its cluster.
#[derive(Debug, Eq, PartialEq)]
struct Route {
    /// The server in its kubeconfigs.
    server: String,
    /// The masters behind its local load balancer, if it needs one.
    masters: Vec<IpAddr>,
}

/// Moves a worker by restarting it: a worker detects its address at startup.
pub(super) fn relocate(
    flags: &MoveFlags,
    mut setup: Setup,
    steps: &Steps,
    handle: &Handle,
) -> Result<String> {
    let given = match (&flags.endpoint, flags.master) {
        (Some(endpoint), _) => Some(init::endpoint(Some(endpoint), setup.host.address)?),
        (None, master) => master.map(|master| url(master, API_PORT)),
    };
    let own = flags.address.map(|address| address::choose(Some(address), None)).transpose()?;
    if own.is_none()
        && given.is_none()
        && sources::current_options().address.is_some_and(|old| !address::is_local(old))
    {
        return Err(Error::Refused(
            "this host's address is configured: give the new one with --address".into(),
        ));
    }
    let find = |url: String| {
        steps.step("the cluster's new address", |progress| {
            handle.block_on(find_route(&setup, &url, flags.master, progress))
        })
    };
    let route = given.map(find).transpose()?;
    // An original is looked for at the new address, because the cluster may no longer answer at the old one.
    let mut asking = setup.clone();
    asking.cluster.masters.extend(route.iter().flat_map(|route| unnamed_masters(&route.masters)));
    own_address::take_place(&asking, flags.plan, handle)?;
    let changes = Changes::new(flags.plan, steps);
    if let Some(route) = route {
        changes.make(&format!("point the kubeconfigs to {}", route.server), || {
            follow(&mut setup, &route)?;
            // The operator may be bringing the worker back from a drill, whose history is newer.
            backup::newest::forget()
        })?;
    }
    if let Some(address) = own {
        changes.make(&format!("set the address {address} in config.yaml"), || configure(address))?;
    }
    changes.make("restart this host", || restart::all(&setup, steps, handle))?;
    changes.details(|| restart::preview(&setup))?;
    changes.conclude(|| Ok(format!("\n{} works at {}.\n", setup.host.name, setup::read()?.host.address)))
}

/// Checks that this worker's cluster answers at `url`, and finds the route in its cluster-info. `master` is the value
/// of `--master`.
async fn find_route(
    setup: &Setup,
    url: &str,
    master: Option<IpAddr>,
    progress: &mut StepProgress,
) -> Result<Route> {
    let authority = cluster::api::authority(&setup.host.paths)?;
    ensure_answers(url, &authority, progress).await?;
    let kubeconfigs = setup.host.paths.worker_kubeconfigs();
    let config = config(kubeconfigs.iter().find(|file| file.exists()).unwrap_or(&kubeconfigs[0])).await?;
    let client = anonymous(with_server(config, url)?)?;
    let info = tokio::time::timeout(ANSWER_TIMEOUT, ClusterInfo::get(&client)).await;
    let route = route(&info.map_err(Error::api(format!("read cluster-info at {url}")))??, url, master);
    if route.masters.is_empty() {
        ensure_answers(&route.server, &authority, progress).await?;
    } else if setup.cluster.masters.is_empty() {
        preflight::check_balancer(Role::Worker)?;
    }
    Ok(route)
}

async fn ensure_answers(url: &str, authority: &str, progress: &mut StepProgress) -> Result<()> {
    let look = async || match server_at(url, authority).await {
        server @ (Server::Ours | Server::Foreign) => Ok(server),
        _ => Err(format!("no API server answers at {url} yet")),
    };
    let why = match poll("an API server", ANSWER_TIMEOUT, POLL_INTERVAL, progress, look).await {
        Ok(Server::Ours) => return Ok(()),
        Ok(_) => format!("another cluster serves at {url}, whose CA this worker does not trust"),
        Err(_) => format!("no API server answers at {url}"),
    };
    Err(Error::Refused(format!(
        "{why}, and nothing was changed: use the command that trireme restore or trireme move printed on the master"
    )))
}

/// The route to a cluster that has answered at `url` with `info`.
fn route(info: &ClusterInfo, url: &str, master: Option<IpAddr>) -> Route {
    if info.masters.is_empty() {
        return Route {
            server: if master.is_some() { &info.endpoint } else { url }.into(),
            masters: Vec::new(),
        };
    }
    // cluster-info may not have the master's new address yet.
    let unlisted = master.filter(|master| !info.masters.contains(master));
    let masters = unlisted.into_iter().chain(info.masters.iter().copied()).collect();
    Route { server: balancer::LOCAL_URL.into(), masters }
}

/// Writes the route to this worker's files.
fn follow(setup: &mut Setup, route: &Route) -> Result<()> {
    setup.cluster.masters = unnamed_masters(&route.masters);
    setup::write(setup)?;
    set_server(&setup.host, &route.server)?;
    let endpoint = route.masters.is_empty().then_some(route.server.as_str());
    // A file with a mistake must not keep the worker from its cluster.
    warn(Request::new(&Options::default()).and_then(|request| request.correcting_endpoint(endpoint).save()));
    Ok(())
}

/// Points a worker's kubeconfigs to a server.
pub(crate) fn set_server(host: &Host, server: &str) -> Result<()> {
    host.paths.worker_kubeconfigs().iter().try_for_each(|file| set_kubeconfig_server(file, server))
}

#[cfg(test)]
mod tests {
    use host_config::components::Cluster;

    use super::*;

    #[test]
    fn a_worker_follows_the_kind_of_endpoint_that_the_cluster_has() {
        let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
        let cluster = Cluster { masters: unnamed_masters(&[ip(1), ip(2)]), ..Cluster::default() };
        let (first, name) = ("https://10.0.0.1:6443", "https://api.test:6443");
        let check =
            |endpoint: &str, asked: &str, master: Option<IpAddr>, server: &str, masters: &[IpAddr]| {
                let found = route(&ClusterInfo::new(endpoint, "authority", &cluster), asked, master);
                assert_eq!(found, Route { server: server.into(), masters: masters.into() });
            };
        check(first, first, Some(ip(1)), balancer::LOCAL_URL, &[ip(1), ip(2)]);
        check(first, first, None, balancer::LOCAL_URL, &[ip(1), ip(2)]);
        check(first, "https://10.0.0.9:6443", Some(ip(9)), balancer::LOCAL_URL, &[ip(9), ip(1), ip(2)]);
        check(name, first, Some(ip(1)), name, &[]);
        check(name, name, None, name, &[]);
    }
}
