//! The objects of a fake API server, with resourceVersions, conflicts and a watch log. Each simulation adds its
//! own rules for creation and deletion.

use std::collections::{BTreeMap, HashMap};

use jiff::Timestamp;
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, StatefulSet},
    batch::v1::Job,
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::{StorageClass, VolumeAttributesClass},
};
use serde_json::{Value, json};

use super::{context, merge};
use crate::{
    common::slim_pod::Pod,
    framework::{
        controller::{Answer, Context, Key, Plan, Question, Target},
        store::{Stores, Watched},
    },
};

/// The API server rejected a write.
#[derive(Debug)]
pub(crate) struct Rejected;

/// One change of an object.
struct WatchEvent {
    json: String,
    deleted: bool,
}

/// The number of events that a watcher has received, by kind.
#[derive(Default)]
pub(crate) struct Cursor(BTreeMap<String, usize>);

#[derive(Default)]
pub(crate) struct FakeServer {
    /// The current objects, as typed stores.
    pub(crate) stores: Stores,
    /// The resourceVersion of the last write.
    pub(crate) version: u64,
    /// The current objects, by kind and key.
    objects: BTreeMap<(String, Key), Value>,
    log: BTreeMap<String, Vec<WatchEvent>>,
}

/// The key of an object.
pub(crate) fn key_of(object: &Value) -> Key {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
    Key::new(text("namespace"), text("name"))
}

fn apply(stores: &Stores, kind: &str, event: &WatchEvent) {
    fn typed<K: Watched>(stores: &Stores, event: &WatchEvent) {
        let object = K::decode(&event.json).unwrap();
        if event.deleted {
            K::store(stores).remove(&object);
        } else {
            stores.put(object);
        }
    }
    match kind {
        "ControllerRevision" => typed::<ControllerRevision>(stores, event),
        "DaemonSet" => typed::<DaemonSet>(stores, event),
        "Job" => typed::<Job>(stores, event),
        "Node" => typed::<Node>(stores, event),
        "PersistentVolume" => typed::<PersistentVolume>(stores, event),
        "PersistentVolumeClaim" => typed::<PersistentVolumeClaim>(stores, event),
        "Pod" => typed::<Pod>(stores, event),
        "StatefulSet" => typed::<StatefulSet>(stores, event),
        "StorageClass" => typed::<StorageClass>(stores, event),
        "VolumeAttributesClass" => typed::<VolumeAttributesClass>(stores, event),
        other => panic!("no store for {other}"),
    }
}

impl FakeServer {
    /// A server without objects whose next write follows `version`.
    pub(crate) fn at_version(version: u64) -> Self {
        Self { version, ..Self::default() }
    }

    pub(crate) fn get(&self, kind: &str, key: &Key) -> Option<&Value> {
        self.objects.get(&(kind.to_owned(), key.clone()))
    }

    /// All objects, with their kinds.
    pub(crate) fn objects(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.objects.iter().map(|((kind, _), object)| (kind.as_str(), object))
    }

    /// Creates or replaces an object unconditionally.
    pub(crate) fn put(&mut self, kind: &str, mut object: Value) {
        self.publish(kind, &mut object, false);
        self.objects.insert((kind.to_owned(), key_of(&object)), object);
    }

    /// Removes an object at once, whatever its finalizers.
    pub(crate) fn remove(&mut self, kind: &str, key: &Key) {
        if let Some(mut object) = self.objects.remove(&(kind.to_owned(), key.clone())) {
            self.publish(kind, &mut object, true);
        }
    }

    fn publish(&mut self, kind: &str, object: &mut Value, deleted: bool) {
        self.version += 1;
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        let event = WatchEvent { json: object.to_string(), deleted };
        apply(&self.stores, kind, &event);
        self.log.entry(kind.to_owned()).or_default().push(event);
    }

