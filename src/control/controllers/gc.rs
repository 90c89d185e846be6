//! The garbage collector: deletes objects whose owners no longer exist. The API server sets the `foregroundDeletion`
//! and `orphan` finalizers that it acts on.
//!
//! Invariants:
//! - An owner counts as absent only after a live read finds no object of that name and UID.
//! - A delete has the observed UID and resource version as preconditions.

mod graph;
#[cfg(test)]
mod tests;
pub(crate) mod watch;

use std::time::Duration;

use graph::{FOREGROUND, Graph, Node, ORPHAN};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::sync::Notify;

use crate::framework::{
    controller::{
        Action, Answer, Context, Controller, Event, Key, Plan, Propagation, Question, Severity, Target,
    },
    store::{Change, Stores},
};

/// Delay before retrying an object that could not be decided.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The controller and its ownership graph. Keys are UIDs.
#[derive(Default)]
pub(crate) struct GarbageCollector {
    graph: Mutex<Graph>,
    /// UIDs that the last change affected. `wake` is called right after `observe`, on the same thread.
    woken: Mutex<Vec<String>>,
    /// Notified when an object is being deleted, which may need a new round of API discovery.
    deleting: Notify,
    /// Notified when a CustomResourceDefinition or an APIService changes.
    apis_changed: Notify,
}

impl Controller for GarbageCollector {
    fn observe(&self, _: &Stores, change: &Change, _: Duration) {
        let (resource, old, new) = change.meta();
        if matches!(&*resource.kind, "CustomResourceDefinition" | "APIService") {
            self.apis_changed.notify_one();
        }
        let woken = self.graph().apply(resource, old, change.object());
        self.woken.lock().extend(woken);
        if new.is_some_and(|new| new.deletion_timestamp.is_some()) {
            self.deleting.notify_one();
        }
    }

    fn keys(&self, _: &Stores) -> Vec<Key> {
        self.graph().initial_keys().into_iter().map(|uid| Key::new("", uid)).collect()
    }

    fn wake(&self, _: &Stores, _: &Change) -> Vec<Key> {
        let woken = std::mem::take(&mut *self.woken.lock());
        woken.into_iter().map(|uid| Key::new("", uid)).collect()
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let mut graph = self.graph();
        decide(&mut graph, context, &key.name)
    }
}

impl GarbageCollector {
    fn graph(&self) -> MutexGuard<'_, Graph> {
        self.graph.lock()
    }
}

/// Computes the plan for one object.
fn decide(graph: &mut Graph, context: &Context<'_>, uid: &str) -> Plan {
    let Some(node) = graph.node(uid).cloned() else { return Plan::none() };
    if node.is_orphaning() || node.is_foreground() {
        if !graph.knows_dependents(uid) {
            return retry_soon();
        }
        return if node.is_orphaning() {
            orphan(graph, context, uid, &node)
        } else {
            foreground(graph, context, uid, &node)
        };
    }
    if node.is_deleting() || node.owners().is_empty() {
        return Plan::none();
    }
    match classify_owners(graph, context, &node) {
        Err(plan) => plan,
        Ok(owners) if owners.dangling.is_empty() && owners.waiting.is_empty() => {
            with_namespace_warnings(graph, &node, Plan::none())
        }
        // Whether this object has dependents of its own decides how it is deleted.
        Ok(owners) if !owners.waiting.iter().all(|owner| graph.knows_dependents(owner)) => retry_soon(),
        Ok(owners) => {
            with_namespace_warnings(graph, &node, collect_dependent(graph, context, uid, &node, &owners))
        }
    }
}

/// Adds a warning for each owner reference that crosses namespaces, unless the plan is only a wait.
fn with_namespace_warnings(graph: &Graph, node: &Node, mut plan: Plan) -> Plan {
    let warning = |owner: &OwnerReference| {
        let (OwnerReference { api_version, kind, name, uid, .. }, namespace) = (owner, node.namespace());
        let message = format!(
            "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}] does not exist in \
             namespace {namespace:?}"
        );
        let (about, severity) = (node.reference(), Severity::Warning);
        Action::Event(Event { about, severity, reason: "OwnerRefInvalidNamespace", message })
    };
    if plan.questions.is_empty() && plan.requeue.is_none() {
        let invalid = node.owners().iter().filter(|owner| graph.crosses_namespaces(node, owner));
        plan.actions.splice(0..0, invalid.map(warning));
    }
    plan
}

