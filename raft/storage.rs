//! What lies on a member's disk: the log, the state, and snapshots on their way.
//!
//! Keeps true: every format is written and read here. What the bytes mean is left to `mvcc/`, when they are written to
//! `consensus/`.

pub(crate) mod codec;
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
