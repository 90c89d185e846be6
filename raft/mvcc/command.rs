//! The commands in the Raft log, and their outcomes. `state.rs` applies them.
//!
//! Invariants:
//! - A command contains everything that its effect depends on: no clock, randomness or member-local state.
//! - The encoding is frozen (`storage/codec.rs`), so new variants go at the end.

use crate::{mvcc::record::Record, storage::codec};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{fmt, io};

/// One log entry: commands of any number of clients, applied in order and independently.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Batch {
    /// When the leader proposed them, in milliseconds since 1970 by its clock.
    pub(crate) time: i64,
    pub(crate) commands: Commands,
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Keys and values may be secrets, so only the count is logged.
        write!(f, "{} commands", self.commands.count)
    }
}

/// Encoded commands. The member that serves the client encodes them, and they are decoded when applied.
/// Replication only copies the bytes.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Commands {
    pub(crate) count: usize,
    bytes: Bytes,
}

impl Commands {
    /// Concatenates commands encoded by [`codec::pack`].
    pub(crate) fn join<T: AsRef<[u8]>>(packed: &[T]) -> Self {
        let mut bytes = Vec::with_capacity(packed.iter().map(|one| one.as_ref().len()).sum());
        packed.iter().for_each(|one| bytes.extend_from_slice(one.as_ref()));
        Self { count: packed.len(), bytes: bytes.into() }
    }

    /// Their encoded size.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Decodes the commands.
    pub(crate) fn open(&self) -> io::Result<Vec<Command>> {
        codec::unpack(&self.bytes, self.count)
    }
}

impl FromIterator<Command> for Commands {
    fn from_iter<T: IntoIterator<Item = Command>>(commands: T) -> Self {
        Self::join(&commands.into_iter().map(|command| codec::pack(&command)).collect::<Vec<_>>())
    }
}

/// A change to the replicated state.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Command {
    Put(Put),
    Delete(Delete),
    /// Evaluate comparisons, then run one of two lists of operations, in one revision.
    Txn(Txn),
    /// Discard the versions superseded at or before a revision.
    Compact(i64),
    Grant {
        /// The lease ID, not 0.
        id: i64,
        /// The TTL in seconds.
        ttl: i64,
    },
    /// Revoke a lease and delete its keys.
    Revoke(i64),
    /// Publish a member's name and URLs.
    Member(Member),
    /// Raise or clear an alarm.
    Alarm {
        alarm: Alarm,
        /// `false` clears the alarm.
        raise: bool,
    },
    /// Advance the revision by this amount and compact everything before the new revision. Used in a
    /// recovery, because members that were lost may already have issued the skipped revisions.
    Skip(i64),
    /// Raise the cluster level.
    Level(u32),
}

/// How many revisions a recovery skips: more than a cluster can have issued since the surviving data was
/// written.
pub(crate) const RECOVERY_REVISION_BUMP: i64 = 1_000_000_000;

impl Command {
    /// Whether it may change keys or leases.
    #[must_use]
    pub(crate) fn writes(&self) -> bool {
        match self {
            Self::Txn(txn) => txn.any(&|op| !matches!(op, Op::Range(_))),
            Self::Member(_) | Self::Alarm { .. } | Self::Skip(_) | Self::Level(_) => false,
            _ => true,
        }
    }

    /// Whether its response may hold values.
    #[must_use]
    pub(crate) fn reads(&self) -> bool {
        match self {
            Self::Put(put) => put.prev_kv,
            Self::Delete(delete) => delete.prev_kv,
            Self::Txn(txn) => txn.any(&|op| match op {
                Op::Put(put) => put.prev_kv,
                Op::Delete(delete) => delete.prev_kv,
                _ => true,
            }),
            _ => false,
        }
    }

    /// Whether it may make the state larger.
    #[must_use]
    pub(crate) fn grows(&self) -> bool {
        match self {
            Self::Put(_) | Self::Grant { .. } => true,
            Self::Txn(txn) => txn.any(&|op| matches!(op, Op::Put(_))),
            _ => false,
        }
    }
}

