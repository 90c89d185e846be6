//! Authentication and authorization of kubelet API requests, delegated to the API server. Streaming requests need the
//! verb `create`.

use std::{sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::{Request, State},
    http::{Method, StatusCode, header},
    middleware::Next,
    response::Response,
};
use client::{Attributes, Reviews, User};
use futures::future::OptionFuture;
use tokio::time::timeout;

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

/// The name of the node that has sent a request.
#[derive(Clone)]
pub(super) struct PeerNode(pub(super) String);

/// Authenticates and authorizes requests.
pub(super) struct Access {
    reviews: Reviews,
    node: String,
    config: Server,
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
    request.extensions_mut().insert(PeerNode(name.into()));
    next.run(request).await
}

fn mark_authenticated(request: &Request) {
    if let Some(peer) = request.extensions().get::<serve::Peer>() {
        peer.connection.mark_authenticated();
    }
}

/// Passes a request on, or responds 401 or 403; 500 if the API server cannot be queried.
pub(super) async fn check(State(access): State<Arc<Access>>, request: Request<Body>, next: Next) -> Response {
    let (certified, token) =
        (access.certificate_user(&request), token(&request).filter(|_| access.config.token_webhook));
    let user = match certified {
        Some(user) => Some(user),
        None => OptionFuture::from(token.map(|token| access.reviews.user(token))).await.flatten(),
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
            Some(true) => {
                mark_authenticated(&request);
                return next.run(request).await;
            }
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
    use super::*;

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
