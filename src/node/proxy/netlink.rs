//! Requests to the kernel's netfilter subsystems by netlink, in the network namespace of the calling thread.
//! Calls block until the kernel has answered.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use meta::network::Family;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, sendto, setsockopt,
    socket, sockopt::ReceiveTimeout,
};
use nix::sys::time::{TimeVal, TimeValLike};

/// The protocol number that marks our routes in the kernel (see rt_protos; numbers above 200 are free).
pub(crate) const ROUTE_PROTOCOL: u8 = 213;
/// Flags of a request.
const REQUEST: u16 = 0x1;
const ACK: u16 = 0x4;
const DUMP: u16 = 0x300;
/// Types of the messages that end a response.
const ERROR: u16 = 2;
const DONE: u16 = 3;

/// A netfilter socket, and the family that its requests are about.
pub(crate) struct Socket(OwnedFd, AddressFamily);

impl Socket {
    pub(crate) fn open(family: Family) -> io::Result<Self> {
        let protocol = SockProtocol::NetlinkNetFilter;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        setsockopt(&socket, ReceiveTimeout, &TimeVal::seconds(5))?;
        Ok(Self(socket, if family == Family::V4 { AddressFamily::Inet } else { AddressFamily::Inet6 }))
    }

    /// Lists objects. `read` gets the attributes of each object, and returns the value to collect, if any.
    pub(crate) fn dump<T>(
        &self,
        kind: u16,
        filter: &[u8],
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        self.send(kind, DUMP, filter)?;
        let mut found = Vec::new();
        let mut buffer = vec![0; 1 << 16];
        loop {
            let length = recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
            for message in messages(&buffer[..length]) {
                match message.kind {
                    DONE => return Ok(found),
                    ERROR => check(message.body)?,
                    _ => found.extend(message.body.get(4..).and_then(&read)),
                }
            }
        }
    }

    /// Sends a request and waits for its acknowledgement.
    pub(crate) fn request(&self, kind: u16, attributes: &[u8]) -> io::Result<()> {
        self.send(kind, ACK, attributes)?;
        let mut buffer = [0; 4096];
        let length = recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        messages(&buffer[..length]).find(|m| m.kind == ERROR).map_or(Ok(()), |m| check(m.body))
    }

    fn send(&self, kind: u16, flags: u16, body: &[u8]) -> io::Result<()> {
        let length = u32::try_from(20 + body.len()).map_err(io::Error::other)?;
        let mut message = Vec::with_capacity(20 + body.len());
        message.extend(length.to_ne_bytes());
        message.extend(kind.to_ne_bytes());
        message.extend((flags | REQUEST).to_ne_bytes());
        message.extend([0; 8]);
        // Family, version, resource.
        message.extend([self.1 as u8, 0, 0, 0]);
        message.extend(body);
        sendto(self.0.as_raw_fd(), &message, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
        Ok(())
    }
}

/// Checks the code of an error message; 0 is an acknowledgement.
fn check(body: &[u8]) -> io::Result<()> {
    let code = body.first_chunk::<4>().map_or(0, |c| i32::from_ne_bytes(*c));
    if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(code.saturating_neg())) }
}

pub(crate) struct Message<'a> {
    pub(crate) kind: u16,
    pub(crate) body: &'a [u8],
}

pub(crate) fn messages(mut rest: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = usize::try_from(u32::from_ne_bytes(*rest.first_chunk()?)).ok()?;
        let kind = u16::from_ne_bytes([*rest.get(4)?, *rest.get(5)?]);
        let body = rest.get(16..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind, body })
    })
}

/// Iterates over attributes, yielding the number, the value and the complete encoding of each.
pub(crate) fn attributes(mut rest: &[u8]) -> impl Iterator<Item = (u16, &[u8], &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*rest.first_chunk()?));
        // The two highest bits are flags.
        let number = u16::from_ne_bytes([*rest.get(2)?, *rest.get(3)?]) & 0x3fff;
        let value = rest.get(4..length)?;
        let padded = length.next_multiple_of(4).min(rest.len());
        let whole = &rest[..padded];
        rest = &rest[padded..];
        Some((number, value, whole))
    })
}

/// The value of the first attribute with this number.
pub(crate) fn attribute(from: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(from).find(|(number, ..)| *number == wanted).map(|(_, value, _)| value)
}

/// Decodes an address of either family.
pub(crate) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

/// Encodes a string attribute; `None` if the text is too long for one.
pub(crate) fn string_attribute(number: u16, text: &str) -> Option<Vec<u8>> {
    let length = u16::try_from(4 + text.len() + 1).ok()?;
    let mut bytes = [&length.to_ne_bytes(), &number.to_ne_bytes(), text.as_bytes()].concat();
    bytes.resize(usize::from(length).next_multiple_of(4), 0);
    Some(bytes)
}

/// Encodes a 32-bit attribute, whose value is in network byte order.
pub(crate) fn number_attribute(number: u16, value: u32) -> Vec<u8> {
    [&8u16.to_ne_bytes()[..], &number.to_ne_bytes(), &value.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_messages_end_the_list() {
        assert_eq!(messages(&[]).count(), 0);
        assert_eq!(messages(&[255; 7]).count(), 0);
        assert_eq!(messages(&[0; 64]).count(), 0);
    }

    #[test]
    fn every_code_but_zero_is_an_error() {
        let error = |code: i32| check(&code.to_ne_bytes()).err()?.raw_os_error();
        assert_eq!([0, -2, i32::MIN].map(error), [None, Some(2), Some(i32::MAX)]);
    }

    #[test]
    fn strings_are_terminated_and_padded() {
        let both = [string_attribute(1, "four").unwrap(), string_attribute(2, "one").unwrap()].concat();
        assert_eq!(attribute(&both, 1), Some(&b"four\0"[..]));
        assert_eq!(attribute(&both, 2), Some(&b"one\0"[..]));
    }

    #[test]
    fn fuzz_netlink() {
        let message = |kind: u16, body: &[u8]| {
            [&(16 + body.len() as u32).to_ne_bytes()[..], &kind.to_ne_bytes(), &[0; 10], body].concat()
        };
        let object = message(
            256,
            &[vec![2, 0, 0, 0], string_attribute(1, "name").unwrap(), number_attribute(2, 7)].concat(),
        );
        let seeds = [[object, message(DONE, &[])].concat(), message(ERROR, &(-2i32).to_ne_bytes())];
        support::fuzz::bytes(seeds, |input| {
            for message in messages(input) {
                let _ = check(message.body);
                for (number, value, whole) in attributes(message.body.get(4..).unwrap_or_default()) {
                    assert_eq!(attribute(whole, number), Some(value));
                    assert_eq!(ip_address(value).is_some(), [4, 16].contains(&value.len()));
                }
            }
        });
    }
}
