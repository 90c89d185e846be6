//! Ordeals: one lasting fault in a cluster with default timers, under conditions that the seed draws.
//!
//! The members that remain a connected majority must serve while the fault lasts, and all must serve after it, while
//! the clients go on writing. The seed's remainder selects the ordeal, so successive seeds cover them all.

use super::{hosts::Hosts, require, world::World};
use simulation::{
    Host,
    conditions::{Conditions, Extremes, MEGABIT, slow_links},
    disk, elapsed,
    network::{Packet, PacketKind, Verdict, drop_packets, intercept},
};
use std::{rc::Rc, time::Duration};

/// Twice what etcd survives with its default timers.
const EXTREMES: Extremes = Extremes { round_trip_millis: 2400, sync_millis: 2000, megabits: 1 };
/// The time in which members must serve again, under fast conditions.
const RECOVERY: Duration = Duration::from_secs(10);
/// The time for the writes that test the bound on memory.
const BULK_TIME: Duration = Duration::from_secs(30);
/// Values that a slow link needs 20 s for. Together they stay below the limit of a simulated member's log.
const LARGE_VALUES: [usize; 2] = [1400 << 10; 2];
/// The size of a packet that a wrong MTU loses.
const LARGE_PACKET: usize = 1400;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Ordeal {
    /// No fault, and so no election.
    Calm,
    LeaderKilled,
    LeaderWithoutPower,
    AllWithoutPower,
    /// The leader's packets are lost, and it still receives the others'.
    LeaderMute,
    /// One of five members is down, and the leader reaches only one other.
    LeaderKeepsOneFollower,
    /// The same, while that follower receives large entries over the slowest link.
    LeaderKeepsLaggingFollower,
    /// The leader is the only one of five members that reaches a majority, and its successor dies.
    TransferFails,
    LeaderLosesLargePackets,
    FollowerLosesLargePackets,
    /// The leader's connections break, but for those of its signals, and it can open no new ones.
    LeaderCannotConnect,
    /// The leader dies, and a disk that the election needs hangs for minutes.
    DiskHangsInElection,
    LeaderDiskHangs,
    /// The others write more than a log may hold.
    FollowerDiskHangs,
    /// A follower's disk is set back. The other follower lacks the same entries, and the leader dies.
    FollowerSetBack,
    /// A follower behind the slowest link needs large entries.
    SlowLinkAndEntries,
    SlowLinkAndSnapshot,
    /// The leader is far from the others, which are close together.
    LeaderFarAway,
}

pub(super) const ALL: [Ordeal; 18] = [
    Ordeal::Calm,
    Ordeal::LeaderKilled,
    Ordeal::LeaderWithoutPower,
    Ordeal::AllWithoutPower,
    Ordeal::LeaderMute,
    Ordeal::LeaderKeepsOneFollower,
    Ordeal::LeaderLosesLargePackets,
    Ordeal::FollowerLosesLargePackets,
    Ordeal::LeaderDiskHangs,
    Ordeal::FollowerDiskHangs,
    Ordeal::FollowerSetBack,
    Ordeal::SlowLinkAndEntries,
    Ordeal::SlowLinkAndSnapshot,
    Ordeal::LeaderFarAway,
    Ordeal::LeaderCannotConnect,
    Ordeal::DiskHangsInElection,
    Ordeal::LeaderKeepsLaggingFollower,
    Ordeal::TransferFails,
];

/// How often the seed's ordeal has come up before it. This varies the setting.
fn round(seed: u64) -> u64 {
    seed / ALL.len() as u64
}

impl Ordeal {
    pub(super) fn of(seed: u64) -> Self {
        ALL[(seed % ALL.len() as u64) as usize]
    }

    /// The number of members.
    pub(super) fn members(seed: u64) -> usize {
        match Self::of(seed) {
            Self::LeaderKeepsOneFollower | Self::LeaderKeepsLaggingFollower | Self::TransferFails => 5,
            Self::FollowerSetBack | Self::DiskHangsInElection => 3,
            _ => [3, 3, 5][((seed + round(seed)) % 3) as usize],
        }
    }

    /// `--snapshot-count`.
    pub(super) fn snapshot_count(seed: u64) -> u64 {
        match Self::of(seed) {
            Self::SlowLinkAndEntries | Self::LeaderKeepsLaggingFollower => 10_000,
            Self::SlowLinkAndSnapshot => 40,
            _ => [40, 150, 10_000][((seed + round(seed)) / 3 % 3) as usize],
        }
    }

