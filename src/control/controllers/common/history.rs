//! ControllerRevisions: the template history of a StatefulSet or DaemonSet.
//!
//! Invariants:
//! - Each template has one revision. The current template has the highest number, so a rollback renumbers a revision.
//! - A revision that a pod still uses is never deleted.

use std::sync::Arc;

use k8s_openapi::{
    api::{
        apps::v1::{ControllerRevision, DaemonSet, StatefulSet},
        core::v1::PodTemplateSpec,
    },
    apimachinery::pkg::{
        apis::meta::v1::{LabelSelector, ObjectMeta},
        runtime::RawExtension,
    },
};
use serde_json::json;

use crate::{
    common::{ownership, pods, select},
    framework::{
        controller::{Action, Context, Key, Plan, Resource, delete, json, owned_by, update},
        store::{Index, Watched},
    },
};

/// The pod label that names the pod's revision.
pub(crate) const REVISION_LABEL: &str = "controller-revision-hash";

/// A kind whose templates are kept as ControllerRevisions.
pub(crate) trait HasRevisions: Watched {
    /// The label on revisions that holds the template's hash.
    const HASH_LABEL: &'static str;
    /// Whether old revisions that are in use count against the limit.
    const LIMITS_USED: bool;
    /// The selector for the owner's pods and revisions.
    fn selector(&self) -> Option<&LabelSelector>;
    /// The current pod template.
    fn template(&self) -> Option<&PodTemplateSpec>;
    /// `spec.revisionHistoryLimit`.
    fn limit(&self) -> i32;
    /// `status.collisionCount`: the number of name collisions of new revisions.
    fn collision_count(&self) -> Option<i32>;
    /// A copy with `status.collisionCount` set to `count`.
    fn with_collision_count(&self, count: i32) -> Self;
}

/// Implements [`HasRevisions`] for kinds that use the same field names. Each kind supplies its own constants.
macro_rules! revised {
    ($($kind:ty: $label:expr, $limits_used:expr;)*) => {
        $(impl HasRevisions for $kind {
            const HASH_LABEL: &'static str = $label;
            const LIMITS_USED: bool = $limits_used;

            fn selector(&self) -> Option<&LabelSelector> {
                self.spec.as_ref().map(|s| &s.selector).filter(|s| !select::is_empty(s))
            }

            fn template(&self) -> Option<&PodTemplateSpec> {
                self.spec.as_ref().map(|s| &s.template)
            }

            fn limit(&self) -> i32 {
                self.spec.as_ref().and_then(|s| s.revision_history_limit).unwrap_or(10)
            }

            fn collision_count(&self) -> Option<i32> {
                self.status.as_ref()?.collision_count
            }

            fn with_collision_count(&self, count: i32) -> Self {
                let mut changed = self.clone();
                changed.status.get_or_insert_default().collision_count = Some(count);
                changed
            }
        })*
    };
}

revised! {
    DaemonSet: REVISION_LABEL, true;
    StatefulSet: "controller.kubernetes.io/hash", false;
}

/// The revisions of an owner, sorted by revision number.
#[derive(Debug)]
pub(crate) struct History {
    revisions: Vec<Arc<ControllerRevision>>,
}

impl History {
    /// Returns the revisions of `owner`; the newest one holds the owner's current template. `Err` is a plan
    /// that must run first.
    pub(crate) fn of<K: HasRevisions>(context: &Context<'_>, owner: &K) -> Result<Self, Plan> {
        let (Some(template), Some(selector)) = (owner.template(), owner.selector()) else {
            return Err(Plan::none());
        };
        let store = &context.stores.controller_revisions;
        let meta = owner.metadata();
        let owned = store.by(Index::Owner, meta.uid.as_deref().unwrap_or_default());
        let orphans = store.by(Index::Orphan, meta.namespace.as_deref().unwrap_or_default());
        let fits = |r: &ControllerRevision| select::matches(selector, r.labels());
        let mut revisions = ownership::claim(context, owner, fits, owned, orphans)?;
        revisions.sort_by_cached_key(|r| (r.revision, created(r)));
        if meta.deletion_timestamp.is_none() {
            ensure_current(context, owner, template, &revisions)?;
        }
        Ok(Self { revisions })
    }