impl Txn {
    /// Whether any operation, including those of nested transactions, satisfies `predicate`.
    fn any(&self, predicate: &dyn Fn(&Op) -> bool) -> bool {
        self.success.iter().chain(&self.failure).any(|op| match op {
            Op::Txn(inner) => inner.any(predicate),
            op => predicate(op),
        })
    }
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Put {
    /// The key, not empty.
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// The key's lease ID, or 0.
    pub(crate) lease: i64,
    /// Return the previous value.
    pub(crate) prev_kv: bool,
    /// Keep the current value.
    pub(crate) ignore_value: bool,
    /// Keep the current lease.
    pub(crate) ignore_lease: bool,
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Delete {
    /// The first key.
    pub(crate) key: Bytes,
    /// The end of the range, in etcd's encoding.
    pub(crate) end: Bytes,
    /// Return the deleted values.
    pub(crate) prev_kv: bool,
}

/// Read a key or a range.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Range {
    /// The first key.
    pub(crate) key: Bytes,
    /// The end of the range, in etcd's encoding.
    pub(crate) end: Bytes,
    /// Maximum number of keys; 0 for no limit.
    pub(crate) limit: i64,
    /// The revision to read at; 0 for the latest.
    pub(crate) revision: i64,
    /// The order, if not by key.
    pub(crate) sort: Option<Sort>,
    /// Return keys without their values.
    pub(crate) keys_only: bool,
    /// Return only the number of keys.
    pub(crate) count_only: bool,
    /// Only keys last modified at or after, if not 0.
    pub(crate) min_mod: i64,
    /// Only keys last modified at or before, if not 0.
    pub(crate) max_mod: i64,
    /// Only keys created at or after, if not 0.
    pub(crate) min_create: i64,
    /// Only keys created at or before, if not 0.
    pub(crate) max_create: i64,
}

/// A sort order other than ascending by key.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Sort {
    pub(crate) descending: bool,
    pub(crate) by: SortBy,
    /// Take the first `limit + 1` keys in key order, and sort only those. etcd does this when a request has a
    /// sort target but no sort order.
    pub(crate) after_limit: bool,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum SortBy {
    Key,
    Version,
    /// The create revision.
    Create,
    /// The mod revision.
    Modified,
    Value,
}

/// A transaction.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Txn {
    /// All must hold for `success`.
    pub(crate) compare: Vec<Compare>,
    /// Run if all comparisons hold.
    pub(crate) success: Vec<Op>,
    /// Run otherwise.
    pub(crate) failure: Vec<Op>,
}

/// One operation of a transaction.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Op {
    Range(Range),
    Put(Put),
    Delete(Delete),
    /// A nested transaction.
    Txn(Txn),
}

/// One comparison of a transaction.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Compare {
    /// The first key.
    pub(crate) key: Bytes,
    /// The end of the range, in etcd's encoding. Every key in the range must satisfy the comparison.
    pub(crate) end: Bytes,
    pub(crate) comparison: Comparison,
    pub(crate) target: Target,
}

/// A comparison operator. The key is the left operand, the target the right.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Comparison {
    Equal,
    Greater,
    Less,
    NotEqual,
}

/// The property of a key to compare, and the value to compare it with.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Target {
    Version(i64),
    /// The create revision.
    Create(i64),
    /// The mod revision.
    Modified(i64),
    Value(Bytes),
    Lease(i64),
}

/// A key at a revision; version 0 marks a deletion. Its protobuf encoding is etcd's `KeyValue`.
#[derive(Clone, Deserialize, Eq, PartialEq, prost::Message, Serialize)]
pub(crate) struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) value: Bytes,
    /// The revision that created it.
    #[prost(int64, tag = "2")]
    pub(crate) create: i64,
    /// The revision that wrote it last.
    #[prost(int64, tag = "3")]
    pub(crate) modified: i64,
    /// Writes since it was created, from 1; 0 in a record of a deletion.
    #[prost(int64, tag = "4")]
    pub(crate) version: i64,
    /// The key's lease ID, or 0.
    #[prost(int64, tag = "6")]
    pub(crate) lease: i64,
}

impl KeyValue {
    /// Whether this records a deletion.
    #[must_use]
    pub(crate) fn is_deletion(&self) -> bool {
        self.version == 0
    }
}

/// The identity that a member publishes.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Member {
    /// The member ID.
    pub(crate) id: u64,
    /// The random number chosen when the member's data directory was created. A different number under the
    /// same member ID reveals data loss.
    pub(crate) instance: u64,
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) client_urls: Vec<String>,
}

/// A member's alarm. While it is raised, every member refuses the writes that its kind blocks.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Alarm {
    pub(crate) kind: AlarmKind,
    pub(crate) member: u64,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) enum AlarmKind {
    /// All puts and lease grants are refused. Clients can raise it, and members of 1.0.0 do at their quota.
    NoSpace,
    /// Members' data differ. All writes are refused.
    Corrupt,
    /// One member's disk is full. That member clears the alarm itself. Clients see it as NOSPACE.
    DiskFull,
}

/// The result of applying a command.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Outcome {
    /// The store's revision afterwards.
    pub(crate) revision: i64,
    pub(crate) result: Result<Response, Fault>,
}

/// The response to a successful command.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Response {
    /// For commands without a result.
    Done,
    /// The previous value, if requested.
    Put(Option<KeyValue>),
    Delete {
        deleted: i64,
        /// The deleted values, if requested.
        prev: Vec<KeyValue>,
    },
    Range(RangeResult),
    Txn {
        /// Whether all comparisons held.
        succeeded: bool,
        /// One for each operation done.
        responses: Vec<Response>,
    },
    /// The alarm that was raised or cleared. `None` if the command cleared an alarm that was not active.
    Alarm(Option<Alarm>),
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct RangeResult {
    pub(crate) kvs: Vec<Record>,
    /// The limit excluded some keys.
    pub(crate) more: bool,
    /// The number of keys in the range, regardless of the limit.
    pub(crate) count: i64,
}

/// Why a command or read was refused. Every member reaches the same result.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Fault {
    Compacted,
    FutureRevision,
    LeaseNotFound,
    LeaseExists,
    /// A put with `ignore_value` or `ignore_lease` names a missing key.
    KeyNotFound,
    /// The NOSPACE alarm is raised.
    NoSpace,
    /// The CORRUPT alarm is raised.
    Corrupt,
}
