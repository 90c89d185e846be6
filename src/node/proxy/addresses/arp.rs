//! ARP frames for IPv4 over Ethernet (RFC 826). Pure.

use std::net::{IpAddr, Ipv4Addr};

use super::frame::{Frame, Mac, Operation};

/// The EtherType of ARP; then the types of Ethernet and of IPv4, and the lengths of their addresses.
const HEADER: [u8; 8] = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4];
/// The length of the shortest Ethernet frame.
const FRAME_LENGTH: usize = 60;

pub(super) fn parse(bytes: &[u8]) -> Option<Frame> {
    let mac = |at: usize| Some(Mac(*bytes.get(at..)?.first_chunk()?));
    let address = |at: usize| Some(IpAddr::from(*bytes.get(at..)?.first_chunk::<4>()?));
    let operation = match bytes.get(12..22)?.strip_prefix(&HEADER)? {
        [0, 1] => Operation::Request,
        [0, 2] => Operation::Reply,
        _ => return None,
    };
    Some(Frame {
        destination: mac(0)?,
        operation,
        sender_mac: mac(22)?,
        sender: address(28)?,
        target: address(38)?,
    })
}

/// `sender` and `target` are the frame's.
pub(super) fn encode(frame: &Frame, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let (own, to, operation) = (&frame.sender_mac.0, frame.destination.0, [0, frame.operation as u8]);
    let target_mac = if frame.operation == Operation::Reply { to } else { [0; 6] };
    let mut bytes =
        [&to[..], own, &HEADER, &operation, own, &sender.octets(), &target_mac, &target.octets()].concat();
    bytes.resize(FRAME_LENGTH, 0);
    bytes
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
            sender: sender.into(),
            target: target.into(),
        };
        let bytes = encode(&frame, sender, target);
        let hex: String = bytes[..42].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "070707070707010101010101080600010800060400020101010101010a0000640707070707070a000007"
        );
        assert_eq!([parse(&bytes), parse(&bytes[..42])], [Some(frame); 2]);
        assert!((0..42).all(|length| parse(&bytes[..length]).is_none()));
        assert_eq!(frame.sender_mac.to_string(), "01:01:01:01:01:01");
    }

    #[test]
    fn fuzz_arp() {
        let seeds =
            [1, 2].map(|operation| [&[7; 12][..], &HEADER, &[0, operation], &[1; 10], &[2; 10]].concat());
        support::fuzz::bytes(seeds, |input| {
            if let Some(frame @ Frame { sender: IpAddr::V4(sender), target: IpAddr::V4(target), .. }) =
                parse(input)
            {
                assert_eq!(parse(&encode(&frame, sender, target)), Some(frame));
            }
        });
    }
}
