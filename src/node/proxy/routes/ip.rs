//! Reads and changes the kernel's routes and interfaces with iproute2, in the network namespace of the calling thread.

use std::net::IpAddr;

use ipnet::IpNet;
use meta::network::{Family, range_or_address};
use process::{Limit, Program};
use serde::Deserialize;

use crate::{
    Error, exec,
    interfaces::{addresses_of, is_link_local},
    netlink::ROUTE_PROTOCOL,
};

/// The routing table of the host.
pub(super) const MAIN: &str = "main";
/// Interfaces that lead to containers or into tunnels, never to a subnet with other hosts.
const INNER_INTERFACE_PREFIXES: [&str; 6] = ["lo", "cni", "veth", "docker", "br-", "trireme-"];

/// An existing route in the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct KernelRoute {
    #[serde(skip)]
    pub(super) family: Family,
    pub(super) dst: String,
    gateway: Option<IpAddr>,
    /// A gateway of the other family.
    via: Option<Via>,
    pub(super) dev: Option<String>,
    protocol: Option<String>,
    scope: Option<String>,
    table: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct Via {
    host: IpAddr,
}

impl KernelRoute {
    pub(super) fn network(&self) -> Option<IpNet> {
        match self.dst.as_str() {
            "default" => Some(self.family.everything()),
            text => range_or_address(text),
        }
    }

    pub(super) fn gateway(&self) -> Option<IpAddr> {
        self.gateway.or(self.via.as_ref().map(|via| via.host))
    }

    pub(super) fn table(&self) -> &str {
        self.table.as_deref().unwrap_or(MAIN)
    }

    /// Whether the route is for a directly connected subnet with other hosts. Routes of IPv6 have no scope.
    pub(super) fn is_direct(&self) -> bool {
        self.gateway().is_none()
            && (self.family == Family::V6 || self.scope.as_deref() == Some("link"))
            && self.uplink().is_some()
    }

    /// The interface, if this is one of the host's own routes to other hosts.
    pub(super) fn uplink(&self) -> Option<&str> {
        let is_inner = |dev: &str| INNER_INTERFACE_PREFIXES.iter().any(|prefix| dev.starts_with(prefix));
        self.dev.as_deref().filter(|dev| self.table() == MAIN && !self.is_ours() && !is_inner(dev))
    }

    pub(super) fn is_ours(&self) -> bool {
        self.protocol.as_ref().is_some_and(|number| number.parse() == Ok(ROUTE_PROTOCOL))
    }
}

/// Whether an address is in a directly connected subnet.
pub(super) fn is_on_link(address: IpAddr, present: &[KernelRoute]) -> bool {
    present.iter().any(|route| route.is_direct() && route.network().is_some_and(|n| n.contains(&address)))
}

/// The routes of a family, in all tables.
pub(super) async fn routes(family: Family) -> Result<Vec<KernelRoute>, Error> {
    let text = ip(&[family.option(), "-j", "route", "show", "table", "all"]).await?;
    let all: Vec<KernelRoute> = serde_json::from_str(if text.trim().is_empty() { "[]" } else { &text })
        .map_err(|e| Error::Refused { message: format!("cannot parse the output of ip route show: {e}") })?;
    Ok(all.into_iter().map(|route| KernelRoute { family, ..route }).collect())
}

pub(super) fn exists(device: &str) -> bool {
    nix::net::if_::if_nametoindex(device).is_ok()
}

/// Removes an interface, if it exists, and the routes over it.
pub(super) async fn remove(device: &str) -> Result<(), Error> {
    if exists(device) {
        ip(&["link", "delete", device]).await?;
    }
    Ok(())
}

/// Sets a tunnel up. A reply may come through it although its request went another way, and strict filtering by the
/// reverse path would drop that.
pub(super) async fn bring_up(device: &str) -> Result<(), Error> {
    // The file is read-only in some containers.
    let _ = std::fs::write(format!("/proc/sys/net/ipv4/conf/{device}/rp_filter"), "2");
    ip(&["link", "set", device, "up"]).await.map(drop)
}

/// Makes the packets from a network that match `selector` look into a table first.
pub(super) async fn add_rule(
    from: IpNet,
    selector: &[&str],
    priority: &str,
    table: &str,
) -> Result<(), Error> {
    let (family, from) = (Family::of(from).option(), from.trunc().to_string());
    let rule = ["from", &from, "priority", priority, "table", table];
    let present = ip(&[&[family, "rule", "show"], &rule[..]].concat()).await?;
    // systemd-networkd deletes the rules of other programs, unless they have this protocol.
    if present.trim().is_empty() {
        ip(&[&[family, "rule", "add"], &rule[..], selector, &["protocol", "kernel"]].concat()).await?;
    }
    Ok(())
}

/// Removes the rules that [`add_rule`] has made for a table.
pub(super) async fn remove_rules(priority: &str, table: &str) {
    for family in Family::ALL {
        while ip(&[family.option(), "rule", "delete", "priority", priority, "table", table]).await.is_ok() {}
    }
}

/// Gives a tunnel the first address of this node's pod CIDR, so that replies to the node's own traffic return through it.
pub(super) async fn address_tunnel(device: &str, own: IpNet) -> Result<(), Error> {
    let present = addresses_of(device);
    // The address of a former pod CIDR may be another node's by now.
    let is_former = |address: &&IpAddr| {
        Family::of(**address) == Family::of(own) && **address != own.network() && !is_link_local(address)
    };
    let former =
        Vec::from_iter(present.iter().filter(is_former).map(|address| IpNet::from(*address).to_string()));
    // The new one comes first, because the kernel removes an interface's routes with its last address.
    if !present.contains(&own.network()) {
        let at_once: &[&str] = if Family::of(own) == Family::V6 { &["nodad", "noprefixroute"] } else { &[] };
        ip(&[&["address", "replace", &own.network().to_string(), "dev", device], at_once].concat()).await?;
    }
    for address in former {
        ip(&["address", "delete", &address, "dev", device]).await?;
    }
    Ok(())
}

pub(super) async fn ip(arguments: &[&str]) -> Result<String, Error> {
    run("ip", arguments).await
}

/// Runs one of iproute2's programs.
pub(super) async fn run(program: &str, arguments: &[&str]) -> Result<String, Error> {
    exec::run(Program::new(program, Limit::BRIEF).args(arguments), "iproute2").await.map_err(|error| {
        match error {
            Error::Refused { message } => {
                Error::Refused { message: format!("{program} {}: {message}", arguments.join(" ")) }
            }
            other => other,
        }
    })
}
