//! The pool of addresses for Services of type LoadBalancer, and the record of the address that a Service has from it.

use std::{net::IpAddr, ops::RangeInclusive, str::FromStr};

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use k8s_openapi::api::core::v1::Service;

use crate::network::Family;

/// The type of the condition whose message has a Service's addresses from the pool, with a comma.
pub const ASSIGNED: &str = "trireme.io/AddressAssigned";
/// The name of the pool of ranges that are given without a name.
pub const DEFAULT_POOL: &str = "default";
/// The label of nodes that load balancers do not use.
pub const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const MAX_RANGE_SIZE: usize = 1 << 16;

/// A part of a pool: an address, `FIRST-LAST` or a CIDR, optionally after `POOL=`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AddressRange {
    /// The name by which a Service can ask for its pool.
    pub pool: String,
    /// The addresses, both ends included.
    pub addresses: RangeInclusive<IpAddr>,
}

impl AddressRange {
    /// The family of the addresses.
    #[must_use]
    pub fn family(&self) -> Family {
        Family::of(*self.addresses.start())
    }

    /// The addresses, in order.
    pub fn iter(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let all: Option<IpAddrRange> = match self.addresses.clone().into_inner() {
            (IpAddr::V4(first), IpAddr::V4(last)) => Some(Ipv4AddrRange::new(first, last).into()),
            (IpAddr::V6(first), IpAddr::V6(last)) => Some(Ipv6AddrRange::new(first, last).into()),
            _ => None,
        };
        all.into_iter().flatten()
    }

    /// Whether an address is in both this range and `network`.
    #[must_use]
    pub fn overlaps(&self, network: IpNet) -> bool {
        *self.addresses.start() <= network.broadcast() && network.network() <= *self.addresses.end()
    }
}

impl FromStr for AddressRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (pool, range) = text.split_once('=').unwrap_or((DEFAULT_POOL, text));
        if let Some(why) = crate::name::dns1123_subdomain(pool.trim()).first() {
            return Err(format!("the name of the pool is invalid: {why}"));
        }
        let (first, last) = ends(range.trim()).ok_or(
            "must be an IP address, a range such as 192.168.1.240-192.168.1.250, or a CIDR, optionally after NAME=",
        )?;
        let range = Self { pool: pool.trim().into(), addresses: first..=last };
        if first > last {
            Err("the first address is above the last".into())
        } else if range.iter().take(MAX_RANGE_SIZE + 1).count() > MAX_RANGE_SIZE {
            Err(format!("has more than {MAX_RANGE_SIZE} addresses"))
        } else if is_reserved(first) || is_reserved(last) {
            Err("is a reserved range: use free addresses of the nodes' subnet".into())
        } else {
            Ok(range)
        }
    }
}

fn is_reserved(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || !(1..224).contains(&ip.octets()[0]),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || !(1..255).contains(&ip.octets()[0]),
    }
}

fn ends(range: &str) -> Option<(IpAddr, IpAddr)> {
    if let Ok(network) = range.parse::<IpNet>() {
        // 192.168.1.240/24 is rather an address with its subnet's length than a wish for the whole subnet.
        return (network == network.trunc()).then(|| (network.network(), network.broadcast()));
    }
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let first: IpAddr = first.trim().parse().ok()?;
    Some((first, Family::of(first).address(last.trim())?))
}

/// The addresses that a Service has from the pool, at most one of each family. They must also be in
/// `status.loadBalancer`, because another controller replaces that and leaves the condition.
#[must_use]
pub fn assigned(service: &Service) -> Vec<IpAddr> {
    let Some(status) = &service.status else { return Vec::new() };
    let record = status.conditions.iter().flatten().find(|condition| condition.type_ == ASSIGNED);
    let recorded = record.into_iter().flat_map(|condition| condition.message.split(','));
    let shown = status.load_balancer.iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    let both = recorded.zip(shown).filter(|(recorded, shown)| shown.ip.as_deref() == Some(recorded));
    both.filter_map(|(text, _)| text.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_people_write_them() {
        let check = |text: &str, expect: &str| {
            let found = match text.parse::<AddressRange>() {
                Ok(range) => format!("{} {:?}", range.pool, range.addresses),
                Err(why) => why,
            };
            assert!(found.contains(expect), "{text}: {found}");
        };
        check("10.0.0.5", "default 10.0.0.5..=10.0.0.5");
        check("10.0.0.5 - 10.0.1.9", "default 10.0.0.5..=10.0.1.9");
        check("public = 10.0.0.16/28", "public 10.0.0.16..=10.0.0.31");
        check("10.0.0.240/24", "must be an IP address");
        check("10.0.0.5-9", "must be an IP address");
        check("FD00::100/120", "default fd00::100..=fd00::1ff");
        check("10.0.0.5-fd00::1", "must be an IP address");
        check("fd00::/64", "more than 65536");
        check("fe80::1", "reserved");
        check("10.0.0.9-10.0.0.5", "above the last");
        check("10.0.0.0/15", "more than 65536");
        check("224.0.0.1", "reserved");
        check("A B=10.0.0.5", "name of the pool");
    }
}
