//! The measured speed of the cluster, and the timers that follow from it.
//!
//! On a fast network with fast disks, the timers are those of the flags.

use crate::work::mutant;
use std::time::Duration;

/// The most that slowness adds to the timeout of a request. A hung disk's sync time grows without end.
const MAX_SLACK: Duration = Duration::from_secs(30);

/// A member's view of the cluster's speed.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Pace {
    /// `--heartbeat-interval`.
    pub(crate) heartbeat: Duration,
    /// `--election-timeout`.
    pub(crate) election: Duration,
    /// The round trip to the most distant voter that is alive.
    pub(crate) round_trip: Duration,
    /// The sync time of the slowest peer that this member needs for a majority.
    pub(crate) sync: Duration,
    pub(crate) own_sync: Duration,
    /// The time in which this member would commit an entry. `None` without a majority.
    pub(crate) commit: Option<Duration>,
    /// The time in which the leader commits one, if this member follows.
    pub(crate) leader_commit: Option<Duration>,
}

/// The measurements of a voter that is alive, and receives this member's requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerSpeed {
    pub(crate) round_trip: Duration,
    pub(crate) sync: Duration,
}

fn sorted(times: impl Iterator<Item = Duration>) -> Vec<Duration> {
    let mut times = Vec::from_iter(times);
    times.sort_unstable();
    times
}

impl Pace {
    /// The pace of a cluster that has not been measured.
    pub(crate) fn new(heartbeat: Duration, election: Duration) -> Self {
        Self { heartbeat, election, ..Self::default() }
    }

    /// The pace of a cluster with this number of `voters`.
    pub(crate) fn measured(self, voters: usize, own_sync: Duration, peers: &[PeerSpeed]) -> Self {
        if mutant!(FixedTimers) {
            return self;
        }
        let syncs = sorted(peers.iter().map(|peer| peer.sync));
        let needed_sync = syncs.into_iter().take(voters / 2).next_back().unwrap_or_default();
        let acknowledgements = sorted(peers.iter().map(|peer| peer.round_trip + peer.sync).chain([own_sync]));
        Self {
            round_trip: peers.iter().map(|peer| peer.round_trip).max().unwrap_or_default(),
            sync: if voters > 1 { needed_sync } else { own_sync },
            own_sync,
            commit: acknowledgements.get(voters / 2).copied(),
            ..self
        }
    }

    /// The timeout for something that needs a majority, and may take `base` in a fast cluster.
    pub(crate) fn allow(&self, base: Duration) -> Duration {
        let commit = self.commit.max(self.leader_commit).unwrap_or_default();
        let delay = commit.max(self.round_trip + self.sync);
        base + MAX_SLACK.min(4 * delay)
    }

    /// The silence after which a follower has no leader, and a leader no follower.
    pub(crate) fn leader_timeout(&self) -> Duration {
        self.election + 2 * self.round_trip
    }

    /// The time after a contact with the leader in which a follower grants no pre-vote.
    pub(crate) fn lease(&self) -> Duration {
        self.election / 2 + 2 * self.round_trip
    }

    /// The time that an election takes: a pre-vote, a vote, and the syncs of the candidate, a voter and the winner.
    pub(crate) fn round(&self) -> Duration {
        2 * self.round_trip + 3 * self.sync.max(self.own_sync)
    }

    /// The sync time above which this member's disk is slower than the others'.
    pub(crate) fn slow_sync(&self) -> Duration {
        self.election / 2 + 2 * self.sync
    }

    /// The sync time above which a peer's disk counts as hung.
    pub(crate) fn hung_sync(&self) -> Duration {
        5 * self.election + 4 * self.own_sync
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pace_is_that_of_the_fastest_majority() {
        let millis = Duration::from_millis;
        // A peer is its round trip and its sync time. The result is the round trip, the sync and the commit time.
        let check = |voters, own_sync, peers: &[(u64, u64)], expect: (u64, u64, Option<u64>)| {
            let speed = |peer: &(u64, u64)| PeerSpeed { round_trip: millis(peer.0), sync: millis(peer.1) };
            let speeds = Vec::from_iter(peers.iter().map(speed));
            let pace = Pace::default().measured(voters, millis(own_sync), &speeds);
            let expect = (millis(expect.0), millis(expect.1), expect.2.map(millis));
            assert_eq!((pace.round_trip, pace.sync, pace.commit), expect, "{voters} {peers:?}");
        };
        check(1, 7, &[], (0, 7, Some(7)));
        check(3, 7, &[], (0, 0, None));
        check(3, 2, &[(1, 3), (150, 2)], (150, 2, Some(4)));
        check(3, 2, &[(1, 3), (1, 60_000)], (1, 3, Some(4)));
        check(3, 60_000, &[(1, 3), (1, 5)], (1, 3, Some(6)));
        check(3, 2, &[(1, 900)], (1, 900, Some(901)));
        check(5, 2, &[(1, 3), (1, 900), (80, 5), (90, 4)], (90, 4, Some(85)));
        check(5, 2, &[(1, 3)], (1, 3, None));
    }

    #[test]
    fn one_fast_disk_shortens_no_timeout_and_one_hung_disk_lengthens_none() {
        let check = |own_sync, peer_syncs: [u64; 2], expect| {
            let speed = |sync| PeerSpeed { round_trip: Duration::ZERO, sync: Duration::from_millis(sync) };
            let pace = Pace::default().measured(3, Duration::from_millis(own_sync), &peer_syncs.map(speed));
            assert_eq!(pace.allow(Duration::ZERO).as_millis(), expect, "{own_sync} {peer_syncs:?}");
        };
        check(2000, [1, 2000], 8000);
        check(1, [2000, 2000], 8000);
        check(60_000, [5, 5], 20);
        check(5, [5, 60_000], 20);
        let follower = Pace { leader_commit: Some(Duration::from_secs(2)), ..Pace::default() };
        assert_eq!(follower.allow(Duration::ZERO).as_millis(), 8000);
    }
}
