//! The type configuration that openraft requires, and short aliases for its types.

use crate::mvcc::command::{Batch, Outcome};
use serde::{Deserialize, Serialize};

/// A member's entry in the Raft membership.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct PeerNode {
    /// Peer URLs, at least one.
    pub(crate) urls: Vec<String>,
    /// The member is a learner only until it has caught up, and is then promoted automatically.
    pub(crate) joining: bool,
}

impl std::fmt::Display for PeerNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.urls.join(","))
    }
}

openraft::declare_raft_types!(
    /// Entries are batches of commands, responses are their outcomes, nodes have an ID and peer URLs.
    pub(crate) TypeConfig:
        D = Batch,
        R = Vec<Outcome>,
        NodeId = u64,
        Node = PeerNode,
);

pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Membership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
