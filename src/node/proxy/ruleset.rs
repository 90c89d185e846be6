//! The rules for Services as data: a table, and the frontends, by which stale conntrack entries are found.

use std::collections::BTreeMap;
use std::net::IpAddr;

use client::NamespacedName;
use meta::network::Family;

use crate::frontends::Frontends;
use crate::table::Table;

/// Name of the table with all rules for services.
pub const TABLE: &str = "kube-proxy";

/// Maps and sets with elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Map {
    /// Address, protocol, port → verdict.
    ServiceIps,
    /// Protocol, node port → verdict.
    ServiceNodePorts,
    /// Service ports without endpoints, by address.
    NoEndpointServices,
    /// Service ports without endpoints, by node port.
    NoEndpointNodePorts,
    /// All cluster IPs, for rejecting connections to ports that a Service does not have.
    ClusterIps,
    /// The address of each endpoint, twice: the source and the destination of a pod that reaches itself.
    Hairpins,
}

impl Map {
    const ALL: [Self; 6] = [
        Self::ServiceIps,
        Self::ServiceNodePorts,
        Self::NoEndpointServices,
        Self::NoEndpointNodePorts,
        Self::ClusterIps,
        Self::Hairpins,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::ServiceIps => "service-ips",
            Self::ServiceNodePorts => "service-nodeports",
            Self::NoEndpointServices => "no-endpoint-services",
            Self::NoEndpointNodePorts => "no-endpoint-nodeports",
            Self::ClusterIps => "cluster-ips",
            Self::Hairpins => "hairpins",
        }
    }

    fn form(self) -> (&'static str, &'static str) {
        match self {
            Self::ServiceIps | Self::NoEndpointServices => {
                ("map", "{ type ADDRESS . inet_proto . inet_service : verdict ; }")
            }
            Self::ServiceNodePorts | Self::NoEndpointNodePorts => {
                ("map", "{ type inet_proto . inet_service : verdict ; }")
            }
            Self::ClusterIps => ("set", "{ type ADDRESS ; }"),
            Self::Hairpins => ("set", "{ type ADDRESS . ADDRESS ; }"),
        }
    }
}

/// The desired kernel state for Services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// The table.
    pub table: Table,
    /// The frontends in the table.
    pub frontends: Frontends,
    /// The Services that ask for a port of a host, each with the message for the first such port.
    pub(crate) refusals: BTreeMap<NamespacedName, String>,
}

impl Ruleset {
    /// A ruleset with empty maps and sets, and these base chains.
    pub(crate) fn new(family: Family, base: Vec<String>) -> Self {
        let mut table = Table { family, name: TABLE, main: "services", base, ..Table::default() };
        for map in Map::ALL {
            let (form, declaration) = map.form();
            table.declare(map.name(), form, declaration);
        }
        Self { table, ..Self::default() }
    }

    pub(crate) fn forget_hairpins(&mut self) {
        if let Some(set) = self.table.sets.get_mut(Map::Hairpins.name()) {
            set.elements.clear();
        }
    }

    pub(crate) fn cluster_ips(&self) -> Vec<IpAddr> {
        let set = self.table.sets.get(Map::ClusterIps.name());
        set.iter().flat_map(|set| set.elements.keys()).filter_map(|address| address.parse().ok()).collect()
    }

    /// Inserts an element with its verdict into a map; elements of sets have none.
    pub(crate) fn put(&mut self, map: Map, element: String, verdict: &str) {
        self.table.put(map.name(), element, verdict);
    }
}
