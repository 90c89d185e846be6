//! Bugs behind switches, to prove that a chaos run finds them (`chaos/tests/chaos/judge.rs`).
//!
//! Invariant: a release build contains none of them.

/// A bug that the environment variable `TRIREME_PLANTED_BUG` enables by its name.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Bug {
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
}

impl Bug {
    #[cfg(debug_assertions)]
    pub(crate) fn is_planted(self) -> bool {
        static NAME: std::sync::LazyLock<Option<String>> =
            std::sync::LazyLock::new(|| std::env::var("TRIREME_PLANTED_BUG").ok());
        NAME.as_ref().is_some_and(|name| *name == format!("{self:?}"))
    }

    #[cfg(not(debug_assertions))]
    pub(crate) const fn is_planted(self) -> bool {
        false
    }
}
