//! A follower's last contact with a leader, and the lease that the leader has from it.

use crate::types::Vote;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug)]
pub(super) struct Contact {
    /// The time of the contact, or of this member's start.
    pub(super) at: Instant,
    /// The leader's vote. `None` before the first contact.
    pub(super) vote: Option<Vote>,
    /// The leader's process or host seems to have died since.
    pub(super) is_in_doubt: bool,
}

impl Contact {
    pub(super) fn now(vote: Option<Vote>) -> Self {
        Self { at: Instant::now(), vote, is_in_doubt: false }
    }

    /// Whether a member with the vote `own` refuses pre-votes. After its start, it assumes that the leader
    /// on its disk still leads.
    pub(super) fn holds_lease(&self, own: Vote, lease: Duration) -> bool {
        let leader = self.vote.unwrap_or(own);
        leader.committed && leader >= own && !self.is_in_doubt && self.at.elapsed() < lease
    }
}
