//! A member's part in Raft: proposals, reads, applying entries, leadership and membership.
//!
//! openraft decides what is committed. This module holds the logic built on top of it.

pub(crate) mod acks;
pub(crate) mod applier;
pub(crate) mod leader_crash;
pub(crate) mod local;
pub(crate) mod members;
pub(crate) mod node;
mod proposals;
pub(crate) mod rejoin;
mod silence;
mod slowness;
pub(crate) mod state_machine;
mod ticks;
