//! Messages between members, encoded by `storage/codec.rs`.
//!
//! Invariant: the previous release must be able to read them, so new variants go at the end.

use crate::{
    mvcc::{
        command::{Commands, Outcome},
        sums::Sum,
    },
    storage::frozen,
    types::{LogId, PeerNode, SnapshotMeta, TypeConfig, Vote},
};
use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Entries of the log for a follower, or a heartbeat.
pub(crate) type Append = AppendEntriesRequest<TypeConfig>;

/// The greeting that opens a connection. The receiver checks the cluster ID and its own member ID.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Hello {
    /// The cluster ID.
    pub(crate) cluster: u64,
    /// The sender's member ID.
    pub(crate) from: u64,
    /// The receiver's member ID.
    pub(crate) to: u64,
}

/// The liveness signal, which members exchange outside the log's traffic.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Signal {
    #[serde(with = "frozen")]
    pub(crate) vote: Vote,
    /// The sender is the leader of `vote`, and a majority answers it.
    pub(crate) leads: bool,
    /// The last entry that the sender has applied.
    #[serde(with = "frozen")]
    pub(crate) applied: Option<LogId>,
    /// The time of the last write to the sender's log, or of the current one if that is longer.
    pub(crate) sync: Duration,
    /// The time that the current write has taken so far.
    pub(crate) stall: Duration,
    /// The time in which the sender would commit an entry. `None` without a majority.
    pub(crate) commit: Option<Duration>,
    /// Another member would probably be a better leader.
    pub(crate) is_reluctant: bool,
}

/// A request to a peer.
#[derive(Deserialize, Serialize)]
pub(crate) enum Request {
    Hello(Hello),
    /// Any reply proves that the peer is alive; [`Reply::Done`] also means that it is able to lead.
    Ping,
    Append(#[serde(with = "frozen")] Append),
    Vote(#[serde(with = "frozen")] VoteRequest<TypeConfig>),
    PreVote(#[serde(with = "frozen")] VoteRequest<TypeConfig>),
    Transfer(#[serde(with = "frozen")] TransferLeaderRequest<TypeConfig>),
    SnapshotBegin,
    SnapshotChunk(Bytes),
    SnapshotEnd {
        #[serde(with = "frozen")]
        vote: Vote,
        #[serde(with = "frozen")]
        meta: SnapshotMeta,
    },
    /// Commands for one entry of the log.
    Propose(Commands),
    ReadIndex,
    KeepAlive(i64),
    TimeToLive(i64),
    Change(Change),
    /// Sent instead of a greeting by a member that does not yet know the cluster ID or member IDs.
    Roster,
    /// Sent instead of a greeting by a member that lost its data.
    Replace(Replacement),
    /// The checksums of the latest entries.
    Sums,
    /// The hash of all keys at `revision`, which the sender had reached with the entry at `index`.
    Hash {
        index: u64,
        revision: i64,
    },
    Signal(Signal),
    /// Sent instead of a greeting by a member that has lost its state and kept its log.
    State {
        cluster: u64,
        from: u64,
    },
}

/// A follower's reply to an [`Append`]. The leader knows which entries it is about.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Appended {
    Success,
    /// The last entry that the follower has, if it has taken only a part.
    PartialSuccess(#[serde(with = "frozen")] Option<LogId>),
    Conflict,
    HigherVote(#[serde(with = "frozen")] Vote),
}

impl From<AppendResult<TypeConfig>> for Appended {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl Appended {
    /// openraft's form, for a request with the entries after `prev` up to `last`. `None` for a conflict with no entry.
    pub(crate) fn into_result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::Success => Ok(last.or(prev)),
            Self::PartialSuccess(matched) => Ok(matched),
            Self::Conflict => Err(AppendError::Conflict { log_id: prev?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A peer's reply.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Reply {
    Done,
    Append(Appended),
    Vote(#[serde(with = "frozen")] VoteResponse<TypeConfig>),
    Transfer(#[serde(with = "frozen")] TransferLeaderResponse<TypeConfig>),
    Snapshot(#[serde(with = "frozen")] SnapshotResponse<TypeConfig>),
    Proposed {
        index: u64,
        /// One for each command.
        outcomes: Vec<Outcome>,
    },
    ReadIndex(u64),
    /// Seconds left and seconds granted.
    Lease {
        remaining: i64,
        granted: i64,
    },
    Refused(Refusal),
    Roster(Roster),
    Sums {
        format: u32,
        sums: Vec<Sum>,
    },
    Hash {
        /// `None` if the peer has applied that entry and still lacks the revision.
        hash: Option<u32>,
        /// Whether its state comes from a snapshot that is not confirmed yet.
        is_copy: bool,
    },
    Signal(Signal),
    /// The chunks of this snapshot follow, one in each frame, and then an empty frame.
    State(#[serde(with = "frozen")] SnapshotMeta),
}

/// Why a peer refused a request.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Refusal {
    /// The peer is not the leader, or cannot confirm that it is. Nothing was proposed.
    NotLeader,
    /// The request was proposed, and its outcome is unknown.
    Unknown,
    LeaseNotFound,
    /// The membership change is invalid.
    Member(MemberFault),
    /// The caller was removed from the cluster.
    Removed,
    /// Any other error, as text for the log.
    Failed(String),
}

/// The request of a member that lost its data: remove its old ID and add it under a new one.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Replacement {
    /// The cluster ID.
    pub(crate) cluster: u64,
    /// The member ID to remove.
    pub(crate) old: u64,
    /// The new member ID.
    pub(crate) id: u64,
    /// The peer URLs, as the membership lists them.
    pub(crate) urls: Vec<String>,
}

/// A cluster's ID and member list.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Roster {
    /// The cluster ID.
    pub(crate) cluster: u64,
    /// Hash of the cluster token, which a member without data can still compute from its flags.
    pub(crate) token: u64,
    /// Empty before the cluster is bootstrapped.
    pub(crate) members: Vec<Listed>,
    /// The sender is the leader, just confirmed by a quorum. Other members' lists may be stale.
    pub(crate) certain: bool,
}

/// A member in a roster.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Listed {
    pub(crate) id: u64,
    /// Peer URLs.
    pub(crate) urls: Vec<String>,
    /// The random number chosen when the member's data directory was created. Set once the member has
    /// published its identity.
    pub(crate) instance: Option<u64>,
}

/// A membership change.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Change {
    /// Adds a member under an unused ID.
    Add { id: u64, node: PeerNode },
    /// Removes a member permanently.
    Remove(u64),
    /// Changes a member's peer URLs.
    Update { id: u64, urls: Vec<String> },
    /// Promotes a learner to voter.
    Promote(u64),
    /// Gives a member that lost its data a new ID. Removal and addition are a single change, so the member's
    /// URLs are never missing from the membership.
    Replace {
        /// The member ID to remove.
        old: u64,
        /// The new member ID.
        id: u64,
        node: PeerNode,
    },
}

/// Why a change is refused; nothing was changed.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum MemberFault {
    NotFound,
    /// Another member has one of the URLs.
    UrlsExist,
    /// The limit of learners is reached.
    TooManyLearners,
    /// The member is already a voter.
    NotLearner,
    /// The learner has not caught up.
    NotReady,
    /// The remaining reachable voters would not form a quorum.
    NotEnough,
    /// The member to replace still responds under its old ID.
    Answers,
}
