//! Group commit across members: the leader appends the proposals of busy members together. One round of
//! replication, with its fsyncs and a message to every watcher, costs as much as about twenty small commands.
//!
//! Invariants: a small proposal never waits; no proposal waits while only one member is busy; none waits
//! longer than [`LINGER`].

use std::{collections::BTreeMap, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// A member counts as busy when its proposal has at least this many commands.
const CROWD: usize = 6;
/// Upper limit on how long to wait for a busy member's next proposal. Below this limit, the wait is four
/// times as long as that member's last proposal took.
const LINGER: Duration = Duration::from_millis(10);

/// The busy members, as the leader sees them.
#[derive(Default)]
pub(crate) struct GroupCommit {
    members: Mutex<BTreeMap<u64, Proposer>>,
    /// Wakes waiting proposals to check whether they are due.
    changed: Notify,
}

#[derive(Clone, Copy, PartialEq)]
enum Proposer {
    Waiting,
    UnderWay,
    /// The last proposal is answered, and the next is expected by this time.
    Expected(Instant),
}

impl GroupCommit {
    /// Runs `append`, a member's proposal, once the proposals of the other busy members have arrived.
    pub(crate) async fn with<T>(&self, member: u64, commands: usize, append: impl Future<Output = T>) -> T {
        if commands < CROWD {
            return append.await;
        }
        let mut turn = Turn { group: self, member, since: Instant::now() };
        self.members().insert(member, Proposer::Waiting);
        loop {
            let changed = self.changed.notified();
            let Some(until) = self.wait(member, turn.since + LINGER) else { break };
            let _ = timeout_at(until, changed).await;
        }
        turn.since = Instant::now();
        append.await
    }

    /// Returns the time until which the proposal of `member` should keep waiting. Returns `None` if it should
    /// be appended now, and in that case releases all other waiting proposals too.
    fn wait(&self, member: u64, limit: Instant) -> Option<Instant> {
        let (mut members, now) = (self.members(), Instant::now());
        members.get(&member).filter(|proposer| **proposer == Proposer::Waiting)?;
        let expected = members.values().filter_map(|proposer| match proposer {
            Proposer::Waiting => None,
            Proposer::UnderWay => Some(limit),
            Proposer::Expected(until) => Some(limit.min(*until)),
        });
        let until = expected.max().filter(|until| *until > now);
        if until.is_none() {
            members.retain(|_, proposer| !matches!(proposer, Proposer::Expected(until) if *until <= now));
            let waiting = members.values_mut().filter(|proposer| **proposer == Proposer::Waiting);
            waiting.for_each(|proposer| *proposer = Proposer::UnderWay);
            self.changed.notify_waiters();
        }
        until
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<u64, Proposer>> {
        self.members.lock()
    }
}

/// A guard for a proposal in progress. Dropping it records that the member's next proposal is expected.
struct Turn<'a> {
    group: &'a GroupCommit,
    member: u64,
    since: Instant,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let until = Instant::now() + LINGER.min(4 * self.since.elapsed());
        self.group.members().insert(self.member, Proposer::Expected(until));
        self.group.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::collections::BTreeSet;
    use tokio::time::{sleep, timeout};

    const ROUND: Duration = Duration::from_millis(2);

    /// Proposes, and returns the time of the append.
    async fn appended(group: &GroupCommit, member: u64, commands: usize) -> Instant {
        let append = async {
            let now = Instant::now();
            sleep(ROUND).await;
            now
        };
        group.with(member, commands, append).await
    }

    /// Lets members propose ten times each, at different rates. Returns the append times and the longest
    /// wait.
    async fn run(members: u64, commands: usize) -> (BTreeSet<Instant>, Duration) {
        let group = GroupCommit::default();
        let propose = async |member: u64| {
            let mut times = Vec::new();
            for _ in 0..10 {
                sleep(Duration::from_millis(3 + member)).await;
                times.push((Instant::now(), appended(&group, member, commands).await));
            }
            times
        };
        let times = join_all((0..members).map(propose)).await.concat();
        let longest = times.iter().map(|(came, appended)| *appended - *came).max().unwrap();
        (times.into_iter().map(|(_, appended)| appended).collect(), longest)
    }

    #[tokio::test(start_paused = true)]
    async fn neither_few_commands_nor_the_only_busy_member_wait() {
        assert_eq!(run(3, CROWD - 1).await.1, Duration::ZERO);
        assert_eq!(run(1, CROWD).await.1, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn busy_members_share_their_rounds() {
        let (rounds, longest) = run(3, CROWD).await;
        assert_eq!(rounds.len(), 11, "the first proposal goes alone");
        assert!(longest <= LINGER, "{longest:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_has_become_quiet_is_waited_for_once() {
        let group = GroupCommit::default();
        appended(&group, 1, CROWD).await;
        for expect in [4 * ROUND, Duration::ZERO] {
            let came = Instant::now();
            assert_eq!(appended(&group, 2, CROWD).await - came, expect);
        }
        assert_eq!(group.members().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_proposal_that_hangs_holds_up_others_for_a_moment() {
        let (group, came) = (GroupCommit::default(), Instant::now());
        let hanging = timeout(10 * LINGER, group.with(1, CROWD, std::future::pending::<()>()));
        let (hung, other) = tokio::join!(biased; hanging, appended(&group, 2, CROWD));
        assert!(hung.is_err());
        assert_eq!(other - came, LINGER);
    }
}
