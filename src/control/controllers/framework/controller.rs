//! The inputs and outputs of a reconciler.
//!
//! A reconciler is a pure function from a [`Context`] (informer stores, the time, earlier query results) and a [`Key`]
//! to a [`Plan`]. `runner.rs` executes the plan, retries, and waits for the stores to reflect the writes.

use std::{borrow::Cow, collections::HashMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::ObjectReference,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use serde_json::Value;

use crate::framework::{
    inventory::{self, Inventory},
    readings::{Query, Reading},
    store::{Change, Stores, Watched},
};

/// The key of an object that a controller reconciles; the namespace is empty for cluster-scoped kinds.
pub(crate) type Key = client::NamespacedName;

/// An API resource, with the fields needed to build URL paths.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Resource {
    /// API group, empty for the core group.
    pub(crate) group: Cow<'static, str>,
    /// API version.
    pub(crate) version: Cow<'static, str>,
    pub(crate) kind: Cow<'static, str>,
    /// Plural name, as in paths.
    pub(crate) plural: Cow<'static, str>,
    /// Whether objects live in namespaces.
    pub(crate) namespaced: bool,
}

impl Resource {
    /// The resource of a typed kind.
    #[must_use]
    pub(crate) fn of<K: Watched>() -> Self {
        Self {
            group: K::GROUP.into(),
            version: K::VERSION.into(),
            kind: K::KIND.into(),
            plural: K::URL_PATH_SEGMENT.into(),
            namespaced: K::NAMESPACED,
        }
    }

    /// `group/version`, or just the version for the core group.
    #[must_use]
    pub(crate) fn api_version(&self) -> String {
        if self.group.is_empty() {
            return self.version.to_string();
        }
        format!("{}/{}", self.group, self.version)
    }

    /// `plural.group`, or just the plural for the core group.
    #[must_use]
    pub(crate) fn group_resource(&self) -> String {
        if self.group.is_empty() {
            return self.plural.to_string();
        }
        format!("{}.{}", self.plural, self.group)
    }

    /// Path of the collection (in a namespace, unless that is empty).
    #[must_use]
    pub(crate) fn collection(&self, namespace: &str) -> String {
        let root = if self.group.is_empty() { "/api" } else { "/apis" };
        let version = self.api_version();
        if namespace.is_empty() {
            return format!("{root}/{version}/{}", self.plural);
        }
        format!("{root}/{version}/namespaces/{namespace}/{}", self.plural)
    }

    /// Path of an object.
    #[must_use]
    pub(crate) fn path(&self, key: &Key) -> String {
        format!("{}/{}", self.collection(&key.namespace), key.name)
    }
}

/// An object to act on.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Target {
    pub(crate) resource: Resource,
    pub(crate) key: Key,
}

impl Target {
    /// The target that refers to `object`.
    pub(crate) fn of<K: Watched>(object: &K) -> Self {
        Self { resource: Resource::of::<K>(), key: Key::of_meta(object.metadata()) }
    }
}

/// How dependents of a deleted object are treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Propagation {
    /// Delete dependents after the owner.
    Background,
    /// Delete blocking dependents first.
    Foreground,
    /// Leave dependents, without their owner reference.
    Orphan,
}

/// Severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    Normal,
    Warning,
}

/// An event to record about an object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Event {
    /// The object that the event is about.
    pub(crate) about: ObjectReference,
    /// Normal or Warning.
    pub(crate) severity: Severity,
    /// Machine-readable reason.
    pub(crate) reason: &'static str,
    /// Human-readable message.
    pub(crate) message: String,
}

/// The events to record for the outcome of a create or delete. `{}` in a message is replaced by the object's
/// name (on success) or the server's error message (on failure).
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct OutcomeEvents {
    /// The object that the events are about.
    pub(crate) about: ObjectReference,
    /// Reason and message on success.
    pub(crate) done: (&'static str, Cow<'static, str>),
    /// Reason and message on failure.
    pub(crate) failed: (&'static str, Cow<'static, str>),
}

