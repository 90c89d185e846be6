//! Membership changes, as the leader validates and performs them. `node.rs` forwards them to the leader.
//!
//! Invariants:
//! - Raft's membership is the only member list, so a change takes effect at the same log index everywhere.
//! - A new member is a learner until it has caught up.
//! - No change leaves fewer reachable voters than a quorum.
//! - Member IDs are never reused, and a removed member is notified when it connects.

use crate::{
    consensus::local::Local,
    network::{
        liveness::Life,
        messages::{Change, MemberFault, Refusal, Reply},
    },
    types::{LogId, Membership, PeerNode, TypeConfig},
};
use openraft::{
    ChangeMembers, async_runtime::watch::WatchReceiver, errors::ClientWriteError, errors::RaftError,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Log entries that a learner may lack and still count as caught up, since some are always in flight.
const MAX_LAG_ENTRIES: u64 = 200;
/// A member that responded within this time counts as alive.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for members to respond before a change is refused for lack of quorum. A new leader may
/// have heard from only a majority.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the leader checks whether a joining member has caught up.
pub(crate) const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a joint configuration may last before the leader completes the change itself.
const JOINT_CONFIG_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of learners that are not promoted automatically, as in etcd.
const MAX_LEARNERS: usize = 1;

/// A member in the Raft membership.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct RaftMember {
    pub(crate) id: u64,
    /// Peer URLs.
    pub(crate) urls: Vec<String>,
    pub(crate) learner: bool,
}

/// All members, ordered by ID. A member that is being promoted counts as a learner until the joint
/// configuration has ended. Until then Raft also needs a majority of the old voters, so it is not yet safe to
/// stop one of them.
pub(crate) fn raft_members(membership: &Membership) -> Vec<RaftMember> {
    let voters = membership.get_joint_config().first().cloned().unwrap_or_default();
    let known = |(id, node): (&u64, &PeerNode)| RaftMember {
        id: *id,
        urls: node.urls.clone(),
        learner: !voters.contains(id),
    };
    membership.nodes().map(known).collect()
}

/// The leader's view of the cluster, against which a change is validated.
struct LeaderView {
    membership: Membership,
    /// The last log index of each member, including the leader.
    matched: BTreeMap<u64, u64>,
    last: u64,
    /// Members that responded within [`LIVENESS_TIMEOUT`], and whose disks and links take entries.
    alive: BTreeSet<u64>,
    /// Members that would pass the leadership on, such as a witness.
    reluctant: BTreeSet<u64>,
    /// Members that have published their identity. Only these may be promoted to voters. If a member restarts
    /// without data before it has published its identity, it is treated as new, which is safe only if it has
    /// never voted.
    published: BTreeSet<u64>,
}

type Step = ChangeMembers<u64, PeerNode>;

impl LeaderView {
    fn voters(&self) -> BTreeSet<u64> {
        self.membership.voter_ids().collect()
    }

    fn node(&self, id: u64) -> Result<PeerNode, MemberFault> {
        let found = self.membership.nodes().find(|(known, _)| **known == id);
        found.map(|(_, node)| node.clone()).ok_or(MemberFault::NotFound)
    }

    /// The number of learners that are not promoted automatically.
    fn learners(&self) -> usize {
        let voters = self.voters();
        self.membership.nodes().filter(|(id, node)| !voters.contains(id) && !node.joining).count()
    }

    fn has_any_url(&self, urls: &[String], but: Option<u64>) -> bool {
        let mut others = self.membership.nodes().filter(|(id, _)| Some(**id) != but);
        others.any(|(_, node)| node.urls.iter().any(|url| urls.contains(url)))
    }

    fn caught_up(&self, id: u64) -> bool {
        let there = self.alive.contains(&id) && self.published.contains(&id);
        there && self.matched.get(&id).is_some_and(|at| at + MAX_LAG_ENTRIES >= self.last)
    }

    /// Returns the ID and last log index of the live voter with the longest log. One that has caught up and is
    /// willing to lead comes first. Considers only voters other than `this` for which `such` returns `true`.
    fn most_up_to_date(&self, this: u64, such: impl Fn(u64) -> bool) -> Option<(u64, u64)> {
        let voters = self.voters().into_iter();
        let others = voters.filter(|id| *id != this && self.alive.contains(id) && such(*id));
        let logs = others.map(|id| (id, self.matched.get(&id).copied().unwrap_or_default()));
        logs.max_by_key(|(id, at)| (at + MAX_LAG_ENTRIES >= self.last && !self.reluctant.contains(id), *at))
    }

