//! The cluster level, comparable to etcd's cluster version: it fixes the data format and the meaning of
//! commands. Every new command, record or meaning names the level that introduces it.
//!
//! Invariants:
//! - The level is part of the replicated state and only rises.
//! - It rises once every member supports the new level (`maintenance/upgrade.rs`).
//! - A member that supports only a lower level cannot open the state and is refused as a peer.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

/// The level of data and messages that carry none.
pub(crate) const FIRST: u32 = 2;

/// The highest level that this build supports. Unit tests get one more, so that they can test an upgrade.
pub(crate) const NEWEST: u32 = 2 + cfg!(test) as u32;

/// Returns `level`, or an `Unsupported` error if it is above `supported`.
pub(crate) fn readable(level: u32, supported: u32) -> io::Result<u32> {
    if level <= supported {
        return Ok(level);
    }
    let text = format!("the data are of cluster level {level}, and this program supports up to {supported}");
    Err(io::Error::new(io::ErrorKind::Unsupported, text))
}

/// The levels of a member and of its cluster. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Levels {
    /// The highest level that this member supports.
    pub(crate) supported: u32,
    cluster: Arc<AtomicU32>,
}

impl Levels {
    pub(crate) fn new(supported: u32) -> Self {
        Self { supported, cluster: Arc::new(FIRST.into()) }
    }

    /// The cluster level, as far as this member has applied the log.
    pub(crate) fn cluster(&self) -> u32 {
        self.cluster.load(Ordering::Acquire)
    }

    pub(crate) fn raise(&self, level: u32) {
        self.cluster.fetch_max(level, Ordering::AcqRel);
    }

    /// Refuses a peer that does not support the cluster level.
    pub(crate) fn admit(&self, member: u64, supported: u32) -> Result<(), String> {
        let level = self.cluster();
        if supported >= level {
            return Ok(());
        }
        Err(format!(
            "member {member:x} supports up to level {supported}, and the cluster is at level {level}: \
             run the same release as the other members on it, without a lower --max-cluster-level"
        ))
    }
}