    fn conditions(self, seed: u64) -> Conditions {
        let drawn = Conditions::draw(seed, EXTREMES);
        let wide = Conditions { bandwidth: None, ..drawn };
        match self {
            Self::LeaderLosesLargePackets | Self::FollowerLosesLargePackets | Self::LeaderCannotConnect => {
                Conditions { value_bytes: 2 * LARGE_PACKET, ..wide }
            }
            Self::FollowerDiskHangs => Conditions { value_bytes: 24 << 10, ..wide },
            Self::FollowerSetBack => {
                Conditions { value_bytes: drawn.value_bytes.max(2 * LARGE_PACKET), ..wide }
            }
            Self::SlowLinkAndEntries | Self::SlowLinkAndSnapshot | Self::LeaderKeepsLaggingFollower => {
                Conditions { value_bytes: 16, ..wide }
            }
            _ => drawn,
        }
    }
}

/// Runs a seed. Returns a report, or the violated rule.
pub(super) async fn run(world: &Rc<World>) -> Result<String, String> {
    let ordeal = Ordeal::of(world.seed);
    let conditions = ordeal.conditions(world.seed);
    world.conditions.set(conditions);
    let about = format!("{ordeal:?} of {} members, {conditions}", world.members().len());
    let gap = endure(Hosts::start(world), ordeal).await.map_err(|problem| format!("{about}: {problem}"))?;
    Ok(format!("seed={} {about}: served after {gap:.1?}", world.seed))
}

async fn endure(hosts: Hosts, ordeal: Ordeal) -> Result<Duration, String> {
    let world = hosts.world.clone();
    // In every second run, the cluster is fast until it has started.
    if round(world.seed) / 2 % 2 == 1 {
        hosts.expect_service(&world.members(), RECOVERY).await?;
    }
    let _slow = world.conditions.get().impose(&hosts.machines);
    for _ in 0..2 {
        hosts.expect_service(&world.members(), RECOVERY).await?;
    }
    let leader = world.leader().ok_or("the cluster has no leader")?;
    let followers = Vec::from_iter(world.members().into_iter().filter(|host| *host != leader));
    let mut run = Run { world, hosts, leader, followers };
    let gap = run.suffer(ordeal).await?;
    run.hosts.restart_stopped();
    run.hosts.expect_service(&run.world.members(), 3 * RECOVERY).await?;
    Ok(gap)
}

struct Run {
    world: Rc<World>,
    hosts: Hosts,
    leader: usize,
    followers: Vec<usize>,
}

impl Run {
    fn machine(&self, host: usize) -> Host {
        self.hosts.machines[host]
    }

    /// Waits until all members but one serve.
    async fn serve_without(&self, victim: usize) -> Result<Duration, String> {
        let others = Vec::from_iter(self.world.members().into_iter().filter(|host| *host != victim));
        self.hosts.expect_service(&others, RECOVERY).await
    }

    /// Whether the leader may be tempted to keep entries for the victim, and the cluster writes fast enough to show it.
    fn tests_memory(&self, victim: usize) -> bool {
        let conditions = self.world.conditions.get();
        victim != self.leader && (conditions.round_trip + conditions.sync).is_zero()
    }

    /// As [`Run::serve_without`], and again a while later, when the victim may have come back to power.
    async fn keep_serving_without(&self, victim: usize) -> Result<Duration, String> {
        let gap = self.serve_without(victim).await?;
        if self.tests_memory(victim) {
            self.hosts.expect_bounded_memory(BULK_TIME).await?;
        } else {
            self.hosts.run_for(RECOVERY).await?;
        }
        Ok(gap.max(self.serve_without(victim).await?))
    }

