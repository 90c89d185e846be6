//! Authentication and authorization of kubelet API requests, delegated to the API server. Streaming requests need the
//! verb `create`.
//!
//! Invariant: an open stream ends once the API server refuses its client, but not while that is unreachable.

use std::{sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::{Request, State},
    http::{Method, StatusCode, header},
    middleware::Next,
    response::Response,
};
use client::{Attributes, Reviews, User};
use futures::{StreamExt, future::OptionFuture};
use serve::Connection;
use tokio::time::{sleep, timeout};

use super::app::text;
use crate::config::{Config, Server};

/// Paths with their own subresource; all others need `nodes/proxy`.
const SUBRESOURCES: [(&str, &[&str]); 8] = [
    ("/stats", &["stats"]),
    ("/metrics", &["metrics"]),
    ("/logs", &["log"]),
    ("/checkpoint", &["checkpoint"]),
    ("/pods", &["pods", "proxy"]),
    ("/runningpods", &["pods", "proxy"]),
    ("/healthz", &["healthz", "proxy"]),
    ("/configz", &["configz", "proxy"]),
];

/// The timeout of a review of another kubelet. Standbys go on while the masters are down.
const PEER_REVIEW_TIMEOUT: Duration = Duration::from_secs(1);
const LATE_REVIEW_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval of reviews of an open stream's client. The cache answers most of them.
const STREAM_REVIEW_INTERVAL: Duration = Duration::from_secs(30);

/// Authenticates and authorizes requests.
pub(super) struct Access {
    reviews: Reviews,
    node: String,
    config: Server,
}

/// The client of an admitted request, and the permission that has admitted it.
struct Grant {
    user: User,
    /// Set if the user has authenticated with it.
    token: Option<String>,
    verb: &'static str,
    subresource: &'static str,
}

/// The verb of a request, and the node subresources that allow it, the narrowest first.
fn attributes(method: &Method, path: &str) -> (&'static str, &'static [&'static str]) {
    let begins = |prefix: &str| path == prefix || path.starts_with(&format!("{prefix}/"));
    let stream = ["/exec", "/attach", "/portForward", "/run"].into_iter().any(begins);
    let verb = match *method {
        _ if stream => "create",
        Method::POST => "create",
        Method::PUT => "update",
        Method::DELETE => "delete",
        Method::PATCH => "patch",
        _ => "get",
    };
    let known = SUBRESOURCES.iter().find(|(prefix, _)| begins(prefix));
    (verb, known.map_or(&["proxy"], |(_, subresources)| subresources))
}

impl Access {
    pub(super) fn new(kube: kube::Client, config: &Config) -> Self {
        Self {
            reviews: Reviews::with_ttls(kube, config.server.review_ttls),
            node: config.node.clone(),
            config: config.server.clone(),
        }
    }

    /// The identity of a verified client certificate.
    fn certificate_user(&self, request: &Request) -> Option<User> {
        let peer = request.extensions().get::<serve::Peer>();
        peer.and_then(serve::Peer::identity).filter(|_| self.config.client_ca.is_some()).map(User::from)
    }

    async fn allows(&self, user: &User, verb: &'static str, subresource: &'static str) -> Option<bool> {
        let attributes = || Attributes::Node { verb, name: self.node.clone(), subresource };
        if self.config.always_allow { Some(true) } else { self.reviews.allows(user, attributes()).await }
    }

    async fn is_withdrawn(&self, grant: &Grant) -> bool {
        let token = grant.token.clone().map(|token| self.reviews.authenticate(token));
        matches!(OptionFuture::from(token).await, Some(Ok(None)))
            || self.allows(&grant.user, grant.verb, grant.subresource).await == Some(false)
    }

    /// Runs until the connection is closed.
    async fn close_when_withdrawn(self: Arc<Self>, grant: Grant, connection: Connection) {
        sleep(STREAM_REVIEW_INTERVAL).await;
        while !connection.is_closed() {
            if timeout(LATE_REVIEW_TIMEOUT, self.is_withdrawn(&grant)).await == Ok(true) {
                tracing::info!(user = grant.user.name, "closing a stream, because its client is now refused");
                return connection.close();
            }
            sleep(STREAM_REVIEW_INTERVAL).await;
        }
    }

    /// Serves an admitted request, and keeps reviewing its client if the response is a stream.
    async fn serve(self: Arc<Self>, grant: Grant, request: Request<Body>, next: Next) -> Response {
        mark_authenticated(&request);
        let connection = request.extensions().get::<serve::Peer>().map(|peer| peer.connection.clone());
        let is_log = request.uri().path().starts_with("/containerLogs/");
        let response = next.run(request).await;
        let reviewing = self.close_when_withdrawn(grant, connection.unwrap_or_default());
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            tokio::spawn(reviewing);
        } else if is_log && response.status().is_success() {
            // The connection may carry further requests, so the reviews end with the body.
            return response.map(|body| Body::from_stream(body.into_data_stream().take_until(reviewing)));
        }
        response
    }
}

