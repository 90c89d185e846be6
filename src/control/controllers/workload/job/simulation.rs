//! A simulation that kills the Job controller between any two actions and gives its successors stale caches.

use std::{collections::BTreeSet, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::Job;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::{
    Jobs,
    backoff::is_stopping,
    finished,
    view::{JobView, is_tracked},
};
use crate::{
    common::{pods, slim_pod::Pod},
    framework::{
        controller::{Action, Controller, Key, Plan, Target, json as value},
        store::Stores,
        testing::{
            NOON, at, merge, meta,
            server::{Cursor, FakeServer},
        },
    },
};

/// The stores of one controller replica, and its position in each event log.
#[derive(Default)]
struct Replica {
    stores: Stores,
    cursor: Cursor,
}

/// The API server's objects, the kubelets, and two controller replicas, of which one leads.
struct World {
    server: FakeServer,
    replicas: [Replica; 2],
    leader: usize,
    controller: Jobs,
    now: Timestamp,
    rng: StdRng,
    /// Pods that finished while tracked, including terminating pods if those count as failed.
    ended: BTreeSet<String>,
    counts_stopping: bool,
}

/// The rest of a plan was not executed.
struct Stopped;

impl World {
    fn new(seed: u64, job: Value, counts_stopping: bool) -> Self {
        let mut world = Self {
            server: FakeServer::at_version(10),
            replicas: Default::default(),
            leader: 0,
            controller: Jobs::default(),
            now: at(NOON),
            rng: StdRng::seed_from_u64(seed),
            ended: BTreeSet::new(),
            counts_stopping,
        };
        world.server.put("Job", job);
        world.watch(true);
        world
    }

    /// Delivers all pending changes, or a random number of them.
    fn watch(&mut self, all: bool) {
        for replica in &mut self.replicas {
            for kind in ["Job", "Pod"] {
                while self.server.has_event(kind, &replica.cursor) && (all || self.rng.random_bool(0.5)) {
                    self.server.deliver(kind, &mut replica.cursor, &replica.stores);
                }
            }
        }
    }

    fn decide(&self, key: &Key) -> Plan {
        let stores = &self.replicas[self.leader].stores;
        self.server.plan(stores, self.now, &|context| self.controller.reconcile(context, key))
    }

    /// One pass of the leader. If it is killed, the other replica takes over with its possibly stale stores.
    fn pass(&mut self, mortal: bool) {
        let plan = self.decide(&Key::new("ns", "j"));
        let risk = if mortal { 0.2 } else { 0.0 };
        match self.perform(plan.actions, risk) {
            // The runner waits until the stores show what was written.
            Ok(()) => self.watch(true),
            Err(Stopped) if mortal => {
                self.leader = 1 - self.leader;
                self.controller = Jobs::default();
            }
            Err(Stopped) => self.watch(true),
        }
    }

    fn perform(&mut self, actions: Vec<Action>, risk: f64) -> Result<(), Stopped> {
        for action in actions {
            if self.rng.random_bool(risk) {
                return Err(Stopped);
            }
            match action {
                Action::Batch(list) => self.perform(list, risk)?,
                Action::Create { object, .. } => self.create(object),
                Action::Update { target, subresource, object } => {
                    self.server.update(&target, subresource, object).map_err(|_| Stopped)?;
                }
                Action::Patch { target, patch, .. } => self.patch(&target, &patch)?,
                Action::Delete { target, .. } => self.delete(&target.key),
                Action::Event(_) => {}
                _ => panic!("never"),
            }
        }
        Ok(())
    }

    fn create(&mut self, mut pod: Value) {
        let name = format!("pod-{}", self.server.version);
        merge(
            &mut pod,
            &json!({"metadata": {"name": name, "uid": name, "creationTimestamp": self.now},
            "spec": {"nodeName": "n"}, "status": {"phase": "Running"}}),
        );
        self.server.put("Pod", pod);
    }

    fn patch(&mut self, target: &Target, patch: &Value) -> Result<(), Stopped> {
        assert!(patch["metadata"]["resourceVersion"].is_string(), "an unconditional patch: {patch}");
        let is_failing = JobView::of(&self.job()).unwrap().is_failing();
        if let Some(pod) =
            self.server.stores.pods.get(&target.key).filter(|pod| is_failing && is_stopping(pod))
        {
            self.end(&pod);
        }
        self.server.patch(target, patch).map_err(|_| Stopped)
    }

    fn delete(&mut self, key: &Key) {
        let Some(pod) = self.server.stores.pods.get(key) else { return };
        if pod.metadata.deletion_timestamp.is_none() {
            if self.counts_stopping {
                self.end(&pod);
            }
            self.server.mark_terminating("Pod", key, self.now);
        }
    }

    fn end(&mut self, pod: &Pod) {
        if is_tracked(&pod.metadata) {
            self.ended.insert(pod.metadata.uid.clone().unwrap());
        }
    }

    /// Pods succeed or fail at random; terminating pods are removed once they have no finalizers.
    fn kubelets(&mut self, good: f64) {
        for pod in self.server.stores.pods.all() {
            let going = pod.metadata.deletion_timestamp.is_some();
            if !pods::is_finished(&pod) && (going || self.rng.random_bool(0.3)) {
                self.end(&pod);
                let phase = if self.rng.random_bool(good) { "Succeeded" } else { "Failed" };
                let state = json!({"terminated": {"exitCode": 0, "finishedAt": self.now}});
                let mut pod = value(&*pod);
                pod["status"] = json!({"phase": phase, "containerStatuses": [{"name": "c", "state": state}]});
                self.server.put("Pod", pod);
            } else if going && !is_tracked(&pod.metadata) {
                self.server.remove("Pod", &Key::of_meta(&pod.metadata));
            }
        }
    }

    fn job(&self) -> Arc<Job> {
        self.server.stores.jobs.named("ns", "j").unwrap()
    }
}

fn play(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let (counts_stopping, limit) = (rng.random_bool(0.5), if rng.random_bool(0.3) { 3 } else { 1000 });
    let policy = if counts_stopping { "TerminatingOrFailed" } else { "Failed" };
    let labels = json!({"app": "j"});
    let job = json!({"metadata": meta("j"), "spec": {"parallelism": rng.random_range(1..6), "backoffLimit": limit,
        "completions": rng.random_range(1..12), "completionMode": "NonIndexed", "podReplacementPolicy": policy,
        "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels},
        "spec": {"containers": [{"name": "c"}], "restartPolicy": "Never"}}}});
    let mut world = World::new(seed, job, counts_stopping);
    for round in 0..2000 {
        let mortal = round < 200;
        world.pass(mortal);
        world.kubelets(0.7);
        if mortal && world.rng.random_bool(0.1) {
            let pods = world.server.stores.pods.keys();
            pods.first().into_iter().for_each(|key| world.delete(key));
        }
        world.watch(!mortal);
        world.now += SignedDuration::from_secs(700);
        if finished(&world.job()).is_some() && !mortal {
            break;
        }
    }
    let job = world.job();
    let status = job.status.clone().unwrap();
    assert!(finished(&job).is_some(), "seed {seed}: it ends: {status:?}");
    let counted = status.succeeded.unwrap_or(0) + status.failed.unwrap_or(0);
    assert_eq!(usize::try_from(counted), Ok(world.ended.len()), "seed {seed}: {status:?} {:?}", world.ended);
    // No pod keeps its finalizer forever.
    world.watch(true);
    world.pass(false);
    assert!(!world.server.stores.pods.all().iter().any(|p| is_tracked(&p.metadata)), "seed {seed}");
}

#[test]
fn each_pod_counts_once() {
    (0..100).for_each(play);
}
