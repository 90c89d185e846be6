//! The handler chain. Every request passes these steps in order:
//!
//! 1. panic recovery (500);
//! 2. an audit ID, returned in `Audit-Id`; metrics and a log line;
//! 3. parsing of the verb and resource from method and URL;
//! 4. the gate: requests other than health checks wait until the watch cache is filled (429), and must not name a
//!    newer history (503);
//! 5. authentication (401), after which the credentials are removed from the request;
//! 6. auditing, which also records the requests that other steps reject, and limits each user's share of the log (429);
//! 7. impersonation, if the authenticated user is allowed to impersonate (403);
//! 8. priority and fairness (429), except for watches and streams;
//! 9. authorization (403);
//! 10. the request timeout (504), except for watches and streams;
//! 11. dispatch to a non-resource path, a subresource handler or a verb;
//! 12. the encoding that the client asked for: the format of an error, indentation, gzip.
//!
//! A rejected request skips the later steps except the last; `unread` discards its body.

mod connections;
mod dispatch;
mod gate;
mod history;
mod impersonate;
mod reconnect;
mod unread;

use crate::{
    attributes::Attributes,
    authn::{Authenticator, revocation},
    authz,
    flow::{self, FlowControl, Ids, Seats},
    heartbeat,
    metrics::requests,
    protocol::{encoding::Encoding, request::RequestInfo, request_info, respond},
    server::Server,
    user::{MASTERS, UserInfo},
    verbs,
};
use api::meta::status::Status;
use axum::{extract::Request, response::Response};
use futures::FutureExt;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use serve::{Answer, Peer, Routes};
use std::{
    any::Any,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};
use tokio_util::sync::CancellationToken;

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
const FLOW_SCHEMA: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const PRIORITY_LEVEL: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// The requests in flight.
#[derive(Default)]
struct InFlight {
    flows: FlowControl,
}

/// The server's root HTTP handler.
#[derive(Clone)]
pub(crate) struct Chain {
    server: Arc<Server>,
    flight: Arc<InFlight>,
}

impl Chain {
    pub(crate) fn new(server: Arc<Server>) -> Self {
        Self { server, flight: Arc::default() }
    }
}

impl Routes for Chain {
    fn answer(&self, peer: Peer, request: Request) -> Answer {
        Box::pin(catch_panics(self.clone(), peer, request))
    }

    fn reconnect_signal(&self, shutdown: CancellationToken) -> CancellationToken {
        reconnect::signal(&self.server, &shutdown)
    }
}

async fn catch_panics(chain: Chain, peer: Peer, mut request: Request) -> Response {
    let server = &chain.server;
    let begun = Instant::now();
    let is_head = request.method() == Method::HEAD;
    let unread = unread::Unread::of(&mut request);
    let id = audit_id(&request);
    let mut info = request_info::parse(request.method(), request.uri());
    if let Some(auditor) = server.auditor() {
        info.audit = auditor.context(id.to_str().unwrap_or_default());
    }
    let info = Arc::new(info);
    let verb = requests::verb_label(&info, verbs::patch::is_apply(request.headers()));
    let encoding = Encoding::of(&info, request.headers());
    let work = AssertUnwindSafe(handle_when_ready(&chain, &peer, &info, verb, request)).catch_unwind();
    let work = pin!(work);
    let (answer, waited) = requests::with_excluded_time(work).await;
    let mut response = match answer {
        Ok(answer) => {
            let response = answer.unwrap_or_else(|status| respond::error(&status));
            info.audit.responded(response, is_long_running(&info)).await
        }
        Err(panic) => {
            tracing::error!(verb = info.verb, path = info.path, "a request's handler panicked");
            info.audit.panicked(panic_message(&*panic)).await;
            respond::error(&Status::internal(
                "this request caused apiserver to panic. Look in the logs for details.",
            ))
        }
    };
    let code = response.status();
    let is_known = code.is_success() || is_served(server, &info);
    let took = begun.elapsed();
    let took = [took, took.saturating_sub(waited)];
    server.metrics().requests.observe(verb, &info, info.is_resource && is_known, code.as_u16(), took);
    tracing::debug!(verb = info.verb, path = info.path, code = response.status().as_u16(), took = ?begun.elapsed());
    response.headers_mut().insert(AUDIT_ID, id);
    history::announce(server, response.headers_mut());
    unread.discard(&mut response).await;
    let response = encoding.apply(response).await;
    if is_head { respond::head(response) } else { response }
}

/// Whether the resource of a request is served.
fn is_served(server: &Server, info: &RequestInfo) -> bool {
    let catalog = server.catalog();
    let found = catalog.find(&info.group, &info.version, &info.resource);
    found
        .filter(|r| r.is_served())
        .is_some_and(|r| info.subresource.is_empty() || r.subresource(&info.subresource).is_some())
}

/// The text of a panic.
fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("unknown cause")
}

fn audit_id(request: &Request) -> HeaderValue {
    let given = request.headers().get(AUDIT_ID).filter(|v| !v.is_empty() && v.len() <= 64).cloned();
    given.unwrap_or_else(|| {
        let id = uuid::Uuid::new_v4().hyphenated();
        HeaderValue::from_str(id.encode_lower(&mut uuid::Uuid::encode_buffer())).expect("a UUID is ASCII")
    })
}

