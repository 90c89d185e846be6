//! The API server: the only gateway to the store.
//!
//! It keeps no state of its own: everything it knows is in the store, its watch cache is a copy. Several run
//! side by side and a client may switch between them at any request: reads without a resourceVersion see every
//! write acknowledged before they began, on whichever server. It leaves what a kind *means* to `strategy`, who
//! may do what to `authn`, `authz` and `admission`, and bytes and revisions to the store.

mod background;
mod blocking;
mod protocol;
pub mod store;
mod system;

mod admission;
mod aggregator;
mod alloc;
mod audit;
mod authn;
mod authz;
mod bootstrap;
mod cel;
mod chain;
mod crd;
mod encryption;
mod flags;
mod flow;
mod metrics;
mod registry;
mod resource_metrics;
mod run;
mod server;
mod strategy;
mod subresource;
mod tunnel;
mod verbs;
mod watchcache;
mod webhook;

pub use encryption::decrypt;
pub use flags::{Config, Flags};
pub use run::{Error, run, run_on};
