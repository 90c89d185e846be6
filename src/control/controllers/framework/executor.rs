//! Executes actions and queries against the API server. Retrying a reconciliation is the runner's job.
//!
//! Invariants:
//! - A create whose response was lost is repeated under the same name, so it never creates two objects.
//! - Each action reports what the stores must reflect before its key is reconciled again.

mod discovery;
mod inventory;
mod kubelet;
mod rewrite;
mod scaling;

use std::sync::Arc;

use futures::{StreamExt, stream};
use http::{Method, Request};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::core::{Status, response::StatusCause};
use meta::name::generate;
use serde_json::{Value, json};

use crate::framework::controller::{
    Action, Answer, Event, Key, OutcomeEvents, Propagation, Question, Resource, Severity, Target,
};

const JSON: &str = "application/json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const ACCEPT_METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
const ACCEPT_METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
/// Maximum concurrent requests of one batch.
const MAX_CONCURRENT_WRITES: usize = 64;
/// Maximum number of concurrent reads, both when discovering API groups and when answering a plan's
/// questions.
const MAX_CONCURRENT_READS: usize = 16;

/// What the stores must reflect before the key that caused a write is reconciled again.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Expectation {
    /// This version, or a later one.
    Version(Resource, Key, u64),
    /// The object with this UID is deleted or terminating.
    Leaving(Resource, Key, String),
}

/// Why an action failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{verb} {path} was refused: {message}")]
    Rejected {
        verb: &'static str,
        path: String,
        code: u16,
        reason: String,
        message: String,
        causes: Vec<StatusCause>,
        is_outage: bool,
    },
    #[error("{verb} {path} got no answer")]
    Lost { verb: &'static str, path: String, source: Box<client::RequestError>, is_outage: bool },
}

impl Failure {
    fn new(verb: &'static str, path: &str, error: kube::Error) -> Self {
        let path = path.to_owned();
        let is_outage = client::is_outage(&error);
        match error {
            kube::Error::Api(status) => {
                let Status { code, reason, message, details, .. } = *status;
                let causes = details.map(|details| details.causes).unwrap_or_default();
                Self::Rejected { verb, path, code, reason, message, causes, is_outage }
            }
            other => Self::Lost { verb, path, source: Box::new(other.into()), is_outage },
        }
    }

    pub(crate) fn code(&self) -> u16 {
        match self {
            Self::Rejected { code, .. } => *code,
            Self::Lost { .. } => 0,
        }
    }

    /// Whether the API server, its store or a webhook was unavailable.
    pub(crate) fn is_outage(&self) -> bool {
        let (Self::Rejected { is_outage, .. } | Self::Lost { is_outage, .. }) = self;
        *is_outage
    }

    fn already_exists(&self) -> bool {
        matches!(self, Self::Rejected { reason, .. } if reason == "AlreadyExists")
    }

    /// Whether the cached object on which a write was based has changed since. A `scale` is never cached.
    pub(crate) fn is_stale(&self) -> bool {
        matches!(self, Self::Rejected { reason, path, .. } if reason == "Conflict" && !path.ends_with("/scale"))
    }

    /// Whether the request was rejected because its namespace is terminating.
    pub(crate) fn is_terminating(&self) -> bool {
        self.code() == 403 && self.causes().iter().any(|cause| cause.reason == "NamespaceTerminating")
    }

    /// Whether a patch was rejected because another object has taken the name.
    pub(crate) fn is_uid_mismatch(&self) -> bool {
        self.code() == 422 && self.causes().iter().any(|cause| cause.field == "metadata.uid")
    }

    fn causes(&self) -> &[StatusCause] {
        match self {
            Self::Rejected { causes, .. } => causes,
            Self::Lost { .. } => &[],
        }
    }

    /// The server's message, or the connection error.
    pub(crate) fn message(&self) -> String {
        match self {
            Self::Rejected { message, .. } => message.clone(),
            Self::Lost { source, .. } => source.to_string(),
        }
    }
}

/// An API client and an event recorder.
#[derive(Clone)]
pub(crate) struct Api {
    client: kube::Client,
    recorder: client::Recorder,
    limits: Arc<scaling::ApiLimits>,
}

