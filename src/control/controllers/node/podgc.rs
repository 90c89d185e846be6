//! Pod garbage collection: deletes pods that no kubelet will clean up, and updates the status of those that remain.
//!
//! Only a kubelet can confirm that a pod has stopped. An unfinished pod is therefore force-deleted only if it was never
//! scheduled, its node is marked out of service, or its node has been missing for a while and a live read confirms it.

use std::{collections::HashMap, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PodCondition};
use parking_lot::Mutex;

use super::{OUT_OF_SERVICE, ready, taints};
use crate::{
    common::{
        ages::Ages,
        pod_status::{DISRUPTION_TARGET, disruption, fail, set_condition},
        pods,
        slim_pod::{Condition, Pod},
    },
    framework::{
        controller::{Action, Answer, Context, Controller, Key, Plan, Question, Resource, Target},
        store::{Change, Stores},
    },
};

/// Interval of garbage collection.
const GC_INTERVAL: Duration = Duration::from_secs(20);
/// How long a node must have been missing before its pods are deleted.
const QUARANTINE_TIME: Duration = Duration::from_secs(40);
/// A DisruptionTarget condition is stale if the pod has not been deleted within this time.
const STALE_DISRUPTION_TIMEOUT: Duration = Duration::from_secs(2 * 60);

/// The controller. It has a single key, for the whole cluster.
#[derive(Default)]
pub(crate) struct PodGc {
    /// `--terminated-pod-gc-threshold`: the number of finished pods to keep; 0 keeps all.
    pub(crate) threshold: usize,
    /// By node name, the uptime at which a node with bound pods was first found missing.
    pub(crate) absent: Mutex<HashMap<String, Duration>>,
    /// Ages of the pods' DisruptionTarget conditions.
    pub(crate) marked: Ages,
}

impl Controller for PodGc {
    fn begin(&self, _: &Stores, _: Duration) {
        self.absent.lock().clear();
    }

    fn keys(&self, _: &Stores) -> Vec<Key> {
        vec![Key::default()]
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        let gone = matches!(change, Change::Node(d) if d.new.is_none());
        gone.then(Key::default).into_iter().collect()
    }

    fn reconcile(&self, context: &Context<'_>, _: &Key) -> Plan {
        let all = context.stores.pods.all();
        let mut plan = match self.orphans(context, &all) {
            Ok(actions) => Plan::of(actions),
            Err(questions) => return Plan::ask(questions),
        };
        plan.actions.extend(terminated(&all, self.threshold));
        let stuck = all.iter().filter(|pod| is_stuck(context.stores, pod));
        plan.actions.extend(stuck.flat_map(|pod| fail_and_force_delete(pod, None, context.now)));
        plan.actions.extend(self.clear_stale_disruptions(context, &all));
        plan.requeue = Some(GC_INTERVAL);
        plan
    }
}

/// Deletes a pod with a grace period of zero.
pub(super) fn force_delete(pod: &Pod) -> Action {
    Action::Delete {
        target: Target::of(pod),
        uid: pod.metadata.uid.clone(),
        resource_version: None,
        propagation: None,
        grace: Some(0),
        outcome_events: None,
    }
}

/// Marks the pod as failed, with the condition if there is one, then force-deletes it.
fn fail_and_force_delete(pod: &Pod, condition: Option<PodCondition>, now: Timestamp) -> Vec<Action> {
    let meta = &pod.metadata;
    // Repeating the deletion would not remove a pod that has a finalizer.
    let is_held = meta.deletion_grace_period_seconds == Some(0)
        && meta.finalizers.as_ref().is_some_and(|all| !all.is_empty());
    let failure = (!pods::is_finished(pod)).then(|| fail(pod, condition, now));
    failure.into_iter().chain((!is_held).then(|| force_delete(pod))).collect()
}

impl PodGc {
    /// Sets stale DisruptionTarget conditions to False: the deletion failed or was cancelled.
    fn clear_stale_disruptions(&self, context: &Context<'_>, all: &[Arc<Pod>]) -> Vec<Action> {
        let marks: HashMap<Key, Timestamp> =
            all.iter().filter_map(|pod| Some((Key::of_meta(&pod.metadata), disrupted_since(pod)?))).collect();
        self.marked.retain(|key| marks.contains_key(key));
        let stale = |pod: &&Arc<Pod>| {
            let key = Key::of_meta(&pod.metadata);
            marks
                .get(&key)
                .is_some_and(|since| self.marked.of(context, &key, *since) >= STALE_DISRUPTION_TIMEOUT)
        };
        let clear =
            PodCondition { type_: DISRUPTION_TARGET.into(), status: "False".into(), ..Default::default() };
        all.iter().filter(stale).map(|pod| set_condition(pod, clear.clone(), context.now)).collect()
    }

