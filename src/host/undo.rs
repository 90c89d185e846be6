//! Undoing deletions and changes in one namespace of a running cluster.
//!
//! ```text
//! archive ─► past::read ─────────┐
//! API ─────► Cluster::read ──────┴─► State ─► plan::plan (pure) ─► write::perform ─► API
//! ```
//!
//! The plan's rules are in `kinds`, `volumes`, `live_state` and `data_loss`.
//!
//! Invariants:
//! - No deletion is begun, so objects created since the given time are kept.
//! - Data that are about to be deleted are protected before anything else is written.
//! - Every write goes through the API server's admission and validation.

pub(crate) mod cluster;
mod data_loss;
mod kinds;
pub(crate) mod later;
mod live_state;
pub(crate) mod object;
pub(crate) mod past;
pub(crate) mod plan;
pub(crate) mod report;
pub(crate) mod state;
mod volumes;
pub(crate) mod write;
