//! The ownership graph of all objects, built from watch events.
//!
//! Edges are keyed by UID. An owner that was never observed can have dependents but has no node.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use k8s_openapi::{
    api::core::v1::ObjectReference,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};

use crate::framework::{
    controller::{Key, Resource, Target},
    store::HasMetadata,
};

pub(crate) const FOREGROUND: &str = "foregroundDeletion";
pub(crate) const ORPHAN: &str = "orphan";
/// Size of the cache of deleted UIDs, which spares each dependent of a deleted owner its own live read.
const ABSENT_CACHE_SIZE: usize = 10_000;

/// One object. It is shared with its store or watch, so the graph needs little extra memory.
#[derive(Clone)]
pub(crate) struct Node {
    resource: Arc<Resource>,
    object: Arc<dyn HasMetadata>,
}

impl Node {
    pub(crate) fn meta(&self) -> &ObjectMeta {
        self.object.object_meta()
    }

    pub(crate) fn target(&self) -> Target {
        Target { resource: Resource::clone(&self.resource), key: Key::of_meta(self.meta()) }
    }

    /// A reference for events.
    pub(crate) fn reference(&self) -> ObjectReference {
        let ObjectMeta { namespace, name, uid, .. } = self.meta().clone();
        let (api_version, kind) = (Some(self.resource.api_version()), Some(self.resource.kind.to_string()));
        ObjectReference { api_version, kind, namespace, name, uid, ..Default::default() }
    }

    pub(crate) fn namespace(&self) -> &str {
        self.meta().namespace.as_deref().unwrap_or_default()
    }

    pub(crate) fn owners(&self) -> &[OwnerReference] {
        self.meta().owner_references.as_deref().unwrap_or_default()
    }

    pub(crate) fn is_deleting(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }

    pub(crate) fn is_foreground(&self) -> bool {
        self.waits_for(FOREGROUND)
    }

    pub(crate) fn is_orphaning(&self) -> bool {
        self.waits_for(ORPHAN)
    }

    fn waits_for(&self, finalizer: &str) -> bool {
        self.is_deleting() && self.meta().finalizers.iter().flatten().any(|f| f == finalizer)
    }

    /// Whether this object blocks the foreground deletion of `owner`.
    pub(crate) fn blocks(&self, owner: &str) -> bool {
        self.owners().iter().any(|r| r.uid == owner && r.block_owner_deletion == Some(true))
    }
}

/// The evidence that an owner is absent.
enum Absence {
    /// A watch has reported the deletion.
    Deleted,
    /// A live read has not found this kind and name. An object of another kind or name may have the UID.
    NotFound { kind: String, name: String },
}

#[derive(Default)]
pub(crate) struct Graph {
    nodes: HashMap<Arc<str>, Node>,
    dependents: HashMap<String, HashSet<Arc<str>>>,
    /// The nodes' resources, interned.
    resources: HashSet<Arc<Resource>>,
    /// Owners known to be absent, by namespace (empty for all namespaces) and UID.
    gone: HashMap<(String, String), Absence>,
    kinds: HashMap<(String, String), Resource>,
    /// The number of API discovery rounds that have begun.
    begun: u64,
    /// The sequence number of the latest discovery round whose resources have all been listed.
    listed: u64,
    /// For each owner (by UID) that waits for its dependents, the number of the first discovery round that
    /// begins after the owner's deletion was observed.
    needed: HashMap<String, u64>,
}

impl Graph {
    /// Applies a change and returns the UIDs to reconcile.
    pub(crate) fn apply(
        &mut self,
        resource: Resource,
        old: Option<&ObjectMeta>,
        new: Option<Arc<dyn HasMetadata>>,
    ) -> Vec<String> {
        let mut wake = Vec::new();
        let uid = new.as_ref().and_then(|object| object.object_meta().uid.clone());
        if let Some(before) = old.and_then(|old| old.uid.as_ref()).filter(|u| uid.as_ref() != Some(*u)) {
            wake.extend(self.remove(before));
        }
        if let (Some(object), Some(uid)) = (new, uid) {
            let resource = self.resources.get(&resource).cloned().unwrap_or_else(|| Arc::new(resource));
            self.resources.insert(resource.clone());
            wake.extend(self.insert(uid, Node { resource, object }));
        }
        wake
    }

