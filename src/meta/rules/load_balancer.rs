//! The pool of addresses for Services of type LoadBalancer, and the record of the address that a Service has from it.

use std::{net::Ipv4Addr, ops::RangeInclusive, str::FromStr};

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Service;

/// The type of the condition whose message is a Service's address from the pool.
pub const ASSIGNED: &str = "trireme.io/AddressAssigned";
/// The name of the pool of ranges that are given without a name.
pub const DEFAULT_POOL: &str = "default";
/// The label of nodes that load balancers do not use.
pub const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const MAX_RANGE_SIZE: u32 = 1 << 16;

/// A part of a pool: an address, `FIRST-LAST` or a CIDR, optionally after `POOL=`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AddressRange {
    /// The name by which a Service can ask for its pool.
    pub pool: String,
    /// The addresses, both ends included.
    pub addresses: RangeInclusive<Ipv4Addr>,
}

impl AddressRange {
    /// Whether an address is in both this range and `network`.
    #[must_use]
    pub fn overlaps(&self, network: Ipv4Net) -> bool {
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
            "must be an IPv4 address, a range such as 192.168.1.240-192.168.1.250, or a CIDR, optionally after NAME=",
        )?;
        let is_special = |address: Ipv4Addr| {
            address.is_loopback() || address.is_link_local() || !(1..224).contains(&address.octets()[0])
        };
        match last.to_bits().checked_sub(first.to_bits()) {
            None => Err("the first address is above the last".into()),
            Some(MAX_RANGE_SIZE..) => Err(format!("has more than {MAX_RANGE_SIZE} addresses")),
            _ if is_special(first) || is_special(last) => {
                Err("is a reserved range: use free addresses of the nodes' subnet".into())
            }
            _ => Ok(Self { pool: pool.trim().into(), addresses: first..=last }),
        }
    }
}

fn ends(range: &str) -> Option<(Ipv4Addr, Ipv4Addr)> {
    if let Ok(network) = range.parse::<Ipv4Net>() {
        // 192.168.1.240/24 is rather an address with its subnet's length than a wish for the whole subnet.
        return (network == network.trunc()).then(|| (network.network(), network.broadcast()));
    }
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    Some((first.trim().parse().ok()?, last.trim().parse().ok()?))
}

/// The address that a Service has from the pool. It must also be the one in `status.loadBalancer`, because another
/// controller, or an earlier release, replaces that and leaves the condition.
#[must_use]
pub fn assigned(service: &Service) -> Option<Ipv4Addr> {
    let status = service.status.as_ref()?;
    let condition = status.conditions.as_ref()?.iter().find(|condition| condition.type_ == ASSIGNED)?;
    let shown = status.load_balancer.as_ref()?.ingress.as_ref()?.first()?.ip.as_ref()?;
    shown.parse().ok().filter(|_| *shown == condition.message)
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
        check("10.0.0.240/24", "must be an IPv4 address");
        check("10.0.0.5-9", "must be an IPv4 address");
        check("fd00::1", "must be an IPv4 address");
        check("10.0.0.9-10.0.0.5", "above the last");
        check("10.0.0.0/15", "more than 65536");
        check("224.0.0.1", "reserved");
        check("A B=10.0.0.5", "name of the pool");
    }
}
