//! The counters that the devices of a pool share, such as the memory of a GPU with overlapping partitions. Pure.
//!
//! Amounts are in thousandths. A counter that the pool lacks has nothing left.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::resource::v1::{Counter, Device, ResourceSliceSpec};

use super::taken::Taken;

/// Driver, pool, counter set and counter.
type Id<'a> = [&'a str; 4];

fn amounts<'a>(
    slice: &'a ResourceSliceSpec,
    set: &'a str,
    counters: &'a BTreeMap<String, Counter>,
) -> impl Iterator<Item = (Id<'a>, i128)> {
    counters.iter().map(move |(name, counter)| {
        let amount = meta::quantity::milli(&counter.value.0).unwrap_or(0).max(0);
        ([slice.driver.as_str(), slice.pool.name.as_str(), set, name.as_str()], amount)
    })
}

fn consumed<'a>(slice: &'a ResourceSliceSpec, device: &'a Device) -> impl Iterator<Item = (Id<'a>, i128)> {
    device
        .consumes_counters
        .iter()
        .flatten()
        .flat_map(move |one| amounts(slice, &one.counter_set, &one.counters))
}

/// The amounts that the allocated devices leave of the counters of some pools.
#[derive(Default)]
pub(super) struct Remaining<'a>(HashMap<Id<'a>, i128>);

impl<'a> Remaining<'a> {
    /// Adds the slices of one pool. Its devices on all nodes count.
    pub(super) fn add(&mut self, pool: &[&'a ResourceSliceSpec], taken: &Taken) {
        let Some(slice) = pool.iter().find(|slice| slice.shared_counters.is_some()) else { return };
        let allocated = taken.of_pool(&slice.driver, &slice.pool.name);
        let devices =
            pool.iter().flat_map(|&slice| slice.devices.iter().flatten().map(move |one| (slice, one)));
        let in_use: Vec<_> = devices.filter(|(_, one)| allocated.contains(one.name.as_str())).collect();
        // Only the slices record a device's share, so an allocated device that they no longer list may overlap any other.
        if in_use.len() < allocated.len() {
            return;
        }
        for &slice in pool {
            let sets = slice.shared_counters.iter().flatten();
            self.0.extend(sets.flat_map(|set| amounts(slice, &set.name, &set.counters)));
        }
        for (id, amount) in in_use.into_iter().flat_map(|(slice, device)| consumed(slice, device)) {
            self.0.entry(id).and_modify(|left| *left = left.saturating_sub(amount).max(0));
        }
    }

    /// The counters of these devices, which are numbered in this order.
    pub(super) fn of(&self, devices: impl Iterator<Item = (&'a ResourceSliceSpec, &'a Device)>) -> Counters {
        let mut counters = Counters::default();
        let mut numbers = HashMap::new();
        for (slice, device) in devices {
            let numbered = consumed(slice, device).map(|(id, amount)| {
                let number = numbers.entry(id).or_insert_with(|| {
                    counters.left.push(self.0.get(&id).copied().unwrap_or(0));
                    counters.left.len() - 1
                });
                (*number, amount)
            });
            let uses = numbered.collect();
            counters.uses.push(uses);
        }
        counters
    }
}

/// The counters of one node's devices. Both are numbers here.
#[derive(Default)]
pub(super) struct Counters {
    /// The remaining amount of each counter.
    pub(super) left: Vec<i128>,
    /// The counters that each device consumes, with the amounts.
    pub(super) uses: Vec<Vec<(usize, i128)>>,
}

impl Counters {
    /// The remaining amounts with these devices allocated; `None` if they exceed a counter.
    pub(super) fn after(&self, devices: impl Iterator<Item = usize>) -> Option<Vec<i128>> {
        let mut left = self.left.clone();
        for &(counter, amount) in devices.filter_map(|device| self.uses.get(device)).flatten() {
            left[counter] -= amount;
            if left[counter] < 0 {
                return None;
            }
        }
        Some(left)
    }

    /// Whether `left` suffices for a device.
    pub(super) fn allow(&self, left: &[i128], device: usize) -> bool {
        self.uses.get(device).into_iter().flatten().all(|&(counter, amount)| amount <= left[counter])
    }
}
