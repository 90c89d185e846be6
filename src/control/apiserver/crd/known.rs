//! The CRDs that the controller has read, with indexes that make one change cost the same among any number of them. Pure.

use super::{
    CLEANUP,
    names::{self, Holders, Names, Taken},
    resource,
};
use api::{Catalog, Object, catalog::Resource};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The state of one CRD. The schema is kept only in `resources`, at a tenth of the memory of the parsed
/// object.
#[derive(Clone, Debug)]
pub(super) struct CrdState {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) revision: u64,
    pub(super) generation: i64,
    pub(super) group: String,
    pub(super) wanted: Names,
    pub(super) held: Names,
    /// The message of a name conflict. `None` if there is none, or if the names have not been decided yet.
    pub(super) conflict: Option<String>,
    pub(super) accepted: bool,
    pub(super) established: bool,
    /// Whether the CRD is being deleted.
    pub(super) is_terminating: bool,
    pub(super) has_finalizer: bool,
    pub(super) resources: Vec<Arc<Resource>>,
    /// The digest of the schemas in `resources`.
    pub(super) schemas: [u8; 32],
}

impl CrdState {
    /// Reads a CRD. Reuses the resources of `before` if nothing that affects them has changed.
    pub(super) fn read(definition: &Object, revision: u64, before: Option<&CrdState>) -> Self {
        let conditions = definition.list_at("status.conditions").iter();
        let refusal = conditions.filter(|c| c["type"] == "NamesAccepted" && c["status"] == "False");
        let mut known = CrdState {
            name: definition.name().to_owned(),
            uid: definition.uid().to_owned(),
            revision,
            generation: definition.generation(),
            group: definition.str_at("spec.group").to_owned(),
            wanted: Names::wanted(definition),
            held: Names::read(definition, "status.acceptedNames"),
            conflict: refusal.filter_map(|c| c["message"].as_str()).map(str::to_owned).next(),
            accepted: api::meta::condition::holds(definition, "NamesAccepted"),
            established: api::meta::condition::holds(definition, "Established"),
            is_terminating: definition.deletion_timestamp().is_some(),
            has_finalizer: definition.finalizers().any(|f| f == CLEANUP),
            resources: Vec::new(),
            schemas: [0; 32],
        };
        let before = before.filter(|before| before.uid == known.uid);
        let same = |b: &&CrdState| {
            b.generation == known.generation
                && b.held == known.held
                && b.is_terminating == known.is_terminating
                && b.is_served()
        };
        if known.is_served() {
            match before.filter(same) {
                Some(before) => {
                    known.resources.clone_from(&before.resources);
                    known.schemas = before.schemas;
                }
                None => known.build_resources(definition, before),
            }
        }
        known
    }

    /// Builds the resources. Unchanged schemas are reused, which also tells the cache that its objects stay.
    fn build_resources(&mut self, definition: &Object, before: Option<&CrdState>) {
        self.schemas = resource::schemas_digest(definition);
        let before = before.filter(|before| before.schemas == self.schemas);
        let compiled = before.and_then(|before| before.resources.first()?.shared.as_deref());
        self.resources = resource::resources(definition, &self.held, compiled);
    }

    fn is_served(&self) -> bool {
        self.accepted || self.established
    }

    /// Whether the CRD needs no write, whatever other CRDs do.
    fn is_settled(&self) -> bool {
        let has_names = self.accepted && self.wanted == self.held && self.conflict.is_none();
        has_names && self.established && self.has_finalizer && !self.is_terminating
    }
}

/// All CRDs, by name.
#[derive(Debug, Default)]
pub(super) struct Known {
    all: BTreeMap<String, CrdState>,
    unsettled: BTreeSet<String>,
    holders: Holders,
    /// The CRDs that have changed since [`Self::take_changed`], with the resources that they had then.
    changed: BTreeMap<String, Vec<Arc<Resource>>>,
}

impl Known {
    /// No CRD gets a name of a built-in resource in `catalog`.
    pub(super) fn new(catalog: &Catalog) -> Self {
        let mut known = Self::default();
        for resource in catalog.iter().filter(|resource| !resource.custom) {
            known.holders.set(&resource.group, "", &Names::of(resource), true);
        }
        known
    }

    pub(super) fn get(&self, name: &str) -> Option<&CrdState> {
        self.all.get(name)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.all.keys()
    }

    /// The CRDs that may need a write.
    pub(super) fn unsettled(&self) -> impl Iterator<Item = &CrdState> {
        self.unsettled.iter().map(|name| &self.all[name])
    }

    /// Adds, replaces or removes a CRD.
    pub(super) fn set(&mut self, name: &str, new: Option<CrdState>) {
        let old = self.all.remove(name);
        self.unsettled.remove(name);
        if let Some(old) = &old {
            self.holders.set(&old.group, name, &old.held, false);
        }
        self.changed.entry(name.into()).or_insert(old.map(|old| old.resources).unwrap_or_default());
        if let Some(new) = new {
            self.holders.set(&new.group, name, &new.held, true);
            self.unsettled.extend((!new.is_settled()).then(|| name.to_owned()));
            self.all.insert(name.into(), new);
        }
    }

    pub(super) fn take_changed(&mut self) -> BTreeMap<String, Vec<Arc<Resource>>> {
        std::mem::take(&mut self.changed)
    }

    /// Those of the `wanted` names that belong to built-in resources or other CRDs.
    pub(super) fn taken(&self, crd: &CrdState, wanted: &Names) -> Taken {
        self.holders.taken(&crd.group, &crd.name, wanted)
    }

    /// Whether a CRD's accepted names, conflict or finalizer need an update.
    pub(super) fn needs_names(&self, crd: &CrdState) -> bool {
        let (names, conflict) = names::decide(&crd.wanted, &crd.held, &self.taken(crd, &crd.wanted));
        let is_decided = crd.accepted || crd.conflict.is_some();
        let is_current = is_decided && names == crd.held && conflict.map(|c| c.message) == crd.conflict;
        !crd.is_terminating && !(crd.has_finalizer && is_current)
    }
}
