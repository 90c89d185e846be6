//! Neighbor discovery for IPv6 over Ethernet (RFC 4861). Pure.
//!
//! A request is a solicitation, a reply is a solicited advertisement, and an announcement is an unsolicited one.

use std::net::{IpAddr, Ipv6Addr};

use socket2::SockFilter;

use super::frame::{Frame, Mac, Operation};

/// ICMPv6's protocol number, and its message types.
const ICMP: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The flags of an advertisement.
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// The length of a message with the option for a MAC address.
const LENGTH: u8 = 32;
/// The EtherType and the IP header up to the addresses. A router would have lowered the hop limit.
const HEADER: [u8; 10] = [0x86, 0xdd, 0x60, 0, 0, 0, 0, LENGTH, ICMP, 255];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// A classic BPF program that keeps all other IPv6 traffic from a packet socket.
pub(super) fn filter() -> [SockFilter; 7] {
    let (load_byte, jump_if_equal, return_length) = (0x30, 0x15, 0x06);
    [
        SockFilter::new(load_byte, 0, 0, 20),
        SockFilter::new(jump_if_equal, 0, 4, ICMP.into()),
        SockFilter::new(load_byte, 0, 0, 54),
        SockFilter::new(jump_if_equal, 1, 0, SOLICITATION.into()),
        SockFilter::new(jump_if_equal, 0, 1, ADVERTISEMENT.into()),
        SockFilter::new(return_length, 0, 0, u32::MAX),
        SockFilter::new(return_length, 0, 0, 0),
    ]
}

/// The multicast group to which solicitations for an address go.
pub(super) fn group(address: Ipv6Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(0xff02 << 112 | 0x1ff << 24 | address.to_bits() & 0xff_ffff)
}

pub(super) fn parse(bytes: &[u8]) -> Option<Frame> {
    let mac = |at: usize| Some(Mac(*bytes.get(at..)?.first_chunk()?));
    let address = |at: usize| Some(IpAddr::from(*bytes.get(at..)?.first_chunk::<16>()?));
    let (source, destination, subject) = (address(22)?, address(38)?, address(62)?);
    let (operation, sender, target) = match (&bytes[20..22], bytes[54]) {
        ([ICMP, 255], SOLICITATION) => (Operation::Request, source, subject),
        ([ICMP, 255], ADVERTISEMENT) if bytes[58] & SOLICITED == 0 => (Operation::Request, subject, subject),
        ([ICMP, 255], ADVERTISEMENT) => (Operation::Reply, subject, destination),
        _ => return None,
    };
    Some(Frame { destination: mac(0)?, operation, sender_mac: mac(6)?, sender, target })
}

/// `sender` and `target` are the frame's.
pub(super) fn encode(frame: &Frame, sender: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    // A host that checks for duplicates asks from no address, and is answered with an announcement.
    let (kind, flags, to, subject) = match frame.operation {
        _ if sender == target || target.is_unspecified() => (ADVERTISEMENT, OVERRIDE, ALL_NODES, sender),
        Operation::Reply => (ADVERTISEMENT, SOLICITED | OVERRIDE, target, sender),
        Operation::Request => (SOLICITATION, 0, group(target), target),
    };
    let (own, option) = (&frame.sender_mac.0, [if kind == SOLICITATION { 1 } else { 2 }, 1]);
    let mut packet = [
        &sender.octets()[..],
        &to.octets(),
        &[kind, 0, 0, 0, flags, 0, 0, 0],
        &subject.octets(),
        &option,
        own,
    ]
    .concat();
    let sum = checksum(&packet);
    packet[34..36].copy_from_slice(&sum.to_be_bytes());
    let [.., a, b, c, d] = to.octets();
    let is_for_all = frame.destination == Mac::BROADCAST || to == ALL_NODES;
    let destination = if is_for_all { [0x33, 0x33, a, b, c, d] } else { frame.destination.0 };
    [&destination[..], own, &HEADER, &packet].concat()
}

/// The checksum of a message that follows the two addresses of its packet.
fn checksum(packet: &[u8]) -> u16 {
    ping::checksum(&[packet, &[0, LENGTH, 0, ICMP]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_frame_is_read_as_it_was_meant() {
        let (pool, node) = ("fd00::1:100".parse().unwrap(), "fd00::7".parse().unwrap());
        let (one, all) = (Mac([7; 6]), Mac::BROADCAST);
        for (operation, sender, target, destination, written) in [
            (Operation::Request, node, pool, all, Mac([0x33, 0x33, 0xff, 1, 1, 0])),
            (Operation::Request, node, pool, one, one),
            (Operation::Reply, pool, node, one, one),
            (Operation::Request, pool, pool, all, Mac([0x33, 0x33, 0, 0, 0, 1])),
        ] {
            let frame = Frame {
                destination,
                operation,
                sender_mac: Mac([2; 6]),
                sender: IpAddr::V6(sender),
                target: IpAddr::V6(target),
            };
            let bytes = encode(&frame, sender, target);
            assert_eq!(parse(&bytes), Some(Frame { destination: written, ..frame }));
            assert_eq!((bytes.len(), checksum(&bytes[22..])), (86, 0));
            assert!((0..78).all(|length| parse(&bytes[..length]).is_none()));
        }
    }

    #[test]
    fn fuzz_ndp() {
        let seeds =
            [(SOLICITATION, 0), (ADVERTISEMENT, 0), (ADVERTISEMENT, SOLICITED)].map(|(kind, flags)| {
                [&[7; 12][..], &HEADER, &[1; 32], &[kind, 0, 0, 0, flags], &[2; 27]].concat()
            });
        support::fuzz::bytes(seeds, |input| {
            if let Some(frame @ Frame { sender: IpAddr::V6(sender), target: IpAddr::V6(target), .. }) =
                parse(input)
            {
                let bytes = encode(&frame, sender, target);
                let again = parse(&bytes).unwrap();
                assert_eq!((again.sender, again.sender_mac), (frame.sender, frame.sender_mac));
                assert_eq!(checksum(&bytes[22..]), 0);
            }
        });
    }
}
