//! The state machine: keys with their revisions, leases, members and alarms, and the commands that change them.
//!
//! Keeps true: nothing here reads a disk, a clock or a socket by itself, so every member makes the same of the same
//! log.

pub(crate) mod command;
mod index;
mod key_search;
mod keys;
pub(crate) mod lease;
pub(crate) mod query;
pub(crate) mod record;
pub(crate) mod revision;
pub(crate) mod state;
pub(crate) mod sums;
pub(crate) mod watch;
