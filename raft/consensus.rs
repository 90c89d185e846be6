//! One member of the Raft group: what it proposes and applies, who leads, who belongs to it.
//!
//! Keeps true: openraft decides what is committed; all that this crate adds to it is here.

pub(crate) mod acks;
pub(crate) mod applier;
mod group_commit;
pub(crate) mod leader_crash;
pub(crate) mod local;
pub(crate) mod members;
pub(crate) mod node;
mod proposals;
pub(crate) mod rejoin;
pub(crate) mod state_machine;
