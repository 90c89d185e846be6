//! `trireme remove`: removes a permanently lost host from the cluster. Runs on a master.

use tokio::runtime::Handle;

use crate::{
    Error, Result,
    cluster::{api::connect, membership, nodes},
    config::{components::Role, own_address, setup::Setup},
    status,
    volumes::departure,
};

/// Removes a host's Node, and a master's member from the store. A host that still works is refused.
pub(crate) fn remove(name: &str, handle: &Handle) -> Result<String> {
    if !Setup::exists() {
        return Err(Error::Refused("this host belongs to no cluster: run this on a master".into()));
    }
    let setup = Setup::read()?;
    if setup.host.role == Role::Worker {
        return Err(Error::Refused("a worker cannot remove other hosts: run this on a master".into()));
    }
    own_address::refuse_copy(&setup, handle)?;
    if name == setup.host.name {
        return Err(Error::Refused(format!("{name} is this host, which still answers: run trireme leave")));
    }
    handle.block_on(remove_host(&setup, name))
}

async fn remove_host(setup: &Setup, name: &str) -> Result<String> {
    let report = status::full_report(setup).await;
    let host = report.hosts.iter().find(|host| host.name == name).ok_or_else(|| {
        Error::Refused(match &report.api_failure {
            Some(why) => {
                format!("cannot query the API for the node {name}: {why}. trireme doctor has details")
            }
            None => format!("the cluster has no host {name}: trireme status shows its hosts"),
        })
    })?;
    let client = connect(&setup.host.paths.config.join("admin.conf")).await?;
    let claims = departure::claims_on(&client, name).await;
    if host.ready || host.store.is_some() {
        let moves = departure::moves(name, &claims.unwrap_or_default());
        return Err(Error::Refused(
            format!("{name} still answers: run trireme leave there\n{moves}").trim_end().into(),
        ));
    }
    if host.role == Role::Master {
        let address = host.address.parse().map_err(Error::api(format!("read the address of {name}")))?;
        membership::majority(setup).await?.0.remove(address).await?;
    }
    if host.node.is_some() {
        nodes::delete(&client, name, nodes::Containers::MayRun).await?;
    }
    let claims = match claims {
        Ok(claims) => departure::restores(name, &claims),
        Err(error) => format!(
            "Its local volumes are unknown: {}. trireme volume list shows them.\n",
            error.with_cause()
        ),
    };
    Ok(format!(
        "{name} is removed. If it comes back, run trireme reset --force there before it joins again.\n{claims}"
    ))
}