    fn orphans(&self, context: &Context<'_>, all: &[Arc<Pod>]) -> Result<Vec<Action>, Vec<Question>> {
        let mut absent = self.absent.lock();
        let gone = |p: &&Arc<Pod>| pods::node(p).is_some_and(|n| context.stores.nodes.named("", n).is_none());
        let lost: Vec<&Arc<Pod>> = all.iter().filter(gone).collect();
        absent.retain(|name, _| lost.iter().any(|p| pods::node(p) == Some(name)));
        let mut questions = Vec::new();
        let mut actions = Vec::new();
        for pod in lost {
            let name = pods::node(pod).unwrap_or_default();
            let since = *absent.entry(name.to_owned()).or_insert(context.uptime);
            if context.uptime.saturating_sub(since) < QUARANTINE_TIME {
                continue;
            }
            let question =
                Question::Get(Target { resource: Resource::of::<Node>(), key: Key::new("", name) });
            match context.answers.get(&question) {
                None if questions.contains(&question) => {}
                None => questions.push(question),
                Some(Answer::Absent) => {
                    let condition = disruption("DeletionByPodGC", "PodGC: node no longer exists");
                    actions.extend(fail_and_force_delete(pod, Some(condition), context.now));
                }
                Some(_) => {}
            }
        }
        if questions.is_empty() { Ok(actions) } else { Err(questions) }
    }
}

/// The transition time of a DisruptionTarget condition, unless the pod is terminating or finished, or its
/// kubelet set the condition.
fn disrupted_since(pod: &Pod) -> Option<Timestamp> {
    let going = pod.metadata.deletion_timestamp.is_some() || pods::is_finished(pod);
    let mut conditions = pod.status.iter().flat_map(|s| s.conditions.iter().flatten()).filter(|_| !going);
    let by_kubelet = |c: &Condition| c.reason.as_deref() == Some("TerminationByKubelet");
    let mark = conditions.find(|c| c.type_ == DISRUPTION_TARGET && c.status == "True" && !by_kubelet(c))?;
    mark.last_transition_time.as_ref().map(|since| since.0)
}

/// The oldest finished pods beyond the threshold.
fn terminated(all: &[Arc<Pod>], threshold: usize) -> Vec<Action> {
    if threshold == 0 {
        return Vec::new();
    }
    let mut finished: Vec<&Arc<Pod>> = all.iter().filter(|p| pods::is_finished(p)).collect();
    let excess = finished.len().saturating_sub(threshold);
    let evicted =
        |p: &Pod| p.status.as_ref().and_then(|s| s.reason.as_deref()).is_some_and(|r| r == "Evicted");
    finished.sort_by_key(|p| (!evicted(p), p.metadata.creation_timestamp.as_ref().map(|t| t.0)));
    finished.into_iter().take(excess).map(|p| force_delete(p)).collect()
}

