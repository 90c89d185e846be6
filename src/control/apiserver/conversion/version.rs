//! Converts an object of any kind between the versions of its resource.

use crate::server::Server;
use api::{Object, catalog::Resource};

/// Converts an object to another version of its kind.
pub(crate) async fn converted(
    server: &Server,
    object: Object,
    from: &Resource,
    to: &Resource,
) -> api::Result<Object> {
    if to.custom { super::object(server, to, &to.version, object).await } else { convert(object, from, to) }
}

/// Like [`converted`], where no webhook is needed: for built-in kinds, and for custom resources inside a
/// verb.
pub(crate) fn convert(mut object: Object, from: &Resource, to: &Resource) -> api::Result<Object> {
    if from.custom {
        if object.api_version() != to.group_version() {
            to.convert(&mut object, &to.version);
        }
        return Ok(object);
    }
    if from.is_kind(&to.group, &to.version, &to.kind) {
        return Ok(object);
    }
    let mut object = api::catalog::convert::convert(&object, &from.gvk(), &to.gvk())?;
    if let Some(schema) = &to.schema {
        schema.canonicalize(&mut object);
    }
    Ok(object)
}
