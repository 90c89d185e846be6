//! One reconciliation of a DaemonSet: creates and deletes pods for each node, then advances the rolling update.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::{
    api::{
        apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus, RollingUpdateDaemonSet},
        core::v1::PodSpec,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};

use super::{
    kind::spec,
    node::{self, Eligibility},
    node_pods::{DaemonPod, NodePods},
    update::{self, Step},
};
use crate::{
    common::{
        backoff::Backoff,
        history::{History, REVISION_LABEL},
        ownership,
        pods::{self, NewPod},
        slim_pod::Pod,
    },
    framework::controller::{self, Action, Context, Key, Plan, Severity, elapsed, event, json, owned_by},
};

/// At most this many creates or deletes in one pass.
const MAX_BURST: usize = 250;
/// The API server counts the changes of the template in this annotation, and pods carry the count in the label.
const GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";
const GENERATION_LABEL: &str = "pod-template-generation";

pub(super) struct Pass<'a> {
    context: &'a Context<'a>,
    set: &'a DaemonSet,
    history: &'a History,
    failed: &'a Backoff,
    /// The pod to create, not yet pinned to a node.
    model: NewPod,
    nodes: Vec<NodePods>,
    /// Unscheduled pods that are pinned to a node that no longer exists.
    lost: Vec<Arc<Pod>>,
    plan: Plan,
}

impl<'a> Pass<'a> {
    pub(super) fn new(
        context: &'a Context<'a>,
        set: &'a DaemonSet,
        history: &'a History,
        failed: &'a Backoff,
        pods: Vec<Arc<Pod>>,
    ) -> Option<Self> {
        let hash = label(history.newest()?.metadata.labels.as_ref())?;
        let model = model(set, hash);
        let mut plan = Plan::none();
        let mut by_node: BTreeMap<String, Vec<DaemonPod>> = BTreeMap::new();
        for pod in pods {
            let going = pod.metadata.deletion_timestamp.is_some();
            // A finished pod that is being deleted does not delay its replacement.
            if let Some(name) = node::of(&pod).filter(|_| !(going && pods::is_finished(&pod))) {
                let name = name.to_owned();
                by_node.entry(name).or_default().push(daemon(context, set, pod, hash, &mut plan));
            }
        }
        let nodes = context.stores.nodes.all().into_iter().map(|n| {
            let name = n.metadata.name.clone().unwrap_or_default();
            let mut pods = by_node.remove(&name).unwrap_or_default();
            pods.sort_by_cached_key(|d| {
                (pods::node(&d.pod).is_none(), pods::created(&d.pod), d.pod.metadata.name.clone())
            });
            NodePods {
                name,
                place: node::eligibility(model.spec.as_ref().unwrap_or(&PodSpec::default()), &n),
                pods,
            }
        });
        let nodes = nodes.collect();
        let waits = |d: &DaemonPod| !d.going && pods::node(&d.pod).is_none();
        let lost = by_node.into_values().flatten().filter(waits).map(|d| d.pod).collect();
        Some(Self { context, set, history, failed, model, nodes, lost, plan })
    }

    pub(super) fn run(mut self) -> Plan {
        self.report();
        if !self.manage() && self.is_rolling() {
            let step = self.update();
            self.perform(step);
        }
        let in_use = |r: &ControllerRevision| {
            let hash = label(r.metadata.labels.as_ref());
            let mut pods = self.nodes.iter().flat_map(|s| &s.pods);
            hash.is_some() && pods.any(|d| label(d.pod.labels()) == hash)
        };
        let old = self.history.truncate(self.set, in_use);
        self.plan.actions.extend(old);
        self.plan
    }

    fn is_rolling(&self) -> bool {
        spec(self.set).update_strategy.as_ref().and_then(|s| s.type_.as_deref()) != Some("OnDelete")
    }

    /// Creates missing pods and deletes duplicate, misplaced and finished ones. Returns whether there were
    /// any.
    fn manage(&mut self) -> bool {
        let mut step = Step { delete: std::mem::take(&mut self.lost), create: Vec::new() };
        let surges = self.is_rolling() && self.rolling().0 > 0;
        let nodes = std::mem::take(&mut self.nodes);
        for node_pods in &nodes {
            // With a surge, two pods may share a node, so a replacement need not wait for a terminating pod.
            if node_pods.place == Eligibility::Wanted && node_pods.pods.iter().all(|d| surges && d.going) {
                step.create.push(node_pods.name.clone());
            } else if node_pods.place == Eligibility::Unwanted {
                step.delete.extend(node_pods.pods.iter().filter(|d| !d.going).map(|d| d.pod.clone()));
            } else {
                self.delete_extra_pods(node_pods, surges, &mut step.delete);
            }
        }
        self.nodes = nodes;
        self.perform(step)
    }

    /// On a node that may run a pod, deletes finished pods and all but the oldest duplicate.
    fn delete_extra_pods(&mut self, node_pods: &NodePods, surges: bool, delete: &mut Vec<Arc<Pod>>) {
        let (ended, live): (Vec<&DaemonPod>, Vec<&DaemonPod>) =
            node_pods.pods.iter().filter(|d| !d.going).partition(|d| pods::is_finished(&d.pod));
        for daemon in ended {
            if self.may_replace(&daemon.pod, &node_pods.name) {
                delete.push(daemon.pod.clone());
            }
        }
        let extra = |updated: bool| live.iter().filter(move |d| !surges || d.updated == updated).skip(1);
        delete.extend(extra(true).map(|d| d.pod.clone()));
        if surges {
            delete.extend(extra(false).map(|d| d.pod.clone()));
        }
    }

