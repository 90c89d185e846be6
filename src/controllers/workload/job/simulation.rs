//! A simulation that kills the Job controller between any two actions and gives its successors stale caches.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::Job;
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::{Jobs, finished, view::is_tracked};
use crate::{
    common::{pods, slim_pod::Pod},
    framework::{
        controller::{Action, Answer, Controller, Key, Plan, Question, Target, json as value},
        store::{Delta, Stores, Watched},
        testing::{NOON, at, context, load, merge, meta},
    },
};

/// The stores of one controller replica, and its position in each event log.
#[derive(Default)]
struct Replica {
    stores: Stores,
    jobs: usize,
    pods: usize,
}

/// The API server's objects, the kubelets, and two controller replicas, of which one leads.
struct World {
    truth: Stores,
    jobs: Vec<Delta<Job>>,
    pods: Vec<Delta<Pod>>,
    replicas: [Replica; 2],
    leader: usize,
    controller: Jobs,
    version: u64,
    now: Timestamp,
    dice: StdRng,
    /// Pods that finished while tracked, including terminating pods if those count as failed.
    ended: BTreeSet<String>,
    counts_stopping: bool,
}

/// The rest of a plan was not executed.
struct Stopped;

fn write<K: Watched>(truth: &Stores, log: &mut Vec<Delta<K>>, version: &mut u64, mut object: Value) {
    *version += 1;
    object["metadata"]["resourceVersion"] = json!(version.to_string());
    let key = Key::of_meta(&serde_json::from_value(object["metadata"].clone()).unwrap());
    let old = K::store(truth).get(&key);
    let new: K = load(truth, object);
    log.push(Delta { old, new: Some(Arc::new(new)) });
}

fn show<K: Watched>(stores: &Stores, delta: &Delta<K>) {
    match (&delta.new, &delta.old) {
        (Some(new), _) => drop(stores.put(K::clone(new))),
        (None, Some(gone)) => drop(K::store(stores).remove(gone)),
        (None, None) => {}
    }
}

impl World {
    fn new(seed: u64, job: Value, counts_stopping: bool) -> Self {
        let mut world = Self {
            truth: Stores::default(),
            jobs: Vec::new(),
            pods: Vec::new(),
            replicas: Default::default(),
            leader: 0,
            controller: Jobs::default(),
            version: 10,
            now: at(NOON),
            dice: StdRng::seed_from_u64(seed),
            ended: BTreeSet::new(),
            counts_stopping,
        };
        write::<Job>(&world.truth, &mut world.jobs, &mut world.version, job);
        world.watch(true);
        world
    }

    /// Delivers all pending changes, or a random number of them.
    fn watch(&mut self, all: bool) {
        for replica in &mut self.replicas {
            while replica.jobs < self.jobs.len() && (all || self.dice.random_bool(0.5)) {
                show(&replica.stores, &self.jobs[replica.jobs]);
                replica.jobs += 1;
            }
            while replica.pods < self.pods.len() && (all || self.dice.random_bool(0.5)) {
                show(&replica.stores, &self.pods[replica.pods]);
                replica.pods += 1;
            }
        }
    }

    fn put(&mut self, pod: Value) {
        write::<Pod>(&self.truth, &mut self.pods, &mut self.version, pod);
    }

    fn remove(&mut self, pod: &Pod) {
        self.version += 1;
        let mut gone = pod.clone();
        gone.metadata.resource_version = Some(self.version.to_string());
        self.truth.pods.remove(&gone);
        self.pods.push(Delta { old: Some(Arc::new(gone)), new: None });
    }

    fn answer(&self, question: &Question) -> Answer {
        match question {
            Question::Get(target) if target.resource.kind == "Pod" => {
                let pod = self.truth.pods.get(&target.key);
                pod.map_or(Answer::Absent, |p| Answer::Meta(Box::new(p.metadata.clone())))
            }
            Question::Get(target) => {
                let job = self.truth.jobs.get(&target.key);
                job.map_or(Answer::Absent, |j| Answer::Meta(Box::new(j.metadata.clone())))
            }
            Question::List { .. } => {
                Answer::Metas(self.truth.pods.all().iter().map(|p| p.metadata.clone()).collect())
            }
            _ => panic!("never asked"),
        }
    }

