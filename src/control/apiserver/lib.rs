//! The API server: the only component that connects to the store.
//!
//! The server is stateless: the watch cache is only a copy of the store. Several servers run side by side and
//! a client may switch between them at any request, because a read without a resourceVersion sees every write
//! that any server acknowledged before the read began. Kind-specific logic is in the crate `strategy`; access
//! control is in `authn`, `authz` and `admission`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod admission;
mod aggregator;
mod alloc;
mod attributes;
mod audit;
mod authn;
mod authz;
mod background;
mod blocking;
mod bootstrap;
mod budget;
mod cel;
mod chain;
mod computed;
mod conversion;
mod crd;
mod flags;
mod flow;
mod health;
mod heartbeat;
mod kubelet;
mod metrics;
mod named_secrets;
mod pod_addresses;
mod protocol;
mod references;
mod registry;
mod resource_metrics;
mod roles;
mod run;
mod server;
mod side_effects;
mod sites;
pub mod store;
mod subresource;
mod system;
mod ttl_cache;
mod tunnel;
mod user;
mod verbs;
mod watchcache;
mod webhook;

pub use admission::admission_plugins;
pub use flags::{Config, Flags};
pub use run::{Error, run, run_on};
