//! A simulated cluster for property tests: an in-memory API server, lagging watches, and kubelets that act at random.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::{
        apps::v1::{ControllerRevision, DaemonSet, StatefulSet},
        core::v1::{Node, PersistentVolumeClaim},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};

use super::{NOON, at, context, load, merge};
use crate::{
    common::slim_pod::Pod,
    framework::{
        controller::{Action, Answer, Context, Key, Plan, Question},
        store::{Stores, Watched},
    },
};

/// The API server rejected a write.
#[derive(Debug)]
pub(crate) struct Refused;

pub(crate) struct World {
    /// The informer stores that controllers read.
    pub(crate) stores: Stores,
    pub(crate) now: Timestamp,
    pub(crate) dice: StdRng,
    /// Reason and message of each recorded event.
    pub(crate) events: Vec<String>,
    /// Whether changes reach the stores at once, or with [`World::deliver`].
    pub(crate) prompt: bool,
    /// Images whose containers never get ready.
    pub(crate) broken: Vec<&'static str>,
    /// The API server's current state, as typed stores.
    truth: Stores,
    /// The API server's current state, by kind and key.
    objects: BTreeMap<(String, Key), Value>,
    /// Undelivered watch events, by kind: the object, and whether it was deleted.
    late: BTreeMap<String, VecDeque<(Value, bool)>>,
    /// Pods with running containers: names by UID.
    containers: BTreeMap<String, String>,
    version: u64,
}

