//! The data model of the API: objects, the catalog of kinds, schemas, patches, selectors and errors.
//!
//! Everything here is a pure function or a table: no I/O, no async, no clock except `meta::time::now`. Names
//! and messages are those of Kubernetes 1.35. Authorization, storage and HTTP belong to other crates.

pub mod catalog;
pub mod cel;
pub mod codec;
mod lazy_path;
pub mod meta;
pub mod openapi;
pub mod patch;
pub mod rules;
pub mod schema;
mod stack;
pub mod table;

pub use catalog::{Catalog, GroupKind, GroupResource, GroupVersionKind, Resource, Verbs};
pub use meta::object::Object;
pub use meta::status::Status;
pub use schema::Schema;

/// The result of an operation on behalf of a request. The error is the response to the client.
pub type Result<T> = std::result::Result<T, Status>;