    /// Whether to delete a finished pod now. Failed pods are subject to backoff.
    fn may_replace(&mut self, pod: &Pod, node: &str) -> bool {
        let pod_key = Key::of_meta(&pod.metadata);
        if pods::phase(pod) == "Succeeded" {
            let text = format!("Found succeeded daemon pod {pod_key} on node {node}, will try to delete it");
            self.plan.act(event(self.set, Severity::Normal, "SucceededDaemonPod", text));
            return true;
        }
        let wait = self.failed.next(&Key::of_meta(&self.set.metadata), node, self.context.uptime);
        if !wait.is_zero() {
            self.plan.requeue_in(wait);
            return false;
        }
        let text = format!("Found failed daemon pod {pod_key} on node {node}, will try to kill it");
        self.plan.act(event(self.set, Severity::Warning, "FailedDaemonPod", text));
        true
    }

    /// The resolved `maxSurge` and `maxUnavailable`.
    fn rolling(&self) -> (usize, usize) {
        let strategy = spec(self.set).update_strategy.as_ref();
        let rolling = strategy.and_then(|s| s.rolling_update.clone());
        let RollingUpdateDaemonSet { max_surge, max_unavailable } = rolling.unwrap_or_default();
        let wanted = self.nodes.iter().filter(|s| s.place == Eligibility::Wanted).count();
        let total = i32::try_from(wanted).unwrap_or(i32::MAX);
        let count = |value: Option<IntOrString>, default: i32| {
            let value = value.map_or(Some(default), |v| pods::resolve_int_or_percent(&v, total, true));
            usize::try_from(value.unwrap_or(default)).unwrap_or(0)
        };
        match (count(max_surge, 0), count(max_unavailable, 1)) {
            (0, unavailable) => (0, unavailable.max(1)),
            both => both,
        }
    }

    fn update(&self) -> Step {
        let concerned = self.nodes.iter().filter(|s| s.place == Eligibility::Wanted || !s.pods.is_empty());
        match self.rolling() {
            (0, unavailable) => update::replace(concerned, unavailable),
            (surge, _) => update::surge(concerned, surge),
        }
    }

    /// Adds the step's deletes and creates to the plan. Returns whether there were any.
    fn perform(&mut self, step: Step) -> bool {
        let deletes = step.delete.iter().map(|p| ownership::delete(self.set, p));
        let creates = step.create.iter().map(|node| ownership::create(self.set, json(&self.pod(node))));
        let (deletes, creates): (Vec<Action>, Vec<Action>) =
            (deletes.take(MAX_BURST).collect(), creates.take(MAX_BURST).collect());
        let any = !(deletes.is_empty() && creates.is_empty());
        for batch in [deletes, creates].into_iter().filter(|b| !b.is_empty()) {
            self.plan.act(Action::Batch(batch));
        }
        any
    }

    fn pod(&self, node: &str) -> NewPod {
        let mut pod = self.model.clone();
        node::pin_to_node(pod.spec.get_or_insert_default(), node);
        pod
    }

    /// The status describes the current pods, so it is written before they are changed.
    fn report(&mut self) {
        let count = |is: &dyn Fn(&&NodePods) -> bool| {
            i32::try_from(self.nodes.iter().filter(is).count()).unwrap_or(i32::MAX)
        };
        let wanted = |s: &NodePods| s.place == Eligibility::Wanted;
        let desired = count(&|s| wanted(s));
        let available = count(&|s| wanted(s) && s.pods.iter().any(|d| d.available));
        let old = self.set.status.as_ref();
        let some = |n: i32| (n > 0).then_some(n);
        let status = DaemonSetStatus {
            collision_count: old.and_then(|s| s.collision_count),
            conditions: old.and_then(|s| s.conditions.clone()),
            current_number_scheduled: count(&|s| wanted(s) && !s.pods.is_empty()),
            desired_number_scheduled: desired,
            number_available: some(available),
            number_misscheduled: count(&|s| !wanted(s) && !s.pods.is_empty()),
            number_ready: count(&|s| wanted(s) && s.pods.iter().any(|d| pods::is_ready(&d.pod))),
            number_unavailable: some(desired - available),
            observed_generation: self.set.metadata.generation,
            updated_number_scheduled: some(count(&|s| {
                wanted(s) && s.pods.first().is_some_and(|d| d.updated)
            })),
        };
        if old != Some(&status) {
            let reporting = DaemonSet { status: Some(status), ..self.set.clone() };
            self.plan.act(controller::update(&reporting, "status"));
        }
    }
}

fn label(labels: Option<&BTreeMap<String, String>>) -> Option<&str> {
    labels?.get(REVISION_LABEL).map(String::as_str)
}

fn model(set: &DaemonSet, hash: &str) -> NewPod {
    let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
    let mut pod = pods::from_template(&spec(set).template, namespace, owned_by(set));
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(REVISION_LABEL.into(), hash.into());
    let generation = set.metadata.annotations.as_ref().and_then(|all| all.get(GENERATION_ANNOTATION));
    labels.extend(generation.map(|generation| (GENERATION_LABEL.into(), generation.clone())));
    node::add_daemon_tolerations(pod.spec.get_or_insert_default());
    pod
}

/// Computes a pod's state, and requeues for the time at which it becomes available.
fn daemon(context: &Context<'_>, set: &DaemonSet, pod: Arc<Pod>, hash: &str, plan: &mut Plan) -> DaemonPod {
    let due = pods::available_at(&pod, spec(set).min_ready_seconds.unwrap_or(0), context.now);
    if let Some(at) = due.filter(|at| *at > context.now) {
        plan.requeue_in(elapsed(context.now, at));
    }
    let updated = label(pod.labels()) == Some(hash);
    let going = pod.metadata.deletion_timestamp.is_some();
    DaemonPod { pod, updated, available: due.is_some_and(|at| at <= context.now), going }
}
