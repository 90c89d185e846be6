//! The DaemonSet controller: runs one pod on each eligible node. The scheduler binds the pods.
//!
//! Invariants:
//! - Without `maxSurge`, a node gets a new pod only after the old one is removed.
//! - Of duplicate pods on a node, the oldest is kept.

mod kind;
mod node;
mod node_pods;
mod pass;
#[cfg(test)]
mod tests;
mod update;

use k8s_openapi::api::{apps::v1::DaemonSet, core::v1::Node};

use crate::{
    common::{
        backoff::Backoff,
        history::{HasRevisions, History},
        ownership, select,
        slim_pod::Pod,
    },
    framework::{
        controller::{Context, Controller, Key, Plan, Severity, controller_of, event, update as replace},
        store::{Change, Delta, Index, Stores},
    },
    node::taints,
};

/// The controller, with the backoff for replacing failed pods.
#[derive(Default)]
pub(crate) struct DaemonSets {
    failed: Backoff,
}

impl Controller for DaemonSets {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.daemon_sets.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::DaemonSet(d) => vec![d.key()],
            Change::Pod(d) => {
                let keys = ownership::owners(d, "DaemonSet");
                let orphan = d.new.as_ref().filter(|p| controller_of(&p.metadata).is_none());
                keys.into_iter().chain(orphan.iter().flat_map(|p| adopters(stores, p))).collect()
            }
            Change::ControllerRevision(d) => ownership::owners(d, "DaemonSet"),
            Change::Node(d) if is_relevant_change(d) => stores.daemon_sets.keys(),
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(set) = context.stores.daemon_sets.get(key) else {
            self.failed.forget(key);
            return Plan::none();
        };
        reconcile(context, &set, &self.failed).unwrap_or_else(|first| first)
    }
}

fn selects(set: &DaemonSet, pod: &Pod) -> bool {
    set.selector().is_some_and(|s| select::matches(s, pod.labels()))
}

/// The DaemonSets that might adopt an orphaned pod.
fn adopters(stores: &Stores, orphan: &Pod) -> Vec<Key> {
    let sets = stores.daemon_sets.within(orphan.metadata.namespace.as_deref().unwrap_or_default());
    sets.iter().filter(|set| selects(set, orphan)).map(|set| Key::of_meta(&set.metadata)).collect()
}

/// Whether a node's labels or taints changed. Heartbeats do not affect eligibility.
fn is_relevant_change(delta: &Delta<Node>) -> bool {
    delta.differs(|node| (&node.metadata.labels, taints(node)))
}

/// Plans the next steps for a DaemonSet. `Err` is a plan that must run first.
fn reconcile(context: &Context<'_>, set: &DaemonSet, failed: &Backoff) -> Result<Plan, Plan> {
    if set.metadata.deletion_timestamp.is_some() {
        return Ok(Plan::none());
    }
    if set.selector().is_none() {
        return Ok(selects_all(set));
    }
    let history = History::of(context, set)?;
    let store = &context.stores.pods;
    let owned = store.by(Index::Owner, set.metadata.uid.as_deref().unwrap_or_default());
    let orphans = store.by(Index::Orphan, set.metadata.namespace.as_deref().unwrap_or_default());
    let pods = ownership::claim(context, set, |p| selects(set, p), owned, orphans)?;
    let pass = pass::Pass::new(context, set, &history, failed, pods);
    Ok(pass.map(pass::Pass::run).unwrap_or_default())
}

fn selects_all(set: &DaemonSet) -> Plan {
    let observed = set.status.as_ref().and_then(|s| s.observed_generation);
    if observed == set.metadata.generation {
        return Plan::none();
    }
    let mut changed = set.clone();
    changed.status.get_or_insert_default().observed_generation = set.metadata.generation;
    let text = "This daemon set is selecting all pods. A non-empty selector is required.";
    Plan::of(vec![event(set, Severity::Warning, "SelectingAll", text.into()), replace(&changed, "status")])
}
