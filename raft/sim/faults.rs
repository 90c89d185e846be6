//! Random faults: kills, power losses, partitions, delays, lost large packets, failing, slow and hung disks.
//!
//! Every fault ends after a while or with [`Faults::heal`]. A member that stopped is restarted, as by a
//! supervisor. A member without power goes silent; a killed one has its connections closed, as by its kernel.

use super::{hosts::Hosts, world::HOSTS};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use simulation::{
    disk, elapsed,
    network::{Interception, Verdict, intercept},
};
use std::time::Duration;

const NETWORK_FAULTS: [&str; 8] =
    ["partitions", "partitions", "mute", "deaf", "held", "delayed", "cut-links", "lost-large-packets"];
/// The size above which a packet is lost. It is small, as the values are.
const LARGE_PACKET: usize = 100;

/// The active faults and their end times.
pub(super) struct Faults {
    pub(super) hosts: Hosts,
    random: SmallRng,
    next: Duration,
    /// The restart time of each member that is down.
    down: [Option<Duration>; HOSTS],
    network: Option<(Duration, Interception)>,
    disks: [Option<Duration>; HOSTS],
}

impl Faults {
    pub(super) fn new(hosts: Hosts) -> Self {
        Self {
            random: SmallRng::seed_from_u64(hosts.world.seed ^ 0x000f_a017),
            hosts,
            next: Duration::ZERO,
            down: [None; HOSTS],
            network: None,
            disks: [None; HOSTS],
        }
    }

    fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(self.random.random_range(from..to))
    }

    fn random_member(&mut self) -> usize {
        let members = self.hosts.world.members();
        members[self.random.random_range(0..members.len())]
    }

    /// Ends expired faults. With `inject_faults`, starts a new one at random intervals.
    pub(super) fn step(&mut self, inject_faults: bool) {
        let now = elapsed();
        for host in 0..HOSTS {
            if self.down[host].take_if(|until| *until <= now).is_some() {
                self.hosts.restart(host);
            }
            if self.disks[host].is_some_and(|until| until <= now) {
                self.heal_disk(host);
            }
        }
        for host in self.hosts.world.members() {
            if self.down[host].is_none() && !self.hosts.processes[host].is_alive() {
                self.crash(host, false);
            }
        }
        self.network.take_if(|(until, _)| *until <= now);
        if inject_faults && self.next <= now {
            self.next = now + self.millis(100, 900);
            self.inject();
        }
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) {
        self.network = None;
        (0..HOSTS).for_each(|host| self.heal_disk(host));
        self.down.iter_mut().flatten().for_each(|until| *until = (*until).min(elapsed()));
    }

    fn heal_disk(&mut self, host: usize) {
        self.disks[host] = None;
        self.hosts.machines[host].disk().set(disk::Faults::default());
    }

    fn inject(&mut self) {
        let (host, world) = (self.random_member(), self.hosts.world.clone());
        match self.random.random_range(0..23) {
            0..3 => self.crash_all(&[host], true, "power-cuts"),
            3..6 => self.crash_all(&[host], false, "kills"),
            6..8 => self.crash_all(&world.members(), true, "power-cuts-of-all"),
            8 => self.crash_all(&world.members()[1..], true, "power-cuts-of-most"),
            9..11 => {
                let (leader, power) = (Vec::from_iter(world.leader()), self.random.random());
                self.crash_all(&leader, power, "crashes-of-leader");
            }
            11 => self.disturb_disk(host, true),
            12..14 => self.disturb_disk(host, false),
            14 => self.hang_disk(host),
            fault => self.disturb_network(NETWORK_FAULTS[fault - 15]),
        }
    }

    fn crash_all(&mut self, hosts: &[usize], power: bool, fault: &'static str) {
        let up: Vec<usize> = hosts.iter().copied().filter(|host| self.down[*host].is_none()).collect();
        if !up.is_empty() {
            self.hosts.world.count(fault);
        }
        up.into_iter().for_each(|host| self.crash(host, power));
    }

    fn crash(&mut self, host: usize, power: bool) {
        let world = self.hosts.world.clone();
        let lost = self.hosts.crash(host, power, self.random.random());
        if lost > 0 {
            world.count("lost-writes");
        }
        if world.changing.get() == Some(host) {
            world.changing.set(None);
        }
        self.heal_disk(host);
        world.recorder.borrow_mut().tick(&("crash", host, power, lost));
        self.down[host] = Some(elapsed() + self.millis(5, 1200));
    }

    fn disturb_disk(&mut self, host: usize, fails: bool) {
        self.hosts.world.count(if fails { "disk-errors" } else { "slow-disks" });
        let (writes, healthy) = (self.random.random(), disk::Faults::default());
        self.hosts.machines[host].disk().set(if fails {
            disk::Faults { writes, syncs: !writes, ..healthy }
        } else {
            disk::Faults { latency: self.millis(2, 300), ..healthy }
        });
        self.disks[host] = Some(elapsed() + self.millis(200, 1500));
    }

    fn hang_disk(&mut self, host: usize) {
        self.hosts.world.count("hung-disks");
        let stalled_until = elapsed() + self.millis(500, 4000);
        self.hosts.machines[host].disk().set(disk::Faults { stalled_until, ..disk::Faults::default() });
        self.disks[host] = Some(stalled_until);
    }

    /// Cuts or delays one member's links, usually the leader's.
    fn disturb_network(&mut self, fault: &'static str) {
        let leader = self.hosts.world.leader().filter(|_| self.random.random());
        let host = leader.unwrap_or_else(|| self.random_member());
        let (victim, longest) = (self.hosts.machines[host], self.millis(20, 200));
        let other = self.random_member();
        let other = self.hosts.machines[other];
        let (until, mut random) = (elapsed() + self.millis(100, 2500), self.random.clone());
        let interception =
            intercept(move |packet| match (fault, packet.from == victim, packet.to == victim) {
                (_, false, false) | ("mute", false, _) | ("deaf", _, false) => Verdict::Pass,
                ("cut-links", ..) if packet.from != other && packet.to != other => Verdict::Pass,
                ("lost-large-packets", ..) if packet.bytes <= LARGE_PACKET => Verdict::Pass,
                ("held", ..) => Verdict::Delay(until.saturating_sub(elapsed())),
                ("delayed", ..) => Verdict::Delay(longest.mul_f64(random.random())),
                _ => Verdict::Drop,
            });
        self.hosts.world.count(fault);
        self.network = Some((until, interception));
    }
}
