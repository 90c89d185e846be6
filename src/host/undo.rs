//! Undoing deletions and changes in one namespace of a running cluster.
//!
//! ```text
//! archive ─► past::read ─────┐
//! API ─────► Cluster::read ──┴─► plan::plan (pure, by the tables of kinds.rs) ─► Cluster::perform ─► API
//! ```
//!
//! Invariants:
//! - Nothing is deleted, so objects created since the given time are kept.
//! - Every write goes through the API server's admission and validation.

pub(crate) mod cluster;
mod kinds;
pub(crate) mod object;
pub(crate) mod past;
pub(crate) mod plan;
