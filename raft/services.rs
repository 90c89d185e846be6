//! The etcd v3 gRPC services, for API servers, etcdctl and etcd's client libraries.
//!
//! They have etcd's semantics, error codes and error messages. The crate `etcd` defines the protocol.
//! `consensus/node.rs` routes the requests, and `mvcc/state.rs` defines their effects.

mod auth;
mod authority;
mod batch;
pub(crate) mod bind;
mod cluster;
mod concurrency;
mod convert;
mod errors;
mod health;
pub(crate) mod http;
mod in_process;
mod kv;
mod lag;
mod lease;
mod maintenance;
pub(crate) mod member;
mod quota;
mod watch;
