//! The kernel's notices of changes by other programs, such as a network manager that restarts.
//!
//! A notice only makes a loop look earlier. Each loop also looks at an interval, so it works without notices.

use std::future::pending;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::libc;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
};
use tokio::{io::Interest, net::UdpSocket};

use crate::netlink::{Message, ROUTE_PROTOCOL, attribute, messages};

const ROUTING_GROUPS: [u32; 7] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV6_RULE,
];
const NFTABLES_GROUP: u32 = 7;
/// The lengths of the headers before the attributes of a route and of a link.
const ROUTE_HEADER: usize = 12;
const LINK_HEADER: usize = 16;

/// A subscription in the network namespace of the calling thread.
pub(crate) struct Notices {
    /// tokio's type only waits until it is readable.
    socket: Option<UdpSocket>,
    matters: fn(&Message<'_>) -> bool,
}

impl Notices {
    /// The changes after which a route, a rule or a tunnel of ours may be missing.
    pub(crate) fn of_routing() -> Self {
        Self { socket: subscribe(SockProtocol::NetlinkRoute, &ROUTING_GROUPS).ok(), matters: affects_routes }
    }

    /// All changes of nftables.
    pub(crate) fn of_nftables() -> Self {
        Self { socket: subscribe(SockProtocol::NetlinkNetFilter, &[NFTABLES_GROUP]).ok(), matters: |_| true }
    }

    /// Waits for a change, and discards the notices that are queued behind it. It is cancel safe.
    pub(crate) async fn next(&self) {
        let Some(socket) = &self.socket else { return pending().await };
        let mut buffer = vec![0; 1 << 14];
        let read = |buffer: &mut [u8]| Ok(recv(socket.as_raw_fd(), buffer, MsgFlags::empty())?);
        // An error means that the queue has overflowed, and notices are lost.
        while let Ok(length) = socket.async_io(Interest::READABLE, || read(&mut buffer)).await {
            if messages(&buffer[..length]).any(|message| (self.matters)(&message)) {
                break;
            }
        }
        while read(&mut buffer).is_ok() {}
    }
}

fn subscribe(protocol: SockProtocol, groups: &[u32]) -> io::Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket: OwnedFd = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
    let mask = groups.iter().fold(0, |mask, group| mask | 1 << (group - 1));
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, mask))?;
    UdpSocket::from_std(socket.into())
}

/// The start and the end of a pod do not count, and neither does a sync that changes nothing.
fn affects_routes(Message { kind, body }: &Message<'_>) -> bool {
    let starts_with = |header: usize, number: u16, prefix: &[u8]| {
        body.get(header..)
            .and_then(|all| attribute(all, number))
            .is_some_and(|value| value.starts_with(prefix))
    };
    match (*kind, *body) {
        (libc::RTM_DELRULE, _) | (libc::RTM_DELROUTE, [_, _, _, _, _, ROUTE_PROTOCOL, ..]) => true,
        // The kernel drops routes of IPv4 with their interface or address, and sends no notice of that. They can be
        // added again when the route to the subnet or the default route is back.
        (libc::RTM_NEWROUTE | libc::RTM_DELROUTE, &[_, length, _, _, libc::RT_TABLE_MAIN, protocol, ..]) => {
            length == 0
                || protocol == libc::RTPROT_KERNEL && !starts_with(ROUTE_HEADER, libc::RTA_DST, &[0xfe, 0x80])
        }
        (libc::RTM_DELADDR, &[_, _, _, scope, ..]) => scope == libc::RT_SCOPE_UNIVERSE,
        (libc::RTM_NEWLINK | libc::RTM_DELLINK, &[_, _, _, _, _, _, _, _, a, b, c, d, ..]) => {
            i32::from_ne_bytes([a, b, c, d]) & libc::IFF_UP == 0
                && starts_with(LINK_HEADER, libc::IFLA_IFNAME, b"trireme-")
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use futures::FutureExt;
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// Runs the commands in a new network namespace, and checks which of them cause a notice. Needs root.
    fn check(subscribe: fn() -> Notices, commands: &'static [(&str, bool)]) {
        let test = async move {
            unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
            for (command, expect) in commands {
                let notices = subscribe();
                assert!(Command::new("sh").args(["-ec", command]).status().unwrap().success(), "{command}");
                // The first event of a socket has all its readiness.
                notices.socket.as_ref().unwrap().writable().await.unwrap();
                assert_eq!(notices.next().now_or_never().is_some(), *expect, "{command}");
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        std::thread::spawn(move || runtime.block_on(test)).join().unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn losses_are_noticed_and_pods_are_not() {
        check(
            Notices::of_routing,
            &[
                ("ip link add eth0 up type veth peer name far; ip link set far up", false),
                ("ip address add 10.0.0.1/24 dev eth0", true),
                ("ip route add 10.244.1.0/24 via 10.0.0.2 proto 213; ip rule add table 213", false),
                ("ip route flush proto 213", true),
                ("ip rule delete table 213", true),
                ("ip link set eth0 down; ip link set eth0 up", true),
                ("ip route add default via 10.0.0.9", true),
                ("ip link add pod up type veth peer name end; ip link set end up; ip link delete pod", false),
                ("ip link add trireme-vxlan type vxlan id 213 dstport 4789", true),
                ("ip link set trireme-vxlan up; ip address replace 10.244.0.0 dev trireme-vxlan", false),
                ("ip -4 address flush dev trireme-vxlan", true),
                ("ip link set trireme-vxlan down", true),
                ("ip link delete trireme-vxlan", true),
            ],
        );
    }

    #[test]
    #[ignore = "needs root"]
    fn a_flushed_ruleset_is_noticed() {
        let commands =
            &[("nft list ruleset", false), ("nft add table ip t", true), ("nft flush ruleset", true)];
        check(Notices::of_nftables, commands);
    }
}
