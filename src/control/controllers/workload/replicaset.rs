//! The ReplicaSet and ReplicationController controllers: maintain the desired number of pods of a template.
//!
//! Invariants:
//! - Pods are counted only after the stores reflect earlier creates and deletes. The runner delays the key until then.
//! - A scale-down deletes the least available pods first.

#[cfg(test)]
mod tests;

use std::{collections::HashMap, marker::PhantomData, sync::Arc, time::Duration};

use k8s_openapi::{
    api::{
        apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus},
        core::v1::{PodTemplateSpec, ReplicationController, ReplicationControllerStatus},
    },
    apimachinery::pkg::apis::meta::v1::Time,
};

use crate::{
    common::{losses::Losses, ownership, pods, rank::rank, select, slim_pod::Pod},
    framework::{
        controller::{
            Action, Context, Controller, Key, Plan, controller_of, elapsed, json, owned_by, update,
        },
        store::{Change, Index, Store, Stores, Watched},
    },
};

/// At most this many creates or deletes in one pass.
const MAX_BURST: usize = 500;

/// The common interface of ReplicaSet and ReplicationController. Both use a ReplicaSet's status type here.
pub(crate) trait Replicated: Watched {
    /// `spec.replicas`.
    fn wanted(&self) -> i32;
    /// Seconds that a pod must be ready to count as available.
    fn min_ready(&self) -> i32;
    /// Whether the selector matches.
    fn selects(&self, pod: &Pod) -> bool;
    /// Whether the selector selects everything.
    fn selects_all(&self) -> bool;
    /// The pod template.
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// The current status.
    fn current_status(&self) -> ReplicaSetStatus;
    /// A copy with this status.
    fn with_status(&self, status: ReplicaSetStatus) -> Self;
}

impl Replicated for ReplicaSet {
    fn wanted(&self) -> i32 {
        self.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1)
    }

    fn min_ready(&self) -> i32 {
        self.spec.as_ref().and_then(|s| s.min_ready_seconds).unwrap_or(0)
    }

    fn selects(&self, pod: &Pod) -> bool {
        self.spec.as_ref().is_some_and(|s| select::matches(&s.selector, pod.labels()))
    }

    fn selects_all(&self) -> bool {
        self.spec.as_ref().is_none_or(|s| select::is_empty(&s.selector))
    }

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref()?.template.as_ref()
    }

    fn current_status(&self) -> ReplicaSetStatus {
        self.status.clone().unwrap_or_default()
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Self {
        Self { status: Some(status), ..self.clone() }
    }
}

impl Replicated for ReplicationController {
    fn wanted(&self) -> i32 {
        self.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1)
    }

    fn min_ready(&self) -> i32 {
        self.spec.as_ref().and_then(|s| s.min_ready_seconds).unwrap_or(0)
    }

    fn selects(&self, pod: &Pod) -> bool {
        let selector = self.spec.as_ref().and_then(|s| s.selector.as_ref());
        selector.is_some_and(|s| select::contains(s, pod.labels()))
    }

    fn selects_all(&self) -> bool {
        self.spec.as_ref().and_then(|s| s.selector.as_ref()).is_none_or(|s| s.is_empty())
    }

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref()?.template.as_ref()
    }

    fn current_status(&self) -> ReplicaSetStatus {
        self.status.as_ref().map(through_json).unwrap_or_default()
    }

    fn with_status(&self, status: ReplicaSetStatus) -> Self {
        let status = ReplicationControllerStatus { ..through_json(&status) };
        Self { status: Some(status), ..self.clone() }
    }
}

/// The two kinds' statuses have the same fields.
fn through_json<A: serde::Serialize, B: serde::de::DeserializeOwned + Default>(value: &A) -> B {
    serde_json::from_value(json(value)).unwrap_or_default()
}

/// The controller of one of the two kinds.
pub(crate) struct Replicas<K> {
    losses: Losses,
    kind: PhantomData<fn() -> K>,
}

