//! `trireme join --master`: adds a master.
//!
//! Invariants:
//! - The new member counts for the store's quorum only after it has caught up.
//! - The host's setup is saved before its member is added, so that `reset` finds the member of an interrupted
//!   join.

use std::net::IpAddr;

use backup::round::Round;
use cluster::{
    api::{self, JOURNAL_HINT, connect, connect_to, wait_until_ready},
    at_rest::DerivedKey,
    ca_transfer,
    discovery::Discovered,
    info::{self, ClusterInfo},
    revocations,
    store_members::{self, StoreClient},
};
use host_base::{Changes, Error, Result, Steps, waiting::wait};
use host_config::{
    components::{API_PORT, Host, Master, is_master_address, url},
    setup::Setup,
};
use k8s_openapi::api::core::v1::Endpoints;
use kube::{Api, Client};
use machine::{
    cleanup, converge, keys,
    records::{
        setup,
        unfinished::{self, Job},
    },
    store_folder,
};
use tokio::runtime::Handle;

use crate::{
    certs, init,
    launch::{leftovers, request::Request},
    node,
};

/// Writes the files that the master needs to start.
pub(crate) fn prepare(
    mut setup: Setup,
    request: &Request,
    Discovered { info, url: server, .. }: Discovered,
    authorities: &[(&str, String)],
    job: &Job,
    changes: &Changes<'_>,
    handle: &Handle,
) -> Result<Setup> {
    let name = setup.host.name.clone();
    let address = setup.host.address;
    let pki = setup.host.paths.pki();
    let ClusterInfo { endpoint, masters: known, .. } = info;
    // Without a load balancer, each master uses its own API server, and a witness another's.
    let endpoint = match known.first() {
        Some(other) if setup.host.is_witness() => url(*other, API_PORT),
        Some(_) => url(address, API_PORT),
        None => endpoint,
    };
    ca_transfer::check_same_cluster("the token", authorities, &pki)?;
    leftovers::check_keys_for_join(&pki, authorities)?;
    node::prepare_kernel(&setup, changes)?;
    changes.unlisted(|| job.begin())?;
    certs::issue_first(
        &setup,
        &converge::certificates(&setup, &endpoint, &request.options),
        changes,
        || {
            for (file, text) in authorities {
                keys::write(&pki, file, text)?;
            }
            // The upload may be older than the cluster's encryption at rest.
            if let Some(stage) = setup.cluster.settings.encryption {
                DerivedKey::read(&pki)?
                    .files(stage)
                    .iter()
                    .try_for_each(|(file, text)| keys::write(&pki, file, text))?;
            }
            Ok(())
        },
    )?;
    let others = changes.step("the other masters", |_| handle.block_on(other_masters(&setup, known)));
    if matches!(others, Err(Error::Refused(_))) {
        // A rejected host must not keep the cluster's keys.
        cleanup::remove_configuration(&setup.host.paths, setup.host.is_master_node())?;
        unfinished::finish()?;
    }
    setup.cluster.masters = others?.into_iter().flatten().chain([Master { name, address }]).collect();
    setup.cluster.token = pki::Token::random().id().to_owned();
    changes
        .step("revoke earlier certificates of this name", |_| handle.block_on(claim_name(&setup, &server)))?;
    // This slow step runs before the member is added, so that the store does not wait for it.
    node::prepare(&setup, &request.options, changes)?;
    request.save_as(changes)?;
    changes.make("create an empty store", || store_folder::create(&store_folder::of(&setup.host)))?;
    changes.unlisted(|| setup::write(&setup)).map(|()| setup)
}

/// Revokes the node certificates that a join token may have obtained while this master's name was free.
async fn claim_name(Setup { cluster, host }: &Setup, server: &str) -> Result<()> {
    let mut config = api::with_server(api::config(&host.paths.admin_conf()).await?, server)?;
    // Without an endpoint, the server is an address from the command line, which its certificate may lack.
    let is_direct = is_master_address(&api::endpoint(&host.paths)?, &cluster.masters);
    config.tls_server_name = if is_direct { Some("kubernetes".into()) } else { None };
    revocations::revoke_node(&config, &cluster.servers(), &host.name).await
}

