//! The masters that still run the cluster. A restore beside them would make two live clusters with the same keys,
//! nodes and volumes.

use std::{collections::BTreeSet, net::IpAddr};

use cluster::probe::{Server, server_at};
use futures::future::join_all;
use host_base::{Error, Result, os::address};
use host_config::components::{API_PORT, url};
use serde::{Deserialize, Serialize};

/// The places at which the cluster may still run.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Rivals {
    /// The addresses of the cluster's masters, as far as this host or the backup knows them.
    pub(super) masters: BTreeSet<IpAddr>,
    /// The URLs of the cluster's former and new endpoints.
    pub(super) endpoints: BTreeSet<String>,
    /// The endpoints that may lead to this master. They say nothing about other masters while it serves.
    pub(super) own_endpoints: BTreeSet<String>,
    /// A bundle of the CAs of the backup and of this host.
    pub(super) authorities: String,
    /// Whether the masters also run the units of a virtual IP.
    pub(super) has_virtual_ip: bool,
}

impl Rivals {
    /// The URLs at which other hosts run the cluster. `own` is this host's address.
    pub(super) async fn running(&self, own: IpAddr) -> Vec<String> {
        let (here, probe) =
            (url(own, API_PORT), async |url: String| (server_at(&url, &self.authorities).await, url));
        let is_serving = probe(here.clone()).await.0 != Server::Absent;
        let masters = self.masters.iter().filter(|master| !address::is_local(**master));
        let is_self = |url: &String| is_serving && (*url == here || self.own_endpoints.contains(url));
        let endpoints = self.endpoints.iter().filter(|url| !is_self(url));
        let (mut masters, mut endpoints) = tokio::join!(
            join_all(masters.map(|master| probe(url(*master, API_PORT)))),
            join_all(endpoints.map(|url| probe(url.clone())))
        );
        masters.retain(|(server, _)| matches!(server, Server::Ours | Server::Unknown));
        // A load balancer without servers may also hang.
        endpoints.retain(|(server, _)| *server == Server::Ours);
        if masters.is_empty() { endpoints } else { masters }.into_iter().map(|(_, url)| url).collect()
    }

    /// Fails if another host runs the cluster.
    pub(super) async fn ensure_stopped(&self, own: IpAddr) -> Result<()> {
        match self.running(own).await.as_slice() {
            [] => Ok(()),
            running => Err(Error::Refused(self.advice(running))),
        }
    }

    /// The units of a master's control plane, as arguments of `systemctl`.
    pub(super) fn units(&self) -> &'static str {
        if self.has_virtual_ip { "trireme-keepalived trireme-haproxy trireme" } else { "trireme" }
    }

    /// The instructions for stopping the masters at `running`.
    pub(super) fn advice(&self, running: &[String]) -> String {
        format!(
            "a cluster serves at {}, and only one copy of a cluster may run. To replace it, first run this on every \
             other master; it keeps their data and their pods:\n\n  systemctl disable --now {}\n\nIf that cluster \
             works and only this host is broken, do not restore: join this host to it again",
            running.join(", "),
            self.units()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_stops_only_units_that_exist_and_deletes_nothing() {
        let advice = |has_virtual_ip| {
            Rivals { has_virtual_ip, ..Rivals::default() }.advice(&["https://10.0.0.2:6443".into()])
        };
        assert!(advice(false).contains("\n  systemctl disable --now trireme\n"));
        assert!(advice(true).contains("--now trireme-keepalived trireme-haproxy trireme\n"));
        assert!(advice(true).contains("10.0.0.2") && !advice(true).contains("reset"));
    }
}
