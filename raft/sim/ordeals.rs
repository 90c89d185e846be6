//! Ordeals: one lasting fault in a cluster with default timers, under conditions that the seed draws.
//!
//! The members that remain a connected majority must serve while the fault lasts, and all must serve after it, while
//! the clients go on writing. The seed's remainder selects the ordeal, so successive seeds cover them all.

use super::{
    conditions::{Conditions, Extremes, MEGABIT, drop_packets, slow_links, touches},
    hosts::Hosts,
    require,
    world::World,
};
use rand::{SeedableRng, rngs::SmallRng};
use simulation::{
    Host, disk, elapsed,
    network::{PacketKind, Verdict, intercept},
};
use std::{process::Command, rc::Rc, time::Duration};

/// Twice what etcd survives with its default timers.
const EXTREMES: Extremes = Extremes { round_trip_millis: 2400, sync_millis: 2000 };
/// The time in which members must serve again, under fast conditions.
const RECOVERY: Duration = Duration::from_secs(10);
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

pub(super) const ALL: [Ordeal; 16] = [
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
            Self::LeaderKeepsOneFollower => 5,
            Self::FollowerSetBack | Self::DiskHangsInElection => 3,
            _ => [3, 3, 5][(seed % 3) as usize],
        }
    }

    /// `--snapshot-count`.
    pub(super) fn snapshot_count(seed: u64) -> u64 {
        match Self::of(seed) {
            Self::SlowLinkAndEntries => 10_000,
            Self::SlowLinkAndSnapshot => 40,
            _ => [40, 150, 10_000][(seed / 3 % 3) as usize],
        }
    }

    fn conditions(self, random: &mut SmallRng) -> Conditions {
        let drawn = Conditions::draw(random, EXTREMES);
        let wide = Conditions { bandwidth: None, ..drawn };
        match self {
            Self::LeaderLosesLargePackets | Self::FollowerLosesLargePackets | Self::LeaderCannotConnect => {
                Conditions { value_bytes: 2 * LARGE_PACKET, ..wide }
            }
            Self::FollowerDiskHangs => Conditions { value_bytes: 24 << 10, ..wide },
            Self::FollowerSetBack => {
                Conditions { value_bytes: drawn.value_bytes.max(2 * LARGE_PACKET), ..wide }
            }
            Self::SlowLinkAndEntries | Self::SlowLinkAndSnapshot => Conditions { value_bytes: 16, ..wide },
            _ => drawn,
        }
    }
}

/// Runs a seed. Returns a report, or the violated rule.
pub(super) async fn run(world: &Rc<World>) -> Result<String, String> {
    let ordeal = Ordeal::of(world.seed);
    let conditions = ordeal.conditions(&mut SmallRng::seed_from_u64(world.seed));
    world.conditions.set(conditions);
    let about = format!("{ordeal:?} of {} members, {conditions:?}", world.members().len());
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

    /// As [`Run::serve_without`], and again a while later, when the victim may have come back to power.
    async fn keep_serving_without(&self, victim: usize) -> Result<Duration, String> {
        let gap = self.serve_without(victim).await?;
        self.hosts.run_for(RECOVERY).await?;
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
            Ordeal::LeaderKeepsOneFollower => {
                self.hosts.crash(follower, true, 0);
                let cut = [self.machine(self.followers[2]), self.machine(self.followers[3])];
                let _cut = drop_packets(move |packet| {
                    touches(packet, machine) && cut.iter().any(|far| touches(packet, *far))
                });
                self.hosts.expect_service(&self.followers[1..], RECOVERY).await
            }
            Ordeal::LeaderLosesLargePackets | Ordeal::FollowerLosesLargePackets => {
                let _mtu =
                    drop_packets(move |packet| touches(packet, machine) && packet.bytes > LARGE_PACKET);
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
                let (stall, healthy) = (Duration::from_secs(100), self.world.conditions.get().disk());
                self.hosts.crash(victim, true, 0);
                self.machine(follower)
                    .disk()
                    .set(disk::Faults { stalled_until: elapsed() + stall, ..healthy });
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

    async fn hang_disk(&self, victim: usize) -> Result<Duration, String> {
        let conditions = self.world.conditions.get();
        let stalled_until = elapsed() + conditions.allow(2 * RECOVERY);
        self.machine(victim).disk().set(disk::Faults { stalled_until, ..conditions.disk() });
        let gap = self.keep_serving_without(victim).await?;
        self.hosts.run_for(stalled_until.saturating_sub(elapsed())).await?;
        Ok(gap)
    }

    /// The observer fails the run if the two followers elect a leader, which would replace committed entries.
    async fn set_back(&mut self) -> Result<Duration, String> {
        let (victim, other) = (self.followers[0], self.followers[1]);
        let (machine, data) = (self.machine(victim), self.world.data_dir(victim));
        let earlier = data.with_extension("earlier");
        self.hosts.crash(victim, true, 0);
        let set_back = machine.disk().snapshot();
        assert!(Command::new("cp").arg("-a").args([&data, &earlier]).status().unwrap().success());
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
        set_back();
        std::fs::remove_dir_all(&data).and_then(|()| std::fs::rename(&earlier, &data)).unwrap();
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

    async fn catch_up_slowly(&mut self, ordeal: Ordeal) -> Result<Duration, String> {
        let (victim, conditions) = (self.followers[0], self.world.conditions.get());
        // Together they stay below the limit of a simulated member's log.
        let (machine, values) = (self.machine(victim), [1400 << 10; 2]);
        self.hosts.crash(victim, true, 0);
        self.hosts.run_for(conditions.allow(RECOVERY / 4)).await?;
        self.world.next_values.replace(values.to_vec());
        let revision = || self.world.observer.borrow().revision();
        let end = revision() + 60;
        self.hosts
            .run_until(conditions.allow(RECOVERY) * 9, "the writes do not succeed", |_| revision() > end)
            .await?;
        let transfer = Duration::from_secs(values.iter().sum::<usize>() as u64 / MEGABIT);
        let _slow = slow_links(Duration::ZERO, Some(MEGABIT), move |packet| touches(packet, machine));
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
        let _far = slow_links(round_trip, None, move |packet| touches(packet, far));
        let has_moved = |world: &World| world.leader().is_some_and(|leader| leader != self.leader);
        self.hosts.run_until(conditions.allow(4 * RECOVERY), "leadership does not move", has_moved).await?;
        self.serve_without(self.leader).await?;
        self.stay_calm().await
    }
}
