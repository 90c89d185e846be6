//! The node lifecycle controller: monitors heartbeats, taints unhealthy nodes, and marks silent nodes' pods as not ready.
//!
//! Invariants: a node is Unknown only if this process has seen no heartbeat for the grace period; the clocks of other
//! machines are not used. `rate_limit.rs` limits how fast nodes get the NoExecute taint, and `eviction.rs` deletes their pods.

mod rate_limit;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Node, NodeCondition, ObjectReference, Taint},
    apimachinery::pkg::apis::meta::v1::Time,
};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;

use super::{
    LEASE_NAMESPACE, NO_EXECUTE, NO_SCHEDULE, NOT_READY, UNREACHABLE, condition, label, ready, taints,
};
use crate::{
    common::{pod_status::set_not_ready, pods, slim_pod::Pod},
    framework::{
        controller::{
            Action, Context, Controller, Event, Key, Plan, Severity, Target, event, reference, update,
        },
        store::{Change, Delta, Index, Stores},
    },
};

/// Conditions that become Unknown when a node stops reporting.
const KUBELET_CONDITIONS: &[&str] = &["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
/// A condition, its unhealthy status, and the NoSchedule taint for that status.
const CONDITION_TAINTS: &[(&str, &str, &str)] = &[
    ("MemoryPressure", "True", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "True", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "True", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "True", "node.kubernetes.io/network-unavailable"),
    ("Ready", "False", NOT_READY),
    ("Ready", "Unknown", UNREACHABLE),
];
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// Deprecated labels, each with the label that it must equal.
const BETA_LABELS: [(&str, &str); 2] =
    [("beta.kubernetes.io/os", "kubernetes.io/os"), ("beta.kubernetes.io/arch", "kubernetes.io/arch")];

/// Grace periods of heartbeats, and rate limits of evictions.
#[derive(Clone, Debug)]
pub(crate) struct Timing {
    /// `--node-monitor-grace-period`.
    pub(crate) grace: Duration,
    /// `--node-startup-grace-period`.
    pub(crate) startup_grace: Duration,
    /// `--node-eviction-rate`, nodes per second and zone.
    pub(crate) rate: f64,
    /// `--secondary-node-eviction-rate`, the rate in a large unhealthy zone.
    pub(crate) secondary_rate: f64,
    /// `--unhealthy-zone-threshold`, the fraction of unready nodes that makes a zone unhealthy.
    pub(crate) unhealthy: f64,
    /// `--large-cluster-size-threshold`.
    pub(crate) large: usize,
}

/// A node's last heartbeats. Their timestamps are only checked for changes, never compared with the local clock.
#[derive(Clone, Debug, Default)]
struct Health {
    /// The uptime at the last heartbeat.
    seen: Duration,
    renewed: Option<Timestamp>,
    heartbeat: Option<Timestamp>,
    /// UIDs of the pods that became ready while the node was not ready.
    recovered: HashSet<String>,
}

#[derive(Default)]
struct State {
    health: HashMap<String, Health>,
    /// The nodes that this leader knows, for the event about their removal.
    registered: HashMap<String, ObjectReference>,
    /// By zone, the uptime at which a node last got a NoExecute taint.
    evicted: HashMap<String, Duration>,
    /// The uptime at which the last total outage ended: a node became ready while no other node was.
    outage_ended: Option<Duration>,
}

/// The controller, with the heartbeats that it has observed.
pub(crate) struct Lifecycle {
    timing: Timing,
    state: Mutex<State>,
}

impl Lifecycle {
    /// Creates a controller without observations.
    #[must_use]
    pub(crate) fn new(timing: Timing) -> Self {
        Self { timing, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn heartbeat(node: &Node) -> Option<Timestamp> {
    condition(node, "Ready")?.last_heartbeat_time.as_ref().map(|t| t.0)
}

/// Returns the name of the pod's node if the pod has just become ready although the node is not ready.
fn recovered_on<'a>(stores: &Stores, delta: &'a Delta<Pod>) -> Option<&'a str> {
    let (old, new) = (delta.old.as_deref()?, delta.new.as_deref()?);
    if pods::is_ready(old) || !pods::is_ready(new) {
        return None;
    }
    let name = pods::node(new)?;
    let node = stores.nodes.named("", name)?;
    if ready(&node) == "True" { None } else { Some(name) }
}

impl State {
    fn of(&mut self, name: &str, uptime: Duration) -> &mut Health {
        let new = || Health { seen: uptime, ..Health::default() };
        self.health.entry(name.to_owned()).or_insert_with(new)
    }

    /// Notes whether a node exists, and returns the event if that has changed.
    fn register(&mut self, name: &str, node: Option<&Node>) -> Option<Action> {
        let (about, reason, what) = match node {
            Some(_) if self.registered.contains_key(name) => return None,
            Some(node) => {
                self.registered.insert(name.to_owned(), reference(node));
                (reference(node), "RegisteredNode", format!("Registered Node {name} in Controller"))
            }
            None => (
                self.registered.remove(name)?,
                "RemovingNode",
                format!("Removing Node {name} from Controller"),
            ),
        };
        let message = format!("Node {name} event: {what}");
        Some(Action::Event(Event { about, severity: Severity::Normal, reason, message }))
    }
}

impl Controller for Lifecycle {
    fn observe(&self, stores: &Stores, change: &Change, uptime: Duration) {
        match change {
            Change::Lease(d) if d.key().namespace == LEASE_NAMESPACE => {
                let Some(lease) = &d.new else { return };
                let renewed = lease.spec.as_ref().and_then(|s| s.renew_time.as_ref()).map(|t| t.0);
                let mut state = self.state();
                let health = state.of(&d.key().name, uptime);
                if health.renewed != renewed {
                    health.renewed = renewed;
                    health.seen = uptime;
                }
            }
            Change::Node(d) => {
                let name = d.key().name;
                let Some(node) = &d.new else {
                    self.state().health.remove(&name);
                    return;
                };
                let beat = heartbeat(node);
                let mut state = self.state();
                let health = state.of(&name, uptime);
                if health.heartbeat != beat {
                    health.heartbeat = beat;
                    health.seen = uptime;
                }
                if d.differs(ready) {
                    health.recovered.clear();
                    if d.old.is_some() && rate_limit::is_only_ready(stores, node) {
                        state.outage_ended = Some(uptime);
                    }
                }
            }
            Change::Pod(d) => {
                let uid = d.latest().metadata.uid.as_deref().unwrap_or_default();
                if let Some(name) = recovered_on(stores, d) {
                    let mut state = self.state();
                    let health = state.of(name, uptime);
                    // This counts as a heartbeat: a returning kubelet may report its pods before its node.
                    health.seen = uptime;
                    health.recovered.insert(uid.to_owned());
                } else if d.new.is_none()
                    && let Some(name) = pods::node(d.latest())
                    && let Some(health) = self.state().health.get_mut(name)
                {
                    health.recovered.remove(uid);
                }
            }
            _ => {}
        }
    }

    /// A new leader restarts every node's grace period, because it may have been partitioned as a standby. It
    /// registers every node again, because one may have joined while there was no leader.
    fn begin(&self, stores: &Stores, uptime: Duration) {
        let mut state = self.state();
        state.evicted.clear();
        state.registered.clear();
        for node in stores.nodes.all() {
            state.of(&Key::of_meta(&node.metadata).name, uptime).seen = uptime;
        }
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.nodes.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::Node(d) => {
                // One node's readiness affects the eviction rate of those that are not ready.
                let others = if d.differs(ready) { stores.nodes.by(Index::Unready, "") } else { Vec::new() };
                others.iter().map(|node| Key::of_meta(&node.metadata)).chain([d.key()]).collect()
            }
            // A renewal needs a reconciliation only if the node is Unknown.
            Change::Lease(d) if d.key().namespace == LEASE_NAMESPACE => {
                let key = Key::new("", d.key().name);
                let dead = stores.nodes.get(&key).is_some_and(|n| ready(&n) == "Unknown");
                if dead { vec![key] } else { Vec::new() }
            }
            // The node may send no heartbeat after this pod update, so reconcile it to restart its grace
            // timer.
            Change::Pod(d) => recovered_on(stores, d).map(|name| Key::new("", name)).into_iter().collect(),
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let node = context.stores.nodes.get(key);
        let mut state = self.state();
        let mut plan = Plan::of(state.register(&key.name, node.as_deref()).into_iter().collect());
        let Some(node) = node else { return plan };
        let health = state.of(&key.name, context.uptime);
        let left = self.time_until_unknown(&node, health, context.uptime);
        if left.is_zero() {
            health.recovered.clear();
            if let Some(unknown) = with_unknown_conditions(&node, context.now) {
                plan.act(update(&unknown, "status"));
                if ready(&node) == "True" {
                    let text = format!("Node {} status is now: NodeNotReady", key.name);
                    plan.act(event(&*node, Severity::Normal, "NodeNotReady", text));
                }
                mark_pods(context, &key.name, health, &mut plan);
                return plan;
            }
        } else {
            plan.requeue_in(left);
        }
        // A kubelet that reports its node as not ready still reports on its pods.
        if condition(&node, "Ready").is_some_and(|c| c.status == "Unknown") {
            mark_pods(context, &key.name, health, &mut plan);
        }
        self.taint(context, &node, &mut state, &mut plan);
        plan
    }
}

impl Lifecycle {
    /// The time until the node becomes Unknown.
    fn time_until_unknown(&self, node: &Node, health: &Health, uptime: Duration) -> Duration {
        let silent = condition(node, "Ready").is_none();
        let grace = if silent { self.timing.startup_grace } else { self.timing.grace };
        grace.saturating_sub(uptime.saturating_sub(health.seen))
    }

    /// Updates the taints and the beta labels.
    fn taint(&self, context: &Context<'_>, node: &Node, state: &mut State, plan: &mut Plan) {
        let mut wanted: Vec<Taint> =
            taints(node).iter().filter(|t| !is_managed_no_schedule(t)).cloned().collect();
        for key in no_schedule(node) {
            let old = taints(node).iter().find(|t| t.key == key && t.effect == NO_SCHEDULE).cloned();
            wanted.push(old.unwrap_or_else(|| taint(key, NO_SCHEDULE, Some(context.now))));
        }
        self.no_execute(context, node, state, &mut wanted, plan);
        let as_set = |list: &[Taint]| {
            let mut set: Vec<_> = list.iter().map(|t| (t.key.clone(), t.effect.clone())).collect();
            set.sort();
            set
        };
        let labels = outdated_labels(node);
        if as_set(&wanted) != as_set(taints(node)) || !labels.is_empty() {
            let meta = &node.metadata;
            let patch = json!({
                "metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version, "labels": labels},
                "spec": {"taints": wanted},
            });
            plan.act(Action::Patch { target: Target::of(node), subresource: "", patch });
        }
    }

    /// Keeps at most one NoExecute taint for readiness on the node, and adds it within the zone's rate limit.
    fn no_execute(
        &self,
        context: &Context<'_>,
        node: &Node,
        state: &mut State,
        wanted: &mut Vec<Taint>,
        plan: &mut Plan,
    ) {
        let key = match ready(node) {
            "True" => None,
            "False" => Some(NOT_READY),
            _ => Some(UNREACHABLE),
        };
        let is_ours = |t: &Taint| t.effect == NO_EXECUTE && (t.key == NOT_READY || t.key == UNREACHABLE);
        let had = wanted.iter().any(is_ours);
        let kept = wanted.iter().find(|t| is_ours(t) && Some(t.key.as_str()) == key).cloned();
        wanted.retain(|t| !is_ours(t));
        let Some(key) = key else { return };
        // A node that never reported is not tainted for eviction, because it runs no pods.
        if condition(node, "Ready").is_none() || rate_limit::is_outage(context.stores) {
            return;
        }
        if let Some(kept) = kept {
            return wanted.push(kept);
        }
        if !had && let Err(wait) = state.try_acquire(&self.timing, context, node) {
            return plan.requeue_in(wait);
        }
        wanted.push(taint(key, NO_EXECUTE, Some(context.now)));
    }
}

fn taint(key: &str, effect: &str, added: Option<Timestamp>) -> Taint {
    Taint { key: key.into(), effect: effect.into(), time_added: added.map(Time), value: None }
}

fn is_managed_no_schedule(taint: &Taint) -> bool {
    let ours = CONDITION_TAINTS.iter().any(|(_, _, key)| *key == taint.key) || taint.key == UNSCHEDULABLE;
    ours && taint.effect == NO_SCHEDULE
}

/// The keys of the NoSchedule taints that a node should have.
fn no_schedule(node: &Node) -> Vec<&'static str> {
    let bad = |(kind, status, key): &(&str, &str, &'static str)| {
        condition(node, kind).filter(|c| c.status == *status).map(|_| *key)
    };
    let mut keys: Vec<&'static str> = CONDITION_TAINTS.iter().filter_map(bad).collect();
    if node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true) {
        keys.push(UNSCHEDULABLE);
    }
    keys
}