    /// Replaces an object but for its status, or, through a subresource, only its status. A terminating object
    /// other than a pod is removed with its last finalizer.
    pub(crate) fn update(
        &mut self,
        target: &Target,
        subresource: &str,
        object: Value,
    ) -> Result<(), Rejected> {
        let kind = &*target.resource.kind;
        let old = self.get(kind, &target.key).ok_or(Rejected)?;
        if old["metadata"]["resourceVersion"] != object["metadata"]["resourceVersion"] {
            return Err(Rejected);
        }
        let (mut new, other) = if subresource.is_empty() { (object, old) } else { (old.clone(), &object) };
        new["status"] = other["status"].clone();
        if kind != "Pod" && !has_finalizers(&new) && is_terminating(&new) {
            self.remove(kind, &target.key);
        } else {
            self.put(kind, new);
        }
        Ok(())
    }

    /// Applies a merge patch whose uid and resourceVersion, if any, are current. A missing object is no error.
    pub(crate) fn patch(&mut self, target: &Target, patch: &Value) -> Result<(), Rejected> {
        let Some(old) = self.get(&target.resource.kind, &target.key) else { return Ok(()) };
        let stale = |field: &str| {
            !patch["metadata"][field].is_null() && patch["metadata"][field] != old["metadata"][field]
        };
        if stale("uid") || stale("resourceVersion") {
            return Err(Rejected);
        }
        let mut new = old.clone();
        merge(&mut new, patch);
        self.put(&target.resource.kind, new);
        Ok(())
    }

    /// Sets an object's `deletionTimestamp`.
    pub(crate) fn mark_terminating(&mut self, kind: &str, key: &Key, now: Timestamp) {
        let mut object = self.get(kind, key).unwrap().clone();
        object["metadata"]["deletionTimestamp"] = json!(now);
        self.put(kind, object);
    }

    /// The kinds of which `cursor` has not received all events.
    pub(crate) fn pending(&self, cursor: &Cursor) -> Vec<&str> {
        self.log.keys().map(String::as_str).filter(|kind| self.has_event(kind, cursor)).collect()
    }

    pub(crate) fn has_event(&self, kind: &str, cursor: &Cursor) -> bool {
        cursor.0.get(kind).copied().unwrap_or(0) < self.log.get(kind).map_or(0, Vec::len)
    }

    /// Applies the next event of a kind to a watcher's stores.
    pub(crate) fn deliver(&self, kind: &str, cursor: &mut Cursor, stores: &Stores) {
        let next = cursor.0.entry(kind.to_owned()).or_default();
        apply(stores, kind, &self.log[kind][*next]);
        *next += 1;
    }

    /// Calls a reconciler on `stores`, and answers its questions, until it has none.
    pub(crate) fn plan(
        &self,
        stores: &Stores,
        now: Timestamp,
        reconcile: &dyn Fn(&Context<'_>) -> Plan,
    ) -> Plan {
        let mut answers = HashMap::new();
        loop {
            let plan = reconcile(&context(stores, &answers, now));
            if plan.questions.is_empty() {
                return plan;
            }
            answers.extend(plan.questions.into_iter().map(|q| (q.clone(), self.answer(&q))));
        }
    }

    fn answer(&self, question: &Question) -> Answer {
        let meta = |object: &Value| serde_json::from_value(object["metadata"].clone()).unwrap();
        match question {
            Question::Get(target) => {
                let object = self.get(&target.resource.kind, &target.key);
                object.map_or(Answer::Absent, |object| Answer::Meta(Box::new(meta(object))))
            }
            Question::List { resource, namespace } if resource.kind == "Pod" => {
                Answer::Metas(self.stores.pods.within(namespace).iter().map(|p| p.metadata.clone()).collect())
            }
            Question::Versions { resource, namespace } if resource.kind == "Pod" => {
                let pods = self.stores.pods.within(namespace);
                let metas = pods.iter().map(|pod| &pod.metadata);
                let objects = metas.map(|one| (Key::of_meta(one), client::version(one))).collect();
                Answer::Versions { list: self.version, objects }
            }
            other => panic!("{other:?}"),
        }
    }
}

pub(crate) fn has_finalizers(object: &Value) -> bool {
    object["metadata"]["finalizers"].as_array().is_some_and(|all| !all.is_empty())
}

pub(crate) fn is_terminating(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}
