//! The records of the key workload: requests on ConfigMaps, and watches of them.
//!
//! Invariants: a key is created by exactly one request, every update and delete has a resource version as its
//! precondition, and every write has a value of its own. The versions of a key therefore form a chain whose order is
//! known, and linearizability can be checked without a search.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Time, seconds};

/// The server name of the load-balanced endpoint.
pub(crate) const BALANCER: &str = "lb";

/// The key that is created before the first fault and never changed.
pub(crate) const ANCHOR: u64 = 0;

/// A request and its outcome.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Call {
    pub(crate) client: usize,
    /// A master's name, or [`BALANCER`].
    pub(crate) server: String,
    pub(crate) start: Time,
    pub(crate) end: Time,
    pub(crate) request: Request,
    pub(crate) outcome: Outcome,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Request {
    Create {
        key: u64,
        value: u64,
    },
    Update {
        key: u64,
        value: u64,
        expects: u64,
    },
    Delete {
        key: u64,
        expects: u64,
    },
    Get {
        key: u64,
    },
    List,
    /// A list at `resourceVersion=0`, which may be stale.
    CachedList,
}

#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Outcome {
    Object(Version),
    Deleted,
    List { revision: u64, items: Vec<Version> },
    NotFound,
    Conflict,
    Failed(Failure),
}

/// Why a request got no regular answer.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Failure {
    /// It was not sent, or was rejected before it had any effect.
    Refused(String),
    /// The server answered with a 5xx code.
    ServerError(String),
    /// The connection ended before the answer.
    Cut(String),
    TimedOut,
}

/// One version of a key.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) key: u64,
    pub(crate) value: u64,
    pub(crate) revision: u64,
}

/// One watch request with the events that it delivered.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Watch {
    pub(crate) server: String,
    pub(crate) start: Time,
    /// The resource version after which events were requested.
    pub(crate) from: u64,
    pub(crate) events: Vec<Event>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Event {
    pub(crate) at: Time,
    pub(crate) revision: u64,
    pub(crate) change: Change,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Change {
    Put { key: u64, value: u64 },
    Delete { key: u64 },
    Bookmark,
}

impl Request {
    pub(crate) fn key(self) -> Option<u64> {
        match self {
            Self::Create { key, .. }
            | Self::Update { key, .. }
            | Self::Delete { key, .. }
            | Self::Get { key } => Some(key),
            Self::List | Self::CachedList => None,
        }
    }

    /// The value that the request writes, if any.
    pub(crate) fn value(self) -> Option<u64> {
        match self {
            Self::Create { value, .. } | Self::Update { value, .. } => Some(value),
            _ => None,
        }
    }

    /// The revision that a write replaces: 0 for a create, and `None` for a read.
    pub(crate) fn replaces(self) -> Option<u64> {
        match self {
            Self::Create { .. } => Some(0),
            Self::Update { expects, .. } | Self::Delete { expects, .. } => Some(expects),
            _ => None,
        }
    }
}

impl Call {
    pub(crate) fn is_write(&self) -> bool {
        self.request.replaces().is_some()
    }

    pub(crate) fn is_acknowledged_write(&self) -> bool {
        self.is_write() && matches!(self.outcome, Outcome::Object(_) | Outcome::Deleted)
    }

    /// Whether it is a write that may take effect at any time after its start.
    pub(crate) fn is_undecided_write(&self) -> bool {
        self.is_write() && self.failure().is_some_and(|failure| !matches!(failure, Failure::Refused(_)))
    }

    pub(crate) fn may_have_written(&self) -> bool {
        self.is_acknowledged_write() || self.is_undecided_write()
    }

    pub(crate) fn failure(&self) -> Option<&Failure> {
        match &self.outcome {
            Outcome::Failed(failure) => Some(failure),
            _ => None,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(text) => write!(out, "refused: {text}"),
            Self::ServerError(text) => write!(out, "server error: {text}"),
            Self::Cut(text) => write!(out, "connection lost: {text}"),
            Self::TimedOut => write!(out, "timed out"),
        }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let request = match self.request {
            Request::Create { key, value } => format!("create k{key}={value}"),
            Request::Update { key, value, expects } => {
                format!("update k{key}={value} if at version {expects}")
            }
            Request::Delete { key, expects } => format!("delete k{key} if at version {expects}"),
            Request::Get { key } => format!("get k{key}"),
            Request::List => "list".into(),
            Request::CachedList => "list at resourceVersion=0".into(),
        };
        let show = |Version { key, value, revision }: &Version| format!("k{key}={value}@{revision}");
        let outcome = match &self.outcome {
            Outcome::Object(version) => show(version),
            Outcome::Deleted => "deleted".into(),
            Outcome::List { revision, items } => {
                format!("version {revision} [{}]", items.iter().map(show).collect::<Vec<_>>().join(" "))
            }
            Outcome::NotFound => "404 Not Found".into(),
            Outcome::Conflict => "409 Conflict".into(),
            Outcome::Failed(failure) => failure.to_string(),
        };
        write!(
            out,
            "{:.4}–{:.4} s, {}: {request} → {outcome}",
            seconds(self.start),
            seconds(self.end),
            self.server
        )
    }
}

impl Watch {
    /// Formats `event` of this watch as a line of evidence for a violation report.
    pub(crate) fn describe(&self, event: &Event) -> String {
        let change = match event.change {
            Change::Put { key, value } => format!("k{key}={value}"),
            Change::Delete { key } => format!("k{key} deleted"),
            Change::Bookmark => "bookmark".into(),
        };
        let (at, Self { server, from, .. }) = (seconds(event.at), self);
        format!("{at:.4} s, {server}: watch from version {from} → {change}@{}", event.revision)
    }
}
