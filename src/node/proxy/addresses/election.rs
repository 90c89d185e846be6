//! Elects the node that answers for one address, with nothing but ARP or neighbor discovery. Pure.
//!
//! The other candidates keep asking who has the address. One that gets no answer, or only that of a node with more
//! drawbacks, announces that it has the address now. Preferred candidates ask more often, and so come first.
//!
//! Invariants:
//! - The latest announcement wins. After a partition, the holder that first finds another announces again.
//! - The address is never taken from a machine that is no node.
//! - Only a node with a current view takes the address from one that answers. Otherwise each could find the other worse.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::candidates::View;
use super::frame::{Frame, Mac, Operation};

/// The time between two probes of the first candidate, and what each further place adds.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_INTERVAL_STEP: Duration = Duration::from_millis(50);
/// The number of unanswered probes after which a candidate takes the address.
const MAX_MISSES: u8 = 4;
/// The time between a holder's broadcasts, which find a second holder and tell the other nodes its MAC address.
const HOLDER_INTERVAL: Duration = Duration::from_secs(2);
/// The number of these broadcasts that come with an announcement, because one may be lost.
const ANNOUNCEMENTS: u8 = 3;
/// A MAC address that answers for this long without a holder's broadcast is not that of a node.
const FOREIGN_AFTER: Duration = Duration::from_secs(7);

/// The MAC addresses of nodes, by the nodes' IP addresses.
pub(super) type Neighbours = BTreeMap<IpAddr, Mac>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    Send(Frame),
    Acquired,
    Released,
    /// The next decision depends on whether the view is current.
    ConfirmView,
    /// A machine that is no node answers for the address.
    Foreign(Mac),
}

/// Another machine that has answered for the address.
#[derive(Clone, Copy, Debug)]
struct Claimant {
    mac: Mac,
    node: Option<IpAddr>,
    /// The time at which it is reported unless it is a node; `None` once it was.
    foreign_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
enum Role {
    Standby { misses: u8 },
    Holder { announcements: u8 },
}

/// This node's state for one address.
#[derive(Debug)]
pub(super) struct Election {
    address: IpAddr,
    mac: Mac,
    role: Role,
    other: Option<Claimant>,
    /// The time of the next [`Self::tick`].
    pub(super) due: Instant,
}

impl Election {
    pub(super) fn new(address: IpAddr, mac: Mac) -> Self {
        Self { address, mac, role: Role::Standby { misses: 0 }, other: None, due: Instant::now() }
    }

    /// The node from which this one has taken the address.
    pub(super) fn predecessor(&self) -> Option<IpAddr> {
        self.other.filter(|_| self.is_holder())?.node
    }

    fn is_holder(&self) -> bool {
        matches!(self.role, Role::Holder { .. })
    }

    pub(super) fn tick(&mut self, view: &View, now: Instant) -> Vec<Output> {
        self.due = now + HOLDER_INTERVAL;
        let Some((own, (place, _))) = view.own.and_then(|own| Some((own, view.standing(self.address, own)?)))
        else {
            return self.stand_by(now + PROBE_INTERVAL);
        };
        match self.role {
            Role::Standby { misses: misses @ ..MAX_MISSES } => {
                self.role = Role::Standby { misses: misses + 1 };
                self.due =
                    now + PROBE_INTERVAL + PROBE_INTERVAL_STEP * u32::try_from(place).unwrap_or(u32::MAX);
                let to = self.other.filter(|_| misses == 0).map_or(Mac::BROADCAST, |holder| holder.mac);
                vec![self.request(own, to)]
            }
            Role::Standby { .. } => vec![self.announce(), Output::Acquired],
            Role::Holder { announcements: 0 } => vec![self.request(own, Mac::BROADCAST)],
            Role::Holder { announcements } => {
                self.role = Role::Holder { announcements: announcements - 1 };
                vec![self.request(own, Mac::BROADCAST), self.request(self.address, Mac::BROADCAST)]
            }
        }
    }

    /// Handles a frame of another machine. `is_current` says whether the API has lately confirmed the view.
    pub(super) fn receive(
        &mut self,
        frame: &Frame,
        view: &View,
        is_current: bool,
        neighbours: &Neighbours,
        now: Instant,
    ) -> Vec<Output> {
        if frame.sender != self.address {
            let is_asked = frame.operation == Operation::Request && frame.target == self.address;
            return if is_asked && self.is_holder() { vec![self.reply(frame)] } else { Vec::new() };
        }
        let node = neighbours.iter().find(|(_, mac)| **mac == frame.sender_mac).map(|(node, _)| *node);
        let foreign = self.record(frame.sender_mac, node, now);
        let is_worse = node.is_some_and(|node| view.is_worse(self.address, node));
        match (self.role, frame.operation) {
            (Role::Holder { .. }, Operation::Reply) if node.is_some() => vec![self.announce()],
            (Role::Holder { .. }, _) => {
                // Two nodes that announce at the same moment both yield. One unanswered probe shows that.
                (self.role, self.due) = (Role::Standby { misses: MAX_MISSES - 1 }, now);
                vec![Output::Released]
            }
            (Role::Standby { .. }, Operation::Reply) if is_worse => {
                if !is_current {
                    self.role = Role::Standby { misses: 0 };
                }
                vec![Output::ConfirmView]
            }
            (Role::Standby { .. }, _) => {
                self.role = Role::Standby { misses: 0 };
                Vec::from_iter(foreign)
            }
        }
    }

    /// Records who has answered, and reports a foreign machine once.
    fn record(&mut self, mac: Mac, node: Option<IpAddr>, now: Instant) -> Option<Output> {
        let known = self.other.filter(|other| other.mac == mac);
        let foreign_at = known.map_or(Some(now + FOREIGN_AFTER), |known| known.foreign_at);
        let is_foreign = node.is_none() && foreign_at.is_some_and(|at| at <= now);
        self.other = Some(Claimant { mac, node, foreign_at: foreign_at.filter(|_| !is_foreign) });
        is_foreign.then_some(Output::Foreign(mac))
    }

    fn stand_by(&mut self, due: Instant) -> Vec<Output> {
        let released = self.is_holder().then_some(Output::Released);
        (self.role, self.due) = (Role::Standby { misses: 0 }, due);
        Vec::from_iter(released)
    }

    /// Takes the address. The announcement is a request from the address for itself, as in RFC 5227.
    fn announce(&mut self) -> Output {
        self.role = Role::Holder { announcements: ANNOUNCEMENTS - 1 };
        self.request(self.address, Mac::BROADCAST)
    }

    fn request(&self, sender: IpAddr, destination: Mac) -> Output {
        let (operation, sender_mac, target) = (Operation::Request, self.mac, self.address);
        Output::Send(Frame { destination, operation, sender_mac, sender, target })
    }

    fn reply(&self, request: &Frame) -> Output {
        let (destination, target) = (request.sender_mac, request.sender);
        Output::Send(Frame {
            destination,
            operation: Operation::Reply,
            sender_mac: self.mac,
            sender: self.address,
            target,
        })
    }
}

#[cfg(test)]
mod tests;
