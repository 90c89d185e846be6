//! The types that all kinds share, and the rules that several components must compute in the same way.
//!
//! Clients of the API need only this crate; schemas, patches and the catalog of kinds are in `api`. There is no
//! I/O, no async, and no clock except [`time::now`]. Names and messages are those of Kubernetes.

pub mod condition;
pub mod epoch;
pub mod field;
pub mod group;
pub mod history;
pub mod kinds;
pub mod name;
pub mod network;
pub mod object;
pub mod phrase;
pub mod quantity;
pub mod restore;
pub mod revocation;
pub mod rules;
pub mod selector;
pub mod status;
pub mod time;

pub use group::{GroupKind, GroupResource, GroupVersionKind};
pub use object::Object;
pub use status::{Result, Status};
