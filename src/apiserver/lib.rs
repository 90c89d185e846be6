//! The API server: the only gateway to the store.
//!
//! It keeps no state of its own: everything it knows is in the store, its watch cache is a copy. Several run
//! side by side and a client may switch between them at any request: reads without a resourceVersion see every
//! write acknowledged before they began, on whichever server. It leaves what a kind *means* to `strategy`, who
//! may do what to `authn`, `authz` and `admission`, and bytes and revisions to the store.

pub mod store;

mod admission;
mod aggregator;
mod alloc;
mod aside;
mod audit;
mod authn;
mod authz;
mod body;
mod bootstrap;
mod cel;
mod chain;
mod component_status;
mod config_file;
mod conversion;
mod crd;
mod derived_status;
mod discovery;
mod encryption;
mod fence;
mod flags;
mod flow;
mod health;
mod keys;
mod masters;
mod metrics;
mod openapi;
mod registry;
mod remote;
mod request;
mod resource_metrics;
mod respond;
mod router;
mod run;
mod server;
mod strategy;
mod subresource;
mod table;
mod tunnel;
mod verbs;
mod warnings;
mod watchcache;
mod webhook;

pub use encryption::decrypt;
pub use flags::{Config, Flags};
pub use run::{Error, run, run_on};
