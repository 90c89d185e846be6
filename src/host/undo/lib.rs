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
//! - Objects are compared and written one at a time. All others are in a spool on disk.
//! - Every write goes through the API server's admission and validation.

#![expect(missing_docs, reason = "a part of `host`, in which a name that is clear has no comment")]

pub mod cluster;
mod data_loss;
pub mod held;
pub mod history;
mod kinds;
pub mod later;
mod live_state;
pub mod object;
pub mod past;
pub mod plan;
pub mod report;
pub mod state;
mod volumes;
pub mod write;