/// Handles a request once the server has read the store.
async fn handle_when_ready(
    chain: &Chain,
    peer: &Peer,
    info: &Arc<RequestInfo>,
    verb: &'static str,
    request: Request,
) -> api::Result<Response> {
    let is_filled = chain.server.has_synced() || platform::planted::Bug::EmptyStart.is_planted();
    let is_early_probe = !is_filled && gate::is_probe(info);
    if !is_filled && !is_early_probe {
        Box::pin(gate::wait_for_cache(&chain.server)).await?;
    }
    if !gate::is_probe(info)
        && let Some(refusal) =
            history::refusal(&chain.server, peer, &info.namespace, request.headers(), request.version()).await
    {
        return Ok(refusal);
    }
    let answer = handle(chain, peer, info, verb, request).await;
    let code = match &answer {
        Ok(response) => response.status().as_u16(),
        Err(status) => status.code(),
    };
    // Roles and tokens can only add access. So while the cache is still being filled, an allowed request is
    // rightly allowed, but a denial may be wrong.
    if is_early_probe && (code == StatusCode::UNAUTHORIZED || code == StatusCode::FORBIDDEN) {
        return Err(gate::not_synced());
    }
    answer
}

async fn handle(
    Chain { server, flight }: &Chain,
    peer: &Peer,
    info: &Arc<RequestInfo>,
    verb: &'static str,
    request: Request,
) -> api::Result<Response> {
    let (mut parts, body) = request.into_parts();
    let authenticator = Authenticator::of(server).ok_or_else(authz::not_ready)?;
    let user = authenticator.authenticate(peer, &parts).await;
    let user = user.inspect_err(|_| info.audit.unauthenticated(&info.attributes(), peer, &parts))?;
    connections::protect(server, &user, &peer.connection);
    if is_long_running(info) {
        revocation::track(server, &user, &peer.connection);
    }
    authenticator.strip_credentials(&mut parts.headers);
    info.audit.received(&user, &info.attributes(), peer, &parts, is_privileged(server, &user)).await?;
    let user = if impersonate::is_requested(&parts.headers) {
        Box::pin(impersonate::user(server, user, info, &parts.headers)).await?
    } else {
        user
    };
    let request = Request::from_parts(parts, body);
    let client = peer.address.ip().to_canonical();
    if is_long_running(info) {
        authz::authorize(server, &user, info).await?;
        return Box::pin(dispatch::dispatch(server.clone(), user, info.clone(), client, request)).await;
    }
    let (ids, slot) = requests::exclude_from_sli(flight.enter(server, info, &user)).await;
    let served = async {
        let terminated = |code| {
            let known = info.is_resource && is_served(server, info);
            server.metrics().requests.terminated(verb, info, known, code);
        };
        let _slot = slot.inspect_err(|_| terminated(429))?;
        authz::authorize(server, &user, info).await?;
        let limit = server.config().flags.request_timeout;
        let late = || {
            terminated(504);
            Status::timeout("request did not complete within the allotted timeout", 0)
        };
        let work = dispatch::dispatch(server.clone(), user, info.clone(), client, request);
        tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(late()))
    };
    let mut response = served.await.unwrap_or_else(|status| respond::error(&status));
    for (name, id) in [FLOW_SCHEMA, PRIORITY_LEVEL].into_iter().zip(ids.into_iter().flatten()) {
        response.headers_mut().insert(name, id);
    }
    Ok(response)
}

/// Whether the user may create pods in kube-system, as administrators, controllers and nodes may.
async fn is_privileged(server: &Server, user: &UserInfo) -> bool {
    let Some(authorizer) = authz::Authorizer::of(server) else { return false };
    let attributes = Attributes { namespace: "kube-system", ..Attributes::resource("create", "", "pods") };
    Box::pin(authorizer.allows(user, &attributes)).await
}

/// Whether a request is a watch or a stream, which has no timeout.
fn is_long_running(info: &RequestInfo) -> bool {
    info.verb == "watch"
        || matches!(info.subresource.as_str(), "log" | "exec" | "attach" | "portforward" | "proxy")
}

impl InFlight {
    /// Waits until the request may run. Also returns the UIDs of its FlowSchema and priority level.
    async fn enter<'a>(
        &self,
        server: &'a Server,
        info: &RequestInfo,
        user: &UserInfo,
    ) -> (Option<Ids>, api::Result<InFlightGuard<'a>>) {
        let flags = &server.config().flags;
        let reads = info.read_only();
        let limit = if reads { flags.max_requests_inflight } else { flags.max_mutating_requests_inflight };
        let is_fair = flags.enable_priority_and_fairness && limit > 0;
        let (ids, seats) =
            if is_fair { self.flows.enter(server, info, user).await } else { (None, Ok(None)) };
        let slot = seats.and_then(|seats| {
            let slot = InFlightGuard { count: server.metrics().inflight(reads), _seats: seats };
            let before = slot.count.fetch_add(1, Ordering::Relaxed);
            // `system:masters` is exempt, so that administrators can diagnose an overload, and so are the
            // Leases of leaders and nodes.
            let is_exempt = || user.in_group(MASTERS) || heartbeat::is_own_lease(user, info);
            if !is_fair && limit > 0 && before >= limit && !is_exempt() {
                return Err(flow::too_many_requests());
            }
            Ok(slot)
        });
        (ids, slot)
    }
}

/// Counts a request as in flight until dropped.
struct InFlightGuard<'a> {
    count: &'a AtomicUsize,
    _seats: Option<Seats>,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}
