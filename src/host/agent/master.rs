//! A master's periodic sync: the store's members, cluster-info, revocations, its Node's label, the DNS pods and its
//! certificates.

use std::time::{Duration, Instant};

use tokio::task::block_in_place;

use super::{
    dns,
    local_state::{save_settings, with_masters},
};
use crate::{
    Error, Result,
    cluster::{
        addons::grants,
        api::{connect, connect_locally, endpoint},
        info::{self, ClusterInfo, publish_masters, publish_witness},
        nodes, revocations,
        store_members::StoreClient,
    },
    commands::certs,
    config::{balancer, components::is_master_address, setup::Setup, store_folder},
    machine::exec,
};

/// The timeout for all API requests of one sync.
const API_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a request to this master's own API server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval for checking whether certificates need renewal.
const CERT_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Runs every step, even after one has failed, and returns the first error.
pub(super) async fn sync(setup: &mut Setup, certs_checked_at: &mut Option<Instant>) -> Result<()> {
    let confirmed = store_folder::confirm(&store_folder::of(&setup.host));
    let (mut done, names) =
        (confirmed.and(sync_members(setup).await), setup.cluster.settings.tls_san.clone());
    let reconciled = reconcile_cluster(setup).await;
    if reconciled.is_err() && is_admin_revoked(setup).await {
        tracing::info!("renewing this master's certificates, because the API refuses that of admin.conf");
        done = done.and(block_in_place(|| certs::renew(setup, true)));
    }
    done = done.and(reconciled);
    if names != setup.cluster.settings.tls_san
        || certs_checked_at.is_none_or(|at| at.elapsed() > CERT_CHECK_INTERVAL)
    {
        done = done.and(block_in_place(|| certs::renew(setup, false)));
        *certs_checked_at = Some(Instant::now());
    }
    done
}

async fn is_admin_revoked(setup: &Setup) -> bool {
    let Ok(client) = connect_locally(&setup.host).await else { return false };
    let answer = tokio::time::timeout(PROBE_TIMEOUT, client.apiserver_version()).await;
    matches!(answer, Ok(Err(kube::Error::Api(status))) if status.code == 401)
}

/// Updates the local list of masters, and the load balancer, from the store's member list.
async fn sync_members(setup: &mut Setup) -> Result<()> {
    let pki = setup.host.paths.config.join("pki");
    let masters = StoreClient::connect_any(&pki, &[setup.host.address]).await?.masters().await?;
    if masters == setup.cluster.masters {
        return Ok(());
    }
    // A new master may be a witness, which the load balancer must leave out.
    if let Ok(Ok(info)) = tokio::time::timeout(API_TIMEOUT, info::get_as_host(&setup.host)).await {
        save_settings(setup, &info)?;
    }
    let next = with_masters(setup, masters);
    // `setup` is updated only after all of this succeeds, so that a failure is retried.
    block_in_place(|| {
        balancer::configure(&next)?;
        if !balancer::unit_names(&next).is_empty() {
            exec::run("systemctl", &["reload", balancer::HAPROXY_UNIT])?;
        }
        // The master that a witness's kubeconfigs name may have left.
        if next.host.witness && is_master_address(&endpoint(&next.host.paths.config)?, &setup.cluster.masters)
        {
            certs::renew_for(&next, &next.nearest_server(), false)?;
        }
        next.write()
    })?;
    *setup = next;
    Ok(())
}

/// Publishes the list of masters, saves the cluster's settings, labels this master's Node, merges the
/// revocations, spreads the DNS pods, creates the RuntimeClass of NVIDIA's runtime, and withdraws the grants of earlier releases.
async fn reconcile_cluster(setup: &mut Setup) -> Result<()> {
    let config = setup.host.paths.config.clone();
    let (client, endpoint) = (connect(&config.join("admin.conf")).await?, endpoint(&config)?);
    let work = async {
        publish_masters(&client, &endpoint, &setup.cluster).await?;
        let mut info = ClusterInfo::get(&client).await?;
        publish_witness(&client, &mut info, &setup.host).await?;
        save_settings(setup, &info)?;
        if setup.host.node {
            nodes::label_master(&client, &setup.host.name).await?;
        }
        let done = revocations::sync(&client)
            .await
            .and(dns::spread(&client).await)
            .and(nodes::offer_nvidia_runtime(&client).await);
        done.and(grants::withdraw(&client, setup).await)
    };
    tokio::time::timeout(API_TIMEOUT, Box::pin(work)).await.map_err(Error::api("reach the API"))?
}
