//! The table of subresources that need their own handler. `status`, `approval`, and a pod's `resize` and
//! `ephemeralcontainers` are plain updates and use the ordinary verbs.
//!
//! A [`Raw`] handler gets the unparsed request after authentication and authorization, and writes the whole
//! response. It calls admission itself where upstream does.

mod binding;
mod eviction;
mod finalize;
mod review;
pub(crate) mod scale;
mod token;

use crate::{
    authn::UserInfo,
    protocol::{body, request::RequestInfo, respond},
    server::Server,
    verbs::{Context, managers},
};
use api::{Object, catalog::Resource, meta::status::Status};
use axum::{body::Body, extract::Request, response::Response};
use futures::future::BoxFuture;
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;

/// Answers a request to a subresource.
pub(crate) type Raw =
    fn(Arc<Server>, Arc<UserInfo>, Arc<RequestInfo>, Request) -> BoxFuture<'static, Response>;

/// One row: group, resource, subresource (empty for virtual resources such as tokenreviews), handler.
pub(crate) struct Row {
    pub(crate) group: &'static str,
    pub(crate) resource: &'static str,
    pub(crate) subresource: &'static str,
    pub(crate) handler: Raw,
}

/// Makes a row.
pub(crate) const fn row(
    group: &'static str,
    resource: &'static str,
    subresource: &'static str,
    handler: Raw,
) -> Row {
    Row { group, resource, subresource, handler }
}

/// Turns a function that takes a [`Call`] and returns a result into a [`Raw`] handler.
macro_rules! answers {
    ($run:path) => {
        |server, user, info, request| {
            let call = $crate::subresource::Call { server, user, info, request };
            Box::pin($crate::subresource::answer($run(call)))
        }
    };
}
use answers;

/// The subresources that take an object. `token`, `review` and `tunnel` have their own `ROWS`; see
/// [`TABLES`].
const ROWS: &[Row] = &[
    row("", "bindings", "", answers!(binding::run)),
    row("", "pods", "binding", answers!(binding::run)),
    row("", "pods", "eviction", answers!(eviction::run)),
    row("", "namespaces", "finalize", answers!(finalize::run)),
    row("apps", "deployments", "scale", SCALE),
    row("apps", "replicasets", "scale", SCALE),
    row("apps", "statefulsets", "scale", SCALE),
    row("", "replicationcontrollers", "scale", SCALE),
];

const SCALE: Raw = answers!(scale::run);

const TABLES: &[&[Row]] = &[ROWS, token::ROWS, review::ROWS, crate::tunnel::ROWS];

/// The handler of a request, if its subresource has one.
pub(crate) fn handler(info: &RequestInfo, resource: &Resource) -> Option<Raw> {
    if resource.custom {
        return (info.subresource == "scale").then_some(SCALE);
    }
    let fits = |row: &&Row| {
        row.resource == info.resource && row.subresource == info.subresource && row.group == info.group
    };
    TABLES.iter().copied().flatten().find(fits).map(|row| row.handler)
}

/// Restricts an update through a subresource to the fields that the subresource may change.
pub(crate) fn narrow(subresource: &str, r: &Resource, new: &mut Object, current: &Object) -> api::Result<()> {
    let mut wanted = std::mem::take(new);
    *new = current.clone();
    managers::carry(&mut wanted, new);
    match subresource {
        "approval" => {
            let conditions = wanted.list_at("status.conditions").to_vec();
            new.set("status.conditions", conditions);
        }
        "ephemeralcontainers" => match wanted.get("spec.ephemeralContainers") {
            Some(list) => new.set("spec.ephemeralContainers", list.clone()),
            None => drop(new.remove("spec.ephemeralContainers")),
        },
        "resize" => {
            for field in ["containers", "initContainers"] {
                resize(new, &wanted, field);
            }
        }
        _ => return Err(Status::method_not_supported(&r.group_resource(), "update")),
    }
    Ok(())
}

/// Copies the containers' resources from `wanted`. If the set of containers differs, copies the whole list,
/// so that validation reports the difference.
fn resize(new: &mut Object, wanted: &Object, field: &str) {
    let path = format!("spec.{field}");
    let sizes = wanted.list_at(&path).to_vec();
    let same = |(a, b): (&Value, &Value)| a["name"] == b["name"];
    let current = new.list_at(&path);
    if current.len() != sizes.len() || !current.iter().zip(&sizes).all(same) {
        return new.set(&path, sizes);
    }
    let containers = new.get_mut(&path).and_then(Value::as_array_mut);
    for (container, size) in containers.into_iter().flatten().filter_map(Value::as_object_mut).zip(sizes) {
        for key in ["resources", "resizePolicy"] {
            match size.get(key) {
                Some(value) => container.insert(key.into(), value.clone()),
                None => container.remove(key),
            };
        }
    }
}

/// An unparsed request to a subresource.
pub(crate) struct Call {
    server: Arc<Server>,
    user: Arc<UserInfo>,
    info: Arc<RequestInfo>,
    request: Request,
}

impl Call {
    /// Splits the request into its context and its body.
    fn open(self) -> api::Result<(Context, Body)> {
        let info = &self.info;
        let found = self.server.catalog().find(&info.group, &info.version, &info.resource).cloned();
        let resource = found.ok_or_else(Status::not_found_path)?;
        let (parts, body) = self.request.into_parts();
        Ok((Context::new(self.server, self.user, self.info, resource, parts.headers)?, body))
    }

    /// Like [`Call::open`], and decodes the body as an object of the subresource's kind.
    async fn posted(self) -> api::Result<(Context, Object)> {
        let (ctx, body) = self.open()?;
        let object = body::decode(&ctx, &body::read(body).await?)?;
        Ok((ctx, object))
    }
}

/// The `Success` status, for a request that returns no object.
fn done(ctx: &Context) -> Response {
    let done =
        json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    ctx.warned(respond::value(ctx.accept, StatusCode::CREATED, &done))
}

/// Runs a handler and turns its error into a response.
pub(crate) async fn answer(work: impl Future<Output = api::Result<Response>>) -> Response {
    work.await.unwrap_or_else(|status| crate::protocol::respond::error(&status))
}
