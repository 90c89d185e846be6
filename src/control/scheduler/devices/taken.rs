//! The devices that claims have or are promised. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::resource::v1::AllocationResult;
use meta::rules::device_claims::{DeviceId, exclusive};

/// The number of allocations that have each device. A promise and the claim that fulfils it may both count.
#[derive(Clone, Debug, Default)]
pub(super) struct Taken(BTreeMap<DeviceId, usize>);

impl Taken {
    pub(super) fn replace(&mut self, old: Option<&AllocationResult>, new: Option<&AllocationResult>) {
        for device in new.into_iter().flat_map(exclusive) {
            *self.0.entry(device).or_default() += 1;
        }
        for device in old.into_iter().flat_map(exclusive) {
            if let Some(count @ 2..) = self.0.remove(&device) {
                self.0.insert(device, count - 1);
            }
        }
    }

    pub(super) fn contains(&self, device: &DeviceId) -> bool {
        self.0.contains_key(device)
    }

    /// The names of those in one pool.
    pub(super) fn of_pool(&self, driver: &str, pool: &str) -> BTreeSet<&str> {
        let from = self.0.range((driver.into(), pool.into(), String::new())..).map(|(id, _)| id);
        from.take_while(|id| id.0 == driver && id.1 == pool).map(|id| id.2.as_str()).collect()
    }
}
