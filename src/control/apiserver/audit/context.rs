//! The audit record of one request. Handlers add details to it; the handler chain reports each stage.
//!
//! Invariants:
//! - Without an audit policy, nothing is copied or retained.
//! - Objects larger than [`MAX_OBJECT_BYTES`] are omitted.

use super::{
    Auditor,
    body::{Recorded, Session},
    budget::Reservation,
    event::{Event, ObjectRef, Stage, User, without_managed_fields},
    policy::{Decision, Level},
};
use crate::{
    attributes::Attributes,
    user::{ANONYMOUS, UserInfo},
};
use api::{Object, Status, meta::time};
use axum::{body::Body, response::Response};
use bytes::Bytes;
use http::{HeaderMap, header, request::Parts};
use http_body::Body as _;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use serve::Peer;
use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;

/// Size limit of an object in an event, bytes.
pub(super) const MAX_OBJECT_BYTES: usize = 4 << 20;
/// Maximum size of a response that is buffered to check whether it is a Status.
const MAX_STATUS_BYTES: u64 = 64 << 10;
/// Length limit of a user agent.
const MAX_USER_AGENT: usize = 1024;
/// The most events of one request.
const MAX_EVENTS: usize = 3;
/// The allowance for what the handling of a request adds to its event, in bytes.
const RESPONSE_BYTES: usize = 2048;

/// The audit record of a request. It records nothing if there is no audit policy or the request's level is
/// None.
#[derive(Clone, Default)]
pub(crate) struct AuditContext(Option<Arc<Record>>);

struct Record {
    auditor: Arc<Auditor>,
    id: String,
    received: String,
    /// Set once the user is known, and only if there are events to write.
    case: OnceLock<RequestRecord>,
}

struct RequestRecord {
    decision: Decision,
    /// The request's final stage: ResponseStarted if authentication failed, otherwise ResponseComplete.
    last: Stage,
    /// The fields that all events of the request share.
    event: Mutex<Event>,
    /// Whether the final event was generated.
    is_over: AtomicBool,
    /// Set if the events count against the user's share of the log.
    reservation: Option<Reservation>,
}

/// Emits the final event if the client disconnected early. That cancels the request, but it may already have
/// made changes.
impl Drop for Record {
    fn drop(&mut self) {
        let Some(case) = self.case.get().filter(|case| !case.is_over.load(Ordering::Relaxed)) else { return };
        let status = json!({"metadata": {}, "message": "the client went away before the response"});
        for (backend, text) in self.encode_events(case, Stage::ResponseComplete, Some(status), None) {
            self.auditor.backends[backend].try_send(text);
        }
    }
}

impl fmt::Debug for AuditContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Trail").field(&self.0.as_ref().map(|record| &record.id)).finish()
    }
}

impl PartialEq for AuditContext {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }
}

impl Eq for AuditContext {}

impl AuditContext {
    pub(super) fn new(auditor: Arc<Auditor>, id: &str) -> Self {
        let received = time::format_micro(time::now());
        Self(Some(Arc::new(Record { auditor, id: id.to_owned(), received, case: OnceLock::new() })))
    }

    fn request_record(&self) -> Option<(&Record, &RequestRecord)> {
        let record = self.0.as_deref()?;
        Some((record, record.case.get()?))
    }

    /// Records the authenticated user and emits the RequestReceived event. `is_exempt` is awaited only if the user's share
    /// of the log is used up.
    ///
    /// # Errors
    /// 429 when that share is used up. 500 when the event cannot be written and the mode is `blocking-strict`.
    pub(crate) async fn received(
        &self,
        user: &UserInfo,
        info: &Attributes<'_>,
        peer: &Peer,
        parts: &Parts,
        is_exempt: impl Future<Output = bool>,
    ) -> api::Result<()> {
        let Some(record) = &self.0 else { return Ok(()) };
        let Some(mut case) = record.describe(Some(user), info, peer, parts).map(Box::new) else {
            return Ok(());
        };
        if !record.reserve(&mut case, Some(user)) && !is_exempt.await {
            // A stranger's flood must not fail the health checks of load balancers.
            if user.name == ANONYMOUS && info.verb == "get" {
                return Ok(());
            }
            record.auditor.counts.count_rejected();
            let why = "this user's requests have used up its share of the audit log. Send fewer, or try again later";
            return Err(Status::too_many_requests(why, 1));
        }
        let case = record.case.get_or_init(|| *case);
        if record.write(case, Stage::RequestReceived, None, None).await {
            Ok(())
        } else {
            Err(Status::internal("failed to store audit event"))
        }
    }

