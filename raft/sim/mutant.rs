//! Mutants: bugs that other stores have had, behind switches, to prove that the simulator finds them.
//!
//! A process enables at most one, by an environment variable. Each is implemented in place with `mutant!`,
//! and compiled only in tests.

use super::world::Scenario;
use std::sync::OnceLock;

/// The environment variable that names the enabled mutant.
pub(super) const VARIABLE: &str = "TRIREME_SIM_MUTANT";

macro_rules! mutants {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        pub(crate) enum Mutant {
            $($(#[$doc])* $name,)*
        }

        pub(super) const ALL: &[Mutant] = &[$(Mutant::$name,)*];
    };
}

mutants! {
    /// A write is acknowledged before it is on the disk (etcd#14370).
    AcknowledgesEarly,
    /// A failed sync of the log counts as successful (the fsync mistake of many databases).
    IgnoresSyncErrors,
    /// The applied index is not saved atomically with the entry's changes (etcd#13766).
    AppliedApart,
    /// After a start the last applied entry is applied again (etcd's v3.5 data inconsistency).
    AppliesTwice,
    /// After a restart the revision is that of the newest key, even if a deletion came later (etcd#17780).
    RevisionFromKeys,
    /// The log is purged before the state is on disk.
    CutsUnsettled,
    /// The vote is not saved: a member may vote twice in a term.
    ForgetsVote,
    /// The vote is sent before it is saved.
    OvertakesVote,
    /// A snapshot is installed without deleting the old state.
    KeepsOldState,
    /// A member panics on a second snapshot within a short time (etcd#18055).
    PanicsOnSnapshots,
    /// Watchers are not notified when a snapshot replaces the state (etcd#15271 and similar).
    InstallsSilently,
    /// A request of unknown outcome is sent again.
    ProposesAgain,
    /// A read does not ask a quorum whether this member still leads (etcd#20418).
    ReadsWithoutQuorum,
    /// A read does not wait until the state has caught up.
    ReadsUnapplied,
    /// A read at a compacted revision is not refused (etcd#18667).
    ReadsCompacted,
    /// A deletion at the compacted revision is forgotten (etcd#18089).
    CompactsDeletion,
    /// A watch from the compacted revision misses that revision's events (etcd#19179).
    SkipsCompacted,
    /// A progress notification overtakes events (etcd#15220).
    ProgressBeforeEvents,
    /// A watch that begins in the future gets older events (etcd#20221).
    FutureGetsPast,
    /// A watcher that lags behind the ring buffer loses events (etcd#17529).
    StarvedLosesEvents,
    /// The changes of one revision reach a watcher in pieces.
    SplitsRevision,
    /// Leases expire before their TTL.
    LeasesEndEarly,
    /// An expired lease is renewed while its revocation is in flight.
    RenewsEnded,
    /// A member whose log ends before its state does not start.
    RefusesShortLog,
    /// A member that was added again takes its ID from a follower, which may still list its predecessor.
    TrustsFollower,
    /// A deposed leader takes the entries that a follower has applied for its own.
    SkipsReplacedEntries,
    /// The leader's lease, without which it accepts no write, ends after half a second.
    ShortLease,
    /// Timers ignore the measured round trips and syncs.
    FixedTimers,
    /// A leader without a majority keeps its remaining followers from voting (openraft#2080).
    LeadsWithoutQuorum,
    /// The leader does not send entries again to a follower whose disk was set back (etcd#13509).
    IgnoresSetBack,
    /// A member whose disk was set back helps to elect a candidate that lacks committed entries.
    VotesAfterSetBack,
    /// The log is purged while a follower receives a snapshot, which then needs another.
    PurgesDuringSnapshot,
    /// A connection is closed while a large request is still on its way.
    IgnoresProgress,
    /// A follower whose disk hangs keeps the leader from purging its log.
    WaitsForHungFollower,
    /// The entries that leave the log's cache stay in memory.
    LeaksEntries,
    /// A follower takes the entries of a leader without a majority as a sign that it still leads.
    FollowsSender,
    /// A leader waits for ever for the member to which it has offered the leadership.
    TransfersForEver,
}

impl Mutant {
    /// The scenario that is meant to find it.
    pub(super) fn scenario(self) -> Scenario {
        match self {
            Self::ShortLease
            | Self::FixedTimers
            | Self::LeadsWithoutQuorum
            | Self::IgnoresSetBack
            | Self::VotesAfterSetBack
            | Self::PurgesDuringSnapshot
            | Self::IgnoresProgress
            | Self::WaitsForHungFollower
            | Self::LeaksEntries
            | Self::FollowsSender
            | Self::TransfersForEver => Scenario::Ordeal,
            _ => Scenario::Faults,
        }
    }
}

/// Seeds to try first for the mutants that need rare timing. A seed loses its timing when the code draws random
/// numbers differently; the search then starts at seed 0 and prints the new one.
pub(super) const SEED_HINTS: &[(Mutant, u64)] = &[
    (Mutant::IgnoresSyncErrors, 16),
    (Mutant::OvertakesVote, 29),
    (Mutant::ShortLease, 3),
    (Mutant::FixedTimers, 3),
    (Mutant::LeadsWithoutQuorum, 5),
    (Mutant::IgnoresSetBack, 28),
    (Mutant::VotesAfterSetBack, 10),
    (Mutant::PurgesDuringSnapshot, 12),
    (Mutant::IgnoresProgress, 11),
    (Mutant::WaitsForHungFollower, 9),
    (Mutant::LeaksEntries, 9),
    (Mutant::FollowsSender, 16),
    (Mutant::TransfersForEver, 17),
];

/// Whether this process has the bug.
pub(crate) fn is(mutant: Mutant) -> bool {
    static ACTIVE: OnceLock<Option<Mutant>> = OnceLock::new();
    let named = || {
        let name = std::env::var(VARIABLE).ok()?;
        Some(*ALL.iter().find(|mutant| format!("{mutant:?}") == name).expect("a mutant's name"))
    };
    *ACTIVE.get_or_init(named) == Some(mutant)
}
