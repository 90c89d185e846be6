//! The vocabulary of the API: objects, the catalog of kinds, schemas, patches, selectors, errors.
//!
//! Everything here is a pure function or a table: no I/O, no async, no clock except `meta::time::now`. Names and
//! texts are those of Kubernetes 1.35. Who may do what, where objects are kept and how requests arrive is
//! left to the crates above.

pub mod catalog;
pub mod cel;
pub mod codec;
pub mod meta;
pub mod openapi;
pub mod patch;
pub mod rules;
pub mod schema;
mod stack;
pub mod table;
mod trail;

pub use catalog::{Catalog, GroupKind, GroupResource, GroupVersionKind, Resource, Verbs};
pub use meta::object::Object;
pub use meta::status::Status;
pub use schema::Schema;

/// What every fallible operation on behalf of a request returns: the error is the answer to the client.
pub type Result<T> = std::result::Result<T, Status>;