    fn remove(&mut self, uid: &str) -> Vec<String> {
        let Some(node) = self.nodes.remove(uid) else { return Vec::new() };
        self.remember(node.namespace(), uid, Absence::Deleted);
        self.needed.remove(uid);
        let mut wake: Vec<String> = self.dependents_of(uid);
        for owner in node.owners() {
            self.unlink(&owner.uid, uid);
            wake.extend(self.waiting(&owner.uid));
        }
        wake
    }

    fn insert(&mut self, uid: String, node: Node) -> Vec<String> {
        let (key, before) = match self.nodes.get_key_value(uid.as_str()) {
            Some((key, before)) => (key.clone(), Some(before.clone())),
            None => (Arc::from(uid.as_str()), None),
        };
        // A deleted UID reappears only if the cluster's data was restored from a backup. The restore may have
        // brought back other deleted owners too, so forget which ones are absent.
        if before.is_none() && self.absences(node.namespace(), &uid).next().is_some() {
            self.gone.clear();
        }
        if node.is_foreground() || node.is_orphaning() {
            self.needed.entry(uid.clone()).or_insert(self.begun + 1);
        }
        let was = |f: fn(&Node) -> bool| before.as_ref().is_some_and(f);
        let mut wake = Vec::new();
        let old_owners = before.as_ref().map(Node::owners).unwrap_or_default();
        if old_owners != node.owners() {
            for owner in old_owners {
                self.unlink(&owner.uid, &uid);
                wake.extend(self.waiting(&owner.uid));
            }
            for owner in node.owners() {
                self.dependents.entry(owner.uid.clone()).or_default().insert(key.clone());
            }
            wake.push(uid.clone());
        }
        if node.is_foreground() && !was(Node::is_foreground) {
            wake.extend(self.dependents_of(&uid));
            wake.push(uid.clone());
        }
        if node.is_orphaning() {
            wake.push(uid.clone());
        }
        // When a dependent starts terminating, its waiting owners must be reconciled again.
        if node.is_deleting() && !was(Node::is_deleting) {
            wake.extend(node.owners().iter().flat_map(|o| self.waiting(&o.uid)));
        }
        self.nodes.insert(key, node);
        wake
    }

    fn unlink(&mut self, owner: &str, dependent: &str) {
        if let Some(set) = self.dependents.get_mut(owner) {
            set.remove(dependent);
            if set.is_empty() {
                self.dependents.remove(owner);
            }
        }
    }

    /// The owner's UID, if it is in foreground or orphan deletion.
    fn waiting(&self, owner: &str) -> Option<String> {
        self.nodes.get(owner).filter(|n| n.is_foreground() || n.is_orphaning()).map(|_| owner.to_owned())
    }

    pub(crate) fn node(&self, uid: &str) -> Option<&Node> {
        self.nodes.get(uid)
    }

    pub(crate) fn dependents_of(&self, uid: &str) -> Vec<String> {
        self.dependents.get(uid).into_iter().flatten().map(ToString::to_string).collect()
    }

    pub(crate) fn dependent_nodes(&self, uid: &str) -> impl Iterator<Item = &Node> {
        self.dependents.get(uid).into_iter().flatten().filter_map(|d| self.nodes.get(d))
    }

    /// The owner that a reference of `dependent` points to. An object of another namespace, kind or name
    /// does not count, even if its UID matches.
    pub(crate) fn owner(&self, dependent: &Node, reference: &OwnerReference) -> Option<&Node> {
        let owner = self.nodes.get(reference.uid.as_str())?;
        let near = owner.namespace().is_empty() || owner.namespace() == dependent.namespace();
        let is_kind = owner.resource.kind.eq_ignore_ascii_case(&reference.kind);
        (near && is_kind && owner.meta().name.as_ref() == Some(&reference.name)).then_some(owner)
    }