    /// Records that authentication failed.
    pub(crate) fn unauthenticated(&self, info: &Attributes<'_>, peer: &Peer, parts: &Parts) {
        if let Some(record) = &self.0
            && let Some(mut case) = record.describe(None, info, peer, parts)
            && record.reserve(&mut case, None)
        {
            let _ = record.case.set(case);
        }
    }

    /// Whether the request is being audited.
    pub(crate) fn is_open(&self) -> bool {
        self.request_record().is_some()
    }

    fn update_event(&self, note: impl FnOnce(&Decision, &mut Event)) {
        if let Some((_, case)) = self.request_record() {
            note(&case.decision, &mut case.event.lock());
        }
    }

    /// Records the impersonated user, and the mode of a constrained impersonation.
    pub(crate) fn impersonated(&self, user: &UserInfo) {
        self.update_event(|_, event| {
            event.impersonated_user = Some(User::from(user));
            event.authentication_metadata = user.constraint.as_deref().map(
                |(_, mode)| serde_json::json!({"impersonationConstraint": format!("impersonate:{mode}")}),
            );
        });
    }

    /// Adds an annotation.
    pub(crate) fn annotate(&self, key: &str, value: impl Into<String>) {
        self.update_event(|_, event| {
            event.annotations.insert(key.to_owned(), value.into());
        });
    }

    /// Records the object in the request body. If a write is retried, the first object is kept.
    pub(crate) fn object(&self, object: &Object) {
        self.update_event(|decision, event| {
            if let Some(reference) = &mut event.object_ref {
                for (field, value) in [
                    (&mut reference.namespace, object.namespace()),
                    (&mut reference.name, object.name()),
                    (&mut reference.uid, object.uid()),
                    (&mut reference.resource_version, object.resource_version()),
                ] {
                    if field.is_empty() {
                        value.clone_into(field);
                    }
                }
            }
            if decision.level >= Level::Request && event.request_object.is_none() {
                event.request_object = Some(decision.filter_fields(object.clone().into_value()));
            }
        });
    }

    /// Records the patch in the request body.
    pub(crate) fn patch(&self, patch: &Value) {
        self.update_event(|decision, event| {
            if decision.level >= Level::Request {
                event.request_object = Some(decision.filter_fields(patch.clone()));
            }
        });
    }

    /// Emits the Panic event.
    pub(crate) async fn panicked(&self, why: &str) {
        let Some((record, case)) = self.request_record() else { return };
        let status = json!({
            "metadata": {},
            "status": "Failure",
            "reason": "InternalError",
            "message": format!("APIServer panic'd: {why}"),
            "code": 500,
        });
        record.write(case, Stage::Panic, Some(status), None).await;
    }

    /// Records the response. `lasts` is set for long-running requests such as watches.
    pub(crate) async fn responded(&self, response: Response, lasts: bool) -> Response {
        let Some((record, case)) = self.request_record() else { return response };
        let (mut parts, body) = response.into_parts();
        let code = parts.status.as_u16();
        let wants_object = case.decision.level == Level::RequestResponse && !lasts;
        let limit = if wants_object { MAX_OBJECT_BYTES as u64 } else { MAX_STATUS_BYTES };
        let (body, bytes) = match body.size_hint().exact().filter(|size| !lasts && *size <= limit) {
            Some(_) => match body.collect().await {
                Ok(whole) => {
                    let bytes = whole.to_bytes();
                    (Body::from(bytes.clone()), Some(bytes))
                }
                Err(error) => (Body::from_stream(futures::stream::iter([Err::<Bytes, _>(error)])), None),
            },
            None => (body, None),
        };
        let body = match bytes {
            Some(bytes) => {
                let status = Some(status(code, &bytes));
                let object = wants_object.then(|| case.decision.read(&bytes)).flatten();
                record.write(case, case.last, status, object).await;
                body
            }
            None => {
                if lasts || case.last == Stage::ResponseStarted {
                    record.write(case, Stage::ResponseStarted, Some(status(code, &[])), None).await;
                }
                let session = parts.extensions.remove::<Session>();
                let end = |body| Recorded::new(body, self.clone(), code, wants_object);
                match session {
                    Some(session) => {
                        session.end_with(end(Body::empty()));
                        body
                    }
                    None => Body::new(end(body)),
                }
            }
        };
        Response::from_parts(parts, body)
    }

