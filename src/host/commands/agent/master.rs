//! A master's periodic sync: the store's members, cluster-info, revocations, its Node's label, the DNS pods and its
//! certificates.

use std::time::{Duration, Instant};

use cluster::{
    addons::{built_in, grants},
    api::{connect, connect_locally, endpoint, within_timeout},
    info::{self, ClusterInfo},
    nodes, revocations,
    store_members::StoreClient,
    turns,
};
use host_base::Result;
use host_config::{components::is_master_address, setup::Setup, units::DEFAULTS_UNIT};
use kube::Client;
use machine::{converge::Goal, store_folder};
use tokio::task::block_in_place;

use super::dns;
use crate::{
    launch::local_state::{self, save_settings},
    status, {certs, defaults},
};

/// The timeout for a request to this master's own API server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval for checking whether certificates need renewal.
const CERT_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// The state that one sync leaves for the next.
#[derive(Default)]
pub(super) struct Memory {
    certs_checked_at: Option<Instant>,
    defaults: defaults::Watch,
}

/// Runs every step, even after one has failed, and returns the first error.
pub(super) async fn sync(setup: &mut Setup, memory: &mut Memory) -> Result<()> {
    let confirmed = store_folder::confirm(&store_folder::of(&setup.host));
    let names = setup.cluster.settings.tls_san.clone();
    let members = sync_members(setup).await;
    let reconciled = reconcile_cluster(setup, matches!(members, Ok(true)), &mut memory.defaults).await;
    let mut done = confirmed.and(members.map(drop));
    if reconciled.is_err() && is_admin_revoked(setup).await {
        tracing::info!("renewing this master's certificates, because the API refuses that of admin.conf");
        done = done.and(block_in_place(|| certs::renew(setup, true)));
    }
    done = done.and(reconciled);
    if names != setup.cluster.settings.tls_san
        || memory.certs_checked_at.is_none_or(|at| at.elapsed() > CERT_CHECK_INTERVAL)
    {
        done = done.and(block_in_place(|| certs::renew(setup, false)));
        memory.certs_checked_at = Some(Instant::now());
    }
    done
}

async fn is_admin_revoked(setup: &Setup) -> bool {
    let Ok(client) = connect_locally(&setup.host).await else { return false };
    let answer = tokio::time::timeout(PROBE_TIMEOUT, client.apiserver_version()).await;
    matches!(answer, Ok(Err(kube::Error::Api(status))) if status.code == 401)
}

/// Updates the local list of masters, and the load balancer, from the store's member list. Returns whether it is current.
async fn sync_members(setup: &mut Setup) -> Result<bool> {
    let pki = setup.host.paths.pki();
    let masters = StoreClient::connect(&pki, setup.host.address).await?.masters().await?;
    if masters == setup.cluster.masters {
        return Ok(true);
    }
    // A new master may be a witness, which the load balancer must leave out.
    if let Ok(info) = within_timeout(info::get_as_host(&setup.host)).await {
        save_settings(setup, &info)?;
    }
    let Some(lock) = local_state::lock(setup)? else { return Ok(false) };
    // The master that a witness's kubeconfigs name may have left.
    if setup.host.is_witness() && is_master_address(&endpoint(&setup.host.paths)?, &setup.cluster.masters) {
        let mut next = setup.clone();
        next.cluster.masters.clone_from(&masters);
        block_in_place(|| certs::renew_for(&next, &next.nearest_server(), false))?;
    }
    local_state::save_masters(&lock, setup, masters, Goal::Masters).map(|()| true)
}

/// Does this master's share of the rollout of settings.
async fn roll_out(client: &Client, setup: &Setup, info: &ClusterInfo) -> Result<()> {
    let Some(lock) = local_state::lock(setup)? else { return Ok(()) };
    if turns::reserve()?.is_none() {
        return Ok(());
    }
    let mut view = turns::View {
        own_name: setup.host.name.clone(),
        is_outdated: local_state::is_outdated(setup),
        workers: turns::outdated_workers(client).await?,
        ready_others: 0,
    };
    if view.is_outdated {
        view.ready_others = status::ready_masters_except(setup, &setup.host.name).await;
    }
    if view.advance(client, info).await?.as_ref() == Some(&view.own_name) && view.may_restart(&info.names) {
        local_state::restart(&lock, setup)?;
    }
    Ok(())
}

/// Begins to give an upgraded cluster the safe defaults, once its hosts are ready for that.
async fn offer_defaults(
    client: &Client,
    setup: &Setup,
    info: &ClusterInfo,
    watch: &mut defaults::Watch,
) -> Result<()> {
    if !watch.are_due(client, setup, info).await? {
        return Ok(());
    }
    tracing::info!("giving the cluster this release's defaults: see journalctl -u {DEFAULTS_UNIT}");
    local_state::start_unit(DEFAULTS_UNIT, &["upgrade", "--adopt-defaults"])
}

/// Publishes the list of masters, follows the cluster's settings, labels this master's Node, merges the
/// revocations, switches built-in parts, spreads the DNS pods, creates the RuntimeClass of NVIDIA's runtime, and
/// withdraws the nodes' permission to read all pods.
async fn reconcile_cluster(
    setup: &mut Setup,
    knows_masters: bool,
    watch: &mut defaults::Watch,
) -> Result<()> {
    let client = connect(&setup.host.paths.admin_conf()).await?;
    let work = async {
        let info = if knows_masters {
            info::publish_masters(&client, setup).await?
        } else {
            ClusterInfo::get(&client).await?
        };
        save_settings(setup, &info)?;
        if setup.host.is_master_node() {
            nodes::label_master(&client, &setup.host.name).await?;
        }
        let done = revocations::sync(&client)
            .await
            .and(built_in::follow(&client, &info).await)
            .and(dns::spread(&client).await)
            .and(nodes::offer_nvidia_runtime(&client).await);
        let done = done.and(grants::withdraw(&client).await).and(roll_out(&client, setup, &info).await);
        done.and(offer_defaults(&client, setup, &info, watch).await)
    };
    within_timeout(Box::pin(work)).await
}