/// The node with the kubelet's conditions set to Unknown; `None` if they already are.
fn with_unknown_conditions(node: &Node, now: Timestamp) -> Option<Node> {
    let mut unknown = node.clone();
    let conditions = unknown.status.get_or_insert_default().conditions.get_or_insert_default();
    let mut changed = false;
    for kind in KUBELET_CONDITIONS {
        match conditions.iter_mut().find(|c| c.type_ == *kind) {
            None => {
                changed = true;
                conditions.push(NodeCondition {
                    type_: (*kind).into(),
                    status: "Unknown".into(),
                    reason: Some("NodeStatusNeverUpdated".into()),
                    message: Some("Kubelet never posted node status.".into()),
                    last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                    last_transition_time: Some(Time(now)),
                });
            }
            Some(c) if c.status == "Unknown" => {}
            Some(c) => {
                changed = true;
                c.status = "Unknown".into();
                c.reason = Some("NodeStatusUnknown".into());
                c.message = Some("Kubelet stopped posting node status.".into());
                c.last_transition_time = Some(Time(now));
            }
        }
    }
    changed.then_some(unknown)
}

/// Marks the pods of a silent node as not ready, so that Services stop using them at once. A pod that the kubelet
/// later reports as ready stays ready while the node sends heartbeats. "Later" is the order in which this process saw
/// the updates, because the conditions' timestamps come from different clocks.
fn mark_pods(context: &Context<'_>, node: &str, health: &Health, plan: &mut Plan) {
    let on_it = context.stores.pods.by(Index::Node, node);
    let has_recovered = |p: &Pod| p.metadata.uid.as_ref().is_some_and(|uid| health.recovered.contains(uid));
    let mark = |pod: &Pod| {
        let report = event(pod, Severity::Warning, "NodeNotReady", "Node is not ready".to_owned());
        set_not_ready(pod, context.now).map(|patch| (patch, report))
    };
    let (patches, events): (Vec<_>, Vec<_>) =
        on_it.iter().filter(|p| !has_recovered(p)).filter_map(|p| mark(p)).unzip();
    if !patches.is_empty() {
        plan.act(Action::Batch(patches));
        plan.actions.extend(events);
    }
}

/// The beta labels that differ from their successors, with the values that they should have.
fn outdated_labels(node: &Node) -> BTreeMap<&'static str, &str> {
    let pairs = BETA_LABELS.iter().filter_map(|(beta, stable)| Some((*beta, label(node, stable)?)));
    pairs.filter(|(beta, value)| label(node, beta) != Some(value)).collect()
}

#[cfg(test)]
mod tests;
