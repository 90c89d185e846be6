//! Tables for a request: the api crate's table with the list's metadata, in the version asked for.

use crate::protocol::request::Query;
use api::{Object, Resource, meta::status::Status, table::IncludeObject};
use serde_json::Value;
use std::sync::Arc;

/// A table of objects that are in the version asked for already.
pub(crate) fn render(
    resource: &Resource,
    query: &Query,
    objects: &[Arc<Object>],
    version: &str,
    metadata: Value,
) -> api::Result<Value> {
    let text = query.get("includeObject").unwrap_or_default();
    let include = IncludeObject::from_query(text).ok_or_else(|| {
        Status::bad_request(format!(
            "Unable to convert to Table as requested: includeObject: Invalid value: {text:?}: must be 'Metadata', 'Object', \
             'None', or empty"
        ))
    })?;
    let mut table = api::table::render(resource, objects, include, api::meta::time::now());
    table["apiVersion"] = format!("meta.k8s.io/{version}").into();
    table["metadata"] = metadata;
    Ok(table)
}
