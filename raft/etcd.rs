//! The etcd v3 gRPC services over the group: what etcdctl, API servers and every etcd client library speak.
//!
//! Keeps true: etcd's semantics, error codes and texts, request for request; every answer's header is this member's.
//! The stubs of [`pb`] are for clients in other crates as well. What requests do is `mvcc/state.rs`, where they are
//! done is `consensus/node.rs`.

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
