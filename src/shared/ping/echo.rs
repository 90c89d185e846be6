//! ICMP echo requests and their replies, for both IP families.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use nix::libc;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::{
    io::Interest,
    net::UdpSocket,
    time::{Instant, timeout_at},
};

use crate::FULL;

/// ICMP message types.
const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;
const ECHO_REPLY_V6: u8 = 129;
/// The lengths of IP headers without options.
const HEADER_V4: usize = 20;
const HEADER_V6: usize = 40;

/// A raw ICMP socket, and the request that it sends.
pub struct Echo {
    /// A raw socket has the same calls as one for UDP. It is not tokio's, so a packet wakes no thread.
    socket: std::net::UdpSocket,
    request: [u8; 16],
}

impl Echo {
    /// Opens a socket that sends from `source`, which may be the unspecified address of a family.
    ///
    /// # Errors
    /// Without `CAP_NET_RAW`, or if the address is not local.
    pub fn open(source: IpAddr) -> io::Result<Self> {
        let (protocol, kind) = if source.is_ipv4() {
            (Protocol::ICMPV4, ECHO_REQUEST)
        } else {
            (Protocol::ICMPV6, ECHO_REQUEST_V6)
        };
        let source = SocketAddr::new(source, 0);
        let raw = Socket::new(Domain::for_address(source), Type::RAW.nonblocking(), Some(protocol))?;
        raw.bind(&source.into())?;
        let request = request(kind, rand::random());
        raw.attach_filter(&filter(&request))?;
        Ok(Self { socket: raw.into(), request })
    }

    /// Sends a packet of `size` bytes. Returns false if the socket's buffer is full, which says nothing about the target.
    pub fn send(&self, to: IpAddr, size: usize) -> bool {
        // Zeros do not change the checksum.
        let mut message = self.request.to_vec();
        message.resize(size.saturating_sub(if to.is_ipv4() { HEADER_V4 } else { HEADER_V6 }), 0);
        let sent = socket2::SockRef::from(&self.socket).send_to(&message, &SocketAddr::new(to, 0).into());
        !sent.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// The sender and the size of the next reply that has arrived.
    pub fn try_receive(&self) -> Option<(IpAddr, usize)> {
        let mut packet = [0; FULL];
        loop {
            let (length, from) = self.socket.recv_from(&mut packet).ok()?;
            if is_reply(&packet[..length], &self.request) {
                return Some((from.ip(), if from.is_ipv4() { length } else { length + HEADER_V6 }));
            }
        }
    }

    /// Waits for the next reply; `None` at the deadline.
    pub(crate) async fn receive_until(&self, deadline: Instant) -> Option<(IpAddr, usize)> {
        let socket = self.socket.try_clone().and_then(UdpSocket::from_std).ok()?;
        let receive = || self.try_receive().ok_or(io::ErrorKind::WouldBlock.into());
        timeout_at(deadline, socket.async_io(Interest::READABLE, receive)).await.ok()?.ok()
    }
}

/// The BPF program that passes only packets with the request's identifier and sequence number. Without it, other ICMP
/// packets could fill the socket's buffer between two reads.
fn filter(request: &[u8; 16]) -> [SockFilter; 5] {
    let &[kind, _, _, _, a, b, c, d, ..] = request;
    let step = |code: u32, skipped_if_false, value| SockFilter::new(code as u16, 0, skipped_if_false, value);
    // The register X gets the length of the IP header.
    let header = if kind == ECHO_REQUEST { libc::BPF_B | libc::BPF_MSH } else { libc::BPF_IMM };
    [
        step(libc::BPF_LDX | header, 0, 0),
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_IND, 0, 4),
        step(libc::BPF_JMP | libc::BPF_JEQ, 1, u32::from_be_bytes([a, b, c, d])),
        step(libc::BPF_RET, 0, u32::MAX),
        step(libc::BPF_RET, 0, 0),
    ]
}

/// An echo request. Its identifier, sequence number and data are random, so that a pod cannot answer for a dead node.
/// For IPv6, the kernel replaces the checksum.
fn request(kind: u8, random: [u8; 12]) -> [u8; 16] {
    let mut message = [0; 16];
    message[0] = kind;
    message[4..].copy_from_slice(&random);
    let sum = checksum(&message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    message
}

/// The Internet checksum (RFC 1071) of an even number of bytes.
#[must_use]
pub fn checksum(bytes: &[u8]) -> u16 {
    !bytes.as_chunks().0.iter().fold(0, |sum: u16, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    })
}

/// Whether a packet is the reply to `request`. A raw socket delivers the IP header only for IPv4.
fn is_reply(packet: &[u8], request: &[u8; 16]) -> bool {
    let (kind, header) = match request[0] {
        ECHO_REQUEST => (ECHO_REPLY, packet.first().map_or(0, |first| usize::from(first & 0xf) * 4)),
        _ => (ECHO_REPLY_V6, 0),
    };
    packet.get(header) == Some(&kind) && packet.get(header + 4..header + request.len()) == request.get(4..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reply_to_our_request_counts() {
        let request = request(ECHO_REQUEST, [0xff; 12]);
        assert_eq!(request[..4], [8, 0, 0xf7, 0xff]);
        let packet = |kind: u8, data: u8| [&[0x45; 20][..], &[kind, 0, 0, 0], &[data; 12]].concat();
        assert!(is_reply(&packet(ECHO_REPLY, 0xff), &request));
        for other in [packet(ECHO_REQUEST, 0xff), packet(ECHO_REPLY, 1), vec![0x4f; 30], Vec::new()] {
            assert!(!is_reply(&other, &request), "{other:?}");
        }
        assert!(is_reply(&packet(ECHO_REPLY_V6, 0xff)[20..], &super::request(ECHO_REQUEST_V6, [0xff; 12])));
    }

    #[test]
    fn fuzz_icmp() {
        const RANDOM: [u8; 12] = *b"twelve bytes";
        let seeds = [
            [&[0x45; 20][..], &request(ECHO_REPLY, RANDOM)].concat(),
            request(ECHO_REPLY_V6, RANDOM).to_vec(),
        ];
        support::fuzz::bytes(seeds, |packet| {
            if [ECHO_REQUEST, ECHO_REQUEST_V6]
                .into_iter()
                .any(|kind| is_reply(packet, &request(kind, RANDOM)))
            {
                assert!(packet.windows(RANDOM.len()).any(|part| part == RANDOM));
            }
            assert_eq!(checksum(&[&checksum(packet).to_be_bytes(), packet].concat()), 0);
        });
    }
}
