//! Undoing deletions and changes in one namespace of a running cluster.
//!
//! ```text
//! archive ─► past::read ─────┐
//! API ─────► Cluster::read ──┴─► plan::plan (pure, by the tables of kinds.rs) ─► Cluster::perform ─► API
//! ```
//!
//! Invariants: nothing is deleted; objects created since stay; every write passes the API's admission and validation.

pub(crate) mod cluster;
mod kinds;
pub(crate) mod object;
pub(crate) mod past;
pub(crate) mod plan;
