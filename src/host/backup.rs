//! Cluster backups: made on a schedule on each master, checked, copied to an S3 bucket, and restorable to any point
//! in time. Every file belongs to a history (`history.rs`), and a master writes and expires only in its own.
//!
//! ```text
//! store ── --archive-dir ────► DIR/CLUSTER/archive/ ─┐
//! agent ── schedule ─ round ─► DIR/CLUSTER/backups/ ─┴─ mirror ─► bucket
//! either place ── catalog ─ recovery ─► trireme restore
//! ```

mod age;
pub(crate) mod archive;
mod attempts;
mod bucket;
mod catalog;
mod check;
pub(crate) mod cleanup;
mod credentials;
mod download;
pub(crate) mod encryption;
pub(crate) mod file;
pub(crate) mod folder;
pub(crate) mod health;
mod history;
pub(crate) mod lineage;
mod local;
mod member;
mod mirror;
#[cfg(test)]
mod model;
mod plan;
pub(crate) mod recovery;
mod remote;
pub(crate) mod restic;
mod retention;
pub(crate) mod round;
pub(crate) mod schedule;
pub(crate) mod source;
#[cfg(test)]
mod tests;

pub(crate) use self::history::REVISION_BUMP;
