//! The Ethernet interfaces of this host, and a socket for their frames of ARP or of neighbor discovery.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::{io, net::IpAddr};

use ipnet::IpNet;
use meta::network::Family;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, socket_with};
use socket2::SockRef;
use tokio::{io::Interest, net::UdpSocket};

use super::frame::{Frame, Mac};
use super::{arp, ndp};
use crate::interfaces::ip_of;

/// The part of a frame that is read.
const READ_LENGTH: usize = 128;

/// A subnet of an Ethernet interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) subnet: IpNet,
    pub(super) mac: Mac,
    interface: LinkAddr,
}

impl Link {
    pub(super) fn index(&self) -> usize {
        self.interface.ifindex()
    }
}

/// The subnets of the interfaces that resolve addresses.
pub(super) fn links() -> Vec<Link> {
    let all: Vec<InterfaceAddress> = getifaddrs().into_iter().flatten().collect();
    let link = |one: &InterfaceAddress| {
        let (address, mask) = (ip_of(one.address?)?, ip_of(one.netmask?)?);
        // An address with a label, such as eth0:1, belongs to eth0.
        let name = one.interface_name.split(':').next()?;
        let mut same = all.iter().filter(|other| other.interface_name == name);
        let interface = same.find_map(|other| other.address?.as_link_addr().copied())?;
        Some(Link {
            subnet: IpNet::with_netmask(address, mask).ok()?.trunc(),
            mac: Mac(interface.addr()?),
            interface,
        })
    };
    let without_arp = InterfaceFlags::IFF_LOOPBACK | InterfaceFlags::IFF_NOARP;
    all.iter().filter(|one| !one.flags.intersects(without_arp)).filter_map(link).collect()
}

/// A packet socket for one family on all interfaces.
pub(super) struct Socket {
    pub(super) family: Family,
    /// tokio's type only waits until it is readable.
    packets: UdpSocket,
    /// The sockets whose memberships make interfaces and switches pass on the solicitations for an address.
    members: BTreeMap<(IpAddr, usize), std::net::UdpSocket>,
}

impl Socket {
    pub(super) fn open(family: Family) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let protocol = if family == Family::V4 { eth::ARP } else { eth::IPV6 };
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, Some(protocol))?;
        if family == Family::V6 {
            SockRef::from(&socket).attach_filter(&ndp::filter())?;
        }
        Ok(Self { family, packets: UdpSocket::from_std(socket.into())?, members: BTreeMap::new() })
    }

    /// Listens for the requests for these addresses, each with the index of its interface.
    pub(super) fn listen_for(&mut self, addresses: impl Iterator<Item = (IpAddr, usize)>) {
        let join = |(address, index): (IpAddr, usize)| {
            let IpAddr::V6(address) = address else { return None };
            let member = std::net::UdpSocket::bind("[::1]:0").and_then(|member| {
                member
                    .join_multicast_v6(&ndp::group(address), index.try_into().unwrap_or_default())
                    .map(|()| member)
            });
            member
                .inspect_err(
                    |error| tracing::warn!(%address, %error, "cannot join the address's multicast group"),
                )
                .ok()
        };
        let mut known = std::mem::take(&mut self.members);
        self.members =
            addresses.filter_map(|key| Some((key, known.remove(&key).or_else(|| join(key))?))).collect();
    }

    pub(super) fn send(&self, link: &Link, frame: &Frame) -> nix::Result<usize> {
        let bytes = match (frame.sender, frame.target) {
            (IpAddr::V4(sender), IpAddr::V4(target)) => arp::encode(frame, sender, target),
            (IpAddr::V6(sender), IpAddr::V6(target)) => ndp::encode(frame, sender, target),
            _ => return Err(nix::Error::EAFNOSUPPORT),
        };
        sendto(self.packets.as_raw_fd(), &bytes, &link.interface, MsgFlags::empty())
    }

    /// The next frame for this host, with the index of its interface. It is cancel safe.
    pub(super) async fn receive(&self) -> (usize, Frame) {
        let (mut bytes, parse) =
            ([0; READ_LENGTH], if self.family == Family::V4 { arp::parse } else { ndp::parse });
        loop {
            let read = || Ok(recvfrom::<LinkAddr>(self.packets.as_raw_fd(), &mut bytes)?);
            // A promiscuous interface also gets the frames of other hosts and of other VLANs.
            if let Ok((length, Some(from))) = self.packets.async_io(Interest::READABLE, read).await
                && from.pkttype() != nix::libc::PACKET_OTHERHOST
                && let Some(frame) = parse(&bytes[..length])
            {
                return (from.ifindex(), frame);
            }
        }
    }
}