    /// Whether a reference names an object in another namespace, or a namespaced kind from a cluster-scoped object.
    pub(crate) fn crosses_namespaces(&self, dependent: &Node, reference: &OwnerReference) -> bool {
        match self.nodes.get(reference.uid.as_str()) {
            Some(owner) => !owner.namespace().is_empty() && owner.namespace() != dependent.namespace(),
            None => dependent.namespace().is_empty() && self.resolve(reference).is_some_and(|r| r.namespaced),
        }
    }

    /// Caches that a live read has not found an owner. An empty namespace stands for all namespaces.
    pub(crate) fn mark_absent(&mut self, namespace: &str, owner: &OwnerReference) {
        let absence = Absence::NotFound { kind: owner.kind.clone(), name: owner.name.clone() };
        self.remember(namespace, &owner.uid, absence);
    }

    fn remember(&mut self, namespace: &str, uid: &str, absence: Absence) {
        if self.gone.len() >= ABSENT_CACHE_SIZE {
            self.gone.clear();
        }
        self.gone.insert((namespace.to_owned(), uid.to_owned()), absence);
    }

    fn absences(&self, namespace: &str, uid: &str) -> impl Iterator<Item = &Absence> {
        ["", namespace]
            .map(|namespace| self.gone.get(&(namespace.to_owned(), uid.to_owned())))
            .into_iter()
            .flatten()
    }

    /// Whether the owner is known to be absent for dependents in this namespace. UIDs are never reused.
    pub(crate) fn is_absent(&self, namespace: &str, owner: &OwnerReference) -> bool {
        self.absences(namespace, &owner.uid).any(|absence| match absence {
            Absence::Deleted => true,
            Absence::NotFound { kind, name } => *kind == owner.kind && *name == owner.name,
        })
    }

    /// Records that a discovery begins, and returns its number.
    pub(crate) fn begin_discovery(&mut self) -> u64 {
        self.begun += 1;
        self.begun
    }

    /// Records that every resource of a discovery has been listed.
    pub(crate) fn set_listed(&mut self, discovery: u64) {
        self.listed = discovery;
    }

    /// Whether every kind that existed when this owner was deleted has been listed, so that its dependents are known.
    pub(crate) fn knows_dependents(&self, owner: &str) -> bool {
        self.listed >= self.needed.get(owner).copied().unwrap_or(1)
    }

    /// Whether the deletion of some owner is waiting for another round of API discovery.
    pub(crate) fn needs_discovery(&self) -> bool {
        self.needed.values().any(|needed| *needed > self.listed)
    }

    pub(crate) fn set_resources(&mut self, resources: &[Resource]) {
        self.resources.retain(|interned| Arc::strong_count(interned) > 1);
        self.kinds = resources.iter().map(|r| ((r.api_version(), r.kind.to_string()), r.clone())).collect();
    }

    /// The resource of an owner reference. Falls back to another served version of the same kind.
    pub(crate) fn resolve(&self, reference: &OwnerReference) -> Option<Resource> {
        let key = (reference.api_version.clone(), reference.kind.clone());
        self.kinds.get(&key).cloned().or_else(|| {
            let group = reference.api_version.split_once('/').map_or("", |(g, _)| g);
            self.kinds.values().find(|r| r.group == group && r.kind == reference.kind).cloned()
        })
    }

    /// UIDs of the objects to reconcile when a leadership term begins.
    pub(crate) fn initial_keys(&self) -> Vec<String> {
        let unknown = |n: &Node| n.owners().iter().any(|o| self.owner(n, o).is_none_or(Node::is_foreground));
        let open = |n: &Node| n.is_foreground() || n.is_orphaning() || unknown(n);
        self.nodes.iter().filter(|(_, n)| open(n)).map(|(uid, _)| uid.to_string()).collect()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;

    use super::*;

    #[test]
    fn resources_without_objects_are_forgotten() {
        let (mut graph, meta) =
            (Graph::default(), ObjectMeta { uid: Some("a".into()), ..Default::default() });
        graph.apply(Resource::of::<Service>(), None, Some(Arc::new(meta.clone())));
        graph.set_resources(&[]);
        assert_eq!(graph.resources.len(), 1);
        graph.apply(Resource::of::<Service>(), Some(&meta), None);
        graph.set_resources(&[]);
        assert!(graph.resources.is_empty());
    }
}