/// A write or an event that a reconciler requests.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    /// Create an object. The executor expands `generateName` itself, so that it can retry after a lost
    /// response without creating a second object.
    Create {
        resource: Resource,
        /// The whole object.
        object: Value,
        /// Events to record for the outcome.
        outcome_events: Option<OutcomeEvents>,
        /// Whether "already exists" is a success.
        exists_ok: bool,
    },
    /// Replace an object or a subresource; the object carries uid and resourceVersion.
    Update {
        target: Target,
        /// Subresource or empty.
        subresource: &'static str,
        /// The whole object.
        object: Value,
    },
    /// Merge patch; preconditions are in its `metadata`.
    Patch {
        target: Target,
        /// Subresource or empty.
        subresource: &'static str,
        /// RFC 7386 patch.
        patch: Value,
    },
    /// Delete with preconditions.
    Delete {
        target: Target,
        /// Precondition: the object's UID.
        uid: Option<String>,
        /// Precondition: the object's resourceVersion.
        resource_version: Option<String>,
        /// Propagation policy; `None` is the server's default.
        propagation: Option<Propagation>,
        /// Grace period in seconds; `None` is the object's own.
        grace: Option<i64>,
        /// Events to record for the outcome.
        outcome_events: Option<OutcomeEvents>,
    },
    /// Delete all objects of a resource in a namespace.
    DeleteCollection { resource: Resource, namespace: String },
    /// Write all objects of a resource again, unchanged. A custom resource's definition then lists one stored version.
    Rewrite(Resource),
    /// Send a request without a body to a node's kubelet.
    AtNode {
        method: http::Method,
        node: String,
        /// The path in the kubelet's API, without the leading slash.
        path: String,
        /// The object that gets a warning event on failure.
        about: ObjectReference,
        /// The reason of that event.
        failed: &'static str,
    },
    /// Scale an object through its `scale` subresource, unless another client has changed its replicas.
    Scale {
        target: Target,
        /// The replica count on which the decision was based.
        from: i32,
        /// The desired replica count.
        to: i32,
    },
    /// Independent actions, run concurrently in slow-start batches of 1, 2, 4 … that stop at the first
    /// failure. A thousand creates that a quota rejects thus cost one request.
    Batch(Vec<Action>),
    /// Record an event.
    Event(Event),
}

/// See [`Question::List`].
pub(crate) const MAX_LISTED: usize = 500;

/// A live read from the API server that a decision needs. The reconciler is called again with the answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Question {
    /// The object's metadata.
    Get(Target),
    /// An object's `scale` subresource.
    Scale(Target),
    /// Metadata of the objects of a resource in a namespace; with [`MAX_LISTED`] or more, there may be others.
    List { resource: Resource, namespace: String },
    /// The key and the resourceVersion of each object of a resource in a namespace.
    Versions { resource: Resource, namespace: String },
    /// All served resources that support the verbs list and delete.
    Discover,
    /// The resource of a kind.
    Kind {
        /// API group, empty for the core group.
        group: String,
        kind: String,
    },
    /// A SubjectAccessReview; the string is its spec as JSON.
    Review(String),
    /// A query to a metrics API.
    Metrics(Query),
    /// The usage of a collection's objects, or their number.
    Inventory(inventory::Query),
}

/// A version of an API group whose discovery failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{api_version}: {why}")]
pub(crate) struct Undiscovered {
    pub(crate) api_version: String,
    pub(crate) why: String,
}

impl Undiscovered {
    pub(crate) fn new(api_version: &str, why: &str) -> Self {
        Self { api_version: api_version.into(), why: why.into() }
    }

    pub(crate) fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }
}

/// The server's answer to a [`Question`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Answer {
    /// Not found (404).
    Absent,
    /// The metadata of an object.
    Meta(Box<ObjectMeta>),
    /// An object's UID and its `scale` subresource.
    Scale {
        uid: String,
        /// `spec.replicas`: the desired number.
        replicas: i32,
        /// `status.replicas`: the observed number.
        observed: i32,
        /// `status.selector`: selects the object's pods; empty if the kind has none.
        selector: String,
    },
    /// Metadata of objects; a few hundred at most.
    Metas(Vec<ObjectMeta>),
    /// The result of [`Question::Versions`].
    Versions { list: u64, objects: Vec<(Key, u64)> },
    /// Resources, and the groups that could not be discovered.
    Resources(Vec<Resource>, Vec<Undiscovered>),
    /// Whether the SubjectAccessReview allowed the request.
    Allowed(bool),
    /// The result of a metrics query.
    Metrics(Vec<Reading>),
    /// The usage of a collection's objects, or their number.
    Inventory(Inventory),
    /// The request failed or was rejected; holds the error message.
    Failed(String),
}

/// The input of a reconciler.
pub(crate) struct Context<'a> {
    /// The informer stores.
    pub(crate) stores: &'a Stores,
    /// Wall-clock time, which may jump. Use it only for timestamps in API objects.
    pub(crate) now: Timestamp,
    /// Monotonic time since the process started. Use it to measure durations.
    pub(crate) uptime: Duration,
    /// The error message of the action that failed in this key's previous pass, if any.
    pub(crate) failure: Option<&'a str>,
    /// Answers to the questions of earlier calls in this pass.
    pub(crate) answers: &'a HashMap<Question, Answer>,
}