    /// As [`LeaderView::most_up_to_date`], but only if that voter has caught up, because the cluster has no
    /// leader while the target of a transfer fetches missing entries.
    fn successor(&self, this: u64, such: impl Fn(u64) -> bool) -> Option<(u64, u64)> {
        self.most_up_to_date(this, such).filter(|(_, at)| at + MAX_LAG_ENTRIES >= self.last)
    }

    /// Validates a change and translates it for openraft. `None` if it has already been made.
    fn step(&self, change: &Change) -> Result<Option<Step>, MemberFault> {
        match change {
            Change::Add { id, .. } if self.node(*id).is_ok() => Ok(None),
            Change::Add { node, .. } if self.has_any_url(&node.urls, None) => Err(MemberFault::UrlsExist),
            Change::Add { node, .. } if !node.joining && self.learners() >= MAX_LEARNERS => {
                Err(MemberFault::TooManyLearners)
            }
            Change::Add { id, node } => Ok(Some(Step::AddNodes(BTreeMap::from([(*id, node.clone())])))),
            Change::Remove(id) => self.removal(*id).map(Some),
            Change::Replace { id, .. } if self.node(*id).is_ok() => Ok(None),
            Change::Replace { old, id, node } => self.replacement(*old, *id, node).map(Some),
            Change::Update { id, urls } => {
                let node = self.node(*id)?;
                if self.has_any_url(urls, Some(*id)) {
                    return Err(MemberFault::UrlsExist);
                }
                let moved = PeerNode { urls: urls.clone(), ..node };
                Ok(Some(Step::SetNodes(BTreeMap::from([(*id, moved)]))))
            }
            Change::Promote(id) => {
                self.node(*id)?;
                if self.voters().contains(id) {
                    return Err(MemberFault::NotLearner);
                }
                if !self.caught_up(*id) {
                    return Err(MemberFault::NotReady);
                }
                Ok(Some(Step::AddVoterIds(BTreeSet::from([*id]))))
            }
        }
    }

    fn removal(&self, id: u64) -> Result<Step, MemberFault> {
        self.node(id)?;
        let mut voters = self.voters();
        if !voters.remove(&id) {
            return Ok(Step::RemoveNodes(BTreeSet::from([id])));
        }
        let left = voters.intersection(&self.alive).count();
        if voters.is_empty() || left < voters.len() / 2 + 1 {
            return Err(MemberFault::NotEnough);
        }
        Ok(Step::RemoveVoters(BTreeSet::from([id])))
    }

    fn replacement(&self, old: u64, id: u64, node: &PeerNode) -> Result<Step, MemberFault> {
        let known = self.node(old)?;
        if known.urls != node.urls {
            return Err(MemberFault::NotFound);
        }
        if self.alive.contains(&old) {
            return Err(MemberFault::Answers);
        }
        let joining = known.joining || self.voters().contains(&old);
        let node = PeerNode { joining, ..known };
        Ok(Step::Batch(vec![self.removal(old)?, Step::AddNodes(BTreeMap::from([(id, node)]))]))
    }

    /// A joining member that has caught up and can be promoted.
    fn ready(&self) -> Option<u64> {
        let voters = self.voters();
        let mut joining = self.membership.nodes().filter(|(id, node)| node.joining && !voters.contains(id));
        joining.find(|(id, _)| self.caught_up(**id)).map(|(id, _)| *id)
    }
}

impl Local {
    /// The current membership, including an uncommitted change.
    pub(crate) fn membership(&self) -> Membership {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (*metrics.membership_config).clone()
    }