    /// Emits the ResponseComplete event at the end of a streamed body. `seen` is the body, or `None` if it
    /// was too large.
    pub(super) fn completed(&self, code: u16, wants_object: bool, seen: Option<&[u8]>) {
        let Some((record, case)) =
            self.request_record().filter(|(_, case)| case.last == Stage::ResponseComplete)
        else {
            return;
        };
        if wants_object && seen.is_none() {
            self.annotate("audit.k8s.io/truncated", "true");
        }
        let object = seen.filter(|_| wants_object).and_then(|seen| case.decision.read(seen));
        for (backend, text) in
            record.encode_events(case, Stage::ResponseComplete, Some(status(code, &[])), object)
        {
            record.auditor.backends[backend].try_send(text);
        }
    }
}

impl Record {
    /// `None` if the policy leaves the request out. There is no `user` if authentication failed.
    fn describe(
        &self,
        user: Option<&UserInfo>,
        info: &Attributes<'_>,
        peer: &Peer,
        parts: &Parts,
    ) -> Option<RequestRecord> {
        let decision = self.auditor.decide(user, info);
        if decision.level == Level::None {
            return None;
        }
        let event = Event {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level: decision.level.to_string(),
            audit_id: self.id.clone(),
            request_uri: parts.uri.path_and_query().map_or("/", |uri| uri.as_str()).to_owned(),
            verb: info.verb.to_owned(),
            user: user.map(User::from).unwrap_or_default(),
            source_ips: source_ips(peer, parts),
            user_agent: user_agent(&parts.headers),
            object_ref: info.is_resource.then(|| ObjectRef::from(info)),
            response_status: user
                .is_none()
                .then(|| json!({"metadata": {}, "message": authentication_failure(peer, parts)})),
            request_received_timestamp: self.received.clone(),
            ..Event::default()
        };
        Some(RequestRecord {
            decision,
            last: if user.is_some() { Stage::ResponseComplete } else { Stage::ResponseStarted },
            event: Mutex::new(event),
            is_over: AtomicBool::new(false),
            reservation: None,
        })
    }

    /// Returns `false` if the user's share of the log has no space for the request's events.
    fn reserve(&self, case: &mut RequestRecord, user: Option<&UserInfo>) -> bool {
        let Some(budgets) = &self.auditor.budgets else { return true };
        let bytes = MAX_EVENTS * (case.event.get_mut().json().len() + RESPONSE_BYTES);
        case.reservation = budgets.reserve(user, bytes);
        case.reservation.is_some()
    }

    /// Encodes a stage's event for each backend. Empty if the policy omits the stage.
    fn encode_events(
        &self,
        case: &RequestRecord,
        stage: Stage,
        status: Option<Value>,
        object: Option<Value>,
    ) -> Vec<(usize, Bytes)> {
        if stage == case.last || matches!(stage, Stage::ResponseComplete | Stage::Panic) {
            case.is_over.store(true, Ordering::Relaxed);
        }
        if case.decision.omitted.contains(&stage) {
            return Vec::new();
        }
        let mut event = case.event.lock();
        event.stage = stage.name();
        event.stage_timestamp = time::format_micro(time::now());
        if let Some(status) = status {
            // Fields recorded earlier, such as an authentication failure's message, take precedence.
            let noted = event.response_status.take();
            let mut fields = status.as_object().cloned().unwrap_or_default();
            fields.extend(noted.as_ref().and_then(Value::as_object).cloned().unwrap_or_default());
            event.response_status = Some(Value::Object(fields));
        }
        event.response_object = object;
        if let Some(reservation) = &case.reservation {
            event.shorten();
            reservation.charge(event.json().len() + 1);
        }
        self.auditor.counts.count_event();
        let texts = self.auditor.backends.iter().map(|backend| backend.render(&event)).enumerate();
        texts.filter_map(|(backend, text)| Some((backend, text?))).collect()
    }

