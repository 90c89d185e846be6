//! Decodes a request body as an object of the expected kind. Fields that are not in the schema are dropped, and
//! reported according to `fieldValidation`.

use super::context::Context;
use crate::protocol::body::{Duplicates, parse};
use api::{
    Object, Schema,
    catalog::{GroupKind, GroupVersionKind},
    meta::{
        field::{FieldError, Path},
        status::{Reason, Status},
    },
};
use bytes::Bytes;
use serde_json::{Value, json};
use std::sync::Arc;

/// The fields that name an object's type.
pub(super) const TYPE_FIELDS: [&str; 2] = ["apiVersion", "kind"];

/// The expected type of a request's body: the kind of the resource or of its subresource.
struct ExpectedType {
    gvk: GroupVersionKind,
    custom: bool,
    schema: Option<Arc<Schema>>,
}

impl ExpectedType {
    fn of(ctx: &Context) -> Self {
        let (own, r) = (ctx.resource.gvk(), &ctx.resource);
        match r.subresource(&ctx.info.subresource).map(|sub| sub.gvk.clone()).filter(|gvk| *gvk != own) {
            Some(gvk) => ExpectedType {
                schema: Schema::builtin(&gvk.group, &gvk.version, &gvk.kind),
                gvk,
                custom: false,
            },
            None => ExpectedType { gvk: own, schema: r.schema.clone(), custom: r.custom },
        }
    }
}

/// The schema of the request's kind.
pub(super) fn schema(ctx: &Context) -> Option<Arc<Schema>> {
    ExpectedType::of(ctx).schema
}

/// Decodes an object of the request's kind. Checks apiVersion and kind; drops and reports unknown fields.
pub(crate) fn object(ctx: &Context, bytes: &Bytes) -> api::Result<Object> {
    let expected_type = ExpectedType::of(ctx);
    let unrecognized = |status: Status| match status.reason() {
        Reason::BadRequest => Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {}): {} ({})",
            expected_type.gvk.kind,
            status.message(),
            summary(bytes)
        )),
        _ => status,
    };
    let (mut object, duplicates) = parse(&ctx.headers, bytes).map_err(unrecognized)?;
    if !expected_type.custom && matches!(&duplicates, Duplicates::Json(texts) if !texts.is_empty()) {
        object = api::codec::strict::merged(bytes)?;
    }
    if expected_type.custom && object.kind().is_empty() {
        return Err(unrecognized(missing_kind(bytes)));
    }
    let object = check_as(ctx, &expected_type, object, &duplicates)?;
    ctx.info.audit.object(&object);
    Ok(object)
}

/// The beginning of a body, for an error: as text where it looks like JSON, in hexadecimal otherwise.
fn summary(bytes: &[u8]) -> String {
    const MAX_QUOTED_BYTES: usize = 30;
    let (head, more) = (
        &bytes[..bytes.len().min(MAX_QUOTED_BYTES)],
        if bytes.len() > MAX_QUOTED_BYTES { " ..." } else { "" },
    );
    match head.first() {
        None => "<empty>".to_string(),
        Some(b'{') => format!("{}{more}", String::from_utf8_lossy(head)),
        Some(_) => hex::encode(head) + more,
    }
}

/// The error for a custom resource without `kind`.
fn missing_kind(bytes: &[u8]) -> Status {
    const MAX_QUOTED_BYTES: usize = 1024;
    let (head, more) = (
        &bytes[..bytes.len().min(MAX_QUOTED_BYTES)],
        if bytes.len() > MAX_QUOTED_BYTES { " ..." } else { "" },
    );
    Status::bad_request(format!("Object 'Kind' is missing in '{}{more}'", String::from_utf8_lossy(head)))
}

/// Like [`object`], for the result of a patch.
pub(crate) fn check(ctx: &Context, object: Object, duplicates: &Duplicates) -> api::Result<Object> {
    check_as(ctx, &ExpectedType::of(ctx), object, duplicates)
}

fn check_as(
    ctx: &Context,
    expected_type: &ExpectedType,
    mut object: Object,
    duplicates: &Duplicates,
) -> api::Result<Object> {
    check_type(expected_type, &mut object)?;
    // An empty list resets the managers, as one empty entry does, but would be pruned.
    let managers = object.get_mut("metadata.managedFields").and_then(Value::as_array_mut);
    if let Some(list) =
        managers.filter(|list| list.is_empty() && !expected_type.custom && ctx.info.verb != "create")
    {
        list.push(json!({}));
    }
    let mut value = object.into_value();
    if let Some(schema) = &expected_type.schema {
        schema.decode(&value)?;
    }
    let unknown = expected_type.schema.as_ref().map(|s| s.prune(&mut value)).unwrap_or_default();
    let unknown: Vec<String> = unknown.iter().map(|path| format!("unknown field \"{path}\"")).collect();
    // Match upstream's order: unknown fields come first only when Go decodes JSON directly into a built-in
    // type.
    let after = matches!(duplicates, Duplicates::Json(_)) && !expected_type.custom;
    let all = |duplicates: Vec<String>| {
        if after { [unknown.clone(), duplicates].concat() } else { [duplicates, unknown.clone()].concat() }
    };
    match ctx.info.query.get("fieldValidation") {
        Some("Ignore") => {}
        Some("Strict") => {
            let texts = all(duplicates.strict_errors());
            if !texts.is_empty() {
                let why = format!("strict decoding error: {}", texts.join(", "));
                return Err(undecodable(
                    &expected_type.gvk.kind,
                    &expected_type.gvk.version,
                    expected_type,
                    &why,
                ));
            }
        }
        _ => all(duplicates.texts().to_vec()).into_iter().for_each(|text| ctx.warn(text)),
    }
    Object::try_from(value)
}

fn undecodable(kind: &str, version: &str, expected_type: &ExpectedType, why: &str) -> Status {
    let expected = &expected_type.gvk.kind;
    Status::undecodable(kind, version, expected, why)
}

/// Fills in a missing apiVersion and kind, and rejects wrong ones.
fn check_type(expected_type: &ExpectedType, object: &mut Object) -> api::Result<()> {
    let (version, kind) = (expected_type.gvk.api_version(), expected_type.gvk.kind.as_str());
    let is_malformed =
        |field: &&str| object.get(field).is_some_and(|value| !value.is_string() && !value.is_null());
    if let Some(field) = TYPE_FIELDS.into_iter().find(is_malformed) {
        return Err(Status::bad_request(format!("{field} must be a string")));
    }
    if expected_type.custom && object.kind().is_empty() {
        return Err(missing_kind(&object.to_bytes()));
    }
    if expected_type.custom && object.api_version() == version && object.kind() != kind {
        let error = FieldError::invalid(&Path::new("kind"), object.kind(), format!("must be {kind}"));
        let about = GroupKind::new(&expected_type.gvk.group, object.kind());
        return Err(Status::invalid(&about, object.name(), vec![error]));
    }
    if object.kind().is_empty() {
        object.set("kind", kind);
    }
    let untyped = object.api_version().is_empty() && !expected_type.custom;
    if untyped || strategy::is_legacy_api_version(object.kind(), object.api_version()) {
        object.set("apiVersion", version.as_str());
    }
    let (own, own_version) = (object.kind(), object.api_version());
    if own != kind {
        let why = format!("kind {own:?} in the data does not match the expected kind {kind:?}");
        return Err(undecodable(own, own_version, expected_type, &why));
    }
    if own_version != version {
        return Err(Status::bad_request(format!(
            "the API version in the data ({own_version}) does not match the expected API version ({version})"
        )));
    }
    Ok(())
}