    /// A member's first peer URL.
    pub(crate) fn url(&self, id: u64) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let found = metrics.membership_config.nodes().find(|(known, _)| **known == id);
        found.and_then(|(_, node)| node.urls.first().cloned())
    }

    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.membership().voter_ids().collect()
    }

    async fn as_informed_leader(&self) -> Result<LeaderView, Refusal> {
        let published = self.machine.with_state(|state| state.members.keys().copied().collect()).await;
        let published = published.map_err(|error| Refusal::Failed(error.to_string()))?;
        Ok(LeaderView { published, ..self.as_leader() })
    }

    /// Whether a member is alive.
    pub(crate) fn answers(&self, member: u64) -> bool {
        self.life(member).has_answered(LIVENESS_TIMEOUT + 2 * self.pace().round_trip)
    }

    fn as_leader(&self) -> LeaderView {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or_default();
        let matched = metrics.replication.iter().flatten();
        let mut matched: BTreeMap<u64, u64> =
            matched.filter_map(|(id, log)| Some((*id, log.as_ref()?.index))).collect();
        matched.insert(self.id, last);
        let max_stall = LIVENESS_TIMEOUT + 4 * self.pace().own_sync;
        let is_blocked =
            |life: Life| life.is_stuck() || life.signal().is_some_and(|signal| signal.stall > max_stall);
        let followers = metrics.replication.iter().flatten().map(|(id, _)| *id);
        let alive = followers
            .filter(|id| self.answers(*id) && !is_blocked(self.life(*id)))
            .chain([self.id])
            .collect();
        let membership = (*metrics.membership_config).clone();
        let is_reluctant = |id: &u64| self.life(*id).signal().is_some_and(|signal| signal.is_reluctant);
        let reluctant = membership.voter_ids().filter(|id| *id != self.id && is_reluctant(id)).collect();
        LeaderView { membership, matched, last, alive, reluctant, published: BTreeSet::new() }
    }

    /// Changes the membership, if this member leads. Returns once the change is committed.
    pub(crate) async fn change(&self, change: Change) -> Reply {
        let step = match self.step(&change).await {
            Ok(Some(step)) => step,
            Ok(None) => return Reply::Done,
            Err(refusal) => return Reply::Refused(refusal),
        };
        if change == Change::Remove(self.id) {
            return self.step_down().await;
        }
        tracing::info!(?change, "changing the membership");
        match self.raft.change_membership(step, false).await {
            Ok(_) => Reply::Done,
            Err(error) => Reply::Refused(refusal(&error)),
        }
    }

    /// As [`LeaderView::step`], after confirming leadership.
    async fn step(&self, change: &Change) -> Result<Option<Step>, Refusal> {
        let begun = Instant::now();
        loop {
            // Raft accepts no change until a new leader's first entry is committed.
            self.confirm().await?;
            match self.as_informed_leader().await?.step(change) {
                Err(MemberFault::NotEnough)
                    if begun.elapsed() < self.pace().allow(FIRST_RESPONSE_TIMEOUT) =>
                {
                    sleep(FIRST_RESPONSE_TIMEOUT / 10).await
                }
                step => return step.map_err(Refusal::Member),
            }
        }
    }

    /// The followers, if this member leads, each with the last entry that it is known to have.
    pub(crate) fn followers(&self) -> Vec<(u64, u64)> {
        let view = self.as_leader();
        let members = view.membership.nodes().map(|(id, _)| *id);
        let followers = members.filter(|id| *id != self.id && self.is_leader());
        followers.map(|id| (id, view.matched.get(&id).copied().unwrap_or_default())).collect()
    }

    /// The target for an optional leadership transfer; see [`LeaderView::successor`].
    pub(crate) fn successor(&self, such: impl Fn(u64) -> bool) -> Option<(u64, u64)> {
        self.as_leader().successor(self.id, such)
    }

    /// The target for a required leadership transfer; see [`LeaderView::most_up_to_date`].
    pub(crate) fn most_up_to_date(&self) -> Option<u64> {
        self.as_leader().most_up_to_date(self.id, |_| true).map(|(next, _)| next)
    }

    /// A leader that is to be removed transfers leadership first. The next leader removes it.
    async fn step_down(&self) -> Reply {
        if let Some((next, _)) = self.successor(|_| true) {
            // The caller retries the change, which shows whether the transfer worked.
            let _ = self.raft.trigger().transfer_leader(next).await;
        }
        Reply::Refused(Refusal::NotLeader)
    }

    /// Completes a membership change that has been in its joint configuration for [`JOINT_CONFIG_TIMEOUT`],
    /// as happens when the leader changes midway. Between calls, `half` remembers the log ID of the joint
    /// configuration and when it was first seen.
    pub(crate) async fn leave_joint_config(&self, half: &mut Option<(LogId, Instant)>) {
        let membership = self.membership();
        let joint = membership.log_id().filter(|_| membership.get_joint_config().len() > 1);
        *half =
            joint.map(|id| half.filter(|(known, _)| *known == id).unwrap_or_else(|| (id, Instant::now())));
        if half.is_none_or(|(_, since)| since.elapsed() < self.pace().allow(JOINT_CONFIG_TIMEOUT)) {
            return;
        }
        // Adding no voters makes openraft leave the joint configuration.
        match self.raft.change_membership(Step::AddVoterIds(BTreeSet::new()), false).await {
            Ok(_) => tracing::info!("completed an interrupted membership change"),
            Err(error) => tracing::debug!(%error, "could not complete a membership change yet"),
        }
    }

    /// Promotes one joining member that has caught up, if this member leads.
    pub(crate) async fn promote_ready(&self) {
        let ready = self.as_informed_leader().await.map(|leader| leader.ready());
        let Ok(Some(id)) = ready else { return };
        match self.change(Change::Promote(id)).await {
            Reply::Done => {
                tracing::info!(member = format!("{id:x}"), "promoted a learner that has caught up")
            }
            other => tracing::debug!(member = format!("{id:x}"), ?other, "could not promote a learner yet"),
        }
    }
}

