//! The StatefulSet controller: replicas with stable names, their own volumes, and ordering.
//!
//! Invariants:
//! - An ordinal has at most one pod: the name contains the ordinal, and a pod is replaced only after it is removed.
//! - With OrderedReady, a pod is created only after all lower ordinals are available, and a scale-down deletes it only
//!   after all higher ordinals are removed.

mod claims;
mod identity;
mod kind;
mod member;
mod pass;
mod rollout;
mod status;
#[cfg(test)]
mod tests;

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;

use crate::{
    common::{
        history::{HasRevisions, History},
        ownership, select,
        slim_pod::Pod,
    },
    framework::{
        controller::{Context, Controller, Key, Plan, controller_of},
        store::{Change, Index, Stores},
    },
};

/// The controller.
#[derive(Default)]
pub(crate) struct StatefulSets {
    delays: pass::Delays,
}

impl Controller for StatefulSets {
    fn observe(&self, stores: &Stores, change: &Change, uptime: Duration) {
        match change {
            Change::StatefulSet(d) => self.delays.lost.observe_owner(d),
            Change::Pod(d) => self.delays.lost.observe_pod::<StatefulSet>(stores, d, uptime),
            _ => {}
        }
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.stateful_sets.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::StatefulSet(d) => vec![d.key()],
            Change::Pod(d) => {
                let keys = ownership::owners(d, "StatefulSet");
                let orphan = d.new.as_ref().filter(|p| controller_of(&p.metadata).is_none());
                keys.into_iter().chain(orphan.iter().flat_map(|p| adopters(stores, p))).collect()
            }
            Change::ControllerRevision(d) => ownership::owners(d, "StatefulSet"),
            Change::PersistentVolumeClaim(d) => claims::sets(stores, &d.key()),
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(set) = context.stores.stateful_sets.get(key) else {
            self.delays.failed.forget(key);
            return Plan::none();
        };
        reconcile(context, &set, &self.delays).unwrap_or_else(|first| first)
    }
}

/// Whether a pod matches the set's selector and naming scheme.
fn is_member(set: &StatefulSet, pod: &Pod) -> bool {
    let selected = set.selector().is_some_and(|s| select::matches(s, pod.labels()));
    selected && identity::ordinal(set, &pod.metadata).is_some()
}

/// Sets that might adopt a pod without an owner.
fn adopters(stores: &Stores, orphan: &Pod) -> Vec<Key> {
    let sets = stores.stateful_sets.within(orphan.metadata.namespace.as_deref().unwrap_or_default());
    sets.iter().filter(|set| is_member(set, orphan)).map(|set| Key::of_meta(&set.metadata)).collect()
}

/// Decides the next steps of a set. `Err` is a plan that must run first, such as an adoption.
fn reconcile(context: &Context<'_>, set: &StatefulSet, delays: &pass::Delays) -> Result<Plan, Plan> {
    let history = History::of(context, set)?;
    let store = &context.stores.pods;
    let owned = store.by(Index::Owner, set.metadata.uid.as_deref().unwrap_or_default());
    let orphans = store.by(Index::Orphan, set.metadata.namespace.as_deref().unwrap_or_default());
    let pods = ownership::claim(context, set, |p| is_member(set, p), owned, orphans)?;
    let Some(pass) = pass::Pass::new(context, set, &history, delays, &pods) else {
        return Ok(status::without_revisions(context, set, &pods));
    };
    Ok(pass.run())
}
