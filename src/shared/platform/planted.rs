//! Bugs behind switches, to prove that a chaos run finds them (`chaos/tests/chaos/judge.rs`).
//!
//! Invariant: a release build contains none of them.

use std::sync::LazyLock;

/// A bug that the environment variable `TRIREME_PLANTED_BUG` enables by its name.
#[derive(Clone, Copy, Debug)]
pub enum Bug {
    /// The epoch of a fenced write is ignored.
    NoFence,
    /// A consistent read is served from the watch cache without asking the store.
    StaleCache,
    /// Watches of ConfigMaps miss some events.
    LostEvent,
    /// A pod that has a node can be bound again.
    DoubleBinding,
    /// A starting server answers before it has read the store, and so shows an empty cluster.
    EmptyStart,
    /// A create does not check at its commit that its namespace and its definition are unchanged (9e8f4189).
    LateCreate,
    /// Watches go on after their API server has missed changes (6af15d07).
    OvertakenWatch,
    /// The disruption controller times a granted eviction by the API server's timestamp (6ca5a173).
    ForeignClock,
    /// The watch stays on the first member after a failover, and readiness ignores the cache's lag (8cfef006).
    FrozenCache,
}

impl Bug {
    /// Whether this process has the bug.
    #[inline]
    pub fn is_planted(self) -> bool {
        static NAME: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("TRIREME_PLANTED_BUG").ok());
        cfg!(debug_assertions) && NAME.as_ref().is_some_and(|name| *name == format!("{self:?}"))
    }
}
