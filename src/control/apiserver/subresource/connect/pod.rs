//! `pods/log`, `pods/exec`, `pods/attach` and `pods/portforward`, forwarded to the kubelet of the pod's node.

use std::sync::Arc;

use api::Object;
use api::meta::status::{Reason, Status};
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, StatusCode, header};

use super::{
    admit::{admit, to_query},
    options,
};
use crate::{
    authz, kubelet,
    protocol::{
        request::RequestInfo,
        upgrade::{is_upgrade, is_websocket},
        warnings::Warnings,
    },
    registry::Reads,
    server::Server,
    tunnel::{forward, websocket},
    user::UserInfo,
};

/// Maximum bytes of a kubelet's error message that are passed on.
const MAX_ERROR_BYTES: usize = 4096;

/// Streams a container's log.
pub(super) async fn log(
    server: Arc<Server>,
    info: Arc<RequestInfo>,
    mut request: Request,
) -> api::Result<Response> {
    let pods = server.resource("", "pods");
    if info.verb != "get" {
        return Err(Status::method_not_supported(&pods.group_resource(), info.verb));
    }
    let query = options::log(&info.name, &info.query)?;
    let pod = server.get(&pods, &info.namespace, &info.name).await?;
    let container = options::container(&pod, info.query.get("container"))?;
    let node = pod.str_at("spec.nodeName");
    if node.is_empty() {
        // An unscheduled pod has no logs yet.
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let target = kubelet::target(&server, node).await?;
    let path = path("containerLogs", &pod, Some(&container), &query);
    let websocket =
        is_websocket(request.headers()).then(|| std::mem::replace(&mut request, Request::new(Body::empty())));
    request.headers_mut().remove(header::ACCEPT_ENCODING);
    *request.body_mut() = Body::empty();
    *request.method_mut() = Method::GET;
    let url = format!("{}://{}{path}", target.scheme(), target.authority());
    // Upstream reads logs with Go's HTTP client, whose errors begin with the method and URL.
    let stream = target.dial().await.map_err(|why| forward::backend_error(format!("Get {url:?}: {why}")))?;
    let answer = forward::exchange(stream, &target, &path, request, server.stopping()).await?;
    match (answer.status(), websocket) {
        (StatusCode::OK, None) => Ok(text_response(answer.into_body())),
        (StatusCode::OK, Some(client)) => {
            websocket::log(client, answer.into_body(), server.stopping().clone()).await
        }
        (code, _) => Err(error_of(code, answer).await),
    }
}

fn text_response(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

async fn error_text(answer: Response) -> String {
    let bytes = axum::body::to_bytes(answer.into_body(), MAX_ERROR_BYTES).await.unwrap_or_default();
    String::from_utf8_lossy(&bytes).trim().to_owned()
}

/// Whether the kubelet has refused the API server's credentials, which a client must not mistake for its own.
fn refuses_server(answer: &Response) -> bool {
    matches!(answer.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

/// Converts the kubelet's error response to a Status.
async fn error_of(code: StatusCode, answer: Response) -> Status {
    let text = error_text(answer).await;
    match code {
        StatusCode::BAD_REQUEST => Status::bad_request(text),
        StatusCode::NOT_FOUND => Status::new(Reason::NotFound, text),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Status::internal(format!(
            "the kubelet refuses this API server's client certificate (--kubelet-client-certificate): {text}"
        )),
        _ => Status::internal(text),
    }
}

/// Serves exec, attach and port-forward by relaying an upgraded connection.
pub(super) async fn stream(
    server: Arc<Server>,
    user: Arc<UserInfo>,
    info: Arc<RequestInfo>,
    mut request: Request,
    warnings: &Warnings,
) -> api::Result<Response> {
    let pods = server.resource("", "pods");
    if !matches!(info.verb, "get" | "create") {
        return Err(Status::method_not_supported(&pods.group_resource(), info.verb));
    }
    authorize_create(&server, &user, &info).await?;
    let mutated = admit(&server, &user, &info, warnings, "").await?.as_ref().map(to_query);
    let wanted = mutated.as_ref().unwrap_or(&info.query);
    let pod = server.get(&pods, &info.namespace, &info.name).await?;
    let (action, container, query) = match info.subresource.as_str() {
        "portforward" => ("portForward", None, options::ports(wanted)?),
        action => {
            let container = options::container(&pod, wanted.get("container"))?;
            let query = options::streams(wanted, action == "exec")?;
            (if action == "exec" { "exec" } else { "attach" }, Some(container), query)
        }
    };
    let node = pod.str_at("spec.nodeName");
    if node.is_empty() {
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", pod.name())));
    }
    let carrier = negotiate(&mut request, &info.subresource)?;
    let target = kubelet::target(&server, node).await?;
    let path = path(action, &pod, container.as_deref(), &query);
    if let Transport::Translated(protocol, backend) = carrier {
        let upgrade = websocket::upgrade(request, &[protocol]).await?;
        let stopping = server.stopping().clone();
        return match forward::spdy(&target, &path, backend, server.stopping()).await? {
            Err(refusal) if refuses_server(&refusal) => Err(error_of(refusal.status(), refusal).await),
            Err(refusal) if protocol == websocket::V5 => {
                let why = format!("unable to upgrade connection: {}", error_text(refusal).await);
                Ok(websocket::refuse(upgrade, &Status::internal(why)))
            }
            Err(refusal) => Ok(refusal),
            Ok(kubelet) if protocol == websocket::V5 => {
                Ok(websocket::remote_command(upgrade, kubelet, websocket::channels(&query), stopping))
            }
            Ok(kubelet) => Ok(websocket::port_forward(upgrade, kubelet, stopping)),
        };
    }
    let answer = forward::forward(&target, &path, request, server.stopping()).await?;
    if refuses_server(&answer) && !forward::refuses_handshake(&answer) {
        return Err(error_of(answer.status(), answer).await);
    }
    Ok(answer)
}

/// Requires the verb `create`. A WebSocket starts with a GET, which is authorized only as `get`.
async fn authorize_create(server: &Server, user: &UserInfo, info: &RequestInfo) -> api::Result<()> {
    if info.verb == "create" {
        return Ok(());
    }
    authz::authorize_create(server, user, info).await
}

/// How an upgraded connection reaches the kubelet.
enum Transport {
    /// Relayed unchanged.
    Bytes,
    /// Translated from a WebSocket protocol (first) to a protocol over SPDY (second).
    Translated(&'static str, &'static str),
}

/// Rejects upgrades that cannot be relayed, and offers the kubelet only protocols that it supports.
fn negotiate(request: &mut Request, subresource: &str) -> api::Result<Transport> {
    if !is_upgrade(request.headers()) {
        return Err(Status::bad_request("Upgrade request required"));
    }
    if !is_websocket(request.headers()) {
        return Ok(Transport::Bytes);
    }
    let offers = request.headers().get_all(header::SEC_WEBSOCKET_PROTOCOL);
    let offers: Vec<&str> = offers.iter().filter_map(|value| value.to_str().ok()).collect();
    let translated = match subresource {
        "portforward" => (websocket::SPDY_TUNNEL, "portforward.k8s.io"),
        _ => (websocket::V5, "v4.channel.k8s.io"),
    };
    if offers.iter().flat_map(|value| value.split(',')).any(|offer| offer.trim() == translated.0) {
        return Ok(Transport::Translated(translated.0, translated.1));
    }
    let Some(kept) = options::protocols(&offers) else {
        let why = format!(
            "unable to upgrade: none of the WebSocket protocols {offers:?} is supported, use SPDY/3.1"
        );
        return Err(Status::bad_request(why));
    };
    match HeaderValue::from_str(&kept) {
        Ok(value) if !kept.is_empty() => {
            drop(request.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, value))
        }
        _ => {}
    }
    Ok(Transport::Bytes)
}

fn path(action: &str, pod: &Object, container: Option<&str>, query: &str) -> String {
    let mut path = format!("/{action}/{}/{}", options::escape(pod.namespace()), options::escape(pod.name()));
    if let Some(container) = container {
        path = format!("{path}/{}", options::escape(container));
    }
    if query.is_empty() { path } else { format!("{path}?{query}") }
}