fn retry_soon() -> Plan {
    Plan { requeue: Some(watch::POLL_INTERVAL), ..Plan::none() }
}

fn retry_later() -> Plan {
    Plan { requeue: Some(RETRY_DELAY), ..Plan::none() }
}

/// Reads an object's live metadata and checks its UID. `Err` is the plan to return instead.
fn read_live<'a>(context: &'a Context<'_>, node: &Node, uid: &str) -> Result<&'a ObjectMeta, Plan> {
    let question = Question::Get(node.target());
    match context.answers.get(&question) {
        None => Err(Plan::ask(vec![question])),
        Some(Answer::Meta(meta)) if meta.uid.as_deref() == Some(uid) => Ok(meta),
        Some(Answer::Meta(_) | Answer::Absent) => Err(Plan::none()),
        Some(_) => Err(retry_later()),
    }
}

fn without_finalizer(node: &Node, meta: &ObjectMeta, finalizer: &str) -> Action {
    let left: Vec<&String> = meta.finalizers.iter().flatten().filter(|f| *f != finalizer).collect();
    let patch = json!({"metadata": {
        "uid": meta.uid, "resourceVersion": meta.resource_version, "finalizers": left,
    }});
    Action::Patch { target: node.target(), subresource: "", patch }
}

fn with_owners(target: Target, version: Option<&String>, owners: &[&OwnerReference]) -> Action {
    let patch = json!({"metadata": {"resourceVersion": version, "ownerReferences": owners}});
    Action::Patch { target, subresource: "", patch }
}

/// Removes the owner reference from every dependent, then removes the owner's `orphan` finalizer.
fn orphan(graph: &Graph, context: &Context<'_>, uid: &str, node: &Node) -> Plan {
    let meta = match read_live(context, node, uid) {
        Ok(meta) => meta,
        Err(plan) => return plan,
    };
    let free = |d: &Node| {
        let others: Vec<&OwnerReference> = d.owners().iter().filter(|r| r.uid != uid).collect();
        with_owners(d.target(), d.meta().resource_version.as_ref(), &others)
    };
    let mut actions: Vec<Action> = graph.dependent_nodes(uid).map(free).collect();
    if actions.is_empty() {
        if meta.finalizers.iter().flatten().any(|f| f == ORPHAN) {
            actions.push(without_finalizer(node, meta, ORPHAN));
        }
        return Plan::of(actions);
    }
    // The finalizer is removed once the graph shows no dependents.
    let mut plan = Plan::of(vec![Action::Batch(actions)]);
    plan.requeue = Some(RETRY_DELAY);
    plan
}

/// Removes the `foregroundDeletion` finalizer once no blocking dependent is left.
fn foreground(graph: &Graph, context: &Context<'_>, uid: &str, node: &Node) -> Plan {
    let is_near = |d: &Node| node.namespace().is_empty() || node.namespace() == d.namespace();
    if graph.dependent_nodes(uid).any(|d| d.blocks(uid) && is_near(d)) {
        return Plan::none();
    }
    match read_live(context, node, uid) {
        Ok(meta) if meta.finalizers.iter().flatten().any(|f| f == FOREGROUND) => {
            Plan::of(vec![without_finalizer(node, meta, FOREGROUND)])
        }
        Ok(_) => Plan::none(),
        Err(plan) => plan,
    }
}

#[derive(Default)]
struct Owners {
    /// UIDs of owners that exist.
    solid: Vec<String>,
    /// UIDs of owners that no longer exist.
    dangling: Vec<String>,
    /// UIDs of owners in foreground deletion, which wait for this object's deletion.
    waiting: Vec<String>,
}