type ActionResult = Result<Vec<Expectation>, Failure>;

impl Api {
    pub(crate) fn new(client: kube::Client, recorder: client::Recorder) -> Self {
        Self { client, recorder, limits: Arc::default() }
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        kind: &'static str,
        accept: &'static str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        let verb = verb(&method);
        let body = body.map(|b| b.to_string().into_bytes()).unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(http::header::ACCEPT, accept)
            .header(http::header::CONTENT_TYPE, kind)
            .body(body);
        let failed = |error: kube::Error| Failure::new(verb, path, error);
        let request = request.map_err(|e| failed(kube::Error::HttpError(e)))?;
        self.client.request::<Value>(request).await.map_err(failed)
    }

    /// Executes one action or batch.
    pub(crate) async fn perform(&self, action: Action) -> ActionResult {
        match action {
            Action::Create { resource, object, outcome_events, exists_ok } => {
                self.create(&resource, object, outcome_events.as_ref(), exists_ok).await
            }
            Action::Update { target, subresource, object } => {
                let path = subresource_path(&target, subresource);
                let object = self.send(Method::PUT, &path, JSON, JSON, Some(&object)).await?;
                Ok(expect_version(&target.resource, &object))
            }
            Action::Patch { target, subresource, patch } => {
                let path = subresource_path(&target, subresource);
                match self.send(Method::PATCH, &path, MERGE_PATCH, JSON, Some(&patch)).await {
                    Ok(object) => Ok(expect_version(&target.resource, &object)),
                    // The object was deleted, so there is nothing to patch.
                    Err(failure) if failure.code() == 404 => Ok(Vec::new()),
                    Err(failure) => Err(failure),
                }
            }
            Action::Delete { target, uid, resource_version, propagation, grace, outcome_events } => {
                let options =
                    delete_options_body(uid.as_deref(), resource_version.as_deref(), propagation, grace);
                self.delete(&target, uid, &options, outcome_events.as_ref()).await
            }
            Action::DeleteCollection { resource, namespace } => {
                self.delete_collection(&resource, &namespace).await
            }
            Action::Rewrite(resource) => self.rewrite(&resource).await.map(|()| Vec::new()),
            Action::AtNode { method, node, path, about, failed } => {
                self.at_node(method, &node, &path, about, failed).await
            }
            Action::Scale { target, from, to } => self.rescale(&target, from, to).await,
            Action::Batch(actions) => Box::pin(self.batch(actions)).await,
            Action::Event(event) => {
                self.record_event(&event);
                Ok(Vec::new())
            }
        }
    }

    /// Runs slow-start batches of 1, 2, 4 … actions, and stops after a batch with a failure.
    async fn batch(&self, actions: Vec<Action>) -> ActionResult {
        let mut waits = Vec::new();
        let mut left = actions.into_iter();
        let mut size = 1;
        loop {
            let now: Vec<Action> = left.by_ref().take(size).collect();
            if now.is_empty() {
                return Ok(waits);
            }
            let mut running =
                stream::iter(now).map(|a| self.perform(a)).buffer_unordered(MAX_CONCURRENT_WRITES);
            let mut failed = None;
            while let Some(done) = running.next().await {
                match done {
                    Ok(more) => waits.extend(more),
                    Err(failure) => failed = Some(failure),
                }
            }
            if let Some(failure) = failed {
                return Err(failure);
            }
            size *= 2;
        }
    }