fn token(request: &Request) -> Option<String> {
    let value = request.headers().get(header::AUTHORIZATION)?.to_str().ok()?;
    value.strip_prefix("Bearer ").map(str::to_owned)
}

/// Passes on a request with a node's certificate, unless the API server no longer accepts that. The handler authorizes it.
pub(super) async fn check_peer(
    State(access): State<Arc<Access>>,
    mut request: Request<Body>,
    next: Next,
) -> Response {
    let Some(user) = access.certificate_user(&request) else {
        return text(StatusCode::UNAUTHORIZED, "Unauthorized");
    };
    let is_node = user.groups.iter().any(|group| group == "system:nodes");
    let Some(name) = user.name.strip_prefix("system:node:").filter(|_| is_node) else {
        return text(StatusCode::FORBIDDEN, "only a node may update a standby");
    };
    let own_node = Attributes::Node { verb: "get", name: name.into(), subresource: "" };
    let reviewed = user.clone();
    // A slow review goes on, and its cached result applies to the next request.
    let review = tokio::spawn(timeout(LATE_REVIEW_TIMEOUT, async move {
        access.reviews.allows(&reviewed, own_node).await
    }));
    if matches!(timeout(PEER_REVIEW_TIMEOUT, review).await, Ok(Ok(Ok(Some(false))))) {
        return text(
            StatusCode::FORBIDDEN,
            format!("the API server does not accept this certificate of node {name}"),
        );
    }
    mark_authenticated(&request);
    request.extensions_mut().insert(volume_node::PeerNode(name.into()));
    next.run(request).await
}

fn mark_authenticated(request: &Request) {
    if let Some(peer) = request.extensions().get::<serve::Peer>() {
        peer.connection.mark_authenticated();
    }
}

/// Passes a request on, or responds 401 or 403; 500 if the API server cannot be queried.
pub(super) async fn check(State(access): State<Arc<Access>>, request: Request<Body>, next: Next) -> Response {
    let certified = access.certificate_user(&request);
    let token = token(&request).filter(|_| certified.is_none() && access.config.token_webhook);
    let user = match certified {
        Some(user) => Some(user),
        None => OptionFuture::from(token.clone().map(|token| access.reviews.user(token))).await.flatten(),
    };
    let user = match user {
        Some(user) => user,
        None if access.config.anonymous && !request.headers().contains_key(header::AUTHORIZATION) => User {
            name: "system:anonymous".into(),
            groups: vec!["system:unauthenticated".into()],
            certificate: None,
        },
        None => return text(StatusCode::UNAUTHORIZED, "Unauthorized"),
    };
    let (verb, subresources) = attributes(request.method(), request.uri().path());
    let name = &user.name;
    for subresource in subresources {
        match access.allows(&user, verb, subresource).await {
            Some(true) => return access.serve(Grant { user, token, verb, subresource }, request, next).await,
            Some(false) => {}
            None => {
                let message = format!(
                    "Authorization error (user={name}, verb={verb}, resource=nodes, subresource={subresource})"
                );
                return text(StatusCode::INTERNAL_SERVER_ERROR, message);
            }
        }
    }
    let asked = subresources.join(" ");
    let message = format!("Forbidden (user={name}, verb={verb}, resource=nodes, subresource(s)=[{asked}])");
    text(StatusCode::FORBIDDEN, message)
}