    /// Injects the fault, and returns the time after which the majority served.
    async fn suffer(&mut self, ordeal: Ordeal) -> Result<Duration, String> {
        let (leader, follower) = (self.leader, self.followers[0]);
        let victim = match ordeal {
            Ordeal::FollowerLosesLargePackets | Ordeal::FollowerDiskHangs => follower,
            _ => leader,
        };
        let machine = self.machine(victim);
        match ordeal {
            Ordeal::Calm => self.stay_calm().await,
            Ordeal::LeaderKilled | Ordeal::LeaderWithoutPower => {
                self.hosts.crash(victim, ordeal == Ordeal::LeaderWithoutPower, 0);
                self.serve_without(victim).await
            }
            Ordeal::AllWithoutPower => {
                self.world.members().into_iter().for_each(|host| _ = self.hosts.crash(host, true, 0));
                self.hosts.run_for(Duration::from_secs(1)).await?;
                self.followers.iter().for_each(|host| self.hosts.restart(*host));
                self.serve_without(victim).await
            }
            Ordeal::LeaderMute => {
                let _mute = drop_packets(move |packet| packet.from == machine);
                self.serve_without(victim).await
            }
            Ordeal::LeaderKeepsOneFollower => self.keep_one_follower(false).await,
            Ordeal::LeaderKeepsLaggingFollower => self.keep_one_follower(true).await,
            Ordeal::TransferFails => self.fail_transfer().await,
            Ordeal::LeaderLosesLargePackets | Ordeal::FollowerLosesLargePackets => {
                let _mtu = drop_packets(move |packet| packet.touches(machine) && packet.bytes > LARGE_PACKET);
                self.keep_serving_without(victim).await
            }
            Ordeal::LeaderCannotConnect => {
                let _broken = intercept(move |packet| match packet.kind {
                    _ if packet.flow.client != machine => Verdict::Pass,
                    PacketKind::Control if packet.flow.requests == 0 => Verdict::Drop,
                    PacketKind::Data if packet.bytes > LARGE_PACKET => Verdict::Reset,
                    _ => Verdict::Pass,
                });
                self.keep_serving_without(victim).await
            }
            Ordeal::DiskHangsInElection => {
                let stall = Duration::from_secs(100);
                self.hosts.crash(victim, true, 0);
                self.stall(follower, stall);
                self.hosts.run_for(stall).await?;
                self.serve_without(victim).await
            }
            Ordeal::LeaderDiskHangs | Ordeal::FollowerDiskHangs => self.hang_disk(victim).await,
            Ordeal::FollowerSetBack => self.set_back().await,
            Ordeal::SlowLinkAndEntries | Ordeal::SlowLinkAndSnapshot => self.catch_up_slowly(ordeal).await,
            Ordeal::LeaderFarAway => self.move_far_away().await,
        }
    }

    fn term(&self) -> Option<u64> {
        self.world.running.borrow().iter().flatten().map(|server| server.node.term()).max()
    }

    async fn stay_calm(&self) -> Result<Duration, String> {
        let term = self.term();
        self.hosts.run_for(4 * RECOVERY).await?;
        require(self.term() == term, || "there was an election without a fault".into())?;
        self.hosts.expect_service(&self.world.members(), RECOVERY).await
    }

    /// Returns the end of the stall.
    fn stall(&self, host: usize, length: Duration) -> Duration {
        let stalled_until = elapsed() + length;
        self.machine(host).disk().set(disk::Faults { stalled_until, ..disk::Faults::default() });
        stalled_until
    }

    async fn hang_disk(&self, victim: usize) -> Result<Duration, String> {
        let length = if self.tests_memory(victim) { BULK_TIME + RECOVERY / 2 } else { 2 * RECOVERY };
        let stalled_until = self.stall(victim, self.world.conditions.get().allow(length));
        let gap = self.keep_serving_without(victim).await?;
        self.hosts.run_for(stalled_until.saturating_sub(elapsed())).await?;
        Ok(gap)
    }

    /// The observer fails the run if the two followers elect a leader, which would replace committed entries.
    async fn set_back(&mut self) -> Result<Duration, String> {
        let (victim, other) = (self.followers[0], self.followers[1]);
        let (machine, data) = (self.machine(victim), self.world.data_dir(victim));
        self.hosts.crash(victim, true, 0);
        let set_back = machine.disk().snapshot(&data).unwrap();
        self.hosts.crash(other, true, 0);
        self.hosts.restart(victim);
        for _ in 0..3 {
            self.serve_without(other).await?;
        }
        let is_leader_lost = self.world.leader() != Some(self.leader);
        self.hosts.crash(victim, true, 0);
        if is_leader_lost {
            return Ok(Duration::ZERO);
        }
        set_back().unwrap();
        self.world.marks.borrow_mut().retain(|path, _| !path.starts_with(&data));
        self.world.observer.borrow_mut().forget_votes();
        self.world.count("set-back-disks");
        let mtu = round(self.world.seed)
            .is_multiple_of(2)
            .then(|| drop_packets(move |packet| packet.to == machine && packet.bytes > LARGE_PACKET));
        self.hosts.restart(victim);
        if mtu.is_none() {
            return self.serve_without(other).await;
        }
        let pause = self.world.conditions.get().allow(RECOVERY / 5);
        self.hosts.run_for(pause).await?;
        self.hosts.crash(self.leader, true, 0);
        drop(mtu);
        self.hosts.restart(other);
        self.hosts.run_for(2 * pause).await?;
        Ok(Duration::ZERO)
    }