    async fn create(
        &self,
        resource: &Resource,
        mut object: Value,
        outcome_events: Option<&OutcomeEvents>,
        exists_ok: bool,
    ) -> ActionResult {
        let namespace = object.pointer("/metadata/namespace").and_then(Value::as_str).unwrap_or_default();
        let path = resource.collection(namespace);
        let base = object.pointer("/metadata/generateName").and_then(Value::as_str).map(ToOwned::to_owned);
        let generated = if object.pointer("/metadata/name").is_none() { base } else { None };
        if let Some(base) = &generated {
            object["metadata"]["name"] = json!(generate(base));
        }
        let mut outcome = self.send(Method::POST, &path, JSON, JSON, Some(&object)).await;
        if matches!(outcome, Err(Failure::Lost { .. })) && generated.is_some() {
            // The name is random, so "already exists" means that the lost request created the object.
            outcome = match self.send(Method::POST, &path, JSON, JSON, Some(&object)).await {
                Err(failure) if failure.already_exists() => Ok(object.clone()),
                other => other,
            };
        }
        let name = object.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
        match outcome {
            Ok(created) => {
                self.record_outcome(outcome_events, true, name);
                Ok(expect_version(resource, &created))
            }
            Err(failure) if failure.already_exists() && exists_ok => Ok(Vec::new()),
            Err(failure) => {
                // A terminating namespace, or a name that is not free yet, is expected and gets no event.
                if !failure.is_terminating() && !failure.already_exists() {
                    self.record_outcome(outcome_events, false, &failure.message());
                }
                Err(failure)
            }
        }
    }

    async fn delete(
        &self,
        target: &Target,
        uid: Option<String>,
        options: &Value,
        outcome_events: Option<&OutcomeEvents>,
    ) -> ActionResult {
        let path = target.resource.path(&target.key);
        match self.send(Method::DELETE, &path, JSON, JSON, Some(options)).await {
            Ok(_) => {
                self.record_outcome(outcome_events, true, &target.key.name);
                Ok(uid
                    .map(|uid| Expectation::Leaving(target.resource.clone(), target.key.clone(), uid))
                    .into_iter()
                    .collect())
            }
            Err(failure) if failure.code() == 404 => Ok(Vec::new()),
            Err(failure) => {
                self.record_outcome(outcome_events, false, &failure.message());
                Err(failure)
            }
        }
    }

    async fn delete_collection(&self, resource: &Resource, namespace: &str) -> ActionResult {
        let path = resource.collection(namespace);
        let options = delete_options_body(None, None, Some(Propagation::Background), None);
        match self.send(Method::DELETE, &path, JSON, ACCEPT_METADATA_LIST, Some(&options)).await {
            Ok(_) => Ok(Vec::new()),
            Err(failure) if failure.code() == 405 => self.delete_each(resource, namespace).await,
            Err(failure) => Err(failure),
        }
    }

    /// For resources that do not support deleting a collection.
    async fn delete_each(&self, resource: &Resource, namespace: &str) -> ActionResult {
        for meta in self.list(resource, namespace).await? {
            let target = Target { resource: resource.clone(), key: Key::of_meta(&meta) };
            let options = delete_options_body(meta.uid.as_deref(), None, Some(Propagation::Background), None);
            self.delete(&target, None, &options, None).await?;
        }
        Ok(Vec::new())
    }

    fn record_outcome(&self, outcome_events: Option<&OutcomeEvents>, worked: bool, what: &str) {
        let Some(outcome_events) = outcome_events else { return };
        let (severity, (reason, text)) = if worked {
            (Severity::Normal, &outcome_events.done)
        } else {
            (Severity::Warning, &outcome_events.failed)
        };
        let message = text.replace("{}", what);
        self.record_event(&Event { about: outcome_events.about.clone(), severity, reason, message });
    }

    fn record_event(&self, event: &Event) {
        let kind = match event.severity {
            Severity::Normal => client::EventType::Normal,
            Severity::Warning => client::EventType::Warning,
        };
        self.recorder.event(&event.about, kind, event.reason, event.message.clone());
    }

    /// Answers questions concurrently. Also returns whether one of them met an outage.
    pub(crate) async fn ask(&self, questions: Vec<Question>) -> (Vec<(Question, Answer)>, bool) {
        let one = |question: Question| async move {
            let answer = self.answer(&question).await;
            (question, answer)
        };
        let all: Vec<_> =
            stream::iter(questions).map(one).buffer_unordered(MAX_CONCURRENT_READS).collect().await;
        let is_outage = all.iter().any(|(_, answer)| answer.as_ref().is_err_and(Failure::is_outage));
        let failed = |failure: Failure| match failure.code() {
            404 => Answer::Absent,
            _ => Answer::Failed(failure.to_string()),
        };
        (
            all.into_iter().map(|(question, answer)| (question, answer.unwrap_or_else(failed))).collect(),
            is_outage,
        )
    }

