//! A worker's periodic sync: the cluster's settings, and the masters behind its local load balancer.

use std::fs;

use cluster::{api, info};
use futures::{FutureExt, future::select_ok};
use host_base::{Error, Result, os::exec};
use host_config::{
    balancer,
    components::{API_PORT, Master, Role, is_master_address, unnamed_masters, url},
    paths::HostPaths,
    setup::Setup,
};
use machine::{converge::Goal, preflight};
use pki::{Kubeconfig, Mode};
use tokio::task::block_in_place;

use crate::launch::local_state::{self, save_settings};

/// Updates a worker's list of masters from cluster-info. cluster-info lists no masters if the cluster has an
/// endpoint, or if the masters have not published their addresses yet.
pub(super) async fn sync(setup: &mut Setup) -> Result<()> {
    let paths = setup.host.paths.clone();
    let info = info::get_as_host(&setup.host).await?;
    save_settings(setup, &info)?;
    if info.turns.first() == Some(&setup.host.name)
        && local_state::is_outdated(setup)
        && let Some(lock) = local_state::lock(setup)?
    {
        local_state::restart(&lock, setup)?;
    }
    let masters = unnamed_masters(&info.masters);
    if masters.is_empty() {
        return Ok(());
    }
    // For some seconds after a restore, cluster-info has the masters of the backup.
    let has_endpoint = api::shared_endpoint(setup)?
        .is_some_and(|url| url != balancer::LOCAL_URL && !is_master_address(&url, &masters));
    if has_endpoint {
        return Ok(());
    }
    if masters != setup.cluster.masters {
        reach_any(&paths, &masters).await?;
    }
    let Some(lock) = local_state::lock(setup)? else { return Ok(()) };
    if setup.cluster.masters.is_empty() {
        block_in_place(|| preflight::check_balancer(Role::Worker))?;
        local_state::save_masters(&lock, setup, masters, Goal::Running(&[]))?;
    } else if masters != setup.cluster.masters {
        local_state::save_masters(&lock, setup, masters, Goal::Masters)?;
    }
    block_in_place(|| use_local_balancer(&paths, setup.unit()))
}

/// Fails unless one of the masters is ready. A worker that lists only dead ones would never learn of others.
async fn reach_any(paths: &HostPaths, masters: &[Master]) -> Result<()> {
    let reach = |master: &Master| {
        let server = url(master.address, API_PORT);
        let kubeconfig = paths.kubelet_conf();
        async move { api::is_serving(&api::connect_to(&kubeconfig, &server).await?).await.map_err(Error::Refused) }.boxed()
    };
    let reached = api::within_timeout(select_ok(Vec::from_iter(masters.iter().map(reach)))).await;
    reached.map(drop).map_err(Error::api("reach a master that cluster-info names"))
}

/// Points this worker's kubeconfigs at its local load balancer. They name a single master if a restore has made the
/// endpoint a master's own address, or if cluster-info listed no masters at the join.
fn use_local_balancer(paths: &HostPaths, unit: &str) -> Result<()> {
    let mut is_new = false;
    for file in [paths.bootstrap_conf(), paths.kubelet_conf()] {
        let text = fs::read_to_string(&file).map_err(Error::file("read", &file))?;
        if let Some(text) = Kubeconfig::replace_server(&text, balancer::LOCAL_URL) {
            pki::write(&file, &text, Mode::Secret)?;
            is_new = true;
        }
    }
    // `--no-block`, because this process is part of the unit. Pods keep running.
    let restart = || exec::systemctl(&["restart", "--no-block", unit]).map(drop);
    if is_new { restart() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use pki::Credential;

    use super::*;

    #[test]
    fn a_kubeconfig_is_rewritten_to_the_local_balancer_once() {
        let made = |endpoint: &str| Kubeconfig {
            endpoint: endpoint.into(),
            authority: "authority".into(),
            user: "kubelet-bootstrap".into(),
            credential: Credential::Token("abcdef.0123456789abcdef".into()),
        };
        let ours = made(balancer::LOCAL_URL).to_yaml();
        let with_local_balancer = |text: &str| Kubeconfig::replace_server(text, balancer::LOCAL_URL);
        assert_eq!(with_local_balancer(&made("https://10.0.0.1:6443").to_yaml()), Some(ours.clone()));
        assert_eq!(with_local_balancer(&ours), None);
    }
}
