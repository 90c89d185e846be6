//! The messages by which hosts on an Ethernet find each other's MAC addresses, in terms that fit both IP families.

use std::{fmt, net::IpAddr};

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

/// A message in its Ethernet frame. A request from an address for itself is an announcement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) destination: Mac,
    pub(super) operation: Operation,
    pub(super) sender_mac: Mac,
    pub(super) sender: IpAddr,
    pub(super) target: IpAddr,
}
