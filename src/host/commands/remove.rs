//! `trireme remove`: removes a lost or stolen host from the cluster. Runs on a master.

use cluster::{api, membership, nodes, revocations};
use host_base::{Changes, DryRun, Error, Result, Steps};
use host_config::{components::Role, setup::Setup};
use machine::records::setup;
use tokio::runtime::Handle;
use volume_manager::departure;

use crate::{launch::own_address, status};

const MASTER_KEYS: &str = "Its disk has the cluster's keys. If someone else can read it, replace them, starting with \
    trireme certs rotate-ca: the manual's page on stolen credentials has all steps.\n";

/// Revokes a host's credentials, and removes its Node and a master's member. A host that still works needs `force`.
pub(crate) fn remove(
    name: &str,
    force: bool,
    plan: DryRun,
    steps: &Steps,
    handle: &Handle,
) -> Result<String> {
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
    remove_host(&setup, name, force, Changes::new(plan, steps), handle)
}

fn remove_host(
    setup: &Setup,
    name: &str,
    force: bool,
    changes: Changes<'_>,
    handle: &Handle,
) -> Result<String> {
    let report = handle.block_on(status::full_report(setup));
    let config = handle.block_on(api::config(&setup.host.paths.admin_conf()))?;
    let client = handle.block_on(async { api::client_from_config(config.clone()) })?;
    let revoke = || {
        let work = || handle.block_on(revocations::revoke_node(&config, &setup.cluster.servers(), name));
        changes.make(&format!("revoke the credentials of {name}"), work)
    };
    let Some(host) = report.hosts.iter().find(|host| host.name == name) else {
        check_unknown(name, force, report.api_failure.as_deref())?;
        revoke()?;
        return changes.conclude(|| {
            Ok(format!(
                "The cluster has no host {name}. All credentials of a node with this name are revoked.\n"
            ))
        });
    };
    let claims = handle.block_on(departure::claims_on(&client, name));
    if (host.ready || host.store.is_some()) && !force {
        let moves = departure::moves(name, &claims.unwrap_or_default());
        let text =
            format!("{name} still answers: run trireme leave there, or add --force if it is stolen\n{moves}");
        return Err(Error::Refused(text.trim_end().into()));
    }
    let is_master = host.role == Role::Master;
    if is_master {
        let address = host.address.parse().map_err(Error::api(format!("read the address of {name}")))?;
        changes.make("remove its member from the store", || {
            handle.block_on(membership::remove(setup, address))
        })?;
    }
    // This comes before the Node's deletion, so that the host cannot register again.
    revoke()?;
    changes.make("delete its Node, if it has one", || {
        handle.block_on(nodes::delete(&client, name, nodes::Containers::MayRun))?;
        if force { handle.block_on(nodes::remove_finalizers(&client, name)) } else { Ok(()) }
    })?;
    let claims = match claims {
        Ok(claims) => departure::restores(name, &claims),
        Err(error) => format!(
            "Its local volumes are unknown: {}. trireme volume list shows them.\n",
            error.with_cause()
        ),
    };
    let keys = if is_master { MASTER_KEYS } else { "" };
    let advice = "If it comes back, run trireme reset --force there before it joins again.";
    changes.conclude(|| Ok(format!("{name} is removed. {advice}\n{keys}{claims}")))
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
