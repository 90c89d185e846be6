//! Cluster backups: made on a schedule on each master, checked, copied to an S3 bucket, and restorable to any point
//! in time. Every file belongs to a history (`history.rs`), and a master writes and expires only in its own.
//! The bucket and its password belong to the cluster (`shared.rs`).
//!
//! ```text
//! store ── --archive-dir ────► DIR/CLUSTER/archive/ ─┐
//! agent ── schedule ─ round ─► DIR/CLUSTER/backups/ ─┴─ mirror ─► bucket
//! either place ── catalog ─ recovery ─► trireme restore
//! ```

#![expect(missing_docs, reason = "a part of `host`, in which a name that is clear has no comment")]

mod age;
pub mod archive;
mod attempts;
mod audit;
pub mod bucket;
mod catalog;
pub mod check;
pub mod cleanup;
mod credentials;
pub mod detached;
pub mod download;
pub mod encryption;
pub mod file;
pub mod folder;
pub mod health;
mod history;
mod kv;
pub mod lineage;
mod local;
mod member;
mod mirror;
#[cfg(test)]
mod model;
pub mod newest;
pub mod password;
mod plan;
pub mod recovery;
mod remote;
mod retention;
pub mod round;
pub mod schedule;
pub mod shared;
pub mod source;
pub mod spool;
#[cfg(test)]
mod tests;

pub use self::{age::check_encryption, history::REVISION_BUMP};
