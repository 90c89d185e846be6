//! A member's part in Raft: proposals, reads, applying entries, leadership and membership.
//!
//! openraft decides what is committed. This module holds the logic built on top of it.

pub(crate) mod acks;
pub(crate) mod applier;
mod contact;
pub(crate) mod elections;
mod fork;
pub(crate) mod leader_crash;
mod leadership;
pub(crate) mod local;
pub(crate) mod members;
pub(crate) mod node;
pub(crate) mod pace;
mod placement;
mod proposals;
mod reads;
pub(crate) mod rejoin;
mod roles;
pub(crate) mod rosters;
mod signals;
mod silence;
mod slowness;
pub(crate) mod state_machine;
mod tasks;
