//! The devices that ResourceSlices offer, and the nodes that can reach them. Pure.
//!
//! Only the newest generation of a pool counts, and only once all its slices are there and no name is used twice. So a
//! pool that a driver is rewriting is never seen in part.

use std::collections::{BTreeMap, HashMap, HashSet};

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, ResourceSlice, ResourceSliceSpec};
use meta::rules::device_claims::DeviceId;
use meta::rules::device_taints::newest_generation;
use meta::rules::placement::matches_selector;

use super::counters::Remaining;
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

/// The slices of the newest generations, each with whether its pool is usable.
#[derive(Default)]
pub(super) struct Pools<'a> {
    local: HashMap<&'a str, Vec<(&'a ResourceSliceSpec, bool)>>,
    shared: Vec<(&'a ResourceSliceSpec, bool)>,
    pub(super) remaining: Remaining<'a>,
}

impl<'a> Pools<'a> {
    pub(super) fn new(slices: impl Iterator<Item = &'a ResourceSlice>, taken: &HashSet<DeviceId>) -> Self {
        let mut pools: BTreeMap<(&str, &str), Vec<&ResourceSliceSpec>> = BTreeMap::new();
        slices.for_each(|one| {
            pools.entry((&one.spec.driver, &one.spec.pool.name)).or_default().push(&one.spec)
        });
        let mut all = Self::default();
        let mut allocated: HashMap<(&str, &str), usize> = HashMap::new();
        for (driver, pool, _) in taken {
            *allocated.entry((driver, pool)).or_default() += 1;
        }
        for (id, slices) in pools {
            let pool = newest_generation(slices);
            all.remaining.add(&pool, taken, allocated.get(&id).copied().unwrap_or(0));
            let mut names = HashSet::new();
            let mut sets = HashSet::new();
            let is_usable =
                pool.iter().all(|slice| usize::try_from(slice.pool.resource_slice_count) == Ok(pool.len()))
                    && pool
                        .iter()
                        .flat_map(|slice| slice.devices.iter().flatten())
                        .all(|device| names.insert(&device.name))
                    && pool
                        .iter()
                        .flat_map(|slice| slice.shared_counters.iter().flatten())
                        .all(|set| sets.insert(&set.name));
            for slice in pool {
                let list = slice
                    .node_name
                    .as_deref()
                    .map_or(&mut all.shared, |node| all.local.entry(node).or_default());
                list.push((slice, is_usable));
            }
        }
        all
    }

    /// The devices that a node can reach, and whether those are all: no pool of the node is unusable.
    pub(super) fn on(&self, node: &str, labels: &Labels) -> (Vec<Offer<'a>>, bool) {
        let reaches = |slice: &ResourceSliceSpec| {
            slice.all_nodes == Some(true)
                || slice.per_device_node_selection == Some(true)
                || slice.node_selector.as_ref().is_some_and(|one| matches_selector(one, node, labels))
        };
        let slices = self
            .local
            .get(node)
            .into_iter()
            .flatten()
            .chain(self.shared.iter().filter(|(slice, _)| reaches(slice)));
        let usable = slices.clone().filter(|(_, is_usable)| *is_usable);
        let offers = usable
            .flat_map(|(slice, _)| slice.devices.iter().flatten().map(|device| Offer { slice, device }))
            .filter(|offer| offer.selects(node, labels));
        (offers.collect(), slices.into_iter().all(|(_, is_usable)| *is_usable))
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
