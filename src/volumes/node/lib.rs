//! A node's part of the local volumes, which runs in its kubelet: their folders, the standbys' cycles, and the routes for
//! masters and other kubelets.
//!
//! ```text
//! kubelet ─┬─ a pod starts ─► Request ───────┐
//!          ├─ its HTTPS API ─► router ───────┼─► folders ─► links, os
//!          └─ a task ────────► replication ──┘
//! ```
//!
//! The kubelet supplies the eviction thresholds in a [`Space`], a [`replication::Freezer`], and the [`PeerNode`] of a
//! request. Its other volume types use [`links`] and [`os`] too.

mod disk;
mod error;
mod folders;
pub mod links;
pub mod os;
pub mod replication;
mod server;

pub use disk::check_static;
pub use error::{Error, Result};
pub use folders::{
    CHANGED,
    admission::Request,
    check, folder,
    image::usage::of_claim as usage_of_claim,
    record_disk,
    space::{Resource, Space},
};
pub use server::{
    router,
    standbys::{PeerNode, router as peer_router},
};
