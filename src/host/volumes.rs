//! Copies of local volumes: clones, snapshots, backups, restores and failover. A master does this work, so that no
//! node has the bucket's credentials.
//!
//! ```text
//! manager ─┬─ backups ──── kubelet's export ─► restic ─► bucket
//!          ├─ snapshots ── a folder ─► a snapshot's folder on the same node
//!          └─ fill ─────── a backup, a snapshot or a folder ─► kubelet's import
//! ```
//!
//! All state is in the annotations of `notes`, so any master can go on with the work of another.

pub(crate) mod backups;
mod context;
mod fill;
pub(crate) mod manager;
pub(crate) mod notes;
pub(crate) mod plan;
mod snapshot_api;
mod snapshots;