fn refusal(error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Refusal {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Refusal::NotLeader,
        // Another change is in progress. Nothing was done, so the caller may retry.
        RaftError::APIError(ClientWriteError::ChangeMembershipError(_)) => Refusal::NotLeader,
        _ => Refusal::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(url: &str, joining: bool) -> PeerNode {
        PeerNode { urls: vec![url.into()], joining }
    }

    /// A cluster with voters 1 to 3, joining member 4 and learner 5.
    fn leader(alive: &[u64], learner_at: u64) -> LeaderView {
        let nodes: BTreeMap<u64, PeerNode> =
            (1..=5).map(|id| (id, node(&format!("u{id}"), id == 4))).collect();
        let voters = vec![BTreeSet::from([1, 2, 3])];
        let membership = openraft::Membership::new(voters, nodes).unwrap();
        LeaderView {
            membership: Membership::new(None, membership),
            matched: BTreeMap::from([(1, 1000), (2, 990), (3, 5), (4, learner_at)]),
            last: 1000,
            alive: alive.iter().copied().collect(),
            reluctant: BTreeSet::new(),
            published: (1..=5).collect(),
        }
    }

    #[test]
    fn a_member_is_a_learner_until_its_promotion_has_ended() {
        let is_learner = |configurations: &[&[u64]]| {
            let voters = configurations.iter().map(|ids| ids.iter().copied().collect()).collect();
            let nodes: BTreeMap<u64, PeerNode> = (1..=3).map(|id| (id, node("u", false))).collect();
            raft_members(&Membership::new(None, openraft::Membership::new(voters, nodes).unwrap()))[2].learner
        };
        assert!(is_learner(&[&[1, 2]]) && is_learner(&[&[1, 2], &[1, 2, 3]]));
        assert!(!is_learner(&[&[1, 2, 3]]) && !is_learner(&[&[1, 2, 3], &[1, 2]]));
    }

    #[test]
    fn invalid_membership_changes_are_rejected() {
        let check = |alive: &[u64], change: Change, fault| {
            assert_eq!(leader(alive, 0).step(&change).unwrap_err(), fault, "{change:?}");
        };
        let add = |url: &str| Change::Add { id: 9, node: node(url, false) };
        check(&[1, 2, 3, 4], add("u2"), MemberFault::UrlsExist);
        check(&[1, 2, 3, 4], add("new"), MemberFault::TooManyLearners);
        check(&[1, 2, 3, 4], Change::Remove(9), MemberFault::NotFound);
        check(&[1, 2], Change::Remove(2), MemberFault::NotEnough);
        check(&[1, 2, 3, 4], Change::Promote(2), MemberFault::NotLearner);
        check(&[1, 2, 3, 4], Change::Promote(4), MemberFault::NotReady);
        check(&[1, 2, 3, 4], Change::Update { id: 1, urls: vec!["u3".into()] }, MemberFault::UrlsExist);
    }

    #[test]
    fn a_dead_member_can_be_removed_but_the_last_member_cannot() {
        let step = leader(&[1, 2], 0).step(&Change::Remove(3)).unwrap();
        assert_eq!(step, Some(Step::RemoveVoters(BTreeSet::from([3]))));
        let step = leader(&[1, 2], 0).step(&Change::Remove(4)).unwrap();
        assert_eq!(step, Some(Step::RemoveNodes(BTreeSet::from([4]))));
        let mut alone = leader(&[1], 0);
        let one = BTreeMap::from([(1, node("u1", false))]);
        let membership = openraft::Membership::new(vec![BTreeSet::from([1])], one).unwrap();
        alone.membership = Membership::new(None, membership);
        assert_eq!(alone.step(&Change::Remove(1)).unwrap_err(), MemberFault::NotEnough);
    }

    #[test]
    fn a_joining_member_votes_once_it_has_caught_up() {
        assert_eq!(leader(&[1, 2, 3, 4], 500).ready(), None);
        assert_eq!(leader(&[1, 2, 3, 4], 900).ready(), Some(4));
        assert_eq!(leader(&[1, 2, 3], 900).ready(), None, "it does not answer");
        let unknown = LeaderView { published: (1..=3).collect(), ..leader(&[1, 2, 3, 4], 900) };
        assert_eq!(unknown.ready(), None, "it has not published its identity");
    }

    /// A witness would hand the leadership back, so a leader could never be removed.
    #[test]
    fn a_reluctant_voter_succeeds_only_if_no_other_has_caught_up() {
        let mut view = LeaderView { reluctant: [2].into(), ..leader(&[1, 2, 3], 0) };
        assert_eq!(view.successor(1, |_| true), Some((2, 990)));
        view.matched.insert(3, 980);
        assert_eq!(view.successor(1, |_| true), Some((3, 980)));
    }

    #[test]
    fn leadership_is_transferred_to_a_reachable_up_to_date_voter() {
        let check = |alive: &[u64], but: u64, expect| {
            assert_eq!(leader(alive, 1000).successor(1, |id| id != but), expect, "{alive:?}");
        };
        check(&[1, 2, 3, 4], 0, Some((2, 990)));
        check(&[1, 2, 3, 4], 2, None);
        check(&[1, 3, 4], 0, None);
        assert_eq!(
            leader(&[1, 3, 4], 1000).most_up_to_date(1, |_| true),
            Some((3, 5)),
            "a required transfer accepts a lagging voter"
        );
        assert_eq!(leader(&[1, 4], 1000).most_up_to_date(1, |_| true), None, "a learner cannot lead");
    }

    #[test]
    fn a_member_without_data_is_replaced_at_the_same_peer_url() {
        let replace = |old, url: &str| Change::Replace { old, id: 9, node: node(url, true) };
        let check = |alive: &[u64], change: Change, expect: Result<Option<Step>, MemberFault>| {
            assert_eq!(leader(alive, 0).step(&change), expect, "{change:?}");
        };
        let added = |url: &str, joining| Step::AddNodes(BTreeMap::from([(9, node(url, joining))]));
        let voter = Step::Batch(vec![Step::RemoveVoters(BTreeSet::from([3])), added("u3", true)]);
        check(&[1, 2], replace(3, "u3"), Ok(Some(voter)));
        let learner = Step::Batch(vec![Step::RemoveNodes(BTreeSet::from([5])), added("u5", false)]);
        check(&[1, 2, 3], replace(5, "u5"), Ok(Some(learner)));
        check(&[1, 2, 3], replace(3, "u3"), Err(MemberFault::Answers));
        check(&[1, 2], replace(3, "u2"), Err(MemberFault::NotFound));
        check(&[1, 2], replace(8, "u8"), Err(MemberFault::NotFound));
        check(&[1], replace(3, "u3"), Err(MemberFault::NotEnough));
        let again = Change::Replace { old: 3, id: 4, node: node("u3", true) };
        check(&[1, 2], again, Ok(None));
    }

    #[test]
    fn adding_a_member_is_idempotent() {
        let again = Change::Add { id: 4, node: node("u4", true) };
        assert_eq!(leader(&[1], 0).step(&again), Ok(None));
    }
}
