//! The rules for services as data: a table, and the UDP endpoints, whose stale connections have to be deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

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
}

impl Map {
    const ALL: [Self; 5] = [
        Self::ServiceIps,
        Self::ServiceNodePorts,
        Self::NoEndpointServices,
        Self::NoEndpointNodePorts,
        Self::ClusterIps,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::ServiceIps => "service-ips",
            Self::ServiceNodePorts => "service-nodeports",
            Self::NoEndpointServices => "no-endpoint-services",
            Self::NoEndpointNodePorts => "no-endpoint-nodeports",
            Self::ClusterIps => "cluster-ips",
        }
    }

    fn form(self) -> (&'static str, &'static str) {
        match self {
            Self::ServiceIps | Self::NoEndpointServices => {
                ("map", "{ type ipv4_addr . inet_proto . inet_service : verdict ; }")
            }
            Self::ServiceNodePorts | Self::NoEndpointNodePorts => {
                ("map", "{ type inet_proto . inet_service : verdict ; }")
            }
            Self::ClusterIps => ("set", "{ type ipv4_addr ; }"),
        }
    }
}

/// The current endpoints of all UDP Service ports, for finding stale conntrack entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Udp {
    /// By address and port of the service.
    pub services: BTreeMap<SocketAddrV4, BTreeSet<SocketAddrV4>>,
    /// By node port.
    pub node_ports: BTreeMap<u16, BTreeSet<SocketAddrV4>>,
}

/// The desired kernel state for Services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// The table.
    pub table: Table,
    /// The endpoints of UDP ports.
    pub udp: Udp,
}

impl Ruleset {
    /// A ruleset with empty maps and sets, and these base chains.
    pub(crate) fn new(base: Vec<String>) -> Self {
        let mut table = Table { name: TABLE, main: "services", base, ..Table::default() };
        for map in Map::ALL {
            let (form, declaration) = map.form();
            table.declare(map.name(), form, declaration);
        }
        Self { table, udp: Udp::default() }
    }

    /// Inserts an element with its verdict into a map; elements of sets have none.
    pub(crate) fn put(&mut self, map: Map, element: String, verdict: &str) {
        self.table.put(map.name(), element, verdict);
    }
}