    async fn answer(&self, question: &Question) -> Result<Answer, Failure> {
        match question {
            Question::Get(target) => self.get(target).await,
            Question::Scale(target) => self.scale(target).await,
            Question::List { resource, namespace } => self.list(resource, namespace).await.map(Answer::Metas),
            Question::Versions { resource, namespace } => {
                self.versions(&resource.collection(namespace)).await
            }
            Question::Discover => {
                self.discover().await.map(|(found, failed)| Answer::Resources(found, failed))
            }
            Question::Kind { group, kind } => self.kind(group, kind).await,
            Question::Review(spec) => self.review(spec).await,
            Question::Metrics(query) => Ok(self.metrics(query).await),
            Question::Inventory(query) => self.inventory(query).await,
        }
    }

    async fn get(&self, target: &Target) -> Result<Answer, Failure> {
        let object =
            self.send(Method::GET, &target.resource.path(&target.key), JSON, ACCEPT_METADATA, None).await?;
        Ok(match meta(&object) {
            Some(meta) => Answer::Meta(Box::new(meta)),
            None => Answer::Failed("the server sent an object without metadata".into()),
        })
    }

    async fn review(&self, spec: &str) -> Result<Answer, Failure> {
        let spec: Value = serde_json::from_str(spec).unwrap_or_default();
        let kind = "SubjectAccessReview";
        let body = json!({"apiVersion": "authorization.k8s.io/v1", "kind": kind, "spec": spec});
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let review = self.send(Method::POST, path, JSON, JSON, Some(&body)).await?;
        Ok(Answer::Allowed(review.pointer("/status/allowed") == Some(&Value::Bool(true))))
    }
}

fn verb(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "get",
    }
}

fn subresource_path(target: &Target, subresource: &str) -> String {
    let path = target.resource.path(&target.key);
    if subresource.is_empty() { path } else { format!("{path}/{subresource}") }
}

fn meta(object: &Value) -> Option<ObjectMeta> {
    object.get("metadata").map(client::metadata)
}

fn expect_version(resource: &Resource, object: &Value) -> Vec<Expectation> {
    let Some(meta) = meta(object) else { return Vec::new() };
    vec![Expectation::Version(resource.clone(), Key::of_meta(&meta), crate::framework::store::version(&meta))]
}

fn delete_options_body(
    uid: Option<&str>,
    version: Option<&str>,
    propagation: Option<Propagation>,
    grace: Option<i64>,
) -> Value {
    let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions"});
    if let Some(uid) = uid {
        options["preconditions"]["uid"] = json!(uid);
    }
    if let Some(version) = version {
        options["preconditions"]["resourceVersion"] = json!(version);
    }
    if let Some(propagation) = propagation {
        options["propagationPolicy"] = json!(format!("{propagation:?}"));
    }
    if let Some(grace) = grace {
        options["gracePeriodSeconds"] = json!(grace);
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The codes and causes are those of kube-apiserver 1.34's responses.
    #[test]
    fn failures_are_classified_by_their_causes() {
        let check = |code: u16, reason: &str, field: &str, expect: (bool, bool)| {
            let status = json!({"code": code, "message": "metadata.uid: because it is being terminated",
                "details": {"causes": [{"reason": reason, "field": field}]}});
            let failure =
                Failure::new("patch", "/", kube::Error::Api(serde_json::from_value(status).unwrap()));
            assert_eq!((failure.is_terminating(), failure.is_uid_mismatch()), expect, "{reason} {field}");
        };
        check(403, "NamespaceTerminating", "metadata.namespace", (true, false));
        check(403, "", "", (false, false));
        check(422, "FieldValueInvalid", "metadata.uid", (false, true));
        check(422, "FieldValueInvalid", "spec.template.metadata.uid", (false, false));
    }

    #[test]
    fn delete_options() {
        let full = delete_options_body(Some("u"), Some("7"), Some(Propagation::Foreground), Some(0));
        assert_eq!(full["preconditions"], json!({"uid": "u", "resourceVersion": "7"}));
        assert_eq!(full["propagationPolicy"], "Foreground");
        assert_eq!(full["gracePeriodSeconds"], 0);
    }
}
