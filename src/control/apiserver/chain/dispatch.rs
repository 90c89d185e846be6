//! Routes an authorized request to its handler.

use super::{gate, reconnect};
use crate::{
    aggregator, authn, health, pod_addresses,
    protocol::request::RequestInfo,
    server::Server,
    subresource,
    system::{discovery, metrics, openapi, stored},
    tunnel,
    user::UserInfo,
    verbs,
};
use api::meta::status::Status;
use axum::{extract::Request, response::Response};
use http::{HeaderMap, Method, Version};
use std::{net::IpAddr, sync::Arc};

pub(super) async fn dispatch(
    server: Arc<Server>,
    user: Arc<UserInfo>,
    info: Arc<RequestInfo>,
    client: IpAddr,
    mut request: Request,
) -> api::Result<Response> {
    if !info.is_resource {
        return Box::pin(non_resource(&server, &user, &info, request)).await;
    }
    // The deprecated /watch/ paths are authorized as a watch, whatever the method.
    if info.verb == "watch" && !matches!(*request.method(), Method::GET | Method::HEAD) {
        return Err(Status::method_not_allowed());
    }
    let find = || {
        let resource = server.catalog().find(&info.group, &info.version, &info.resource).cloned();
        let viewed = pod_addresses::is_requested(&info).then(|| server.resource("", "pods"));
        (aggregator::backing_service(&server, &info), viewed.or(resource))
    };
    let (service, resource) = match find() {
        (None, None) => Box::pin(gate::wait_for_kinds(&server)).await.map(|()| find())?,
        found => found,
    };
    if service.is_some() || info.subresource == "proxy" {
        tunnel::forward::add_client(request.headers_mut(), client);
    }
    if let Some(service) = service {
        return Box::pin(aggregator::forward(&server, &service, &user, request)).await;
    }
    check_path_segments(&info)?;
    let resource = resource.filter(|r| r.is_served()).ok_or_else(Status::not_found_path)?;
    if resource.namespaced && info.namespace.is_empty() && needs_namespace(&info) {
        // The collection of all namespaces can be read, but its objects have no paths.
        return Err(if info.name.is_empty() {
            Status::method_not_allowed()
        } else {
            Status::not_found_path()
        });
    }
    if !resource.namespaced && !info.namespace.is_empty() && info.resource != "namespaces" {
        return Err(Status::not_found_path());
    }
    if info.verb == "watch" && !info.subresource.is_empty() {
        return Err(Status::not_found_path());
    }
    if info.name.is_empty() && matches!(info.verb, "update" | "patch") {
        return Err(Status::method_not_allowed());
    }
    if let Some(handler) = subresource::handler(&info, &resource) {
        return Ok(handler(server, user, info, request).await);
    }
    if request.method() == Method::HEAD && !resource.custom {
        return Err(Status::method_not_allowed());
    }
    verbs::serve(server, user, info, resource, request).await
}

/// Serves a non-resource path, locally or by proxying to an extension API server.
async fn non_resource(
    server: &Arc<Server>,
    user: &UserInfo,
    info: &Arc<RequestInfo>,
    request: Request,
) -> api::Result<Response> {
    let caught_up = if is_discovery(info) { gate::wait_for_discovery(server).await } else { Ok(()) };
    if let Some(service) = aggregator::backing_service(server, info) {
        return aggregator::forward(server, &service, user, request).await;
    }
    if info.path.trim_matches('/') == "apis" {
        aggregator::catch_up(server).await;
    }
    match own_path(server, user, info, request.headers(), request.version()).await {
        Err(status) if status.code() == 404 => caught_up.and(Err(status)),
        answer => answer,
    }
}

/// Whether a request is for a discovery or OpenAPI document, which depend on CRDs and APIServices.
fn is_discovery(info: &RequestInfo) -> bool {
    matches!(info.path.trim_start_matches('/').split('/').next(), Some("apis" | "openapi"))
}

/// Rejects names and namespaces that are not valid key segments, before any lookup. The name in a list
/// request is exempt: it comes from the field selector and is only compared.
fn check_path_segments(info: &RequestInfo) -> api::Result<()> {
    // The part of the path after `/proxy/` belongs to the proxy's target and may contain anything.
    if info.path.contains("//") && info.path.split("/proxy/").next().is_some_and(|own| own.contains("//")) {
        return Err(Status::not_found_path());
    }
    let name = if matches!(info.verb, "list" | "watch" | "deletecollection") { "" } else { &info.name };
    for (what, text) in [("Namespace", info.namespace.as_str()), ("Name", name)] {
        let errors = api::meta::name::path_segment(text);
        if !errors.is_empty() {
            let why = format!("{what} parameter invalid: {text:?}: {}", errors.join(";"));
            return Err(Status::bad_request(why));
        }
    }
    Ok(())
}

fn needs_namespace(info: &RequestInfo) -> bool {
    matches!(info.verb, "get" | "create" | "update" | "patch" | "delete" | "deletecollection")
}

async fn own_path(
    server: &Arc<Server>,
    user: &UserInfo,
    info: &Arc<RequestInfo>,
    headers: &HeaderMap,
    version: Version,
) -> api::Result<Response> {
    let parts: Vec<&str> = info.path.trim_matches('/').split('/').collect();
    match parts.as_slice() {
        ["readyz"] if health::follow::is_requested(info, version) => Ok(health::follow::answer(server, info)),
        ["healthz" | "livez" | "readyz", ..] => Ok(health::answer(server, info)),
        ["metrics"] => Ok(metrics::answer(server)),
        ["metrics", "slis"] => Ok(metrics::slis(server)),
        ["version"] | ["api" | "apis", ..] | [""] => discovery::answer(server, info, headers),
        ["openapi", rest @ ..] => openapi::answer(server, rest, headers).await,
        [".well-known" | "openid", ..] => authn::openid::answer(server, &info.path),
        ["trireme", "callback"] => tunnel::callback::answer(info).await,
        ["trireme", "host-names"] => stored::host_names(server, user).await,
        ["trireme", "invalid"] => stored::answer(server, user).await,
        ["trireme", "reconnect"] => reconnect::answer(server, info),
        _ => Err(Status::not_found_path()),
    }
}