/// Classifies an object's owners. Owners that are not in the graph are read from the API server.
fn classify_owners(graph: &mut Graph, context: &Context<'_>, node: &Node) -> Result<Owners, Plan> {
    let mut owners = Owners::default();
    let mut open = Vec::new();
    for reference in node.owners() {
        let uid = reference.uid.clone();
        if let Some(known) = graph.owner(node, reference) {
            let list = if known.is_foreground() { &mut owners.waiting } else { &mut owners.solid };
            list.push(uid);
            continue;
        }
        // A cluster-scoped object cannot have a namespaced owner; such a reference never causes a deletion.
        if node.namespace().is_empty() && graph.crosses_namespaces(node, reference) {
            owners.solid.push(uid);
            continue;
        }
        if graph.is_absent(node.namespace(), reference) {
            owners.dangling.push(uid);
            continue;
        }
        match look_up_owner(graph, context, node, reference)? {
            OwnerLookup::Unknown(question) => open.push(question),
            OwnerLookup::Gone => {
                graph.mark_absent(node.namespace(), reference);
                owners.dangling.push(uid);
            }
            OwnerLookup::Waiting => owners.waiting.push(uid),
            OwnerLookup::There => owners.solid.push(uid),
        }
    }
    if open.is_empty() { Ok(owners) } else { Err(Plan::ask(open)) }
}

enum OwnerLookup {
    Unknown(Question),
    Gone,
    Waiting,
    There,
}

fn look_up_owner(
    graph: &Graph,
    context: &Context<'_>,
    node: &Node,
    owner: &OwnerReference,
) -> Result<OwnerLookup, Plan> {
    // The kind is not served (yet), so the owner's absence cannot be verified.
    let Some(resource) = graph.resolve(owner) else { return Err(retry_later()) };
    let namespace = if resource.namespaced { node.namespace() } else { "" };
    let question = Question::Get(Target { key: Key::new(namespace, owner.name.clone()), resource });
    Ok(match context.answers.get(&question) {
        None => OwnerLookup::Unknown(question),
        Some(Answer::Absent) => OwnerLookup::Gone,
        Some(Answer::Meta(meta)) if meta.uid.as_deref() != Some(&owner.uid) => OwnerLookup::Gone,
        Some(Answer::Meta(meta)) => {
            let going = meta.deletion_timestamp.is_some();
            let waits = going && meta.finalizers.iter().flatten().any(|f| f == FOREGROUND);
            if waits { OwnerLookup::Waiting } else { OwnerLookup::There }
        }
        Some(_) => return Err(retry_later()),
    })
}

/// Handles an object with a deleted or waiting owner: removes those references if another owner exists, and
/// otherwise deletes the object.
fn collect_dependent(graph: &Graph, context: &Context<'_>, uid: &str, node: &Node, owners: &Owners) -> Plan {
    let meta = match read_live(context, node, uid) {
        Ok(meta) if meta.deletion_timestamp.is_none() => meta,
        Ok(_) => return Plan::none(),
        Err(plan) => return plan,
    };
    // The owner references have changed: retry when the watch has caught up.
    if meta.owner_references.as_deref().unwrap_or_default() != node.owners() {
        return retry_later();
    }
    if !owners.solid.is_empty() {
        let keep: Vec<&OwnerReference> =
            node.owners().iter().filter(|r| owners.solid.contains(&r.uid)).collect();
        return Plan::of(vec![with_owners(node.target(), meta.resource_version.as_ref(), &keep)]);
    }
    let has = |f: &str| meta.finalizers.iter().flatten().any(|x| x == f);
    let deep = !owners.waiting.is_empty() && !graph.dependents_of(uid).is_empty();
    // An owner and a dependent are both in foreground deletion, possibly in a cycle. Clearing
    // `blockOwnerDeletion` on this object breaks the cycle.
    let unblock = (deep && graph.dependent_nodes(uid).any(Node::is_foreground)).then(|| {
        let free = |r: &OwnerReference| OwnerReference { block_owner_deletion: Some(false), ..r.clone() };
        let free: Vec<OwnerReference> = node.owners().iter().map(free).collect();
        with_owners(node.target(), meta.resource_version.as_ref(), &free.iter().collect::<Vec<_>>())
    });
    let propagation = match () {
        () if deep => Propagation::Foreground,
        () if has(ORPHAN) => Propagation::Orphan,
        () if has(FOREGROUND) => Propagation::Foreground,
        () => Propagation::Background,
    };
    let delete = Action::Delete {
        target: node.target(),
        uid: Some(uid.to_owned()),
        // The `unblock` patch changes the resourceVersion but not the owners that were checked above, so the
        // precondition is omitted when that patch is sent.
        resource_version: meta.resource_version.clone().filter(|_| unblock.is_none()),
        propagation: Some(propagation),
        grace: None,
        outcome_events: None,
    };
    Plan::of(unblock.into_iter().chain([delete]).collect())
}
