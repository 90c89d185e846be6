//! The multi-version key-value state: keys and revisions, leases, members, alarms, and the commands on them.
//!
//! Invariant: nothing here reads a disk, a clock or a socket itself, so the same log gives the same state on
//! every member.

pub(crate) mod command;
pub(crate) mod growth;
mod index;
mod key_search;
mod keys;
pub(crate) mod lease;
pub(crate) mod query;
pub(crate) mod record;
pub(crate) mod revision;
pub(crate) mod state;
pub(crate) mod sums;
pub(crate) mod usage;
pub(crate) mod watch;
