//! The history of a store test: requests and responses, recorded by the clients. `invariants` checks it.
//!
//! Invariants:
//! - Times are microseconds on one monotonic clock. `invoked` precedes sending; `returned` follows the full response.
//! - A missing response is [`Answer::Unknown`], never a failure.
//! - Saving and loading preserves a history exactly.

use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write as _};
use std::path::Path;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::{Error, Result};

/// A key-value pair from a response or an event.
#[derive(Clone, Debug, Default, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Kv {
    /// The key.
    pub key: String,
    /// The value. Every write of a workload has a unique value.
    pub value: String,
    /// The create revision.
    pub create: i64,
    /// The mod revision.
    pub modified: i64,
    /// The number of writes since the key was created.
    pub version: i64,
}

/// A single key, or a range of keys.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Span {
    /// The first key.
    pub from: String,
    /// The exclusive end of the range; empty for the single key `from`.
    pub to: String,
}

impl Span {
    /// One key.
    pub fn key(key: impl Into<String>) -> Self {
        Self { from: key.into(), to: String::new() }
    }

    /// All keys from `from` on that come before `to`.
    pub fn range(from: impl Into<String>, to: impl Into<String>) -> Self {
        Self { from: from.into(), to: to.into() }
    }

    /// Whether the span contains `key`.
    pub fn contains(&self, key: &str) -> bool {
        if self.to.is_empty() {
            key == self.from
        } else {
            (self.from.as_str()..self.to.as_str()).contains(&key)
        }
    }
}

/// A transaction's condition that a key is unchanged since the client read it. It is sent as a comparison of the mod
/// revision, with 0 for a missing key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Expect {
    /// The key.
    pub key: String,
    /// The key as the client read it; `None` if it did not exist.
    pub found: Option<Kv>,
}

/// A write within a transaction.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Write {
    /// Sets a key.
    Put {
        /// The key.
        key: String,
        /// The value.
        value: String,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: String,
    },
}

impl Write {
    /// The key that it writes.
    pub fn key(&self) -> &str {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }

    /// The new value; `None` for a deletion.
    pub fn value(&self) -> Option<&str> {
        match self {
            Self::Put { value, .. } => Some(value),
            Self::Delete { .. } => None,
        }
    }
}

/// A client's request.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Request {
    /// Reads keys.
    Range {
        /// The keys.
        span: Span,
        /// The maximum number of keys; 0 for no limit.
        limit: i64,
        /// The revision to read at; 0 for the current one.
        revision: i64,
        /// Whether the read is served from the member's local state, which may be stale.
        serializable: bool,
    },
    /// Writes a key and returns the previous value.
    Put {
        /// The key.
        key: String,
        /// The value.
        value: String,
    },
    /// Deletes keys and returns the previous values.
    Delete {
        /// The keys.
        span: Span,
    },
    /// Writes keys if all conditions hold, else reads the keys of the conditions.
    Txn {
        /// The conditions.
        expect: Vec<Expect>,
        /// The writes, to distinct keys.
        then: Vec<Write>,
    },
    /// Compacts the history up to a revision.
    Compact {
        /// The revision.
        revision: i64,
    },
}

/// The outcome of a request. `revision` is from the response header.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Answer {
    /// To [`Request::Range`].
    Range {
        /// The store's revision.
        revision: i64,
        /// The matching keys.
        kvs: Vec<Kv>,
        /// The number of matching keys, ignoring the limit.
        count: i64,
        /// Whether the limit truncated the result.
        more: bool,
    },
    /// To [`Request::Put`].
    Put {
        /// The put's revision.
        revision: i64,
        /// The previous value.
        prev: Option<Kv>,
    },
    /// To [`Request::Delete`].
    Delete {
        /// The deletion's revision, or the store's if nothing was there to delete.
        revision: i64,
        /// The number of deleted keys.
        deleted: i64,
        /// The previous values.
        prev: Vec<Kv>,
    },
    /// To [`Request::Txn`].
    Txn {
        /// The transaction's revision, or the store's if it wrote nothing.
        revision: i64,
        /// Whether the conditions held.
        succeeded: bool,
        /// On success, the previous value for each write. On failure, the current value of each condition's key.
        kvs: Vec<Option<Kv>>,
    },
    /// To [`Request::Compact`].
    Compact {
        /// The store's revision.
        revision: i64,
    },
    /// An error that guarantees that the request had no effect.
    Refused {
        /// The error message.
        text: String,
    },
    /// A timeout or an error after which the request may or may not have taken effect.
    Unknown {
        /// The error message.
        text: String,
    },
}

impl Answer {
    /// The revision, if it has one.
    pub fn revision(&self) -> Option<i64> {
        match self {
            Self::Range { revision, .. }
            | Self::Put { revision, .. }
            | Self::Delete { revision, .. }
            | Self::Txn { revision, .. }
            | Self::Compact { revision } => Some(*revision),
            Self::Refused { .. } | Self::Unknown { .. } => None,
        }
    }

    /// Whether the response acknowledges a write.
    pub fn wrote(&self) -> bool {
        match self {
            Self::Put { .. } => true,
            Self::Delete { deleted, .. } => *deleted > 0,
            Self::Txn { succeeded, .. } => *succeeded,
            _ => false,
        }
    }

    /// Whether the outcome is unknown to the client.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }

    /// All key-value pairs in the response.
    pub fn kvs(&self) -> Vec<&Kv> {
        match self {
            Self::Range { kvs, .. } | Self::Delete { prev: kvs, .. } => kvs.iter().collect(),
            Self::Put { prev, .. } => prev.iter().collect(),
            Self::Txn { kvs, .. } => kvs.iter().flatten().collect(),
            Self::Compact { .. } | Self::Refused { .. } | Self::Unknown { .. } => Vec::new(),
        }
    }
}