    /// Writes a stage's event. Returns `false` if the request must fail because the write did.
    async fn write(
        &self,
        case: &RequestRecord,
        stage: Stage,
        status: Option<Value>,
        object: Option<Value>,
    ) -> bool {
        // Queue the event on all backends before waiting for any, because a client disconnect cancels this
        // future.
        let sends =
            self.encode_events(case, stage, status, object).into_iter().map(|(backend, text)| async move {
                let backend = &self.auditor.backends[backend];
                let rejects =
                    !backend.send(text).await && backend.is_strict() && stage == Stage::RequestReceived;
                if rejects {
                    self.auditor.counts.count_rejected();
                }
                rejects
            });
        !futures::future::join_all(sends).await.contains(&true)
    }
}

impl Decision {
    fn filter_fields(&self, mut value: Value) -> Value {
        if self.omit_managed_fields {
            without_managed_fields(&mut value);
        }
        value
    }

    fn read(&self, body: &[u8]) -> Option<Value> {
        parse(body).map(|value| self.filter_fields(value))
    }
}

/// Decodes a response body from JSON or protobuf.
fn parse(body: &[u8]) -> Option<Value> {
    let binary = || api::codec::protobuf::read(body).ok().map(Object::into_value);
    serde_json::from_slice(body).ok().or_else(binary)
}

/// The `responseStatus` of an event: the response's code, and the fields of a Status.
fn status(code: u16, body: &[u8]) -> Value {
    let is_status = |body: &Value| body["kind"] == "Status" && body["apiVersion"] == "v1";
    let small = Some(body).filter(|body| body.len() as u64 <= MAX_STATUS_BYTES && contains(body, b"Status"));
    let read = small.and_then(parse).filter(is_status);
    let mut status = json!({"metadata": {}, "code": code});
    for field in ["status", "message", "reason", "details"] {
        if let Some(value) = read.as_ref().and_then(|read| read.get(field)) {
            status[field] = value.clone();
        }
    }
    status
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

/// The request's source IPs: those in `X-Forwarded-For` and `X-Real-IP`, then the peer address.
fn source_ips(peer: &Peer, parts: &Parts) -> Vec<String> {
    let named =
        |name: &str| parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let proxied = named("x-forwarded-for").split(',').chain([named("x-real-ip")]).map(str::trim);
    let proxied = proxied.filter_map(|text| text.parse::<std::net::IpAddr>().ok());
    let mut found: Vec<String> = Vec::new();
    for address in proxied.chain([peer.address.ip().to_canonical()]).map(|address| address.to_string()) {
        if !found.contains(&address) {
            found.push(address);
        }
    }
    found
}

fn user_agent(headers: &HeaderMap) -> String {
    let mut text = headers
        .get(header::USER_AGENT)
        .map_or_else(String::new, |value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    if text.len() > MAX_USER_AGENT {
        text.truncate(text.floor_char_boundary(MAX_USER_AGENT));
        text.push_str("...TRUNCATED");
    }
    text
}

/// The message for a failed authentication, with the methods that the client tried.
fn authentication_failure(peer: &Peer, parts: &Parts) -> String {
    let scheme = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let scheme = scheme.and_then(|value| value.split_whitespace().next()).unwrap_or_default().to_lowercase();
    let tried = [
        ("basic", scheme == "basic"),
        ("bearer", scheme == "bearer"),
        ("x509", !peer.certificates.is_empty()),
    ];
    let tried: Vec<&str> = tried.into_iter().filter(|(_, tried)| *tried).map(|(name, _)| name).collect();
    if tried.is_empty() {
        "Authentication failed, no credentials provided".into()
    } else {
        format!("Authentication failed, attempted: {}", tried.join(", "))
    }
}
