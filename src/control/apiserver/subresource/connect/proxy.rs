//! The `proxy` subresource of nodes, pods and Services: forwards a request with its path, query, headers and
//! body.
//!
//! The target is `[https:]NAME[:PORT]`. The default scheme is HTTP, and a node's default target is its
//! kubelet.
//!
//! Invariant: only a kubelet gets this server's client certificate. It cannot see the user behind that, so its rule that
//! streams need the verb `create` is applied here.

use std::sync::Arc;

use api::meta::status::Status;
use axum::extract::Request;
use axum::response::Response;
use http::{HeaderValue, Method, StatusCode, header};

use super::{admit::admit, options::escape};
use crate::{
    authz::authorize_create,
    kubelet,
    protocol::{
        request::{RequestInfo, decode},
        upgrade::is_upgrade,
        warnings::Warnings,
    },
    registry::Reads,
    server::Server,
    tunnel::{
        address::{self, Name},
        dial::Target,
        forward, links,
        service::{self, allowed_host, tls},
    },
    user::UserInfo,
};

/// The first segments of the kubelet's paths whose effect follows from the method. Unknown paths are not trusted,
/// because a node may run another kubelet.
const PLAIN_PATHS: [&str; 15] = [
    "",
    "configz",
    "containerLogs",
    "debug",
    "flagz",
    "healthz",
    "livez",
    "local-volumes",
    "logs",
    "metrics",
    "pods",
    "readyz",
    "runningpods",
    "stats",
    "statusz",
];

pub(super) async fn proxy(
    server: Arc<Server>,
    user: Arc<UserInfo>,
    info: Arc<RequestInfo>,
    mut request: Request,
    warnings: &Warnings,
) -> api::Result<Response> {
    let Some((base, rest)) = split_path(&info.path) else { return Err(Status::not_found_path()) };
    let mutated = admit(&server, &user, &info, warnings, &decode(rest, false)).await?;
    let escaped = |path: &str| path.split('/').map(escape).collect::<Vec<_>>().join("/");
    let rest = mutated.map_or_else(|| rest.to_owned(), |options| escaped(options.str_at("path")));
    let base = base.to_owned();
    let Some(name) = address::split(&info.name) else {
        let kind = info.resource.trim_end_matches('s');
        return Err(Status::bad_request(format!("invalid {kind} request {:?}", info.name)));
    };
    if rest.is_empty() && matches!(*request.method(), Method::GET | Method::HEAD) {
        return Ok(redirect_to_slash(&base, &info.query.raw));
    }
    let target = match info.resource.as_str() {
        "nodes" => node(&server, &name).await?,
        "pods" => pod(&server, &info.namespace, &name).await?,
        _ => service::endpoint(&server, &info.namespace, &name)?,
    };
    let query = if info.query.raw.is_empty() { String::new() } else { format!("?{}", info.query.raw) };
    let path = if rest.starts_with('/') { rest } else { format!("/{rest}") };
    if target.node.is_some() && (is_upgrade(request.headers()) || !is_plain(&path)) {
        authorize_create(&server, &user, &info).await?;
    }
    set_forwarded_headers(&mut request, &info.path);
    links::prepare_request(&mut request);
    let answer = forward::forward(&target, &format!("{path}{query}"), request, server.stopping()).await?;
    let origin = format!("{}://{}", target.scheme(), target.authority());
    Ok(links::Backend { origin, base }.rewrite_links(answer))
}

/// Whether a path stays below one of [`PLAIN_PATHS`], however a kubelet decodes and cleans it.
fn is_plain(path: &str) -> bool {
    let path = decode(path, false);
    let mut segments = path.split(['/', '\\']).filter(|segment| !segment.is_empty());
    PLAIN_PATHS.contains(&segments.next().unwrap_or_default()) && segments.all(|segment| segment != "..")
}

/// Splits a path after `/proxy`. The rest is unchanged.
fn split_path(path: &str) -> Option<(&str, &str)> {
    // `proxy` is the fifth or seventh segment: /api/v1/nodes/NAME/proxy,
    // /api/v1/namespaces/NS/KIND/NAME/proxy.
    let segments = if path.starts_with("/api/v1/namespaces/") { 7 } else { 5 };
    let mut end = 0;
    for _ in 0..segments {
        let tail = path.get(end + 1..)?;
        end += 1 + tail.find('/').unwrap_or(tail.len());
    }
    let (base, rest) = path.split_at(end);
    base.ends_with("/proxy").then_some((base, rest))
}

/// Redirects to the path with a trailing slash, which relative links need.
fn redirect_to_slash(base: &str, query: &str) -> Response {
    let query = if query.is_empty() { String::new() } else { format!("?{query}") };
    let mut response = Response::default();
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    if let Ok(value) = HeaderValue::try_from(format!("{base}/{query}").into_bytes()) {
        response.headers_mut().insert(header::LOCATION, value);
    }
    response
}

fn set_forwarded_headers(request: &mut Request, path: &str) {
    let host = request.headers().get(header::HOST).cloned();
    let headers = request.headers_mut();
    if let Ok(path) = HeaderValue::from_bytes(path.as_bytes()) {
        headers.insert("x-forwarded-uri", path);
    }
    if let Some(host) = host {
        headers.insert("x-forwarded-host", host);
    }
    headers.insert("x-forwarded-proto", HeaderValue::from_static("https"));
}

async fn node(server: &Server, name: &Name<'_>) -> api::Result<Target> {
    let kubelet = kubelet::target(server, name.name).await?;
    let port = number(name.port, kubelet.port)?;
    if port == kubelet.port {
        return Ok(kubelet);
    }
    // Another server on the node must not get our client certificate.
    Ok(Target { port, tls: tls(name.https), node: None, ..kubelet })
}

fn number(text: &str, default: u16) -> api::Result<u16> {
    match text {
        "" => Ok(default),
        text => text.parse().map_err(|_| Status::bad_request(format!("invalid port {text:?}"))),
    }
}

async fn pod(server: &Server, namespace: &str, name: &Name<'_>) -> api::Result<Target> {
    let pod = server.get(&server.resource("", "pods"), namespace, name.name).await?;
    let default = address::first_port(&pod).unwrap_or(if name.https { 443 } else { 80 });
    let Some(ip) = address::of_pod(&pod) else {
        return Err(Status::bad_request(format!("pod {} has no address yet", pod.name())));
    };
    let port = number(name.port, default)?;
    Ok(Target {
        host: allowed_host(server, ip, pod.str_at("spec.nodeName"))?,
        port,
        tls: tls(name.https),
        ..Target::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths() {
        let check = |path: &str, expect: Option<(&str, &str)>| assert_eq!(split_path(path), expect, "{path}");
        let base = "/api/v1/namespaces/a/services/web:80/proxy";
        check(base, Some((base, "")));
        check(&format!("{base}/"), Some((base, "/")));
        check(&format!("{base}/x/proxy/y%20z/"), Some((base, "/x/proxy/y%20z/")));
        check("/api/v1/nodes/w1/proxy/pods", Some(("/api/v1/nodes/w1/proxy", "/pods")));
        check("/api/v1/nodes/w1", None);
        check("/api/v1/namespaces/a/pods/x/log", None);
    }
}
