//! The addresses and ports at which Services accept connections, each with the endpoints that may answer there. Pure.
//!
//! Invariants: a frontend belongs to the first Service that claims it, whether that Service has endpoints or not.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service, ServicePort};

/// The endpoints of a Service port, shared by its frontends.
pub(crate) type Endpoints = Arc<BTreeSet<SocketAddr>>;

/// A transport protocol, with its IP protocol number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Protocol {
    Tcp = 6,
    Udp = 17,
    Sctp = 132,
}

impl Protocol {
    pub(crate) const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// The protocol of a Service port; `None` if it is unknown.
    pub(crate) fn of(port: &ServicePort) -> Option<Self> {
        Self::named(port.protocol.as_deref().unwrap_or("TCP"))
    }

    /// The protocol with this name, in any case.
    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.name().eq_ignore_ascii_case(name))
    }

    /// The name in nftables rules.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// The destination of a connection to a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Frontend {
    /// `None` for a node port.
    pub(crate) address: Option<IpAddr>,
    pub(crate) protocol: Protocol,
    pub(crate) port: u16,
}

impl Frontend {
    /// The key of its element in an nftables map.
    pub(crate) fn key(self) -> String {
        let address = self.address.map(|address| format!("{address} . ")).unwrap_or_default();
        format!("{address}{} . {}", self.protocol.name(), self.port)
    }
}

/// The frontends of Services, each with its serving endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frontends(pub(crate) BTreeMap<Frontend, Endpoints>);

impl Frontends {
    /// Adds a frontend; false if another Service has it already.
    pub(crate) fn claim(&mut self, frontend: Frontend, endpoints: &Endpoints) -> bool {
        let Entry::Vacant(entry) = self.0.entry(frontend) else { return false };
        entry.insert(endpoints.clone());
        true
    }

    /// The frontends that may have stale conntrack entries after a change from `before`: those that have lost
    /// an endpoint, those that had none, and those that were removed. The last kind has no endpoints.
    #[must_use]
    pub fn changed_since(&self, before: &Self) -> Self {
        let is_affected = |(frontend, now): &(&Frontend, &Endpoints)| match before.0.get(*frontend) {
            Some(old) if old.is_empty() => !now.is_empty(),
            Some(old) => !old.is_subset(now),
            None => true,
        };
        let changed = self.0.iter().filter(is_affected).map(|(frontend, now)| (*frontend, now.clone()));
        let removed = before.0.keys().filter(|frontend| !self.0.contains_key(*frontend));
        Self(changed.chain(removed.map(|frontend| (*frontend, Endpoints::default()))).collect())
    }
}

/// The entries of a Service's `status.loadBalancer`.
pub(crate) fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One node port with endpoints on these ports, or no frontend.
    fn frontends(ports: Option<&[u16]>) -> Frontends {
        let frontend = Frontend { address: None, protocol: Protocol::Tcp, port: 30080 };
        let endpoint = |port: &u16| SocketAddr::from(([10, 244, 1, 2], *port));
        Frontends(
            ports.iter().map(|ports| (frontend, Arc::new(ports.iter().map(endpoint).collect()))).collect(),
        )
    }

    #[test]
    fn only_changes_that_leave_stale_entries_count() {
        let check = |before: Option<&[u16]>, now: Option<&[u16]>, expect: Option<&[u16]>| {
            assert_eq!(
                frontends(now).changed_since(&frontends(before)),
                frontends(expect),
                "{before:?} {now:?}"
            );
        };
        check(Some(&[1]), Some(&[1, 2]), None);
        check(Some(&[]), Some(&[]), None);
        check(Some(&[1, 2]), Some(&[2]), Some(&[2]));
        check(Some(&[]), Some(&[1]), Some(&[1]));
        check(None, Some(&[1]), Some(&[1]));
        check(Some(&[1]), None, Some(&[]));
    }
}
