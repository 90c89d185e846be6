//! One file per verb, for all kinds. [`Context`] describes a request. [`Scope`] holds the parameters of a
//! write, by a client or by the server itself.
//!
//! The steps of a write: decoding, defaulting, mutating admission, strategy, validation, validating
//! admission, transaction. All steps between decoding and the response use the storage version.

mod context;
pub(crate) mod create;
pub(crate) mod delete;
mod deletecollection;
pub(crate) mod extras;
mod get;
pub(crate) mod list;
pub(crate) mod managers;
mod options;
pub(crate) mod patch;
mod scope;
mod select;
mod target;
pub(crate) mod update;
mod watch;

use crate::{
    authn::UserInfo,
    blocking,
    crd::conversion,
    protocol::{body, request::RequestInfo, respond},
    server::Server,
    strategy,
};
use api::{
    Object,
    catalog::Resource,
    meta::{
        field::{ErrorType, FieldError},
        status::Status,
    },
};
use axum::{extract::Request, response::Response};
use bytes::Bytes;
use std::{collections::HashSet, pin::pin, sync::Arc};

pub(crate) use context::Context;
pub(crate) use scope::Scope;
pub(crate) use target::{Change, Outcome, Plan};

/// Size in bytes of a body, or of the object to change, above which a request may take several milliseconds.
const LARGE: usize = 32 << 10;

/// Answers a request for a resource.
pub(crate) async fn serve(
    server: Arc<Server>,
    user: Arc<UserInfo>,
    info: Arc<RequestInfo>,
    resource: Arc<Resource>,
    request: Request,
) -> api::Result<Response> {
    let (parts, body) = request.into_parts();
    let ctx = Context::new(server, user, info, resource, parts.headers)?;
    let bytes = if ctx.info.read_only() { Bytes::new() } else { body::read(body).await? };
    ctx.resource.deprecation.iter().for_each(|text| ctx.warn(text.clone()));
    let is_large = bytes.len().max(changed_size(&ctx)) > LARGE;
    let response = blocking::poll(is_large, pin!(dispatch(&ctx, bytes))).await;
    // Error responses carry the warnings too.
    let response = response.unwrap_or_else(|status| respond::error(&status));
    Ok(ctx.warned(response))
}

/// The cached size in bytes of the object that a request changes.
fn changed_size(ctx: &Context) -> usize {
    let cached = || ctx.server.cache().get(&ctx.stored, &ctx.namespace, &ctx.info.name);
    matches!(ctx.info.verb, "update" | "patch" | "delete")
        .then(cached)
        .flatten()
        .map_or(0, |entry| entry.len())
}

async fn dispatch(ctx: &Context, bytes: Bytes) -> api::Result<Response> {
    match ctx.info.verb {
        "get" => get::get(ctx).await,
        // Boxed, or every request would hold and copy a future as large as the largest of these.
        "list" => Box::pin(list::list(ctx)).await,
        "watch" => Box::pin(watch::watch(ctx)).await,
        "create" => Box::pin(create::create(ctx, bytes)).await,
        "update" => Box::pin(update::update(ctx, bytes)).await,
        "patch" => Box::pin(patch::patch(ctx, bytes)).await,
        "delete" => Box::pin(delete::delete(ctx, bytes)).await,
        "deletecollection" => Box::pin(deletecollection::deletecollection(ctx, bytes)).await,
        other => Err(Status::method_not_supported(&ctx.resource.group_resource(), other)),
    }
}

/// Converts an object to another version of its kind.
pub(crate) async fn converted(
    server: &Server,
    object: Object,
    from: &Resource,
    to: &Resource,
) -> api::Result<Object> {
    match to.custom {
        true => conversion::object(server, to, &to.version, object).await,
        false => convert(object, from, to),
    }
}

/// Like [`converted`], where no webhook is needed: for built-in kinds, and for custom resources inside a
/// verb.
fn convert(mut object: Object, from: &Resource, to: &Resource) -> api::Result<Object> {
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
        schema.settle(&mut object);
    }
    Ok(object)
}

/// Maximum number of errors reported from the schema, and from the strategy. An object could have a million.
const MAX_ERRORS: usize = 1000;

/// API groups whose validation compiles patterns and expressions.
const COMPILED: [&str; 2] = ["admissionregistration.k8s.io", "apiextensions.k8s.io"];

/// Validates an object with its schema and its strategy. If both find the same error, the strategy's more
/// detailed message is kept.
pub(crate) fn validation_errors(
    r: &Resource,
    subresource: &str,
    new: &Object,
    old: Option<&Object>,
) -> Vec<FieldError> {
    let compiles = COMPILED.contains(&r.group.as_str());
    let mut found = blocking::run(compiles, || strategy::validate(r, subresource, new, old));
    let mut errors = by_schema(r, new, old);
    found.truncate(MAX_ERRORS);
    errors.truncate(MAX_ERRORS);
    let same = |own: &FieldError, error: &FieldError| {
        own.field == error.field && (own.kind == error.kind || error.kind == ErrorType::Required)
    };
    errors.retain(|error| !found.iter().any(|own| same(own, error)));
    errors.extend(found);
    errors
}

/// Validates an object with its schema. For built-in kinds, errors that the old object already had are
/// ignored.
fn by_schema(r: &Resource, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
    let Some(schema) = &r.schema else { return Vec::new() };
    let mut errors = blocking::run(schema.has_rules(), || schema.validate_object(new, old));
    if let Some(old) = old.filter(|_| !r.custom && !errors.is_empty()) {
        let before: HashSet<FieldError> = schema.validate_object(old, None).into_iter().collect();
        errors.retain(|error| !before.contains(error));
    }
    errors.retain(|error| !left_to_kind(r, error));
    errors
}

/// Whether a schema error in a CRD is left to the strategy. Values in a CRD's schema may be any JSON, and the
/// strategy reports missing fields at the paths that Kubernetes uses.
fn left_to_kind(r: &Resource, error: &FieldError) -> bool {
    let last = error.field.rsplit('.').next().unwrap_or_default();
    let any = matches!(last, "default" | "example") || last.starts_with("enum[");
    r.kind == "CustomResourceDefinition"
        && (error.kind == ErrorType::Required || error.kind == ErrorType::TypeInvalid && any)
}

/// Sets the object's namespace from the request. Rejects an object that names a different one.
pub(crate) fn place(scope: &Scope<'_>, object: &mut Object) -> api::Result<()> {
    if !scope.resource.namespaced {
        object.set_namespace("");
        return Ok(());
    }
    let own = object.namespace();
    if !own.is_empty() && own != scope.namespace {
        let why = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Status::bad_request(why));
    }
    object.set_namespace(scope.namespace);
    Ok(())
}
