//! The store keys of objects: `/PREFIX/RESOURCE/NAMESPACE/NAME`. No I/O.

use crate::flags::Config;
use api::catalog::{Catalog, Resource};
use std::sync::Arc;

/// Returns the resources of `catalog` that are kept in the store, each in its storage version only.
pub(crate) fn stored(catalog: &Catalog) -> Vec<Arc<Resource>> {
    catalog.iter().filter(|r| r.is_stored()).cloned().collect()
}

/// The part of an object's key after the resource prefix.
pub(crate) fn suffix(r: &Resource, namespace: &str, name: &str) -> String {
    if r.namespaced { [namespace, "/", name].concat() } else { name.to_string() }
}

/// The key prefix of a namespace's objects, relative to the resource prefix. Empty for all namespaces.
pub(crate) fn namespace_prefix(r: &Resource, namespace: &str) -> String {
    if r.namespaced && !namespace.is_empty() { [namespace, "/"].concat() } else { String::new() }
}

/// The key prefix of all objects of a resource.
pub(crate) fn root(config: &Config, r: &Resource) -> String {
    [&config.prefix, "/", r.prefix.trim_matches('/'), "/"].concat()
}

/// An object's key.
pub(crate) fn key(config: &Config, r: &Resource, namespace: &str, name: &str) -> String {
    let [namespace, slash] = if r.namespaced { [namespace, "/"] } else { [""; 2] };
    [&config.prefix, "/", r.prefix.trim_matches('/'), "/", namespace, slash, name].concat()
}