#[cfg(test)]
mod tests {
    use axum::{Json, Router, middleware, routing::any};
    use clap::{Args, FromArgMatches};
    use http_body_util::BodyExt;
    use parking_lot::Mutex;
    use serde_json::json;
    use tower::ServiceExt;

    use super::*;

    /// The API server's verdicts on a token and on a permission; `None` while it is down.
    type Verdicts = Arc<Mutex<Option<[bool; 2]>>>;

    /// A kubelet that caches no reviews, and whose streams never end by themselves.
    fn kubelet(verdicts: Verdicts) -> Router {
        let api = Router::new().fallback(async |State(verdicts): State<Verdicts>| {
            let [authenticated, allowed] = verdicts.lock().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
            let status =
                json!({"authenticated": authenticated, "user": {"username": "a"}, "allowed": allowed});
            Ok::<_, StatusCode>(Json(json!({"spec": {}, "status": status})))
        });
        let command = crate::Flags::augment_args(clap::Command::new("kubelet"));
        let words = command.get_matches_from(["kubelet", "--kubeconfig=k", "--hostname-override=n"]);
        let mut config = Config::new(crate::Flags::from_arg_matches(&words).unwrap()).unwrap();
        let none = Duration::ZERO;
        config.server.review_ttls = client::ReviewTtls { token: none, allowed: none, denied: none };
        let api: Router = api.with_state(verdicts);
        let access = Access::new(kube::Client::new(api, "default"), &config);
        let endless = async || Body::from_stream(futures::stream::pending::<std::io::Result<String>>());
        Router::new()
            .route("/exec/a/b/c", any(async || StatusCode::SWITCHING_PROTOCOLS))
            .route("/containerLogs/a/b/c", any(endless))
            .layer(middleware::from_fn_with_state(Arc::new(access), check))
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_outlasts_an_outage_but_not_a_refusal() {
        for path in ["/exec/a/b/c", "/containerLogs/a/b/c"] {
            for refusal in [[false, true], [true, false]] {
                let verdicts = Verdicts::new(Mutex::new(Some([true, true])));
                let peer = serve::Peer::new(([127, 0, 0, 1], 0).into(), Vec::new());
                let request = Request::get(path).header(header::AUTHORIZATION, "Bearer t");
                let request = request.extension(peer.clone()).body(Body::empty()).unwrap();
                let response = kubelet(verdicts.clone()).oneshot(request).await.unwrap();
                tokio::spawn(response.into_body().collect());
                for (now, is_closed) in [(Some([true, true]), false), (None, false), (Some(refusal), true)] {
                    *verdicts.lock() = now;
                    sleep(STREAM_REVIEW_INTERVAL + LATE_REVIEW_TIMEOUT).await;
                    assert_eq!(peer.connection.is_closed(), is_closed, "{path} {now:?}");
                }
            }
        }
    }

    #[test]
    fn paths_become_attributes() {
        for (method, path, verb, subresources) in [
            (Method::GET, "/exec/a/b/c", "create", &["proxy"][..]),
            (Method::GET, "/containerLogs/a/b/c", "get", &["proxy"]),
            (Method::GET, "/stats/summary", "get", &["stats"]),
            (Method::GET, "/metrics/cadvisor", "get", &["metrics"]),
            (Method::GET, "/statsx", "get", &["proxy"]),
            (Method::POST, "/portForward/a/b", "create", &["proxy"]),
            (Method::DELETE, "/local-volumes/pvc-1", "delete", &["proxy"]),
            (Method::GET, "/pods", "get", &["pods", "proxy"]),
            (Method::GET, "/healthz/syncloop", "get", &["healthz", "proxy"]),
            (Method::GET, "/configz", "get", &["configz", "proxy"]),
        ] {
            assert_eq!(attributes(&method, path), (verb, subresources), "{path}");
        }
    }
}
