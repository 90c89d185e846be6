//! The etcd v3 gRPC services, for API servers, etcdctl and etcd's client libraries.
//!
//! They have etcd's semantics, error codes and error messages. Other crates use the stubs in [`pb`] as
//! clients. `consensus/node.rs` routes the requests, and `mvcc/state.rs` defines their effects.

mod auth;
mod authority;
mod batch;
pub(crate) mod bind;
mod cluster;
mod codec;
mod concurrency;
mod convert;
mod errors;
mod health;
pub(crate) mod http;
mod kv;
pub(crate) mod lease;
mod maintenance;
pub(crate) mod member;
pub mod pb;
pub(crate) mod watch;

pub use lease::Keeps;
pub use watch::Requests;
