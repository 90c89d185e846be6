//! The Event recorder.
//!
//! Recording never blocks or fails the caller. Repeats of a message about the same object become one Event
//! with a count. Delivery is best effort: Events are dropped during a long API server outage.

use crate::{Client, RequestError};
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Event, EventSource, ObjectReference},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use kube::{
    Api, Resource,
    api::{Patch, PatchParams, PostParams},
};
use std::{
    collections::{BTreeMap, HashMap},
    time::{Duration, Instant},
};
use tokio::{sync::mpsc, task::JoinSet};

/// The capacity of the send queue. New Events are dropped while it is full.
const QUEUE_CAPACITY: usize = 1000;
/// The maximum number of distinct messages whose counts are cached.
const CACHE_SIZE: usize = 4096;
/// When the cache is full, messages that were not repeated for this long are evicted.
const CACHE_TTL: Duration = Duration::from_secs(10 * 60);
/// The maximum number of attempts to send one Event.
const MAX_ATTEMPTS: u32 = 5;

/// The `type` of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventType {
    /// Something expected happened.
    Normal,
    /// Something may be wrong.
    Warning,
}

impl EventType {
    /// The name in the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// Records a component's Events; cheap to clone.
#[derive(Clone)]
pub struct Recorder {
    sender: mpsc::Sender<Pending>,
}

struct Pending {
    about: ObjectReference,
    kind: EventType,
    reason: String,
    message: String,
    annotations: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    uid: String,
    field: String,
    reason: String,
    message: String,
}

struct Sent {
    name: String,
    count: i32,
    last: Instant,
}

/// An `ObjectReference` to `object`, e.g. for an Event's `involvedObject`.
pub fn reference<K: Resource>(object: &K) -> ObjectReference
where
    K::DynamicType: Default,
{
    let (dynamic, meta) = (K::DynamicType::default(), object.meta());
    ObjectReference {
        api_version: Some(K::api_version(&dynamic).into_owned()),
        kind: Some(K::kind(&dynamic).into_owned()),
        name: meta.name.clone(),
        namespace: meta.namespace.clone(),
        resource_version: meta.resource_version.clone(),
        uid: meta.uid.clone(),
        field_path: None,
    }
}

impl Recorder {
    /// A recorder for `component` on `host` (may be empty), sending from a task of `tasks`.
    pub fn new(client: &Client, component: &str, host: &str, tasks: &mut JoinSet<()>) -> Self {
        let (sender, mut receiver) = mpsc::channel(QUEUE_CAPACITY);
        let source = EventSource {
            component: Some(component.to_owned()),
            host: (!host.is_empty()).then(|| host.to_owned()),
        };
        let mut writer = Writer { kube: client.kube(), source, host: host.to_owned(), sent: HashMap::new() };
        tasks.spawn(async move {
            while let Some(pending) = receiver.recv().await {
                platform::tasks::contained(writer.write(pending)).await;
            }
        });
        Self { sender }
    }

    /// A recorder that discards all Events, for tests.
    #[must_use]
    pub fn silent() -> Self {
        Self { sender: mpsc::channel(1).0 }
    }

    /// Records an Event about an object. Returns at once.
    pub fn event(
        &self,
        about: &ObjectReference,
        kind: EventType,
        reason: impl Into<String>,
        message: impl Into<String>,
    ) {
        self.annotated_event(about, kind, reason.into(), message.into(), BTreeMap::new());
    }

    /// As [`Recorder::event`], for an Event with annotations.
    pub fn annotated_event(
        &self,
        about: &ObjectReference,
        kind: EventType,
        reason: String,
        message: String,
        annotations: BTreeMap<String, String>,
    ) {
        let pending = Pending { about: about.clone(), kind, reason, message, annotations };
        if let Err(error) = self.sender.try_send(pending) {
            tracing::debug!(%error, "dropped an event");
        }
    }
}

struct Writer {
    kube: kube::Client,
    source: EventSource,
    host: String,
    sent: HashMap<Key, Sent>,
}

impl Writer {
    async fn write(&mut self, pending: Pending) {
        let key = Key {
            uid: pending.about.uid.clone().unwrap_or_default(),
            field: pending.about.field_path.clone().unwrap_or_default(),
            reason: pending.reason.clone(),
            message: pending.message.clone(),
        };
        let now = Timestamp::now();
        self.evict_expired();
        for attempt in 1..=MAX_ATTEMPTS {
            match self.send(&pending, &key, now).await {
                Ok(()) => return,
                // Permanent rejection, e.g. the namespace is terminating or permission is denied.
                Err(kube::Error::Api(status)) if status.code < 500 && status.code != 429 => {
                    tracing::debug!(reason = pending.reason, message = status.message, "event refused");
                    return;
                }
                Err(error) => {
                    let error = RequestError::from(error);
                    tracing::debug!(%error, attempt, "cannot send an event yet");
                    tokio::time::sleep(Duration::from_millis(200) * attempt).await;
                }
            }
        }
    }

    async fn send(&mut self, pending: &Pending, key: &Key, now: Timestamp) -> kube::Result<()> {
        let namespace = pending.about.namespace.as_deref().filter(|n| !n.is_empty()).unwrap_or("default");
        let api: Api<Event> = Api::namespaced(self.kube.clone(), namespace);
        if let Some(sent) = self.sent.get_mut(key) {
            let patch = serde_json::json!({ "count": sent.count + 1, "lastTimestamp": Time(now) });
            match api.patch(&sent.name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Ok(_) => {
                    (sent.count, sent.last) = (sent.count + 1, Instant::now());
                    return Ok(());
                }
                Err(kube::Error::Api(status)) if status.code == 404 => self.sent.remove(key),
                Err(error) => return Err(error),
            };
        }
        let event = self.new_event(pending, namespace, now);
        let name = event.metadata.name.clone().unwrap_or_default();
        api.create(&PostParams::default(), &event).await?;
        self.sent.insert(key.clone(), Sent { name, count: 1, last: Instant::now() });
        Ok(())
    }

    fn new_event(&self, pending: &Pending, namespace: &str, now: Timestamp) -> Event {
        let object = pending.about.name.clone().unwrap_or_default();
        Event {
            metadata: ObjectMeta {
                name: Some(format!("{object}.{:016x}", now.as_nanosecond())),
                namespace: Some(namespace.to_owned()),
                annotations: Some(pending.annotations.clone()).filter(|all| !all.is_empty()),
                ..Default::default()
            },
            involved_object: pending.about.clone(),
            reason: Some(pending.reason.clone()),
            message: Some(pending.message.clone()),
            type_: Some(pending.kind.as_str().to_owned()),
            source: Some(self.source.clone()),
            reporting_component: self.source.component.clone(),
            reporting_instance: Some(self.host.clone()),
            first_timestamp: Some(Time(now)),
            last_timestamp: Some(Time(now)),
            count: Some(1),
            ..Default::default()
        }
    }

    fn evict_expired(&mut self) {
        if self.sent.len() >= CACHE_SIZE {
            self.sent.retain(|_, sent| sent.last.elapsed() < CACHE_TTL);
        }
        if self.sent.len() >= CACHE_SIZE {
            self.sent.clear();
        }
    }
}