impl<K> Default for Replicas<K> {
    fn default() -> Self {
        Self { losses: Losses::default(), kind: PhantomData }
    }
}

impl<K: Replicated> Controller for Replicas<K> {
    fn observe(&self, stores: &Stores, change: &Change, uptime: Duration) {
        match change {
            Change::ReplicaSet(d) if K::KIND == "ReplicaSet" => self.losses.observe_owner(d),
            Change::ReplicationController(d) if K::KIND == "ReplicationController" => {
                self.losses.observe_owner(d)
            }
            Change::Pod(d) => self.losses.observe_pod::<K>(stores, d, uptime),
            _ => {}
        }
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        K::store(stores).keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::ReplicaSet(d) if K::KIND == "ReplicaSet" => vec![d.key()],
            Change::ReplicationController(d) if K::KIND == "ReplicationController" => vec![d.key()],
            Change::Pod(d) => {
                let mut keys = ownership::owners(d, K::KIND);
                if let Some(orphan) = d.new.as_ref().filter(|p| controller_of(&p.metadata).is_none()) {
                    keys.extend(adopters(K::store(stores), orphan));
                }
                keys
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(set) = K::store(context.stores).get(key) else { return Plan::none() };
        reconcile(context, &*set, &self.losses)
    }
}

fn adopters<K: Replicated>(store: &Store<K>, orphan: &Pod) -> Vec<Key> {
    let namespace = orphan.metadata.namespace.as_deref().unwrap_or_default();
    let wants = |k: &K| !k.selects_all() && k.selects(orphan);
    store.within(namespace).iter().filter(|k| wants(k)).map(|k| Key::of_meta(k.metadata())).collect()
}

/// Plans the pod changes and the status of a ReplicaSet or ReplicationController.
pub(crate) fn reconcile<K: Replicated>(context: &Context<'_>, set: &K, losses: &Losses) -> Plan {
    let meta = set.metadata();
    if set.selects_all() {
        return Plan::none();
    }
    let store = &context.stores.pods;
    let owned = store.by(Index::Owner, meta.uid.as_deref().unwrap_or_default());
    let orphans = store.by(Index::Orphan, meta.namespace.as_deref().unwrap_or_default());
    let orphans = orphans.into_iter().filter(|p| pods::is_active(p)).collect();
    let terminating = owned.iter().filter(|p| is_terminating(p) && set.selects(p)).count();
    // Finished pods are neither adopted nor released.
    let owned = owned.into_iter().filter(|p| pods::is_active(p)).collect();
    let active = match ownership::claim(context, set, |p| set.selects(p), owned, orphans) {
        Ok(active) => active,
        Err(first) => return first,
    };
    let mut plan = Plan::none();
    if meta.deletion_timestamp.is_none() {
        manage(context, set, &active, losses, &mut plan);
    }
    report(context, set, &active, terminating, &mut plan);
    plan
}

fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() && !pods::is_finished(pod)
}

