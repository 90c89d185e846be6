//! Stable encodings of openraft's types, for the disk and for peers.
//!
//! bincode is positional, so with derived code a field added by openraft would silently change the bytes.
//! openraft is therefore built without serde, and a new field fails to compile here. Use
//! `#[serde(with = "frozen")]` on fields.

use crate::{
    mvcc::command::Batch,
    storage::codec,
    types::{Entry, LogId, Membership, PeerNode, SnapshotMeta, TypeConfig, Vote},
};
use openraft::{
    EntryPayload,
    raft::{
        AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
    vote::leader_id_adv::LeaderId,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

/// An openraft type with a stable encoding.
pub(crate) trait Frozen: Sized {
    /// The value that is serialized instead.
    type Form: DeserializeOwned + Serialize;

    fn freeze(&self) -> Self::Form;

    /// `InvalidData` for a form that openraft does not accept.
    fn thaw(form: Self::Form) -> io::Result<Self>;
}

type Form<T> = <T as Frozen>::Form;

/// As [`codec::encode`].
pub(crate) fn encode(value: &impl Frozen) -> Vec<u8> {
    codec::encode(&value.freeze())
}

/// As [`codec::decode`].
pub(crate) fn decode<T: Frozen>(bytes: &[u8]) -> io::Result<T> {
    T::thaw(codec::decode(bytes)?)
}

pub(crate) fn serialize<S: Serializer>(value: &impl Frozen, serializer: S) -> Result<S::Ok, S::Error> {
    value.freeze().serialize(serializer)
}

pub(crate) fn deserialize<'de, T: Frozen, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    T::thaw(Deserialize::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// Implements [`Frozen`] for structs as a tuple of their fields, in the given order.
macro_rules! by_fields {
    ($($type:ty { $($field:ident: $of:ty),+ })+) => {$(
        impl Frozen for $type {
            type Form = ($(Form<$of>,)+);

            fn freeze(&self) -> Self::Form {
                ($(self.$field.freeze(),)+)
            }

            fn thaw(($($field,)+): Self::Form) -> io::Result<Self> {
                Ok(Self { $($field: Frozen::thaw($field)?),+ })
            }
        }
    )+};
}

by_fields! {
    LeaderId<u64, u64> { term: u64, node_id: u64 }
    Vote { leader_id: LeaderId<u64, u64>, committed: bool }
    LogId { leader_id: LeaderId<u64, u64>, index: u64 }
    Entry { log_id: LogId, payload: EntryPayload<Batch, Configuration> }
    AppendEntriesRequest<TypeConfig> {
        vote: Vote, prev_log_id: Option<LogId>, entries: Vec<Entry>, leader_commit: Option<LogId>
    }
    VoteResponse<TypeConfig> { vote: Vote, vote_granted: bool, last_log_id: Option<LogId> }
    SnapshotResponse<TypeConfig> { vote: Vote }
}

macro_rules! as_they_are {
    ($($type:ty),+) => {$(
        impl Frozen for $type {
            type Form = Self;

            fn freeze(&self) -> Self {
                *self
            }

            fn thaw(form: Self) -> io::Result<Self> {
                Ok(form)
            }
        }
    )+};
}

as_they_are!(bool, u64);

impl<T: Frozen> Frozen for Option<T> {
    type Form = Option<T::Form>;

    fn freeze(&self) -> Self::Form {
        self.as_ref().map(T::freeze)
    }

    fn thaw(form: Self::Form) -> io::Result<Self> {
        form.map(T::thaw).transpose()
    }
}

impl<T: Frozen> Frozen for Vec<T> {
    type Form = Vec<T::Form>;

    fn freeze(&self) -> Self::Form {
        self.iter().map(T::freeze).collect()
    }

    fn thaw(form: Self::Form) -> io::Result<Self> {
        form.into_iter().map(T::thaw).collect()
    }
}

type Configuration = openraft::Membership<u64, PeerNode>;

impl Frozen for Configuration {
    type Form = (Vec<BTreeSet<u64>>, BTreeMap<u64, PeerNode>);

    fn freeze(&self) -> Self::Form {
        (self.get_joint_config().clone(), self.nodes().map(|(id, node)| (*id, node.clone())).collect())
    }

    fn thaw((voters, nodes): Self::Form) -> io::Result<Self> {
        Self::new(voters, nodes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

impl Frozen for Membership {
    type Form = (Form<Option<LogId>>, Form<Configuration>);

    fn freeze(&self) -> Self::Form {
        (self.log_id().freeze(), self.membership().freeze())
    }

    fn thaw((log_id, configuration): Self::Form) -> io::Result<Self> {
        Ok(Self::new(Frozen::thaw(log_id)?, Frozen::thaw(configuration)?))
    }
}

impl Frozen for SnapshotMeta {
    /// The string is a snapshot ID, which format 2 leaves empty.
    type Form = (Form<Option<LogId>>, Form<Membership>, String);

    fn freeze(&self) -> Self::Form {
        (self.last_log_id.freeze(), self.last_membership.freeze(), String::new())
    }

    fn thaw((log_id, membership, _): Self::Form) -> io::Result<Self> {
        Ok(Self { last_log_id: Frozen::thaw(log_id)?, last_membership: Frozen::thaw(membership)? })
    }
}

impl Frozen for TransferLeaderRequest<TypeConfig> {
    type Form = (Form<Vote>, u64, Form<Option<LogId>>);

    fn freeze(&self) -> Self::Form {
        (self.from_leader().freeze(), *self.to_node_id(), self.last_log_id().map(LogId::freeze))
    }

    fn thaw((from, to, last_log_id): Self::Form) -> io::Result<Self> {
        Ok(Self::new(Frozen::thaw(from)?, to, Frozen::thaw(last_log_id)?))
    }
}

#[derive(Deserialize, Serialize)]
pub(crate) enum Payload {
    Blank,
    Normal(Batch),
    Membership(Form<Configuration>),
}

impl Frozen for EntryPayload<Batch, Configuration> {
    type Form = Payload;

    fn freeze(&self) -> Payload {
        match self {
            Self::Blank => Payload::Blank,
            Self::Normal(batch) => Payload::Normal(batch.clone()),
            Self::Membership(configuration) => Payload::Membership(configuration.freeze()),
        }
    }

    fn thaw(form: Payload) -> io::Result<Self> {
        Ok(match form {
            Payload::Blank => Self::Blank,
            Payload::Normal(batch) => Self::Normal(batch),
            Payload::Membership(configuration) => Self::Membership(Frozen::thaw(configuration)?),
        })
    }
}

impl Frozen for VoteRequest<TypeConfig> {
    /// The flag marks a leadership transfer. `consensus/elections.rs` sets the vote that has authorized it.
    type Form = (Form<Vote>, Form<Option<LogId>>, bool);

    fn freeze(&self) -> Self::Form {
        let Self { vote, last_log_id, leadership_transfer_from } = self;
        (vote.freeze(), last_log_id.freeze(), leadership_transfer_from.is_some())
    }

    fn thaw((vote, last_log_id, is_transfer): Self::Form) -> io::Result<Self> {
        let (vote, last_log_id) = (Frozen::thaw(vote)?, Frozen::thaw(last_log_id)?);
        Ok(Self { vote, last_log_id, leadership_transfer_from: is_transfer.then_some(vote) })
    }
}

/// Why a leadership transfer was refused. Each variant holds the expected value, then the actual one.
#[derive(Deserialize, Serialize)]
pub(crate) enum NotTransferred {
    VoteChanged(Form<Vote>, Form<Vote>),
    LogNotFlushed(Form<Option<LogId>>, Form<Option<LogId>>),
}

impl Frozen for TransferLeaderResponse<TypeConfig> {
    type Form = Result<(), NotTransferred>;

    fn freeze(&self) -> Self::Form {
        self.as_ref().copied().map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                NotTransferred::VoteChanged(expected.freeze(), actual.freeze())
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                NotTransferred::LogNotFlushed(expected.freeze(), actual.freeze())
            }
        })
    }

    fn thaw(form: Self::Form) -> io::Result<Self> {
        Ok(match form {
            Ok(()) => Ok(()),
            Err(NotTransferred::VoteChanged(expected, actual)) => Err(TransferLeaderError::VoteChanged {
                expected: Frozen::thaw(expected)?,
                actual: Frozen::thaw(actual)?,
            }),
            Err(NotTransferred::LogNotFlushed(expected, actual)) => Err(TransferLeaderError::LogNotFlushed {
                expected: Frozen::thaw(expected)?,
                actual: Frozen::thaw(actual)?,
            }),
        })
    }
}
