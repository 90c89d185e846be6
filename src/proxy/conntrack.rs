//! Deletes the conntrack entries of UDP flows to removed endpoints.
//!
//! UDP has no connection teardown, so a client that keeps its source port would otherwise reach the removed
//! endpoint forever. Calls use netlink in the network namespace of the calling thread, and block.
//!
//! Invariants: an entry is deleted only if its destination is a Service address or node port, and its
//! endpoint is not a current endpoint of that Service.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use crate::netlink::{Socket, attribute, attributes};
use crate::ruleset::Udp;

/// Netlink message types of subsystem 1 (conntrack).
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
/// Netlink attributes of a conntrack entry.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const ID: u16 = 12;
const ZONE: u16 = 18;
const IPPROTO_UDP: u8 = 17;

/// A conntrack entry.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Flow {
    protocol: u8,
    /// The original destination, before DNAT.
    wanted: SocketAddrV4,
    /// The source of replies: the endpoint.
    answers: SocketAddrV4,
    /// The attributes that identify the entry in a delete request.
    identity: Vec<u8>,
}

/// Deletes stale entries and returns their number. `local` holds the addresses of this node.
pub fn clean(udp: &Udp, local: &BTreeSet<Ipv4Addr>) -> io::Result<usize> {
    if udp.services.is_empty() && udp.node_ports.is_empty() {
        return Ok(0);
    }
    let socket = Socket::open()?;
    let stale = socket.dump(GET, &[], |body| flow(body).filter(|flow| is_stale(flow, udp, local)))?;
    for flow in &stale {
        match socket.request(DELETE, &flow.identity) {
            // The entry has expired since the dump.
            Err(error) if error.raw_os_error() == Some(nix::libc::ENOENT) => {}
            other => other?,
        }
    }
    Ok(stale.len())
}

fn is_stale(flow: &Flow, udp: &Udp, local: &BTreeSet<Ipv4Addr>) -> bool {
    if flow.protocol != IPPROTO_UDP {
        return false;
    }
    let here = || local.contains(flow.wanted.ip()) && !flow.wanted.ip().is_loopback();
    let endpoints = udp.services.get(&flow.wanted);
    let endpoints = endpoints.or_else(|| udp.node_ports.get(&flow.wanted.port()).filter(|_| here()));
    endpoints.is_some_and(|endpoints| !endpoints.contains(&flow.answers))
}

fn flow(body: &[u8]) -> Option<Flow> {
    let original = attribute(body, ORIGINAL)?;
    let reply = attribute(body, REPLY)?;
    let by_these = attributes(body).filter(|(number, ..)| [ORIGINAL, ID, ZONE].contains(number));
    Some(Flow {
        protocol: *attribute(attribute(original, 2)?, 1)?.first()?,
        wanted: SocketAddrV4::new(address(original, 2)?, port(original, 3)?),
        answers: SocketAddrV4::new(address(reply, 1)?, port(reply, 2)?),
        identity: by_these.flat_map(|(.., whole)| whole.iter().copied()).collect(),
    })
}

/// Address 1 (source) or 2 (destination) of a tuple.
fn address(tuple: &[u8], which: u16) -> Option<Ipv4Addr> {
    attribute(attribute(tuple, 1)?, which)?.first_chunk::<4>().map(|bytes| Ipv4Addr::from(*bytes))
}

/// Port 2 (source) or 3 (destination) of a tuple.
fn port(tuple: &[u8], which: u16) -> Option<u16> {
    attribute(attribute(tuple, 2)?, which)?.first_chunk::<2>().map(|bytes| u16::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::{Flow, is_stale};
    use crate::ruleset::Udp;

    #[test]
    fn only_connections_to_gone_endpoints_are_stale() {
        let udp = Udp {
            services: [
                ("10.96.0.10:53".parse().unwrap(), ["10.244.1.2:53".parse().unwrap()].into()),
                ("10.96.0.11:53".parse().unwrap(), [].into()),
            ]
            .into(),
            node_ports: [(30053, ["10.244.1.2:53".parse().unwrap()].into())].into(),
        };
        let check = |protocol, wanted: &str, answers: &str, expect: bool| {
            let (wanted, answers) = (wanted.parse().unwrap(), answers.parse().unwrap());
            let flow = Flow { protocol, wanted, answers, identity: Vec::new() };
            assert_eq!(is_stale(&flow, &udp, &["10.90.0.21".parse().unwrap()].into()), expect, "{flow:?}");
        };
        check(17, "10.96.0.10:53", "10.244.1.2:53", false);
        check(17, "10.96.0.10:53", "10.244.1.3:53", true);
        check(6, "10.96.0.10:53", "10.244.1.3:53", false);
        check(17, "10.96.0.11:53", "10.96.0.11:53", true);
        check(17, "10.90.0.21:30053", "10.244.9.9:53", true);
        check(17, "8.8.8.8:30053", "8.8.8.8:30053", false);
        check(17, "8.8.8.8:53", "8.8.8.8:53", false);
    }
}
