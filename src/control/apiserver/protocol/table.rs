//! Table responses: adds list metadata and the requested meta.k8s.io version to the table from the `api`
//! crate.

use crate::protocol::request::Query;
use api::{Object, Resource, meta::status::Status, table::IncludeObject};
use serde_json::Value;
use std::sync::Arc;

/// Renders a table. The objects must already be in the requested API version.
pub(crate) fn render(
    resource: &Resource,
    query: &Query,
    objects: &[Arc<Object>],
    version: &str,
    mut metadata: Value,
) -> api::Result<Value> {
    let text = query.get("includeObject").unwrap_or_default();
    let include = IncludeObject::from_query(text).ok_or_else(|| {
        Status::bad_request(format!(
            "Unable to convert to Table as requested: includeObject: Invalid value: {text:?}: must be 'Metadata', 'Object', \
             'None', or empty"
        ))
    })?;
    let mut table = api::table::render(resource, objects, include, api::meta::time::now());
    let version = Value::from(format!("meta.k8s.io/{version}"));
    if include == IncludeObject::Metadata {
        let rows = table["rows"].as_array_mut().into_iter().flatten();
        rows.for_each(|row| row["object"]["apiVersion"] = version.clone());
    }
    table["apiVersion"] = version;
    // The result of a dry run has no resourceVersion.
    metadata.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| *value != ""));
    table["metadata"] = metadata;
    Ok(table)
}
