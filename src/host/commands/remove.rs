//! `trireme remove`: takes a host that is lost for good out of the cluster, from a master.

use crate::{
    Error, Result,
    cluster::{api::connect, nodes, store_members::Group},
    config::{components::Role, setup::Setup},
    status,
};

/// Removes a host's Node, and a master's member from the store. A host that still works is refused.
pub(crate) async fn remove(name: &str) -> Result<String> {
    let setup = Setup::read()?;
    if setup.host.role == Role::Worker {
        return Err(Error::Refused("a worker cannot remove other hosts: type this on a master".into()));
    }
    let report = status::look(&setup).await;
    let host = report.hosts.iter().find(|host| host.name == name).ok_or_else(|| {
        Error::Refused(match &report.api_failure {
            Some(why) => {
                format!("the API does not say whether {name} is a worker: {why}. trireme doctor says more")
            }
            None => format!("the cluster has no host {name}: trireme status shows its hosts"),
        })
    })?;
    if host.ready || host.store.is_some() {
        return Err(Error::Refused(format!("{name} still answers: type trireme leave there")));
    }
    let config = &setup.host.places.config;
    if host.role == Role::Master {
        let address = host.address.parse().map_err(Error::api(format!("read the address of {name}")))?;
        Group::reach(&config.join("pki"), &[setup.host.address]).await?.remove(address).await?;
    }
    if host.node.is_some() {
        nodes::delete(&connect(&config.join("admin.conf")).await?, name).await?;
    }
    Ok(format!(
        "{name} is removed. Should it come back, type trireme reset --force there before it joins again.\n"
    ))
}
