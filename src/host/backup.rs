//! Cluster backups: made on a schedule on each master, copied to an S3 bucket, and restorable to any point in
//! time.
//!
//! ```text
//! store ── --archive-dir ──► DIR/CLUSTER/archive/ ─┐
//! agent ── schedule::run ──► DIR/CLUSTER/backups/ ─┴─ mirror ─► bucket
//! either place ── recovery ─► trireme restore
//! ```

mod bucket;
mod credentials;
pub(crate) mod encryption;
pub(crate) mod file;
pub(crate) mod folder;
pub(crate) mod health;
mod mirror;
pub(crate) mod options;
pub(crate) mod recovery;
mod retention;
pub(crate) mod schedule;
pub(crate) mod source;
pub(crate) mod time;