/// One request with its answer.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Call {
    /// The client's index. A client has one request in flight at a time.
    pub client: usize,
    /// The index of the member that received the request.
    pub member: usize,
    /// When it was sent.
    pub invoked: u64,
    /// When the response arrived or the request timed out.
    pub returned: u64,
    /// The request.
    pub request: Request,
    /// The outcome.
    pub answer: Answer,
}

/// A watch event.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Event {
    /// The new state of the key. For a deletion only `key` and `modified` are set.
    pub kv: Kv,
    /// Whether it was deleted.
    pub deleted: bool,
    /// The previous state of the key.
    pub prev: Option<Kv>,
}

/// One message of a watch.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Response {
    /// When the message arrived.
    pub at: u64,
    /// The header's revision.
    pub revision: i64,
    /// Whether the message confirms the watch's creation.
    pub created: bool,
    /// Whether the watch was canceled.
    pub canceled: bool,
    /// The compact revision, if compaction canceled the watch.
    pub compacted: i64,
    /// The events.
    pub events: Vec<Event>,
}

impl Response {
    /// Whether the message is a progress notification.
    pub fn is_progress(&self) -> bool {
        !self.created && !self.canceled && self.events.is_empty()
    }
}

/// One watch from its request to its end.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Watch {
    /// The client's index.
    pub client: usize,
    /// The index of the member that received the request.
    pub member: usize,
    /// When the watch was requested.
    pub invoked: u64,
    /// The watched keys.
    pub span: Span,
    /// The start revision; 0 to watch from now on.
    pub start: i64,
    /// Whether previous values were requested.
    pub prev_kv: bool,
    /// All received messages.
    pub responses: Vec<Response>,
    /// The store's final revision, if the watch had enough time to reach it; 0 if the watch ended earlier.
    pub until: i64,
}

/// A record of a fault or a recovery.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Mark {
    /// The time of the action.
    pub at: u64,
    /// The member's index.
    pub member: usize,
    /// The action.
    pub what: MemberEvent,
}

/// An action on a member.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum MemberEvent {
    /// The process was stopped or killed.
    Ended,
    /// The process was restarted.
    Started,
    /// The process was paused, and keeps its memory.
    Paused,
    /// The process was resumed.
    Resumed,
    /// The member's peer links were blocked or delayed.
    Disturbed,
    /// The member's peer links were restored.
    Healed,
}

/// Everything that was recorded in a run.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct History {
    /// Requests, in no order.
    pub calls: Vec<Call>,
    /// Watches, in no order.
    pub watches: Vec<Watch>,
    /// Faults and recoveries, in chronological order.
    pub marks: Vec<Mark>,
}

/// A line of a file.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Line<C = Call, W = Watch, M = Mark> {
    Call(C),
    Watch(W),
    Mark(M),
}

impl History {
    /// Writes a file of JSON lines.
    pub fn save(&self, path: &Path) -> Result<()> {
        let calls = self.calls.iter().map(Line::Call);
        let watches = self.watches.iter().map(Line::Watch);
        let lines: Vec<Line<&Call, &Watch, &Mark>> =
            calls.chain(watches).chain(self.marks.iter().map(Line::Mark)).collect();
        let write = || {
            let mut file = BufWriter::new(File::create(path)?);
            for line in &lines {
                serde_json::to_writer(&mut file, line)?;
                file.write_all(b"\n")?;
            }
            file.flush()
        };
        write().map_err(Error::file("write", path))
    }

    /// Reads a file that [`History::save`] wrote.
    pub fn load(path: &Path) -> Result<Self> {
        let read = || {
            let mut history = Self::default();
            for line in BufReader::new(File::open(path)?).lines() {
                match serde_json::from_str(&line?)? {
                    Line::Call(call) => history.calls.push(call),
                    Line::Watch(watch) => history.watches.push(watch),
                    Line::Mark(mark) => history.marks.push(mark),
                }
            }
            Ok(history)
        };
        read().map_err(Error::file("read", path))
    }
}

/// The clock that all clients of a recording share.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    /// Starts the clock at zero.
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Microseconds since the beginning.
    pub fn now(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_holds_the_history() {
        let kv = Kv { key: "a".into(), value: "1".into(), create: 2, modified: 2, version: 1 };
        let expect = vec![Expect { key: "b".into(), found: Some(kv.clone()) }];
        let then = vec![Write::Delete { key: "b".into() }];
        let history = History {
            calls: vec![Call {
                client: 1,
                member: 2,
                invoked: 3,
                returned: 4,
                request: Request::Txn { expect, then },
                answer: Answer::Unknown { text: "a \"quoted\" line\nand another".into() },
            }],
            watches: vec![Watch {
                client: 1,
                member: 0,
                invoked: 5,
                span: Span::range("a", "z"),
                start: 7,
                prev_kv: true,
                responses: vec![Response {
                    events: vec![Event { kv: kv.clone(), deleted: false, prev: Some(kv) }],
                    ..Response::default()
                }],
                until: 9,
            }],
            marks: vec![Mark { at: 6, member: 0, what: MemberEvent::Ended }],
        };
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("history.jsonl");
        history.save(&path).unwrap();
        assert_eq!(History::load(&path).unwrap(), history);
        assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 3);
    }

    #[test]
    fn spans() {
        let check = |span: &Span, key: &str, inside: bool| assert_eq!(span.contains(key), inside, "{key}");
        check(&Span::key("k1"), "k1", true);
        check(&Span::key("k1"), "k10", false);
        check(&Span::range("k1", "k3"), "k1", true);
        check(&Span::range("k1", "k3"), "k2", true);
        check(&Span::range("k1", "k3"), "k3", false);
        check(&Span::range("k1", "k3"), "k0", false);
    }
}
