//! Table responses: adds list metadata and the requested meta.k8s.io version to the table from the `api`
//! crate.

use crate::protocol::request::Query;
use api::{Object, Resource, meta::status::Status, table::IncludeObject};
use jiff::Timestamp;
use serde_json::Value;
use std::sync::Arc;

/// The options with which a request's rows are rendered.
pub(crate) struct Rows {
    include: IncludeObject,
    version: Value,
    now: Timestamp,
}

impl Rows {
    pub(crate) fn new(query: &Query, version: &str) -> api::Result<Self> {
        let text = query.get("includeObject").unwrap_or_default();
        let include = IncludeObject::from_query(text).ok_or_else(|| {
            Status::bad_request(format!(
                "Unable to convert to Table as requested: includeObject: Invalid value: {text:?}: must be 'Metadata', \
                 'Object', 'None', or empty"
            ))
        })?;
        Ok(Self { include, version: format!("meta.k8s.io/{version}").into(), now: api::meta::time::now() })
    }

    /// The row of an object that is in the requested API version.
    pub(crate) fn row(&self, resource: &Resource, object: &Object) -> Value {
        let mut row = api::table::row(resource, object, self.include, self.now);
        if self.include == IncludeObject::Metadata {
            row["object"]["apiVersion"] = self.version.clone();
        }
        row
    }
}

/// Renders a table. The objects must already be in the requested API version.
pub(crate) fn render(
    resource: &Resource,
    query: &Query,
    objects: &[Arc<Object>],
    version: &str,
    mut metadata: Value,
) -> api::Result<Value> {
    let rows = Rows::new(query, version)?;
    let mut table = api::table::render(resource, &[], rows.include, rows.now);
    table["rows"] = objects.iter().map(|object| rows.row(resource, object)).collect();
    table["apiVersion"] = rows.version;
    // The result of a dry run has no resourceVersion.
    metadata.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| *value != ""));
    table["metadata"] = metadata;
    Ok(table)
}