/// The masters that the store lists, without this one. `known` are their addresses, if cluster-info has them.
async fn other_masters(Setup { host, .. }: &Setup, mut known: Vec<IpAddr>) -> Result<Vec<Master>> {
    if known.is_empty() {
        known = masters(&connect(&host.paths.admin_conf()).await?).await?;
    }
    let mut listed = StoreClient::connect_any(&host.paths.pki(), &known).await?.masters().await?;
    check_no_conflict(&listed, &host.name, host.address)?;
    listed.retain(|master| master.address != host.address);
    Ok(listed)
}

/// Adds this master's member to the store, unless the member has started already.
pub(crate) async fn add_member(setup: &mut Setup) -> Result<()> {
    let Host { name, address, paths, .. } = &setup.host;
    if store_folder::has_data(&store_folder::of(&setup.host)) {
        return Ok(());
    }
    if setup.host.is_witness() || setup.cluster.settings.witnesses.contains(name) {
        // Without a load balancer, the kubeconfig of a new master names its own API server, which does not run yet.
        let admin = paths.admin_conf();
        let other = setup.cluster.servers().into_iter().find(|master| master.name != *name);
        let client = match other {
            Some(other) if !setup.host.is_witness() => {
                connect_to(&admin, &url(other.address, API_PORT)).await?
            }
            _ => connect(&admin).await?,
        };
        let info = info::update(&client, |info| info.set_witness(&setup.host)).await?;
        setup.cluster.settings = info.settings.unwrap_or_default();
    }
    let mut group = StoreClient::connect_any(&paths.pki(), &setup.other_masters()).await?;
    let own = |one: Master| if one.address == *address { Master { name: name.clone(), ..one } } else { one };
    setup.cluster.masters =
        store_members::to_masters(&group.add(*address).await?).into_iter().map(own).collect();
    Ok(())
}

/// Waits until this master's store member is a voter and its API server is ready.
pub(crate) fn await_master(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    let paths = &setup.host.paths;
    let name = &setup.host.name;
    let address = setup.host.address;
    steps.step("the store member is a voter", |progress| {
        let mut group = handle.block_on(StoreClient::connect_any(&paths.pki(), &setup.other_masters()))?;
        handle.block_on(wait(
            "this master's store member to become a voter",
            JOURNAL_HINT,
            progress,
            async || store_members::check_voter(&mut group, address).await,
        ))
    })?;
    if !setup.host.is_witness() {
        let admin = paths.admin_conf();
        let here = url(address, API_PORT);
        steps.step("API server", |progress| {
            handle.block_on(wait_until_ready(&admin, &here, JOURNAL_HINT, progress))
        })?;
        // The next host may join at once. After a failure, the masters' agents publish the list.
        let publish =
            async { cluster::info::publish_masters(&api::connect_locally(&setup.host).await?, setup).await };
        let _ = handle.block_on(api::within_timeout(Box::pin(publish)));
    }
    store_folder::confirm(&store_folder::of(&setup.host))?;
    // After a failure, the agent's first round does it, and doctor reports the cause.
    let _ = Round::read().and_then(|round| round.claim_archive(handle));
    let kubectl = init::install_root_kubeconfig(&paths.admin_conf());
    let role = if setup.host.is_witness() { "witness" } else { "master" };
    Ok(format!("\n{name} is a {role} of the cluster at {} now.{kubectl}\n", api::endpoint(paths)?))
}

/// Refuses a name or an address that another master has.
fn check_no_conflict(masters: &[Master], name: &str, address: IpAddr) -> Result<()> {
    let Some(other) = masters.iter().find(|one| (one.name == name) != (one.address == address)) else {
        return Ok(());
    };
    Err(Error::Refused(format!(
        "the cluster has a master {0} already, at {1}: give this one another --name or --address, or run trireme remove \
         {0} on a master if that one is lost",
        other.name, other.address
    )))
}

/// The masters' addresses.
async fn masters(client: &Client) -> Result<Vec<IpAddr>> {
    let api: Api<Endpoints> = Api::namespaced(client.clone(), "default");
    let found = api.get("kubernetes").await.map_err(Error::api("find the cluster's masters"))?;
    let addresses =
        found.subsets.into_iter().flatten().flat_map(|subset| subset.addresses.into_iter().flatten());
    Ok(addresses.filter_map(|address| address.ip.parse().ok()).collect())
}