    /// Writes [`LARGE_VALUES`], and waits for this number of writes in all.
    async fn write_large_values(&self, writes: i64) -> Result<(), String> {
        self.world.next_values.replace(LARGE_VALUES.to_vec());
        let revision = || self.world.observer.borrow().revision();
        let (end, limit) = (revision() + writes, self.world.conditions.get().allow(RECOVERY) * 9);
        self.hosts.run_until(limit, "the writes do not succeed", |_| revision() > end).await
    }

    async fn keep_one_follower(&self, is_lagging: bool) -> Result<Duration, String> {
        let leader = self.machine(self.leader);
        let [_, kept, one, other] = [0, 1, 2, 3].map(|index| self.machine(self.followers[index]));
        self.hosts.crash(self.followers[0], true, 0);
        let is_slow = move |packet: &Packet<'_>| is_lagging && packet.from == leader && packet.to == kept;
        let _slow = slow_links(Duration::ZERO, Some(MEGABIT), is_slow);
        if is_lagging {
            self.write_large_values(10).await?;
        }
        let _cut = drop_packets(move |packet| {
            packet.touches(leader) && (packet.touches(one) || packet.touches(other))
        });
        self.hosts.expect_service(&self.followers[1..], RECOVERY).await
    }

    async fn fail_transfer(&self) -> Result<Duration, String> {
        let (hub, successor) = (self.machine(self.leader), self.followers[0]);
        let _cut = drop_packets(move |packet| !packet.touches(hub));
        let [leader, target] = [self.leader, successor].map(|host| self.world.running.borrow()[host].clone());
        let (leader, target) =
            leader.zip(target.map(|target| target.config.id)).ok_or("a member has stopped")?;
        self.hosts.crash(successor, true, 0);
        leader.node.local.raft.trigger().transfer_leader(target).await.map_err(|error| error.to_string())?;
        self.serve_without(successor).await
    }

    async fn catch_up_slowly(&mut self, ordeal: Ordeal) -> Result<Duration, String> {
        let (victim, conditions) = (self.followers[0], self.world.conditions.get());
        let machine = self.machine(victim);
        self.hosts.crash(victim, true, 0);
        self.hosts.run_for(conditions.allow(RECOVERY / 4)).await?;
        self.write_large_values(60).await?;
        let transfer = Duration::from_secs(LARGE_VALUES.iter().sum::<usize>() as u64 / MEGABIT);
        let _slow = slow_links(Duration::ZERO, Some(MEGABIT), move |packet| packet.touches(machine));
        let before = self.world.counted("installed-snapshots");
        self.hosts.restart(victim);
        let gap = self.hosts.expect_service(&[victim], 2 * transfer + RECOVERY).await?;
        let snapshots = self.world.counted("installed-snapshots") - before;
        let needed = u64::from(ordeal == Ordeal::SlowLinkAndSnapshot);
        require(snapshots <= needed, || format!("it has installed {snapshots} snapshots"))?;
        Ok(gap)
    }

    async fn move_far_away(&self) -> Result<Duration, String> {
        let (far, conditions) = (self.machine(self.leader), self.world.conditions.get());
        let round_trip = Duration::from_millis(80) + conditions.round_trip + conditions.sync;
        let _far = slow_links(round_trip, None, move |packet| packet.touches(far));
        let has_moved = |world: &World| world.leader().is_some_and(|leader| leader != self.leader);
        self.hosts.run_until(conditions.allow(4 * RECOVERY), "leadership does not move", has_moved).await?;
        self.serve_without(self.leader).await?;
        self.stay_calm().await
    }
}
