//! Shows whether the host's rules have changed, without running a program.

use std::fs;

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// Netlink messages of subsystem 10 (nftables).
const NEW_GENERATION: u16 = 0xa0f;
const GET_GENERATION: u16 = 0xa10;
const REQUEST_FLAG: u16 = 1;
/// The length of the headers of netlink and of netfilter.
const HEADERS: u32 = 20;
/// The lists of the tables of iptables-legacy, which counts no changes.
const LEGACY_TABLES: [&str; 2] = ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"];

/// A number that changes with each transaction of nftables; `None` if the rules can change without it.
pub fn generation() -> Option<u32> {
    if LEGACY_TABLES.iter().any(|file| fs::read_to_string(file).is_ok_and(|names| names.contains("filter"))) {
        return None;
    }
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::NETFILTER))
            .ok()?;
    let mut request =
        [&HEADERS.to_ne_bytes()[..], &GET_GENERATION.to_ne_bytes(), &REQUEST_FLAG.to_ne_bytes()].concat();
    request.resize(HEADERS as usize, 0);
    send(&socket, &request, SendFlags::empty()).ok()?;
    // The number is the first attribute.
    let mut reply = [0; HEADERS as usize + 8];
    recv(&socket, &mut reply, RecvFlags::DONTWAIT).ok()?;
    let number = reply.last_chunk().filter(|_| reply[4..6] == NEW_GENERATION.to_ne_bytes())?;
    Some(u32::from_be_bytes(*number))
}
