//! The types that the handlers of subresources share: the row of their table, the context of a request, and responses.

use crate::{
    admission::{Operation, scope::Scope},
    budget::Held,
    protocol::{request::RequestInfo, respond},
    server::Server,
    user::UserInfo,
    verbs::{self, Context, create::ensure_namespace, decode, managed_fields},
};
use api::{GroupVersionKind, Object, Schema, meta::status::Status, patch::managed};
use axum::{extract::Request, response::Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::StatusCode;
use serde_json::json;
use std::sync::Arc;

/// Answers a request to a subresource.
pub(crate) type Handler =
    fn(Arc<Server>, Arc<UserInfo>, Arc<RequestInfo>, Request) -> BoxFuture<'static, Response>;

/// One row: group, resource, subresource (empty for virtual resources such as tokenreviews), handler.
pub(crate) struct Row {
    pub(crate) group: &'static str,
    pub(crate) resource: &'static str,
    pub(crate) subresource: &'static str,
    pub(crate) handler: Handler,
}

/// Makes a row.
pub(crate) const fn row(
    group: &'static str,
    resource: &'static str,
    subresource: &'static str,
    handler: Handler,
) -> Row {
    Row { group, resource, subresource, handler }
}

/// Turns a function of a [`Context`] and a body into a [`Handler`]. Errors carry the request's warnings too.
macro_rules! answers {
    ($run:path) => {
        |server, user, info, request| {
            use $crate::subresource::call::{answer, open};
            Box::pin(answer(async move {
                let (ctx, body, _held) = open(server, user, info, request).await?;
                let response = answer($run(&ctx, body)).await;
                Ok(ctx.with_warnings(response))
            }))
        }
    };
}
pub(super) use answers;

/// Splits a request into its context, its body and its part of the budget.
pub(super) async fn open(
    server: Arc<Server>,
    user: Arc<UserInfo>,
    info: Arc<RequestInfo>,
    request: Request,
) -> api::Result<(Context, Bytes, Held)> {
    let found = server.catalog().find(&info.group, &info.version, &info.resource).cloned();
    let resource = found.ok_or_else(Status::not_found_path)?;
    let (parts, body) = request.into_parts();
    let ctx = Context::new(server, user, info, resource, parts.headers)?;
    let (body, held) = verbs::admit(&ctx, body).await?;
    Ok((ctx, body, held))
}

/// Decodes an object that is posted but not stored, such as a Binding, with its namespace and its manager.
pub(super) fn decode_posted(ctx: &Context, body: &Bytes) -> api::Result<Object> {
    let (scope, mut object) = (ctx.scope(), decode::object(ctx, body)?);
    ensure_namespace(&scope, &mut object)?;
    let (schema, version) = (canonicalize(&mut object), object.api_version().to_owned());
    managed::update(schema.as_deref(), None, &mut object, &managed_fields::writer(&scope, &version));
    Ok(object)
}

/// Normalizes an object of a built-in kind, and returns its schema.
pub(super) fn canonicalize(object: &mut Object) -> Option<Arc<Schema>> {
    let gvk = GroupVersionKind::from_api_version(object.api_version(), object.kind());
    let schema = Schema::builtin(&gvk.group, &gvk.version, &gvk.kind)?;
    schema.canonicalize(object);
    Some(schema)
}

/// Runs both phases of admission for a posted object, and `check` between them.
pub(super) async fn admit_posted(
    scope: &Scope<'_>,
    name: &str,
    object: &mut Object,
    check: impl FnOnce(&Object) -> api::Result<()>,
) -> api::Result<()> {
    scope.admit_mutating(Operation::Create, name, Some(object), None).await?;
    check(object)?;
    scope.admit_validating(Operation::Create, name, Some(object), None).await
}

/// Rejects a Binding or an Eviction that names another pod than the URL.
pub(super) fn check_name(object: &Object, name: &str) -> api::Result<()> {
    if object.name().is_empty() || object.name() == name {
        return Ok(());
    }
    Err(Status::bad_request(format!("name in URL does not match name in {} object", object.kind())))
}

/// The `Success` status, for a request that returns no object.
pub(super) fn success(ctx: &Context) -> Response {
    let done =
        json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    respond::value(ctx.accept, StatusCode::CREATED, &done)
}

/// Runs a handler and turns its error into a response.
pub(crate) async fn answer(work: impl Future<Output = api::Result<Response>>) -> Response {
    work.await.unwrap_or_else(|status| respond::error(&status))
}
