//! The data model of the API: the catalog of kinds, schemas, CEL, patches, codecs and OpenAPI documents.
//!
//! Everything here is a pure function or a table: no I/O, no async, no clock except `meta::time::now`. Names
//! and messages are those of Kubernetes. Objects, errors and selectors are those of the crate `meta`.
//! Authorization, storage and HTTP belong to other crates.

pub mod catalog;
pub mod cel;
pub mod codec;
mod columns;
mod format;
#[cfg(test)]
mod fuzz;
pub mod jsonpath;
mod lazy_path;
pub mod openapi;
pub mod patch;
pub mod pattern;
pub mod schema;
pub mod selectable_fields;
mod stack;
pub mod table;

pub use catalog::{Catalog, Resource, Verbs};
pub use meta;
pub use meta::{GroupKind, GroupResource, GroupVersionKind, Object, Result, Status, rules};
pub use schema::Schema;
