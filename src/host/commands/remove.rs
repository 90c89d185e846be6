//! `trireme remove`: removes a lost or stolen host from the cluster. Runs on a master.

use cluster::{api, membership, nodes, revocations};
use host_base::{DryRun, Error, Result};
use host_config::{components::Role, setup::Setup};
use machine::records::setup;
use tokio::runtime::Handle;
use volume_manager::departure;

use crate::{launch::own_address, status};

const MASTER_KEYS: &str = "Its disk has the cluster's keys. If someone else can read it, replace them, starting with \
    trireme certs rotate-ca: the manual's page on stolen credentials has all steps.\n";

/// Revokes a host's credentials, and removes its Node and a master's member. A host that still works needs `force`.
pub(crate) fn remove(name: &str, force: bool, plan: DryRun, handle: &Handle) -> Result<String> {
    if !setup::exists() {
        return Err(Error::Refused("this host belongs to no cluster: run this on a master".into()));
    }
    let setup = setup::read()?;
    if setup.host.is_worker() {
        return Err(Error::Refused("a worker cannot remove other hosts: run this on a master".into()));
    }
    own_address::refuse_copy(&setup, handle)?;
    if name == setup.host.name {
        return Err(Error::Refused(format!("{name} is this host, which still answers: run trireme leave")));
    }
    handle.block_on(remove_host(&setup, name, force, plan))
}

async fn remove_host(setup: &Setup, name: &str, force: bool, plan: DryRun) -> Result<String> {
    let report = status::full_report(setup).await;
    let config = api::config(&setup.host.paths.admin_conf()).await?;
    let client = api::client_from_config(config.clone())?;
    let revoke = async || revocations::revoke_node(&config, &setup.cluster.servers(), name).await;
    let mut actions = vec![format!("revoke the credentials of {name}")];
    let Some(host) = report.hosts.iter().find(|host| host.name == name) else {
        check_unknown(name, force, report.api_failure.as_deref())?;
        if plan.dry_run {
            return Ok(DryRun::report(actions));
        }
        revoke().await?;
        return Ok(format!(
            "The cluster has no host {name}. All credentials of a node with this name are revoked.\n"
        ));
    };
    let claims = departure::claims_on(&client, name).await;
    if (host.ready || host.store.is_some()) && !force {
        let moves = departure::moves(name, &claims.unwrap_or_default());
        let text =
            format!("{name} still answers: run trireme leave there, or add --force if it is stolen\n{moves}");
        return Err(Error::Refused(text.trim_end().into()));
    }
    let is_master = host.role == Role::Master;
    if plan.dry_run {
        actions.extend(is_master.then(|| "remove its member from the store".into()));
        actions.extend(host.node.is_some().then(|| "delete its Node".into()));
        return Ok(DryRun::report(actions));
    }
    if is_master {
        let address = host.address.parse().map_err(Error::api(format!("read the address of {name}")))?;
        membership::remove(setup, address).await?;
    }
    // This comes before the Node's deletion, so that the host cannot register again.
    revoke().await?;
    nodes::delete(&client, name, nodes::Containers::MayRun).await?;
    if force {
        nodes::remove_finalizers(&client, name).await?;
    }
    let claims = match claims {
        Ok(claims) => departure::restores(name, &claims),
        Err(error) => format!(
            "Its local volumes are unknown: {}. trireme volume list shows them.\n",
            error.with_cause()
        ),
    };
    let keys = if is_master { MASTER_KEYS } else { "" };
    Ok(format!(
        "{name} is removed. If it comes back, run trireme reset --force there before it joins again.\n{keys}{claims}"
    ))
}

/// Fails unless the credentials of a host that the cluster does not list may be revoked.
fn check_unknown(name: &str, force: bool, api_failure: Option<&str>) -> Result<()> {
    Err(Error::Refused(match api_failure {
        Some(why) => format!("cannot query the API for the node {name}: {why}. trireme doctor has details"),
        None if !name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-.".contains(letter)) => {
            format!("{name:?} is not the name of a host")
        }
        None if force => return Ok(()),
        None => format!(
            "the cluster has no host {name}: trireme status shows its hosts. If its Node was deleted, add --force to \
             revoke its credentials"
        ),
    }))
}
