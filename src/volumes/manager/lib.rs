//! Copies of local volumes: clones, snapshots, backups, restores, moves and failover. A master does this work, so that no
//! node has the bucket's credentials.
//!
//! ```text
//! manager ─┬─ driver ───── survey ─► volume_model::plan ─► executor, copies, standbys
//!          ├─ backups ──── kubelet's export ─► restic ─► bucket ─► checks
//!          └─ snapshots ── a folder ─► a snapshot's folder on the same node
//! ```
//!
//! All state is in the annotations of `notes` and in the labels on the nodes' disks, so any master can go on with the work
//! of another.

#![expect(missing_docs, reason = "a part of `host`, in which a name that is clear has no comment")]

pub mod backups;
pub mod checks;
pub mod context;
mod copies;
pub mod departure;
mod driver;
pub mod example;
mod executor;
pub mod kept;
pub mod kubelet;
pub mod manager;
pub mod notes;
pub mod password;
mod placement;
mod pods;
pub mod restic;
mod snapshot_api;
mod snapshot_quota;
mod snapshots;
pub mod standbys;
pub mod survey;