    fn decide(&self, key: &Key) -> Plan {
        let mut answers = HashMap::new();
        loop {
            let stores = &self.replicas[self.leader].stores;
            let plan = self.controller.reconcile(&context(stores, &answers, self.now), key);
            if plan.questions.is_empty() {
                return plan;
            }
            answers.extend(plan.questions.into_iter().map(|q| (q.clone(), self.answer(&q))));
        }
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
            if self.dice.random_bool(risk) {
                return Err(Stopped);
            }
            match action {
                Action::Batch(list) => self.perform(list, risk)?,
                Action::Create { object, .. } => self.create(object),
                Action::Update { object, .. } => {
                    let stored = self.truth.jobs.named("ns", "j").unwrap();
                    if object["metadata"]["resourceVersion"] != json!(stored.metadata.resource_version) {
                        return Err(Stopped);
                    }
                    write::<Job>(&self.truth, &mut self.jobs, &mut self.version, object);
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
        let name = format!("pod-{}", self.version);
        merge(
            &mut pod,
            &json!({"metadata": {"name": name, "uid": name, "creationTimestamp": self.now},
            "spec": {"nodeName": "n"}, "status": {"phase": "Running"}}),
        );
        self.put(pod);
    }

    fn patch(&mut self, target: &Target, patch: &Value) -> Result<(), Stopped> {
        let Some(pod) = self.truth.pods.get(&target.key) else { return Ok(()) };
        if patch["metadata"]["resourceVersion"] != json!(pod.metadata.resource_version) {
            return Err(Stopped);
        }
        let mut pod = value(&*pod);
        merge(&mut pod, patch);
        self.put(pod);
        Ok(())
    }

    fn delete(&mut self, key: &Key) {
        let Some(pod) = self.truth.pods.get(key) else { return };
        if pod.metadata.deletion_timestamp.is_none() {
            if self.counts_stopping {
                self.end(&pod);
            }
            let mut pod = value(&*pod);
            pod["metadata"]["deletionTimestamp"] = json!(self.now);
            self.put(pod);
        }
    }

    fn end(&mut self, pod: &Pod) {
        if is_tracked(&pod.metadata) {
            self.ended.insert(pod.metadata.uid.clone().unwrap());
        }
    }

    /// Pods succeed or fail at random; terminating pods are removed once they have no finalizers.
    fn kubelets(&mut self, good: f64) {
        for pod in self.truth.pods.all() {
            let going = pod.metadata.deletion_timestamp.is_some();
            if !pods::is_finished(&pod) && (going || self.dice.random_bool(0.3)) {
                self.end(&pod);
                let phase = if self.dice.random_bool(good) { "Succeeded" } else { "Failed" };
                let state = json!({"terminated": {"exitCode": 0, "finishedAt": self.now}});
                let mut pod = value(&*pod);
                pod["status"] = json!({"phase": phase, "containerStatuses": [{"name": "c", "state": state}]});
                self.put(pod);
            } else if going && !is_tracked(&pod.metadata) {
                self.remove(&pod);
            }
        }
    }

    fn job(&self) -> Arc<Job> {
        self.truth.jobs.named("ns", "j").unwrap()
    }
}

fn play(seed: u64) {
    let mut dice = StdRng::seed_from_u64(seed);
    let (counts_stopping, limit) = (dice.random_bool(0.5), if dice.random_bool(0.3) { 3 } else { 1000 });
    let policy = if counts_stopping { "TerminatingOrFailed" } else { "Failed" };
    let labels = json!({"app": "j"});
    let job = json!({"metadata": meta("j"), "spec": {"parallelism": dice.random_range(1..6), "backoffLimit": limit,
        "completions": dice.random_range(1..12), "completionMode": "NonIndexed", "podReplacementPolicy": policy,
        "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels},
        "spec": {"containers": [{"name": "c"}], "restartPolicy": "Never"}}}});
    let mut world = World::new(seed, job, counts_stopping);
    for round in 0..2000 {
        let mortal = round < 200;
        world.pass(mortal);
        world.kubelets(0.7);
        if mortal && world.dice.random_bool(0.1) {
            let pods = world.truth.pods.keys();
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
    assert!(!world.truth.pods.all().iter().any(|p| is_tracked(&p.metadata)), "seed {seed}");
}

#[test]
fn each_pod_counts_once() {
    (0..100).for_each(play);
}
