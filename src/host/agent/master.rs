//! A master's periodic sync: the store's members, cluster-info, its Node's label, the DNS pods and its certificates.

use std::time::{Duration, Instant};

use tokio::task::block_in_place;

use super::{
    dns,
    local_state::{save_settings, with_masters},
};
use crate::{
    Error, Result,
    cluster::{
        api::{connect, endpoint},
        info::{self, ClusterInfo, publish_masters, publish_witness},
        nodes,
        store_members::StoreClient,
    },
    commands::certs,
    config::{balancer, components::is_master_address, setup::Setup, store_folder},
    machine::exec,
};

/// The timeout for all API requests of one sync.
const API_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval for checking whether certificates need renewal.
const CERT_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Runs every step, even after one has failed, and returns the first error.
pub(super) async fn sync(setup: &mut Setup, certs_checked_at: &mut Option<Instant>) -> Result<()> {
    let confirmed = store_folder::confirm(&store_folder::of(&setup.host));
    let (mut done, names) =
        (confirmed.and(sync_members(setup).await), setup.cluster.settings.tls_san.clone());
    done = done.and(reconcile_cluster(setup).await);
    if names != setup.cluster.settings.tls_san
        || certs_checked_at.is_none_or(|at| at.elapsed() > CERT_CHECK_INTERVAL)
    {
        done = done.and(block_in_place(|| certs::renew(setup, false)));
        *certs_checked_at = Some(Instant::now());
    }
    done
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

/// Publishes the list of masters, saves the cluster's settings, labels this master's Node, spreads the
/// DNS pods, and creates the RuntimeClass of NVIDIA's runtime.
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
        dns::spread(&client).await.and(nodes::offer_nvidia_runtime(&client).await)
    };
    tokio::time::timeout(API_TIMEOUT, Box::pin(work)).await.map_err(Error::api("reach the API"))?
}