fn size(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Creates missing pods or deletes excess ones.
fn manage<K: Replicated>(
    context: &Context<'_>,
    set: &K,
    active: &[Arc<Pod>],
    losses: &Losses,
    plan: &mut Plan,
) {
    let difference = size(active.len()) - set.wanted();
    let count = usize::try_from(difference.unsigned_abs()).unwrap_or(MAX_BURST);
    let batch: Vec<Action> = match set.template() {
        _ if difference > 0 => {
            let victims = pods_to_delete(context, set, active, count.min(MAX_BURST));
            victims.iter().map(|pod| ownership::delete(set, pod)).collect()
        }
        Some(template) if difference < 0 => {
            let key = Key::of_meta(set.metadata());
            let held = losses.hold(&key, set.wanted(), context.uptime, plan);
            let pod = json(&pods::from_template(template, &key.namespace, owned_by(set)));
            (held..count).take(MAX_BURST).map(|_| ownership::create(set, pod.clone())).collect()
        }
        _ => Vec::new(),
    };
    if !batch.is_empty() {
        plan.act(Action::Batch(batch));
    }
}

/// The `count` pods to delete, in the order of [`rank`].
fn pods_to_delete<K: Replicated>(
    context: &Context<'_>,
    set: &K,
    active: &[Arc<Pod>],
    count: usize,
) -> Vec<Arc<Pod>> {
    let crowd = pods_per_node(context.stores, set);
    let crowd = |p: &Pod| crowd.get(pods::node(p).unwrap_or_default()).copied().unwrap_or(0);
    let mut ranked: Vec<&Arc<Pod>> = active.iter().collect();
    ranked.sort_by_cached_key(|p| rank(p, crowd(p), context.now));
    ranked.into_iter().take(count).cloned().collect()
}

/// The number of active pods on each node, over all sets of the same controller. As in Kubernetes, a set without a
/// controller does not prefer crowded nodes.
fn pods_per_node<K: Replicated>(stores: &Stores, set: &K) -> HashMap<String, usize> {
    let owner = controller_of(set.metadata());
    let siblings = owner.map(|owner| K::store(stores).by(Index::Owner, &owner.uid)).unwrap_or_default();
    let uids = siblings.iter().filter_map(|sibling| sibling.metadata().uid.as_ref());
    let mut crowd = HashMap::new();
    for pod in uids.flat_map(|uid| stores.pods.by(Index::Owner, uid)).filter(|p| pods::is_active(p)) {
        *crowd.entry(pods::node(&pod).unwrap_or_default().to_owned()).or_insert(0) += 1;
    }
    crowd
}

fn report<K: Replicated>(
    context: &Context<'_>,
    set: &K,
    active: &[Arc<Pod>],
    terminating: usize,
    plan: &mut Plan,
) {
    let labels = set.template().and_then(|t| t.metadata.as_ref()?.labels.clone()).unwrap_or_default();
    let due = |p: &Arc<Pod>| pods::available_at(p, set.min_ready(), context.now);
    let available = active.iter().filter(|p| due(p).is_some_and(|at| at <= context.now)).count();
    if let Some(next) = active.iter().filter_map(due).filter(|at| *at > context.now).min() {
        plan.requeue_in(elapsed(context.now, next));
    }
    let some = |n: usize| (n > 0).then_some(size(n));
    let old = set.current_status();
    let mut status = ReplicaSetStatus {
        replicas: size(active.len()),
        fully_labeled_replicas: some(active.iter().filter(|p| select::contains(&labels, p.labels())).count()),
        ready_replicas: some(active.iter().filter(|p| pods::is_ready(p)).count()),
        available_replicas: some(available),
        terminating_replicas: (K::KIND == "ReplicaSet").then_some(size(terminating)),
        observed_generation: set.metadata().generation,
        conditions: old.conditions.clone(),
    };
    status.conditions = conditions(context, set, size(active.len()), status.conditions);
    if status != old {
        // The status describes the current pods, so it is written before they are changed.
        plan.actions.insert(0, update(&set.with_status(status), "status"));
    }
}

fn conditions<K: Replicated>(
    context: &Context<'_>,
    set: &K,
    have: i32,
    old: Option<Vec<ReplicaSetCondition>>,
) -> Option<Vec<ReplicaSetCondition>> {
    let mut list = old.unwrap_or_default();
    let failing = if have == set.wanted() { None } else { context.failure };
    match failing {
        None => list.retain(|c| c.type_ != "ReplicaFailure"),
        Some(_) if list.iter().any(|c| c.type_ == "ReplicaFailure") => {}
        Some(message) => list.push(ReplicaSetCondition {
            type_: "ReplicaFailure".into(),
            status: "True".into(),
            reason: Some(if have < set.wanted() { "FailedCreate" } else { "FailedDelete" }.into()),
            message: Some(message.into()),
            last_transition_time: Some(Time(context.now)),
        }),
    }
    if list.is_empty() { None } else { Some(list) }
}
