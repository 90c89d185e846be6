//! The devices that ResourceSlices offer, and the nodes that can reach them. Pure.
//!
//! Only the newest generation of a pool counts, and only once all its slices are there and no name is used twice. So a
//! pool that a driver is rewriting is never seen in part.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, ResourceSlice, ResourceSliceSpec};
use meta::rules::device_claims::DeviceId;
use meta::rules::device_taints::newest_generation;
use meta::rules::placement::matches_selector;

use crate::selector::Labels;

/// A device of a slice.
#[derive(Clone, Copy)]
pub(super) struct Offer<'a> {
    pub(super) slice: &'a ResourceSliceSpec,
    pub(super) device: &'a Device,
}

impl<'a> Offer<'a> {
    pub(super) fn id(self) -> DeviceId {
        (self.slice.driver.clone(), self.slice.pool.name.clone(), self.device.name.clone())
    }

    fn node_name(self) -> Option<&'a String> {
        self.slice.node_name.as_ref().or(self.device.node_name.as_ref())
    }

    fn node_selector(self) -> Option<&'a NodeSelector> {
        self.slice.node_selector.as_ref().or(self.device.node_selector.as_ref())
    }

    /// Whether the device is for this node, if its slice leaves that choice to its devices.
    fn selects(self, node: &str, labels: &Labels) -> bool {
        self.slice.per_device_node_selection != Some(true)
            || self.device.all_nodes == Some(true)
            || self.node_name().is_some_and(|name| name == node)
            || self.node_selector().is_some_and(|one| matches_selector(one, node, labels))
    }

    /// An attribute by its name with a domain. The slice may leave out the driver's own domain.
    pub(super) fn attribute(self, name: &str) -> Option<&'a DeviceAttribute> {
        let all = self.device.attributes.as_ref()?;
        all.get(name).or_else(|| all.get(name.strip_prefix(&self.slice.driver)?.strip_prefix('/')?))
    }
}

/// A driver and the name of one of its pools.
type PoolId = (String, String);

/// All slices of a pool, by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Pool {
    pub(super) slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// The newest generation, and whether that is usable. It is computed at the first use after a change.
    state: OnceLock<(i64, bool)>,
}

impl Pool {
    /// The slices of the newest generation.
    pub(super) fn newest(&self) -> Vec<&ResourceSliceSpec> {
        newest_generation(self.slices.values().map(|slice| &slice.spec).collect())
    }

    fn state(&self) -> (i64, bool) {
        *self.state.get_or_init(|| {
            let pool = self.newest();
            (pool.first().map_or(0, |slice| slice.pool.generation), Self::is_consistent(&pool))
        })
    }

    fn is_consistent(pool: &[&ResourceSliceSpec]) -> bool {
        let mut names = HashSet::new();
        let mut sets = HashSet::new();
        pool.iter().all(|slice| usize::try_from(slice.pool.resource_slice_count) == Ok(pool.len()))
            && pool.iter().flat_map(|slice| slice.devices.iter().flatten()).all(|one| names.insert(&one.name))
            && pool
                .iter()
                .flat_map(|slice| slice.shared_counters.iter().flatten())
                .all(|one| sets.insert(&one.name))
    }
}

/// All pools.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pools {
    all: BTreeMap<PoolId, Pool>,
    /// The node, the pool and the name of each slice. The node is empty for a slice without one.
    by_node: BTreeSet<(String, PoolId, String)>,
}

impl Pools {
    /// Adds, replaces or removes a slice of a pool.
    pub(crate) fn set(&mut self, slice: &Arc<ResourceSlice>, exists: bool) {
        let node = |slice: &ResourceSlice| slice.spec.node_name.clone().unwrap_or_default();
        let id = (slice.spec.driver.clone(), slice.spec.pool.name.clone());
        let name = slice.metadata.name.clone().unwrap_or_default();
        let pool = self.all.entry(id.clone()).or_default();
        pool.state.take();
        if let Some(old) = pool.slices.remove(&name) {
            self.by_node.remove(&(node(&old), id.clone(), name.clone()));
        }
        if exists {
            pool.slices.insert(name.clone(), slice.clone());
            self.by_node.insert((node(slice), id, name));
        } else if pool.slices.is_empty() {
            self.all.remove(&id);
        }
    }

    pub(super) fn get(&self, driver: &str, pool: &str) -> Option<&Pool> {
        self.all.get(&(driver.into(), pool.into()))
    }

    /// The devices that a node can reach, and whether those are all: no pool of the node is unusable.
    pub(super) fn on(&self, node: &str, labels: &Labels) -> (Vec<Offer<'_>>, bool) {
        let reaches = |slice: &ResourceSliceSpec| {
            slice.node_name.is_some()
                || slice.all_nodes == Some(true)
                || slice.per_device_node_selection == Some(true)
                || slice.node_selector.as_ref().is_some_and(|one| matches_selector(one, node, labels))
        };
        let (mut offers, mut is_complete) = (Vec::new(), true);
        let slices = [node, ""].into_iter().flat_map(|node| {
            let from = self.by_node.range((node.to_owned(), PoolId::default(), String::new())..);
            from.take_while(move |(other, ..)| other == node)
        });
        for (_, id, name) in slices {
            let pool = &self.all[id];
            let slice = &pool.slices[name].spec;
            let (generation, is_usable) = pool.state();
            if slice.pool.generation != generation || !reaches(slice) {
                continue;
            }
            is_complete &= is_usable;
            let devices = slice.devices.iter().flatten().filter(|_| is_usable);
            offers.extend(
                devices.map(|device| Offer { slice, device }).filter(|one| one.selects(node, labels)),
            );
        }
        (offers, is_complete)
    }
}

/// The nodes that can reach all of these devices; `None` for all nodes.
pub(super) fn node_selector(offers: &[Offer<'_>]) -> Option<NodeSelector> {
    let mut term = NodeSelectorTerm::default();
    if let Some(node) = offers.iter().find_map(|offer| offer.node_name().cloned()) {
        let name = NodeSelectorRequirement {
            key: "metadata.name".into(),
            operator: "In".into(),
            values: Some(vec![node]),
        };
        term.match_fields = Some(vec![name]);
    } else {
        // The selector of a slice or a device has exactly one term.
        for own in offers.iter().filter_map(|offer| offer.node_selector()?.node_selector_terms.first()) {
            for (all, more) in [
                (&mut term.match_fields, &own.match_fields),
                (&mut term.match_expressions, &own.match_expressions),
            ] {
                for requirement in more.iter().flatten() {
                    if !all.iter().flatten().any(|known| known == requirement) {
                        all.get_or_insert_default().push(requirement.clone());
                    }
                }
            }
        }
    }
    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}