fn text(value: &Value, pointer: &str) -> String {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn key(object: &Value) -> Key {
    Key::new(text(object, "/metadata/namespace"), text(object, "/metadata/name"))
}

fn take_in(stores: &Stores, kind: &str, object: Value, gone: bool) {
    fn typed<K: Watched>(stores: &Stores, object: Value, gone: bool) {
        if gone {
            K::store(stores).remove(&serde_json::from_value(object).unwrap());
        } else {
            load::<K>(stores, object);
        }
    }
    match kind {
        "StatefulSet" => typed::<StatefulSet>(stores, object, gone),
        "DaemonSet" => typed::<DaemonSet>(stores, object, gone),
        "ControllerRevision" => typed::<ControllerRevision>(stores, object, gone),
        "Pod" => typed::<Pod>(stores, object, gone),
        "PersistentVolumeClaim" => typed::<PersistentVolumeClaim>(stores, object, gone),
        "Node" => typed::<Node>(stores, object, gone),
        other => panic!("no store for {other}"),
    }
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            stores: Stores::default(),
            now: at(NOON),
            dice: StdRng::seed_from_u64(seed),
            events: Vec::new(),
            prompt: true,
            broken: Vec::new(),
            truth: Stores::default(),
            objects: BTreeMap::new(),
            late: BTreeMap::new(),
            containers: BTreeMap::new(),
            version: 100,
        }
    }

    /// Objects of a kind.
    pub(crate) fn all<K: Watched>(&self) -> Vec<Arc<K>> {
        K::store(&self.truth).all()
    }

    /// Creates or replaces an object, as a user would.
    pub(crate) fn apply<K: Watched>(&mut self, mut object: Value) {
        object["kind"] = json!(K::KIND);
        self.write(object);
    }

    /// Patches an object's spec, as a user would.
    pub(crate) fn edit<K: Watched>(&mut self, name: &str, patch: &Value) {
        let namespace = if K::NAMESPACED { "ns" } else { "" };
        let mut object = self.objects[&(K::KIND.to_owned(), Key::new(namespace, name))].clone();
        merge(&mut object, patch);
        object["metadata"]["generation"] = json!(object["metadata"]["generation"].as_i64().unwrap_or(0) + 1);
        self.write(object);
    }

    fn write(&mut self, mut object: Value) {
        self.version += 1;
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        let kind = text(&object, "/kind");
        self.objects.insert((kind.clone(), key(&object)), object.clone());
        self.publish(kind, object, false);
    }

    fn remove(&mut self, kind: &str, key: &Key) {
        let Some(mut object) = self.objects.remove(&(kind.to_owned(), key.clone())) else { return };
        self.version += 1;
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        self.publish(kind.to_owned(), object, true);
    }

    fn publish(&mut self, kind: String, object: Value, gone: bool) {
        take_in(&self.truth, &kind, object.clone(), gone);
        self.late.entry(kind.clone()).or_default().push_back((object, gone));
        while self.prompt && self.deliver() {}
    }

    /// Delivers one watch event to the stores; false if there was none.
    pub(crate) fn deliver(&mut self) -> bool {
        let waiting: Vec<String> =
            self.late.iter().filter(|(_, l)| !l.is_empty()).map(|(k, _)| k.clone()).collect();
        let Some(kind) = waiting.choose(&mut self.dice) else { return false };
        let Some((object, gone)) = self.late.get_mut(kind).and_then(VecDeque::pop_front) else {
            return false;
        };
        take_in(&self.stores, kind, object, gone);
        true
    }

    /// Runs one reconcile. Returns whether it had actions.
    pub(crate) fn reconcile(&mut self, reconcile: impl Fn(&Context<'_>) -> Plan) -> bool {
        let mut answers = HashMap::new();
        loop {
            let plan = reconcile(&context(&self.stores, &answers, self.now));
            if plan.questions.is_empty() {
                let acts = !plan.actions.is_empty();
                // A rejected write ends the plan; the next pass sees the cause.
                let _ = self.perform(plan.actions);
                return acts;
            }
            answers.extend(plan.questions.into_iter().map(|q| (q.clone(), self.answer(&q))));
        }
    }

    fn answer(&self, question: &Question) -> Answer {
        let Question::Get(target) = question else { panic!("{question:?}") };
        match self.objects.get(&(target.resource.kind.to_string(), target.key.clone())) {
            Some(object) => {
                let meta: ObjectMeta = serde_json::from_value(object["metadata"].clone()).unwrap();
                Answer::Meta(Box::new(meta))
            }
            None => Answer::Absent,
        }
    }

    fn perform(&mut self, actions: Vec<Action>) -> Result<(), Refused> {
        for action in actions {
            match action {
                Action::Batch(list) => self.perform(list)?,
                Action::Event(e) => self.events.push(format!("{} {}", e.reason, e.message)),
                Action::Create { object, announce, .. } => {
                    let name = self.create(object)?;
                    let told = announce.map(|a| format!("{} {}", a.done.0, a.done.1.replace("{}", &name)));
                    self.events.extend(told);
                }
                Action::Update { target, subresource, object } => {
                    let id = (target.resource.kind.to_string(), target.key);
                    let old = self.objects.get(&id).ok_or(Refused)?;
                    if old["metadata"]["resourceVersion"] != object["metadata"]["resourceVersion"] {
                        return Err(Refused);
                    }
                    let (mut new, other) =
                        if subresource.is_empty() { (object, old) } else { (old.clone(), &object) };
                    new["status"] = other["status"].clone();
                    self.write(new);
                }
                Action::Patch { target, patch, .. } => {
                    let id = (target.resource.kind.to_string(), target.key);
                    let Some(old) = self.objects.get(&id) else { continue };
                    let stale = |field: &str| {
                        !patch["metadata"][field].is_null()
                            && patch["metadata"][field] != old["metadata"][field]
                    };
                    if stale("uid") || stale("resourceVersion") {
                        return Err(Refused);
                    }
                    let mut new = old.clone();
                    merge(&mut new, &patch);
                    self.write(new);
                }
                Action::Delete { target, uid, grace, announce, .. } => {
                    let told = announce
                        .map(|a| format!("{} {}", a.done.0, a.done.1.replace("{}", &target.key.name)));
                    self.delete(&target.resource.kind, &target.key, uid.as_deref(), grace)?;
                    self.events.extend(told);
                }
                _ => panic!("never"),
            }
        }
        Ok(())
    }

    fn create(&mut self, mut object: Value) -> Result<String, Refused> {
        if object["metadata"]["name"].is_null() {
            object["metadata"]["name"] =
                json!(format!("{}{}", text(&object, "/metadata/generateName"), self.version));
        }
        let name = text(&object, "/metadata/name");
        if self.objects.contains_key(&(text(&object, "/kind"), key(&object))) {
            return Err(Refused);
        }
        object["metadata"]["uid"] = json!(format!("uid-{}", self.version));
        object["metadata"]["creationTimestamp"] = json!(self.now);
        if object["kind"] == "Pod" {
            object["status"] = json!({"phase": "Pending"});
        }
        self.write(object);
        Ok(name)
    }

    /// Deletes an object. A bound pod is only marked as terminating; its kubelet completes the deletion.
    pub(crate) fn delete(
        &mut self,
        kind: &str,
        key: &Key,
        uid: Option<&str>,
        grace: Option<i64>,
    ) -> Result<(), Refused> {
        let Some(object) = self.objects.get(&(kind.to_owned(), key.clone())) else { return Ok(()) };
        if uid.is_some_and(|uid| object["metadata"]["uid"] != uid) {
            return Err(Refused);
        }
        let runs = kind == "Pod" && !object["spec"]["nodeName"].is_null() && grace != Some(0);
        if !runs {
            self.remove(kind, key);
        } else if object["metadata"]["deletionTimestamp"].is_null() {
            let mut going = object.clone();
            going["metadata"]["deletionTimestamp"] = json!(self.now);
            self.write(going);
        }
        Ok(())
    }

    /// Pods that the scheduler or a kubelet can start or terminate.
    fn open(&self) -> Vec<Arc<Pod>> {
        let waits = |p: &Arc<Pod>| {
            let image = p.spec.as_ref().and_then(|s| s.containers[0].image.clone()).unwrap_or_default();
            let started = crate::common::pods::node(p).is_some();
            p.metadata.deletion_timestamp.is_some()
                || !crate::common::pods::is_finished(p)
                    && (!started
                        || !crate::common::pods::is_ready(p) && !self.broken.contains(&image.as_str()))
        };
        self.all::<Pod>().into_iter().filter(waits).collect()
    }

    /// A scheduler or kubelet does one thing. False if there was nothing to do.
    pub(crate) fn kubelet(&mut self) -> bool {
        let Some(pod) = self.open().choose(&mut self.dice).cloned() else { return false };
        let (key, uid) = (Key::of_meta(&pod.metadata), pod.metadata.uid.clone().unwrap_or_default());
        if pod.metadata.deletion_timestamp.is_some() {
            self.containers.remove(&uid);
            self.remove("Pod", &key);
            return true;
        }
        let mut value = self.objects[&("Pod".to_owned(), key.clone())].clone();
        if crate::common::pods::node(&pod).is_none() {
            self.containers.insert(uid, key.name);
            value["spec"]["nodeName"] = json!(tied(&pod).unwrap_or_else(|| "n1".into()));
            value["status"] = json!({"phase": "Running"});
        } else {
            let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": self.now});
            value["status"]["conditions"] = json!([ready]);
        }
        self.write(value);
        true
    }

    /// A running pod fails, or stops being ready.
    pub(crate) fn mishap(&mut self) {
        let up = |p: &Arc<Pod>| crate::common::pods::is_active(p) && crate::common::pods::node(p).is_some();
        let pods: Vec<Arc<Pod>> = self.all::<Pod>().into_iter().filter(up).collect();
        let Some(pod) = pods.choose(&mut self.dice) else { return };
        let key = Key::of_meta(&pod.metadata);
        let mut value = self.objects[&("Pod".to_owned(), key)].clone();
        value["status"]["conditions"] = json!([]);
        if self.dice.random_bool(0.5) {
            value["status"]["phase"] = json!("Failed");
            self.containers.remove(pod.metadata.uid.as_deref().unwrap_or_default());
        }
        self.write(value);
    }

    /// Deletes one object whose owners are all deleted, as the garbage collector does.
    pub(crate) fn collect(&mut self) -> bool {
        let uids: Vec<&Value> = self.objects.values().map(|o| &o["metadata"]["uid"]).collect();
        let lost = |o: &Value| {
            let owners = o["metadata"]["ownerReferences"].as_array().cloned().unwrap_or_default();
            !owners.is_empty() && owners.iter().all(|r| !uids.contains(&&r["uid"]))
        };
        let Some(id) = self.objects.iter().find(|(_, o)| lost(o)).map(|(id, _)| id.clone()) else {
            return false;
        };
        self.delete(&id.0, &id.1, None, None).is_ok()
    }

    /// Runs the controller, kubelet, garbage collector and informers in random order until nothing changes; calls `check`
    /// after every step.
    pub(crate) fn settle(&mut self, mut act: impl FnMut(&mut Self) -> bool, check: impl Fn(&Self)) {
        let mut idle = 0;
        for _ in 0..20_000 {
            let acted = match self.dice.random_range(0..4) {
                0 => act(self),
                1 => self.kubelet(),
                2 => self.collect(),
                _ => self.deliver(),
            };
            self.pass_time(if acted { 100 } else { 1000 });
            idle = if acted { 0 } else { idle + 1 };
            check(self);
            if idle > 50 {
                return;
            }
        }
        panic!("no fixed point: {:?}", &self.events[self.events.len().saturating_sub(20)..]);
    }

    /// Names of pods that have running containers, sorted.
    pub(crate) fn running(&self) -> Vec<&str> {
        let mut names: Vec<&str> = self.containers.values().map(String::as_str).collect();
        names.sort_unstable();
        names
    }

    pub(crate) fn pass_time(&mut self, millis: i64) {
        self.now = self.now.checked_add(SignedDuration::from_millis(millis)).unwrap();
    }
}

/// The node that a pod's affinity names.
fn tied(pod: &Pod) -> Option<String> {
    let spec = crate::framework::controller::json(pod.spec.as_ref()?);
    let terms = "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";
    let name = spec.pointer(&format!("{terms}/0/matchFields/0/values/0"))?;
    name.as_str().map(ToOwned::to_owned)
}
