//! A member's data on disk: the log, the state and incoming snapshots.
//!
//! This module reads and writes the formats. `mvcc/` defines their meaning, and `consensus/` decides when to
//! write.

pub(crate) mod codec;
pub(crate) mod copy_mark;
pub(crate) mod disk_latency;
pub(crate) mod durable_mark;
pub(crate) mod engine;
#[cfg(test)]
mod formats;
pub(crate) mod frozen;
pub(crate) mod log;
pub(crate) mod schema;
pub(crate) mod scrub;
pub(crate) mod snapshot;
mod tail;
pub(crate) mod values;
