//! ARP frames for IPv4 over Ethernet (RFC 826), the interfaces that carry them, and a socket for them.

use std::os::fd::AsRawFd;
use std::{fmt, io, net::Ipv4Addr};

use ipnet::Ipv4Net;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, socket_with};
use tokio::{io::Interest, net::UdpSocket};

/// The EtherType of ARP; then the types of Ethernet and of IPv4, and the lengths of their addresses.
const HEADER: [u8; 8] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4];
/// The length of the shortest Ethernet frame.
const FRAME_LENGTH: usize = 60;

/// An Ethernet address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mac(pub(super) [u8; 6]);

impl Mac {
    pub(super) const BROADCAST: Self = Self([0xff; 6]);
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Request = 1,
    Reply = 2,
}

/// An ARP message in its Ethernet frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) destination: Mac,
    pub(super) operation: Operation,
    pub(super) sender_mac: Mac,
    pub(super) sender: Ipv4Addr,
    pub(super) target: Ipv4Addr,
}

impl Frame {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mac = |at: usize| Some(Mac(*bytes.get(at..)?.first_chunk()?));
        let address = |at: usize| Some(Ipv4Addr::from(*bytes.get(at..)?.first_chunk::<4>()?));
        let operation = match bytes.get(12..22)?.strip_prefix(&HEADER)? {
            [0, 1] => Operation::Request,
            [0, 2] => Operation::Reply,
            _ => return None,
        };
        Some(Self {
            destination: mac(0)?,
            operation,
            sender_mac: mac(22)?,
            sender: address(28)?,
            target: address(38)?,
        })
    }

    fn encode(&self) -> Vec<u8> {
        let (own, operation) = (&self.sender_mac.0, [0, self.operation as u8]);
        let target_mac = if self.operation == Operation::Reply { self.destination.0 } else { [0; 6] };
        let (sender, target) = (self.sender.octets(), self.target.octets());
        let mut bytes =
            [&self.destination.0[..], own, &HEADER, &operation, own, &sender, &target_mac, &target].concat();
        bytes.resize(FRAME_LENGTH, 0);
        bytes
    }
}

/// A subnet of an Ethernet interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) subnet: Ipv4Net,
    pub(super) mac: Mac,
    interface: LinkAddr,
}

impl Link {
    pub(super) fn index(&self) -> usize {
        self.interface.ifindex()
    }
}

/// The subnets of the interfaces that use ARP.
pub(super) fn links() -> Vec<Link> {
    let all: Vec<InterfaceAddress> = getifaddrs().into_iter().flatten().collect();
    let link = |one: &InterfaceAddress| {
        let (address, mask) = (one.address?.as_sockaddr_in()?.ip(), one.netmask?.as_sockaddr_in()?.ip());
        // An address with a label, such as eth0:1, belongs to eth0.
        let name = one.interface_name.split(':').next()?;
        let mut same = all.iter().filter(|other| other.interface_name == name);
        let interface = same.find_map(|other| other.address?.as_link_addr().copied())?;
        Some(Link {
            subnet: Ipv4Net::with_netmask(address, mask).ok()?.trunc(),
            mac: Mac(interface.addr()?),
            interface,
        })
    };
    let without_arp = InterfaceFlags::IFF_LOOPBACK | InterfaceFlags::IFF_NOARP;
    all.iter().filter(|one| !one.flags.intersects(without_arp)).filter_map(link).collect()
}

/// A packet socket for the ARP frames of all interfaces. tokio's type only waits until it is readable.
pub(super) struct Socket(UdpSocket);

impl Socket {
    pub(super) fn open() -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, Some(eth::ARP))?;
        UdpSocket::from_std(socket.into()).map(Self)
    }

    pub(super) fn send(&self, link: &Link, frame: &Frame) -> nix::Result<usize> {
        sendto(self.0.as_raw_fd(), &frame.encode(), &link.interface, MsgFlags::empty())
    }

    /// The next frame for this host, with the index of its interface. It is cancel safe.
    pub(super) async fn receive(&self) -> (usize, Frame) {
        let mut bytes = [0; FRAME_LENGTH];
        loop {
            let read = || Ok(recvfrom::<LinkAddr>(self.0.as_raw_fd(), &mut bytes)?);
            // A promiscuous interface also gets the frames of other hosts and of other VLANs.
            if let Ok((length, Some(from))) = self.0.async_io(Interest::READABLE, read).await
                && from.pkttype() != nix::libc::PACKET_OTHERHOST
                && let Some(frame) = Frame::parse(&bytes[..length])
            {
                return (from.ifindex(), frame);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_have_the_layout_of_the_rfc() {
        let (sender, target) = (Ipv4Addr::new(10, 0, 0, 100), Ipv4Addr::new(10, 0, 0, 7));
        let frame = Frame {
            destination: Mac([7; 6]),
            operation: Operation::Reply,
            sender_mac: Mac([1; 6]),
            sender,
            target,
        };
        let bytes = frame.encode();
        let hex: String = bytes[..42].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "070707070707010101010101080600010800060400020101010101010a0000640707070707070a000007"
        );
        assert_eq!([Frame::parse(&bytes), Frame::parse(&bytes[..42])], [Some(frame); 2]);
        assert!((0..42).all(|length| Frame::parse(&bytes[..length]).is_none()));
        assert_eq!(frame.sender_mac.to_string(), "01:01:01:01:01:01");
    }
}