    /// The revision of the owner's template; none only while the owner is being deleted.
    pub(crate) fn newest(&self) -> Option<&ControllerRevision> {
        self.revisions.last().map(|r| &**r)
    }

    /// The revision with this name.
    pub(crate) fn named(&self, name: &str) -> Option<&ControllerRevision> {
        self.revisions.iter().find(|r| self::name(r) == name).map(|r| &**r)
    }

    /// Deletes the oldest revisions beyond the owner's limit, except those in use. A negative limit keeps all.
    pub(crate) fn truncate<K: HasRevisions>(
        &self,
        owner: &K,
        in_use: impl Fn(&ControllerRevision) -> bool,
    ) -> Vec<Action> {
        let old = &self.revisions[..self.revisions.len().saturating_sub(1)];
        let unused: Vec<_> = old.iter().filter(|r| !in_use(r)).collect();
        let counted = if K::LIMITS_USED { old.len() } else { unused.len() };
        let excess = counted.saturating_sub(usize::try_from(owner.limit()).unwrap_or(usize::MAX));
        unused.into_iter().take(excess).map(|r| delete(&**r)).collect()
    }
}

pub(crate) fn name(revision: &ControllerRevision) -> &str {
    revision.metadata.name.as_deref().unwrap_or_default()
}

fn created(revision: &ControllerRevision) -> (Option<jiff::Timestamp>, String) {
    (revision.metadata.creation_timestamp.as_ref().map(|t| t.0), name(revision).to_owned())
}

/// The pod template stored in a revision.
pub(crate) fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    // Deserializing drops the `$patch` directive, which is not a template field.
    serde_json::from_value(revision.data.as_ref()?.0.pointer("/spec/template")?.clone()).ok()
}

/// Ensures that the newest revision has the owner's template, by creating a revision or renumbering an old
/// one.
fn ensure_current<K: HasRevisions>(
    context: &Context<'_>,
    owner: &K,
    now: &PodTemplateSpec,
    revisions: &[Arc<ControllerRevision>],
) -> Result<(), Plan> {
    let next = revisions.last().map_or(0, |r| r.revision).saturating_add(1);
    let same = |r: &&Arc<ControllerRevision>| template(r).is_some_and(|t| pods::same_template(&t, now));
    match revisions.iter().rfind(same) {
        Some(found) if revisions.last().is_some_and(|last| Arc::ptr_eq(last, found)) => Ok(()),
        Some(found) => {
            let renumbered = ControllerRevision { revision: next, ..(**found).clone() };
            Err(Plan::of(vec![update(&renumbered, "")]))
        }
        None => Err(Plan::of(vec![create(context, owner, now, next)])),
    }
}

/// Creates the revision. If another template has that name, increments the collision count, which changes the
/// hash.
fn create<K: HasRevisions>(context: &Context<'_>, owner: &K, now: &PodTemplateSpec, number: i64) -> Action {
    let revision = new_revision(owner, now, number);
    if context.stores.controller_revisions.get(&Key::of_meta(&revision.metadata)).is_some() {
        return update(
            &owner.with_collision_count(owner.collision_count().unwrap_or(0).saturating_add(1)),
            "status",
        );
    }
    Action::Create {
        resource: Resource::of::<ControllerRevision>(),
        object: json(&revision),
        outcome_events: None,
        exists_ok: false,
    }
}

fn new_revision<K: HasRevisions>(owner: &K, now: &PodTemplateSpec, number: i64) -> ControllerRevision {
    let meta = owner.metadata();
    let hash = pods::template_hash(now, owner.collision_count().filter(|count| *count > 0));
    let mut labels = now.metadata.as_ref().and_then(|m| m.labels.clone()).unwrap_or_default();
    labels.insert(K::HASH_LABEL.into(), hash.clone());
    // The data is a strategic merge patch that restores the template. `kubectl rollout undo` sends it to the
    // owner unchanged.
    let mut template = json(now);
    template["$patch"] = json!("replace");
    ControllerRevision {
        metadata: ObjectMeta {
            name: Some(pods::hashed_name(meta, &hash)),
            namespace: meta.namespace.clone(),
            labels: Some(labels),
            annotations: meta.annotations.clone(),
            owner_references: Some(vec![owned_by(owner)]),
            ..Default::default()
        },
        data: Some(RawExtension(json!({"spec": {"template": template}}))),
        revision: number,
    }
}
