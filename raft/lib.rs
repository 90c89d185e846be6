//! A replicated, revisioned key-value store that speaks the etcd v3 protocol. Knows bytes and revisions, never kinds.
//!
//! One member is [`run`] with etcd's [`Flags`]; clients in other crates use the stubs in [`etcd::pb`], in the same
//! process without a wire ([`InProcess`]). A request goes through `etcd/` (the wire), `consensus/` (the leader proposes it,
//! openraft replicates it over `network/` into each member's `storage/`, and the state machine applies it) and `mvcc/`
//! (what it means). `maintenance/` looks after the disk and the state, `backup/` and `archive/` keep them elsewhere.

// The harness of `tests/cluster` serves unit tests, too.
#[cfg(test)]
extern crate self as raft;

mod archive;
pub mod backup;
mod certificates;
mod cli;
mod consensus;
mod error;
pub mod etcd;
mod flags;
mod identity;
mod ignored_flags;
mod in_process;
mod level;
mod maintenance;
mod metrics;
mod mvcc;
mod network;
mod run;
#[cfg(test)]
mod sim;
mod storage;
mod types;
mod work;

pub use cli::{Cli, store};
pub use error::{Error, FlagError};
pub use flags::Flags;
pub use in_process::{Client, InProcess};
pub use run::run;
