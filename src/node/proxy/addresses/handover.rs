//! Keeps TCP connections alive when an address leaves a live node: its successor passes their packets on to it.
//!
//! Only the former node knows the endpoints of these connections. It answers the clients directly.

use std::collections::BTreeMap;
use std::net::IpAddr;

use meta::network::Family;

use crate::nft::KernelTable;
use crate::table::Table;

pub(crate) const TABLE: &str = "trireme-handover";
const CHAIN: &str = "prerouting";
const MAP: &str = "predecessors";
/// The packets of connections that this node has not seen begin. Other invalid ones may belong to a connection that it
/// knows, which the former node would reset.
const UNKNOWN: [&str; 2] =
    ["tcp flags & syn == 0 ct state new", "tcp flags & (fin | rst) != 0 ct state invalid"];
/// The TTL that marks a packet as passed on, so that it is not passed on again. A killed kube-proxy leaves its rules, so
/// two nodes can name each other, and `dup` does not drop a packet whose TTL has run out.
const PASSED_TTL: u8 = 8;

/// The table in the kernel.
#[derive(Default)]
pub(super) struct Handover {
    kernel: KernelTable,
    /// `None` until the table of an earlier run has been replaced.
    applied: Option<BTreeMap<IpAddr, IpAddr>>,
}

impl Handover {
    /// Makes the next [`Self::set`] apply the table again, if it is in use and another program has removed it.
    pub(super) fn forget_if_lost(&mut self) {
        self.applied.take_if(|predecessors| !predecessors.is_empty() && !self.kernel.check());
    }

    /// Sets the former node of each address. A failure only breaks connections, so it does not delay the move.
    pub(super) async fn set(&mut self, family: Family, predecessors: BTreeMap<IpAddr, IpAddr>) {
        if self.applied.as_ref() == Some(&predecessors) {
            return;
        }
        self.kernel.check();
        if let Err(error) = self.kernel.apply(table(family, &predecessors)).await {
            tracing::warn!(%error, "cannot pass connections on to an address's former node, so a move resets them");
        }
        self.applied = Some(predecessors);
    }
}

/// The rules for these former nodes, by address.
#[must_use]
pub fn table(family: Family, predecessors: &BTreeMap<IpAddr, IpAddr>) -> Table {
    let (ip, ttl) = (family.keyword(), if family == Family::V4 { "ip ttl" } else { "ip6 hoplimit" });
    // The chain runs after connection tracking, and before NAT.
    let chain = format!("add chain {ip} {TABLE} {CHAIN} {{ type filter hook prerouting priority mangle ; }}");
    let rule = |packets| {
        let pass_on = format!("{ttl} set {PASSED_TTL} dup to {ip} daddr map @{MAP} drop");
        format!("add rule {ip} {TABLE} {CHAIN} {ip} daddr @{MAP} {ttl} > {PASSED_TTL} {packets} {pass_on}")
    };
    let base = [chain].into_iter().chain(UNKNOWN.map(rule)).collect();
    let mut table = Table { family, name: TABLE, main: CHAIN, base, ..Table::default() };
    table.declare(MAP, "map", "{ type ADDRESS : ADDRESS ; }");
    predecessors.iter().for_each(|(address, node)| table.put(MAP, address.to_string(), &node.to_string()));
    table
}
