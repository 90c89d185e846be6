//! The cluster level: the format that all members write and the meaning that they give to commands, as etcd's cluster
//! version. A new command, record or meaning names the level from which it holds.
//!
//! Invariants: the level is part of the replicated state and only rises; it rises when every member speaks the new one
//! (`maintenance/upgrade.rs`); a member that speaks less neither opens such a state nor is accepted as a peer.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

/// The level of the first release, whose states and members name none.
pub(crate) const FIRST: u32 = 2;

/// The highest level that this build speaks. Unit tests are the next release, so that there is a level to raise.
pub(crate) const NEWEST: u32 = 2 + cfg!(test) as u32;

/// `Unsupported` for data of a level above `spoken`.
pub(crate) fn readable(level: u32, spoken: u32) -> io::Result<u32> {
    if level <= spoken {
        return Ok(level);
    }
    let text = format!("the data are of cluster level {level}, and this program speaks up to {spoken}");
    Err(io::Error::new(io::ErrorKind::Unsupported, text))
}

/// The levels of a member and of its cluster. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Levels {
    /// The highest level that this member speaks.
    pub(crate) spoken: u32,
    cluster: Arc<AtomicU32>,
}

impl Levels {
    pub(crate) fn new(spoken: u32) -> Self {
        Self { spoken, cluster: Arc::new(FIRST.into()) }
    }

    /// The cluster level, as far as this member has applied the log.
    pub(crate) fn cluster(&self) -> u32 {
        self.cluster.load(Ordering::Acquire)
    }

    pub(crate) fn raise(&self, level: u32) {
        self.cluster.fetch_max(level, Ordering::AcqRel);
    }

    /// Refuses a peer that does not speak the cluster level.
    pub(crate) fn admit(&self, member: u64, spoken: u32) -> Result<(), String> {
        let level = self.cluster();
        if spoken >= level {
            return Ok(());
        }
        Err(format!(
            "member {member:x} speaks up to level {spoken}, and the cluster is at level {level}: run the release of \
             the other members there, without a lower --max-cluster-level"
        ))
    }
}
