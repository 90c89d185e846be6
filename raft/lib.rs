//! A replicated, revisioned key-value store with etcd's v3 API. It knows bytes and revisions, never
//! Kubernetes kinds.
//!
//! [`run`] runs one member with etcd's [`Flags`]. Other crates reach it through the gRPC stubs in
//! [`etcd::pb`], or directly through [`etcd::InProcess`]. A write passes through:
//! - `services/`, which serves the API;
//! - `consensus/`, where the leader proposes the write and every member applies it once it is committed;
//! - `network/` and `storage/`, over which openraft replicates and persists it;
//! - `mvcc/`, which defines its effect on keys and leases.
//!
//! `maintenance/` monitors disk space and consistency. `backup/` and `archive/` save and restore the data.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

// Lets unit tests include the harness of `tests/integration`, which imports this crate by name.
#[cfg(test)]
extern crate self as raft;

mod archive;
pub mod backup;
mod certificates;
mod cli;
mod consensus;
mod error;
mod flags;
mod identity;
mod ignored_flags;
mod level;
mod maintenance;
mod metrics;
mod mvcc;
mod network;
mod run;
mod services;
#[cfg(test)]
mod sim;
mod storage;
mod types;
mod work;

pub use cli::{Cli, store};
pub use error::{Error, FlagError};
pub use flags::Flags;
pub use run::run;
