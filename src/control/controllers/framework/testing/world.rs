//! A simulated cluster for property tests: an in-memory API server, lagging watches, and kubelets that act at random.

use std::{collections::BTreeMap, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};

use super::{
    NOON, at, merge,
    server::{Cursor, FakeServer, Rejected, is_terminating, key_of},
};
use crate::{
    common::slim_pod::Pod,
    framework::{
        controller::{Action, Context, Key, Plan},
        store::{Stores, Watched},
    },
};

pub(crate) struct World {
    /// The informer stores that controllers read.
    pub(crate) stores: Stores,
    pub(crate) now: Timestamp,
    pub(crate) rng: StdRng,
    /// Reason and message of each recorded event.
    pub(crate) events: Vec<String>,
    /// Whether changes reach the stores at once, or with [`World::deliver`].
    pub(crate) prompt: bool,
    /// Images whose containers never get ready.
    pub(crate) broken: Vec<&'static str>,
    server: FakeServer,
    /// The events that [`World::stores`] have received.
    cursor: Cursor,
    /// Pods with running containers: names by UID.
    containers: BTreeMap<String, String>,
}

fn text(value: &Value, pointer: &str) -> String {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            stores: Stores::default(),
            now: at(NOON),
            rng: StdRng::seed_from_u64(seed),
            events: Vec::new(),
            prompt: true,
            broken: Vec::new(),
            server: FakeServer::at_version(100),
            cursor: Cursor::default(),
            containers: BTreeMap::new(),
        }
    }

    /// Objects of a kind.
    pub(crate) fn all<K: Watched>(&self) -> Vec<Arc<K>> {
        K::store(&self.server.stores).all()
    }

    /// Creates or replaces an object, as a user would.
    pub(crate) fn apply<K: Watched>(&mut self, mut object: Value) {
        object["kind"] = json!(K::KIND);
        self.write(object);
    }

    /// Patches an object's spec, as a user would.
    pub(crate) fn edit<K: Watched>(&mut self, name: &str, patch: &Value) {
        let namespace = if K::NAMESPACED { "ns" } else { "" };
        let mut object = self.server.get(K::KIND, &Key::new(namespace, name)).unwrap().clone();
        merge(&mut object, patch);
        object["metadata"]["generation"] = json!(object["metadata"]["generation"].as_i64().unwrap_or(0) + 1);
        self.write(object);
    }

    fn write(&mut self, object: Value) {
        self.server.put(&text(&object, "/kind"), object);
        self.deliver_if_prompt();
    }

    fn remove(&mut self, kind: &str, key: &Key) {
        self.server.remove(kind, key);
        self.deliver_if_prompt();
    }

    fn deliver_if_prompt(&mut self) {
        while self.prompt && self.deliver() {}
    }

    /// Delivers one watch event to the stores; false if there was none.
    pub(crate) fn deliver(&mut self) -> bool {
        let pending = self.server.pending(&self.cursor);
        let Some(kind) = pending.choose(&mut self.rng) else { return false };
        self.server.deliver(kind, &mut self.cursor, &self.stores);
        true
    }

    /// Runs one reconcile. Returns whether it had actions.
    pub(crate) fn reconcile(&mut self, reconcile: impl Fn(&Context<'_>) -> Plan) -> bool {
        let plan = self.server.plan(&self.stores, self.now, &reconcile);
        let acts = !plan.actions.is_empty();
        // A rejected write ends the plan; the next pass sees the cause.
        let _ = self.perform(plan.actions);
        acts
    }

    fn perform(&mut self, actions: Vec<Action>) -> Result<(), Rejected> {
        for action in actions {
            match action {
                Action::Batch(list) => self.perform(list)?,
                Action::Event(e) => self.events.push(format!("{} {}", e.reason, e.message)),
                Action::Create { object, outcome_events, .. } => {
                    let name = self.create(object)?;
                    let event =
                        outcome_events.map(|a| format!("{} {}", a.done.0, a.done.1.replace("{}", &name)));
                    self.events.extend(event);
                }
                Action::Update { target, subresource, object } => {
                    self.server.update(&target, subresource, object)?;
                    self.deliver_if_prompt();
                }
                Action::Patch { target, patch, .. } => {
                    self.server.patch(&target, &patch)?;
                    self.deliver_if_prompt();
                }
                Action::Delete { target, uid, grace, outcome_events, .. } => {
                    let event = outcome_events
                        .map(|a| format!("{} {}", a.done.0, a.done.1.replace("{}", &target.key.name)));
                    self.delete(&target.resource.kind, &target.key, uid.as_deref(), grace)?;
                    self.events.extend(event);
                }
                _ => panic!("never"),
            }
        }
        Ok(())
    }

    fn create(&mut self, mut object: Value) -> Result<String, Rejected> {
        if object["metadata"]["name"].is_null() {
            object["metadata"]["name"] =
                json!(format!("{}{}", text(&object, "/metadata/generateName"), self.server.version));
        }
        let name = text(&object, "/metadata/name");
        if self.server.get(&text(&object, "/kind"), &key_of(&object)).is_some() {
            return Err(Rejected);
        }
        object["metadata"]["uid"] = json!(format!("uid-{}", self.server.version));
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
    ) -> Result<(), Rejected> {
        let Some(object) = self.server.get(kind, key) else { return Ok(()) };
        if uid.is_some_and(|uid| object["metadata"]["uid"] != uid) {
            return Err(Rejected);
        }
        let runs = kind == "Pod" && !object["spec"]["nodeName"].is_null() && grace != Some(0);
        if !runs {
            self.remove(kind, key);
        } else if !is_terminating(object) {
            self.server.mark_terminating(kind, key, self.now);
            self.deliver_if_prompt();
        }
        Ok(())
    }

    /// Pods that the scheduler or a kubelet can start or terminate.
    fn pending_pods(&self) -> Vec<Arc<Pod>> {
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
        let Some(pod) = self.pending_pods().choose(&mut self.rng).cloned() else { return false };
        let (key, uid) = (Key::of_meta(&pod.metadata), pod.metadata.uid.clone().unwrap_or_default());
        if pod.metadata.deletion_timestamp.is_some() {
            self.containers.remove(&uid);
            self.remove("Pod", &key);
            return true;
        }
        let mut value = self.server.get("Pod", &key).unwrap().clone();
        if crate::common::pods::node(&pod).is_none() {
            self.containers.insert(uid, key.name);
            value["spec"]["nodeName"] = json!(pinned_node(&pod).unwrap_or_else(|| "n1".into()));
            value["status"] = json!({"phase": "Running"});
        } else {
            let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": self.now});
            value["status"]["conditions"] = json!([ready]);
        }
        self.write(value);
        true
    }

    /// A running pod fails, or stops being ready.
    pub(crate) fn fail_random_pod(&mut self) {
        let up = |p: &Arc<Pod>| crate::common::pods::is_active(p) && crate::common::pods::node(p).is_some();
        let pods: Vec<Arc<Pod>> = self.all::<Pod>().into_iter().filter(up).collect();
        let Some(pod) = pods.choose(&mut self.rng) else { return };
        let key = Key::of_meta(&pod.metadata);
        let mut value = self.server.get("Pod", &key).unwrap().clone();
        value["status"]["conditions"] = json!([]);
        if self.rng.random_bool(0.5) {
            value["status"]["phase"] = json!("Failed");
            self.containers.remove(pod.metadata.uid.as_deref().unwrap_or_default());
        }
        self.write(value);
    }

    /// Deletes one object whose owners are all deleted, as the garbage collector does.
    pub(crate) fn collect_garbage(&mut self) -> bool {
        let uids: Vec<&Value> = self.server.objects().map(|(_, o)| &o["metadata"]["uid"]).collect();
        let lost = |o: &Value| {
            let owners = o["metadata"]["ownerReferences"].as_array().cloned().unwrap_or_default();
            !owners.is_empty() && owners.iter().all(|r| !uids.contains(&&r["uid"]))
        };
        let Some((kind, object)) = self.server.objects().find(|(_, o)| lost(o)) else { return false };
        let (kind, key) = (kind.to_owned(), key_of(object));
        self.delete(&kind, &key, None, None).is_ok()
    }

    /// Runs the controller, kubelet, garbage collector and informers in random order until nothing changes; calls `check`
    /// after every step.
    pub(crate) fn run_until_idle(&mut self, mut act: impl FnMut(&mut Self) -> bool, check: impl Fn(&Self)) {
        let mut idle = 0;
        for _ in 0..20_000 {
            let acted = match self.rng.random_range(0..4) {
                0 => act(self),
                1 => self.kubelet(),
                2 => self.collect_garbage(),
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
fn pinned_node(pod: &Pod) -> Option<String> {
    let spec = crate::framework::controller::json(pod.spec.as_ref()?);
    let terms = "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";
    let name = spec.pointer(&format!("{terms}/0/matchFields/0/values/0"))?;
    name.as_str().map(ToOwned::to_owned)
}