/// The output of a reconciler.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Plan {
    /// Executed in order. The first failure ends the plan, and the key is requeued with backoff.
    pub(crate) actions: Vec<Action>,
    /// If not empty, no action is executed: the reconciler is called again with the answers.
    pub(crate) questions: Vec<Question>,
    /// Reconcile again after this time, even if nothing changes.
    pub(crate) requeue: Option<Duration>,
}

impl Plan {
    /// Nothing to do.
    #[must_use]
    pub(crate) fn none() -> Self {
        Self::default()
    }

    /// A plan with only these actions.
    #[must_use]
    pub(crate) fn of(actions: Vec<Action>) -> Self {
        Self { actions, ..Self::default() }
    }

    /// A plan that only asks these questions.
    #[must_use]
    pub(crate) fn ask(questions: Vec<Question>) -> Self {
        Self { questions, ..Self::default() }
    }

    /// Adds an action.
    pub(crate) fn act(&mut self, action: Action) {
        self.actions.push(action);
    }

    /// Reconcile again after this time at the latest; the shortest time wins.
    pub(crate) fn requeue_in(&mut self, after: Duration) {
        self.requeue = Some(self.requeue.map_or(after, |d| d.min(after)));
    }
}

/// A controller. Stateless controllers implement only `keys`, `wake` and `reconcile`.
pub(crate) trait Controller: Send + Sync {
    /// Called for every change, even on a standby. For controllers that keep their own state.
    fn observe(&self, _stores: &Stores, _change: &Change, _uptime: Duration) {}

    /// Called when a leadership term begins.
    fn begin(&self, _stores: &Stores, _uptime: Duration) {}

    /// All keys to reconcile when a leadership term begins.
    fn keys(&self, stores: &Stores) -> Vec<Key>;

    /// The keys to enqueue for a change.
    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key>;

    /// Computes the plan for one key.
    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan;
}

/// A reference for events.
pub(crate) fn reference<K: Watched>(object: &K) -> ObjectReference {
    let meta = object.metadata();
    ObjectReference {
        api_version: Some(K::API_VERSION.into()),
        kind: Some(K::KIND.into()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        field_path: None,
    }
}

/// The controller owner reference that an owner's children carry.
pub(crate) fn owned_by<K: Watched>(owner: &K) -> OwnerReference {
    let meta = owner.metadata();
    OwnerReference {
        api_version: K::API_VERSION.into(),
        kind: K::KIND.into(),
        name: meta.name.clone().unwrap_or_default(),
        uid: meta.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// The reference to an object's controller, if it has one.
#[must_use]
pub(crate) fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.iter().flatten().find(|r| r.controller == Some(true))
}

/// A typed object as JSON.
pub(crate) fn json<T: serde::Serialize>(object: &T) -> Value {
    serde_json::to_value(object).expect("Kubernetes types have string keys only and serialise infallibly")
}

/// Replace an object or one of its subresources.
pub(crate) fn update<K: Watched>(object: &K, subresource: &'static str) -> Action {
    const { assert!(K::TRANSFORM.is_none(), "stored objects of this kind lack fields: patch them") };
    Action::Update { target: Target::of(object), subresource, object: json(object) }
}

/// An event about an object.
pub(crate) fn event<K: Watched>(
    about: &K,
    severity: Severity,
    reason: &'static str,
    message: String,
) -> Action {
    Action::Event(Event { about: reference(about), severity, reason, message })
}

/// Delete an object, with its UID as a precondition.
pub(crate) fn delete<K: Watched>(object: &K) -> Action {
    delete_with_events(object, None)
}

/// Like [`delete`], with events for success and failure.
pub(crate) fn delete_with_events<K: Watched>(object: &K, outcome_events: Option<OutcomeEvents>) -> Action {
    Action::Delete {
        target: Target::of(object),
        uid: object.metadata().uid.clone(),
        resource_version: None,
        propagation: None,
        grace: None,
        outcome_events,
    }
}

/// The time from `since` until `now`, or zero if `since` is later.
#[must_use]
pub(crate) fn elapsed(since: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(now.duration_since(since)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;

    use super::*;
    use crate::common::slim_pod::Pod;

    #[test]
    fn paths() {
        let key = Key::new("ns", "a");
        assert_eq!(Resource::of::<Pod>().path(&key), "/api/v1/namespaces/ns/pods/a");
        assert_eq!(Resource::of::<Deployment>().path(&key), "/apis/apps/v1/namespaces/ns/deployments/a");
        assert_eq!(Resource::of::<Pod>().collection(""), "/api/v1/pods");
    }
}
