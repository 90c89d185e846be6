//! Copies of local volumes: clones, snapshots, backups, restores, moves and failover. A master does this work, so that no
//! node has the bucket's credentials.
//!
//! ```text
//! manager ─┬─ driver ───── survey ─► volume_model::plan ─► executor, copies
//!          ├─ backups ──── kubelet's export ─► restic ─► bucket ─► checks
//!          └─ snapshots ── a folder ─► a snapshot's folder on the same node
//! ```
//!
//! All state is in the annotations of `notes` and in the labels on the nodes' disks, so any master can go on with the work
//! of another.

pub(crate) mod backups;
pub(crate) mod checks;
pub(crate) mod context;
mod copies;
pub(crate) mod departure;
mod driver;
mod executor;
pub(crate) mod kept;
pub(crate) mod manager;
pub(crate) mod notes;
mod pods;
mod snapshot_api;
mod snapshot_quota;
mod snapshots;
pub(crate) mod survey;
