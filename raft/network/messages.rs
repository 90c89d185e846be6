//! Messages between members.
//!
//! Keeps true: bytes of a message are those of `storage/codec.rs`, and members of the last release read them: new kinds
//! go to the end.

use crate::{
    mvcc::{
        command::{Commands, Outcome},
        sums::Sum,
    },
    storage::frozen,
    types::{PeerNode, SnapshotMeta, TypeConfig, Vote},
};
use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

/// Entries of the log for a follower, or a heartbeat.
pub(crate) type Append = AppendEntriesRequest<TypeConfig>;

/// The first message of a connection: both sides must mean the same cluster and member.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Hello {
    /// The cluster.
    pub(crate) cluster: u64,
    /// The member that calls.
    pub(crate) from: u64,
    /// The member that is meant.
    pub(crate) to: u64,
}

/// A request to a peer.
#[derive(Deserialize, Serialize)]
pub(crate) enum Request {
    Hello(Hello),
    /// Any answer is a sign of life; it is [`Reply::Done`] if the peer could lead.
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
    /// In place of a greeting, by who does not know yet which cluster and which member this is.
    Roster,
    /// In place of a greeting, by who has lost its data.
    Replace(Replacement),
    /// The checksums of the latest entries.
    Sums,
}

/// A peer's reply.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum Reply {
    Done,
    Append(#[serde(with = "frozen")] AppendEntriesResponse<TypeConfig>),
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
}

/// Why a peer does not do what it is asked.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Refusal {
    /// It is not the leader (any more), or cannot be sure of it now. Nothing was proposed.
    NotLeader,
    /// Something was proposed, and what came of it is not known.
    Unknown,
    /// It knows no such lease.
    LeaseNotFound,
    /// The members cannot be changed like that.
    Member(MemberFault),
    /// The caller was removed from the cluster.
    Removed,
    /// Anything else, for the log.
    Failed(String),
}

/// What a member that lost its data asks for: that its number goes, and that it may come back under another.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Replacement {
    /// The cluster.
    pub(crate) cluster: u64,
    /// The number that goes.
    pub(crate) old: u64,
    /// The new one.
    pub(crate) id: u64,
    /// Where peers reach it, as the group knows it.
    pub(crate) urls: Vec<String>,
}

/// Which cluster it is, and who is in it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Roster {
    /// The cluster.
    pub(crate) cluster: u64,
    /// The number of its token: who has lost everything knows it from its flags.
    pub(crate) token: u64,
    /// Its members; none before the group is formed.
    pub(crate) members: Vec<Listed>,
    /// Whoever says this leads, and a majority has just confirmed it. Others may lag behind.
    pub(crate) certain: bool,
}

/// A member in a roster.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Listed {
    /// Its number.
    pub(crate) id: u64,
    /// Where peers reach it.
    pub(crate) urls: Vec<String>,
    /// What its data directory is known by. It has taken part then: it has told the group who it is.
    pub(crate) instance: Option<u64>,
}

/// A change that is asked of the leader.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Change {
    /// A new member, under a number that nobody had.
    Add {
        /// The number.
        id: u64,
        /// How the group will know it.
        node: PeerNode,
    },
    /// A member goes for good.
    Remove(u64),
    /// A member moves.
    Update {
        /// Which.
        id: u64,
        /// Where peers reach it from now on.
        urls: Vec<String>,
    },
    /// A learner becomes a voter.
    Promote(u64),
    /// A member that lost its data gets a new number, in one step: it is never no member.
    Replace {
        /// The number that goes.
        old: u64,
        /// The new one.
        id: u64,
        /// How the group knows it, and will.
        node: PeerNode,
    },
}

/// Why a change is refused; nothing was changed.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum MemberFault {
    /// There is no such member.
    NotFound,
    /// Another member has one of the URLs.
    UrlsExist,
    /// There are as many learners as may be.
    TooManyLearners,
    /// It is a voter already.
    NotLearner,
    /// It lacks too much of the log.
    NotReady,
    /// Those that would be left and answer are no majority.
    NotEnough,
    /// It is to be replaced, and answers under its old number.
    Answers,
}
