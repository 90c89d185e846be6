//! Deletes the conntrack entries that bind clients to removed endpoints. Calls block.
//!
//! A UDP client that keeps its source port would otherwise reach the removed endpoint forever. A TCP or SCTP client
//! that has had no reply, as from a host without power, would send all its retries there.
//!
//! Invariants: only entries for a Service's frontend are deleted, and never that of an answered TCP or SCTP connection.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use meta::network::Family;

use crate::frontends::{Frontend, Frontends, Protocol};
use crate::netlink::{Socket, attribute, attributes, ip_address, number_attribute};

/// Netlink message types of subsystem 1 (conntrack).
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
/// Netlink attributes of a conntrack entry.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const ID: u16 = 12;
const ZONE: u16 = 18;
const STATUS_MASK: u16 = 26;
/// The status bit of an entry that has had a packet in the reply direction.
const SEEN_REPLY: u32 = 1 << 1;

/// A conntrack entry.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Flow {
    protocol: Protocol,
    /// The original destination, before DNAT.
    destination: SocketAddr,
    /// The source of replies: the endpoint.
    reply_source: SocketAddr,
    is_answered: bool,
    /// The attributes that identify the entry in a delete request.
    identity: Vec<u8>,
}

/// Deletes the stale entries of these frontends in the network namespace of the calling thread, and returns
/// their number. `local` holds the addresses of this node.
pub fn clean(family: Family, frontends: &Frontends, local: &BTreeSet<IpAddr>) -> io::Result<usize> {
    if frontends.0.is_empty() {
        return Ok(0);
    }
    // Unanswered entries are few, so the kernel selects them where possible. Older kernels ignore the filter.
    let filter = if frontends.0.keys().any(|frontend| frontend.protocol == Protocol::Udp) {
        Vec::new()
    } else {
        [number_attribute(STATUS, 0), number_attribute(STATUS_MASK, SEEN_REPLY)].concat()
    };
    let socket = Socket::open(family)?;
    let stale =
        socket.dump(GET, &filter, |body| flow(body).filter(|flow| is_stale(flow, frontends, local)))?;
    for flow in &stale {
        match socket.request(DELETE, &flow.identity) {
            // The entry has expired since the dump.
            Err(error) if error.raw_os_error() == Some(nix::libc::ENOENT) => {}
            other => other?,
        }
    }
    Ok(stale.len())
}

fn is_stale(flow: &Flow, frontends: &Frontends, local: &BTreeSet<IpAddr>) -> bool {
    if flow.is_answered && flow.protocol != Protocol::Udp {
        return false;
    }
    let (address, port) = (flow.destination.ip(), flow.destination.port());
    let at = |address| frontends.0.get(&Frontend { address, protocol: flow.protocol, port });
    let node_port = || at(None).filter(|_| local.contains(&address) && !address.is_loopback());
    at(Some(address)).or_else(node_port).is_some_and(|endpoints| !endpoints.contains(&flow.reply_source))
}

fn flow(body: &[u8]) -> Option<Flow> {
    let original = attribute(body, ORIGINAL)?;
    let reply = attribute(body, REPLY)?;
    let protocol = *attribute(attribute(original, 2)?, 1)?.first()?;
    let by_these = attributes(body).filter(|(number, ..)| [ORIGINAL, ID, ZONE].contains(number));
    Some(Flow {
        protocol: Protocol::ALL.into_iter().find(|known| *known as u8 == protocol)?,
        destination: SocketAddr::new(address(original, 2)?, port(original, 3)?),
        reply_source: SocketAddr::new(address(reply, 1)?, port(reply, 2)?),
        is_answered: u32::from_be_bytes(*attribute(body, STATUS)?.first_chunk()?) & SEEN_REPLY != 0,
        identity: by_these.flat_map(|(.., whole)| whole.iter().copied()).collect(),
    })
}

/// Address 1 (source) or 2 (destination) of a tuple. Those of IPv6 have the numbers 3 and 4.
fn address(tuple: &[u8], which: u16) -> Option<IpAddr> {
    let both = attribute(tuple, 1)?;
    ip_address(attribute(both, which).or_else(|| attribute(both, which + 2))?)
}

/// Port 2 (source) or 3 (destination) of a tuple.
fn port(tuple: &[u8], which: u16) -> Option<u16> {
    attribute(attribute(tuple, 2)?, which)?.first_chunk::<2>().map(|bytes| u16::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_connections_to_removed_endpoints_are_stale() {
        use Protocol::{Tcp, Udp};
        let mut frontends = Frontends::default();
        let one = Arc::new(["10.244.1.2:53".parse().unwrap()].into());
        for protocol in [Tcp, Udp] {
            let at = |address: &str, port| Frontend { address: address.parse().ok(), protocol, port };
            frontends.claim(at("10.96.0.10", 53), &one);
            frontends.claim(at("10.96.0.11", 53), &Arc::default());
            frontends.claim(at("", 30053), &one);
        }
        let local = ["10.90.0.21".parse().unwrap()].into();
        let check = |protocol, is_answered, destination: &str, reply_source: &str, expect: bool| {
            let (destination, reply_source) = (destination.parse().unwrap(), reply_source.parse().unwrap());
            let flow = Flow { protocol, destination, reply_source, is_answered, identity: Vec::new() };
            assert_eq!(is_stale(&flow, &frontends, &local), expect, "{flow:?}");
        };
        check(Udp, true, "10.96.0.10:53", "10.244.1.2:53", false);
        check(Udp, true, "10.96.0.10:53", "10.244.1.3:53", true);
        check(Udp, false, "10.96.0.11:53", "10.96.0.11:53", true);
        check(Udp, true, "10.90.0.21:30053", "10.244.9.9:53", true);
        check(Udp, true, "192.0.2.8:30053", "192.0.2.8:30053", false);
        check(Udp, true, "192.0.2.8:53", "192.0.2.8:53", false);
        check(Tcp, true, "10.96.0.10:53", "10.244.1.3:53", false);
        check(Tcp, false, "10.96.0.10:53", "10.244.1.3:53", true);
        check(Tcp, false, "10.96.0.10:53", "10.244.1.2:53", false);
        // The connection began before the Service had rules.
        check(Tcp, false, "10.96.0.10:53", "10.96.0.10:53", true);
    }
}