/// Whether a pod is terminating and has no kubelet to complete that: it was never scheduled, or its node is out of
/// service.
fn is_stuck(stores: &Stores, pod: &Pod) -> bool {
    let is_dead =
        |node: Arc<Node>| ready(&node) != "True" && taints(&node).iter().any(|t| t.key == OUT_OF_SERVICE);
    pod.metadata.deletion_timestamp.is_some()
        && pods::node(pod).is_none_or(|name| stores.nodes.named("", name).is_some_and(is_dead))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::testing::{NOON, at, cluster_meta, context, load, merge, meta};

    fn pod(name: &str, extra: Value) -> Value {
        let mut pod =
            json!({"metadata": meta(name), "spec": {"containers": []}, "status": {"phase": "Running"}});
        merge(&mut pod, &extra);
        pod
    }

    fn run(controller: &PodGc, stores: &Stores, now: &str, answers: &HashMap<Question, Answer>) -> Plan {
        controller.reconcile(&context(stores, answers, at(now)), &Key::default())
    }

    fn forced(plan: &Plan) -> Vec<&str> {
        let name = |a: &Action| match a {
            Action::Delete { target, grace: Some(0), .. } => Some(target.key.name.clone()),
            _ => None,
        };
        plan.actions.iter().filter_map(name).map(|n| &*n.leak()).collect()
    }

    fn controller(threshold: usize) -> PodGc {
        PodGc { threshold, ..Default::default() }
    }

    #[test]
    fn orphaned_pods_are_deleted_after_a_delay_and_a_live_node_read() {
        let stores = Stores::default();
        load::<Pod>(&stores, pod("p", json!({"spec": {"nodeName": "gone"}})));
        let gc = controller(0);
        let question = Question::Get(Target { resource: Resource::of::<Node>(), key: Key::new("", "gone") });
        let mut answers = HashMap::new();
        assert!(forced(&run(&gc, &stores, NOON, &answers)).is_empty());
        assert_eq!(
            run(&gc, &stores, "2026-01-01T12:00:41Z", &answers).questions,
            std::slice::from_ref(&question)
        );
        answers.insert(question.clone(), Answer::Failed("timeout".into()));
        assert!(forced(&run(&gc, &stores, "2026-01-01T12:00:41Z", &answers)).is_empty());
        answers.insert(question, Answer::Absent);
        assert_eq!(forced(&run(&gc, &stores, "2026-01-01T12:00:41Z", &answers)), ["p"]);
    }

    #[test]
    fn a_stale_disruption_target_condition_is_reset() {
        let check = |extra: Value, now: &str, expect: Option<&str>| {
            let condition = json!({"type": DISRUPTION_TARGET, "status": "True", "reason": "EvictionByEvictionAPI",
                "lastTransitionTime": NOON});
            let mut object = pod("p", json!({"status": {"conditions": [condition]}}));
            merge(&mut object, &extra);
            let stores = Stores::default();
            load::<Pod>(&stores, object);
            let plan = run(&controller(0), &stores, now, &HashMap::new());
            let said = plan.actions.iter().find_map(|action| match action {
                Action::Patch { patch, .. } => patch["status"]["conditions"][0]["status"].as_str(),
                _ => None,
            });
            assert_eq!(said, expect, "{extra} {now}");
        };
        check(json!({}), "2026-01-01T12:01:59Z", None);
        check(json!({}), "2026-01-01T12:02:00Z", Some("False"));
        check(json!({"status": {"phase": "Failed"}}), "2026-01-01T12:02:00Z", None);
        check(json!({"status": {"conditions": []}}), "2026-01-01T12:02:00Z", None);
    }

    #[test]
    fn terminated_and_stuck_terminating_pods_are_deleted() {
        let check = |threshold, pods: &[Value], expect: &[&str]| {
            let stores = Stores::default();
            let taint = json!([{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]);
            load::<Node>(&stores, json!({"metadata": cluster_meta("dead"), "spec": {"taints": taint}}));
            for pod in pods {
                load::<Pod>(&stores, pod.clone());
            }
            assert_eq!(forced(&run(&controller(threshold), &stores, NOON, &HashMap::new())), expect);
        };
        let done = |name, created: &str| {
            pod(name, json!({"metadata": {"creationTimestamp": created}, "status": {"phase": "Succeeded"}}))
        };
        let (old, new) = (done("old", "2026-01-01T00:00:00Z"), done("new", "2026-01-01T01:00:00Z"));
        check(0, &[old.clone(), new.clone()], &[]);
        check(1, &[old.clone(), new.clone()], &["old"]);
        check(2, &[old, new], &[]);
        let going = json!({"metadata": {"deletionTimestamp": NOON}});
        check(0, &[pod("u", going.clone())], &["u"]);
        check(0, &[pod("u", json!({}))], &[]);
        let mut dead = pod("d", going);
        dead["spec"]["nodeName"] = json!("dead");
        check(0, &[dead], &["d"]);
    }

    #[test]
    fn a_stuck_pod_that_a_finalizer_keeps_fails_once_and_gets_no_condition() {
        let metadata =
            json!({"deletionTimestamp": NOON, "deletionGracePeriodSeconds": 0, "finalizers": ["a.b/c"]});
        for (phase, expect) in
            [("Pending", vec![json!({"phase": "Failed", "observedGeneration": 1})]), ("Failed", vec![])]
        {
            let stores = Stores::default();
            load::<Pod>(&stores, pod("p", json!({"metadata": metadata, "status": {"phase": phase}})));
            let status = |action| match action {
                Action::Patch { mut patch, .. } => patch["status"].take(),
                other => panic!("{other:?}"),
            };
            let plan = run(&controller(0), &stores, NOON, &HashMap::new());
            assert_eq!(plan.actions.into_iter().map(status).collect::<Vec<_>>(), expect);
        }
    }
}
