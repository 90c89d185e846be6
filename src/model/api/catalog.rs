//! The catalog of every resource that can be served, built-in or custom. Each built-in resource is declared
//! by a constant `Row` in `catalog/GROUP.rs`.
//!
//! The rows are in Kubernetes' order of group and version preference. The API server decides which resources are
//! enabled (`--runtime-config`). A kind keeps the storage version that it first had, so that a rollback can read it.

use std::{
    collections::HashSet,
    sync::{Arc, OnceLock},
};

mod admission;
mod apps;
mod auth;
mod batch;
pub mod convert;
mod core;
mod custom;
mod extension;
mod index;
mod networking;
mod node;
mod order;
mod resource;
mod row;
mod storage;
mod verbs;

pub use crate::columns::{Cell, Column};
use index::Index;
pub use meta::group::{GroupKind, GroupResource, GroupVersionKind, is_same_group};
use order::Place;
pub use order::{VersionPriority, version_priority};
pub use resource::{Resource, Scaling, SharedByVersions, Subresource};
use row::GroupRows;
use rpds::RedBlackTreeMapSync;
pub use verbs::Verbs;

/// Groups and versions in the order in which clients prefer them.
const GROUPS: &[&[GroupRows]] = &[
    core::GROUPS,
    extension::SERVICES,
    apps::GROUPS,
    core::EVENTS,
    auth::REVIEWS,
    apps::AUTOSCALING,
    batch::GROUPS,
    auth::CERTIFICATES,
    networking::GROUPS,
    auth::POLICY,
    auth::RBAC,
    storage::GROUPS,
    admission::GROUPS,
    extension::DEFINITIONS,
    node::GROUPS,
    networking::DISCOVERY,
    extension::SERVER,
    storage::RESOURCES,
];

/// All resources. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    resources: Arc<Vec<Arc<Resource>>>,
    /// The resources of CustomResourceDefinitions. They follow the others.
    defined: RedBlackTreeMapSync<Place, Arc<Resource>>,
    by_plural: Index,
    by_kind: Index,
}

impl Catalog {
    /// Every resource of kube-apiserver, including those that are disabled by default.
    pub fn builtin() -> Self {
        static BUILTIN: OnceLock<Catalog> = OnceLock::new();
        BUILTIN.get_or_init(|| Self::new(resources(GROUPS).collect())).clone()
    }

    /// [`Catalog::builtin`] plus the resources of metrics-server, which the API server serves itself.
    pub fn complete() -> Self {
        let added = resources(&[node::METRICS]);
        Self::new(Self::builtin().iter().cloned().chain(added).collect())
    }

    /// A catalog of these resources, in this order.
    pub fn new(resources: Vec<Arc<Resource>>) -> Self {
        let mut catalog = Self::default();
        resources.iter().for_each(|resource| catalog.index(resource));
        Self { resources: Arc::new(resources), ..catalog }
    }

    fn index(&mut self, resource: &Arc<Resource>) {
        self.by_plural.add(&resource.plural, resource);
        self.by_kind.add(&resource.kind, resource);
    }

    /// A copy of this catalog with the custom resources `old` replaced by `new`, which has the preferred version of each
    /// first. The cost does not depend on the other resources.
    #[must_use]
    pub fn replacing(&self, old: &[Arc<Resource>], new: &[Arc<Resource>]) -> Self {
        let mut catalog = self.clone();
        for resource in old {
            catalog.defined.remove_mut(&Place::of(resource));
            catalog.by_plural.remove(&resource.plural, resource);
            catalog.by_kind.remove(&resource.kind, resource);
        }
        for resource in new {
            catalog.defined.insert_mut(Place::of(resource), resource.clone());
            catalog.index(resource);
        }
        catalog
    }

    /// A copy of this catalog with only the resources that `keep` accepts.
    #[must_use]
    pub fn only(&self, keep: impl Fn(&Resource) -> bool) -> Self {
        Self::new(self.iter().filter(|r| keep(r)).cloned().collect())
    }

    /// A copy of this catalog that serves the resources that `is_enabled` accepts. It also has their storage versions,
    /// which have no verbs unless they are enabled themselves.
    #[must_use]
    pub fn serving(&self, is_enabled: impl Fn(&Resource) -> bool) -> Self {
        let enabled: Vec<_> = self.iter().filter(|r| is_enabled(r)).collect();
        let keep = |r: &Arc<Resource>| {
            if is_enabled(r) {
                return Some(r.clone());
            }
            let is_needed = r.is_stored() && enabled.iter().any(|other| other.storage == r.storage);
            is_needed.then(|| {
                Arc::new(Resource { verbs: Verbs::NONE, subresources: Vec::new(), ..Resource::clone(r) })
            })
        };
        Self::new(self.iter().filter_map(keep).collect())
    }

    /// The resource at a path.
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.versions(group, plural).find(|r| r.version == version)
    }

    /// The resource of a kind.
    pub fn by_kind(&self, gvk: &GroupVersionKind) -> Option<&Arc<Resource>> {
        self.by_kind.get(&gvk.group, &gvk.kind).iter().find(|r| r.version == gvk.version)
    }

    /// A resource in all its versions, the preferred one first.
    pub fn versions(&self, group: &str, plural: &str) -> impl Iterator<Item = &Arc<Resource>> {
        self.by_plural.get(group, plural).iter()
    }

    /// A resource in its preferred version.
    pub fn preferred(&self, group: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.versions(group, plural).next()
    }

    /// A resource in its storage version.
    pub fn stored(&self, group: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.versions(group, plural).find(|r| r.is_storage()).or_else(|| self.preferred(group, plural))
    }

    /// All resources, in the order in which clients prefer groups and versions.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.resources.iter().chain(self.defined.values())
    }

    /// The resources of a group, in the same order.
    pub fn of_group(&self, group: &str) -> impl Iterator<Item = &Arc<Resource>> {
        let is_own = move |resource: &&Arc<Resource>| is_same_group(&resource.group, group);
        let defined = self.defined.range(Place::before(group)..).map(|(_, resource)| resource);
        self.resources.iter().filter(is_own).chain(defined.take_while(is_own))
    }

    /// The resources with this name, in all groups and versions.
    pub fn named(&self, plural: &str) -> impl Iterator<Item = &Arc<Resource>> {
        self.by_plural.groups(plural).iter().flatten()
    }

    /// The groups and versions that are served, in order, each once.
    pub fn group_versions(&self) -> Vec<(&str, &str)> {
        let mut seen = HashSet::new();
        let served = self.iter().filter(|r| r.is_served()).map(|r| (r.group.as_str(), r.version.as_str()));
        served.filter(|pair| seen.insert(*pair)).collect()
    }
}

fn resources(groups: &'static [&[GroupRows]]) -> impl Iterator<Item = Arc<Resource>> {
    let rows = groups.iter().flat_map(|g| g.iter()).flat_map(|g| g.rows.iter().map(move |row| (g, row)));
    rows.map(|(g, row)| Arc::new(row.resource(g.group, g.version)))
}

#[cfg(test)]
mod tests;
