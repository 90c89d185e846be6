//! Cache of the objects of dynamic resource allocation, with the allocations that informers do not show yet.
//!
//! Invariants:
//! - A device is allocated to at most one claim, apart from admin access.
//! - No allocation exceeds a counter that devices share, so overlapping partitions exclude each other.
//! - An allocation that was sent keeps its devices until the cache shows the outcome of that write.
//! - A new leader allocates nothing until its cache has the allocations of the leaders before it.

mod allocator;
mod counters;
mod matching;
mod pools;
mod taken;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{
    AllocationResult, Device, DeviceClass, DeviceTaint, ResourceClaim, ResourceSliceSpec,
};
use meta::kinds::DeviceTaintRule;
use meta::rules::device_claims::{self, MAX_CONSUMERS, Named, allocation, consumers, is_reserved_for};
use meta::rules::device_taints;

use crate::pod::PendingPod;
use crate::storage::{ClaimKey, key, version};
pub(crate) use allocator::{Allocator, Refusal};
use pools::Pools;
use taken::Taken;

/// An allocation that was decided for a pod.
#[derive(Clone, Debug)]
struct Promise {
    pod: String,
    allocation: AllocationResult,
    /// The claim's resourceVersion that is the precondition of the write, once it may have been sent.
    sent_at: Option<u64>,
}

/// The cache of device objects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Devices {
    claims: BTreeMap<ClaimKey, Arc<ResourceClaim>>,
    pub(crate) classes: BTreeMap<String, Arc<DeviceClass>>,
    pub(crate) pools: Pools,
    pub(crate) taint_rules: BTreeMap<String, Arc<DeviceTaintRule>>,
    promises: BTreeMap<ClaimKey, Promise>,
    taken: Taken,
    /// Whether the cache has all allocations from before this leader's term.
    is_current: bool,
}

/// The constraints that a pod's ResourceClaims put on its node.
pub(crate) struct Needs<'a> {
    /// The node selectors of the claims that are allocated already.
    pub(crate) selectors: Vec<&'a NodeSelector>,
    /// The allocator for the other claims, if there are any.
    pub(crate) allocator: Option<Allocator<'a>>,
}

impl Devices {
    /// Adds, updates or removes (`None`) a claim. Returns whether that has freed devices.
    pub(crate) fn set_claim(&mut self, key: &ClaimKey, claim: Option<&Arc<ResourceClaim>>) -> bool {
        let is_open = |promise: &Promise| {
            let (Some(claim), Some(known)) = (claim, self.claims.get(key)) else { return false };
            let is_before_write = promise.sent_at.is_none_or(|sent_at| version(&claim.metadata) <= sent_at);
            is_before_write && claim.metadata.uid == known.metadata.uid
        };
        let ended =
            if self.promises.get(key).is_some_and(is_open) { None } else { self.set_promise(key, None) };
        let old = match claim {
            Some(claim) => self.claims.insert(key.clone(), claim.clone()),
            None => self.claims.remove(key),
        };
        self.taken.replace(old.as_deref().and_then(allocation), claim.and_then(|claim| allocation(claim)));
        let mut before =
            ended.iter().map(|promise| &promise.allocation).chain(old.as_deref().and_then(allocation));
        before.any(|had| Some(had) != claim.and_then(|claim| allocation(claim)))
    }

    /// The claims of a pod, each once. `Err` if one of them rules out every node at present.
    pub(crate) fn claims_of(
        &self,
        pod: &PendingPod,
    ) -> Result<BTreeMap<ClaimKey, &Arc<ResourceClaim>>, String> {
        let mut all = BTreeMap::new();
        for (entry, named) in device_claims::of_pod(pod.pod()).filter(|(_, named)| *named != Named::Unneeded)
        {
            let name = named
                .name()
                .ok_or_else(|| format!("waiting for the ResourceClaim of {entry:?} to be created"))?;
            let key = (pod.namespace().to_owned(), name.to_owned());
            let claim = self.claims.get(&key).ok_or_else(|| format!("resourceclaim {name:?} not found"))?;
            let obstacles = [
                (claim.metadata.deletion_timestamp.is_some(), "is being deleted"),
                (!named.allows(claim, pod.uid()), "was not created for this pod"),
                (
                    consumers(claim).len() >= MAX_CONSUMERS && !is_reserved_for(claim, pod.uid()),
                    "has too many consumers",
                ),
            ];
            if let Some((_, why)) = obstacles.into_iter().find(|(holds, _)| *holds) {
                return Err(format!("resourceclaim {name:?} {why}"));
            }
            all.insert(key, claim);
        }
        Ok(all)
    }

    /// The constraints that a pod's claims put on its node. `Err` if they rule out every node at present.
    pub(crate) fn needs(&self, pod: &PendingPod) -> Result<Needs<'_>, String> {
        let (mut selectors, mut open) = (Vec::new(), Vec::new());
        for (key, claim) in self.claims_of(pod)? {
            match allocation(claim) {
                _ if self.promises.contains_key(&key) => {
                    return Err(format!("resourceclaim {:?} is being allocated", key.1));
                }
                Some(allocation) if self.evicts(allocation) => {
                    return Err(format!("resourceclaim {:?} has a device with a NoExecute taint", key.1));
                }
                Some(allocation) => selectors.extend(&allocation.node_selector),
                None if self.is_current => open.push(&**claim),
                None => return Err("the scheduler is still reading the ResourceClaims".into()),
            }
        }
        let allocator = (!open.is_empty()).then(|| Allocator::new(&open, self));
        Ok(Needs { selectors, allocator: allocator.transpose()? })
    }

    /// The taints of a device: its own, and those of rules.
    fn taints<'a>(
        &'a self,
        slice: &'a ResourceSliceSpec,
        device: &'a Device,
    ) -> impl Iterator<Item = &'a DeviceTaint> {
        let id = [slice.driver.as_str(), &slice.pool.name, &device.name];
        let ruled = self.taint_rules.values().filter_map(move |rule| device_taints::of_rule(rule, id));
        device.taints.iter().flatten().chain(ruled)
    }

    /// Whether a device of an allocation has a taint that would evict a new pod at once.
    fn evicts(&self, allocation: &AllocationResult) -> bool {
        device_claims::results(allocation).iter().any(|one| {
            let slices =
                self.pools.get(&one.driver, &one.pool).into_iter().flat_map(|pool| pool.slices.values());
            let rules = self.taint_rules.values();
            let taints =
                device_taints::of_allocated(one, slices.map(AsRef::as_ref), rules.map(AsRef::as_ref));
            let tolerations = one.tolerations.as_deref().unwrap_or_default();
            taints.iter().any(|taint| {
                taint.effect == device_taints::NO_EXECUTE && device_taints::blocks(taint, tolerations)
            })
        })
    }

    /// Sets or removes the promise for a claim, and returns the former one.
    fn set_promise(&mut self, key: &ClaimKey, new: Option<Promise>) -> Option<Promise> {
        let old = self.promises.remove(key);
        self.taken.replace(old.as_ref().map(|one| &one.allocation), new.as_ref().map(|one| &one.allocation));
        self.promises.extend(new.map(|new| (key.clone(), new)));
        old
    }

    fn release(&mut self, is_void: impl Fn(&Promise) -> bool) {
        for (_, promise) in self.promises.extract_if(.., |_, promise| is_void(promise)) {
            self.taken.replace(Some(&promise.allocation), None);
        }
    }

    /// Keeps the devices of these allocations for a pod.
    pub(crate) fn promise(&mut self, pod: &str, allocations: Vec<(ClaimKey, AllocationResult)>) {
        for (key, allocation) in allocations {
            self.set_promise(&key, Some(Promise { pod: pod.into(), allocation, sent_at: None }));
        }
    }

    /// The allocation to write for a pod, on the claim's resourceVersion `at`. `None` if it was released, or if the
    /// claim has changed since. Its devices are then kept until the cache has a later version, or until [`Self::refused`].
    pub(crate) fn send(&mut self, key: &ClaimKey, pod: &str, at: u64) -> Option<AllocationResult> {
        let is_current = self.claims.get(key).is_some_and(|claim| version(&claim.metadata) <= at);
        let promise = self.promises.get_mut(key).filter(|promise| promise.pod == pod && is_current)?;
        promise.sent_at = Some(at);
        Some(promise.allocation.clone())
    }

    /// Marks the allocation of a claim as sent, unless the claim has changed or has a promise. Returns whether it did.
    pub(crate) fn hold(&mut self, pod: &str, claim: &ResourceClaim) -> bool {
        let (key, sent_at) = (key(&claim.metadata), Some(version(&claim.metadata)));
        let is_current =
            self.claims.get(&key).is_some_and(|known| **known == *claim) && !self.promises.contains_key(&key);
        let Some(allocation) = allocation(claim).filter(|_| is_current).cloned() else { return false };
        self.set_promise(&key, Some(Promise { pod: pod.into(), allocation, sent_at }));
        true
    }

    /// Releases an allocation whose write has certainly failed.
    pub(crate) fn refused(&mut self, key: &ClaimKey) {
        self.set_promise(key, None);
    }

    /// Whether a pod has allocations that were not sent.
    pub(crate) fn has_unsent(&self, pod: &str) -> bool {
        self.promises.values().any(|promise| promise.pod == pod && promise.sent_at.is_none())
    }

    /// Releases the allocations for a pod that were not sent.
    pub(crate) fn forget(&mut self, pod: &str) {
        self.release(|promise| promise.pod == pod && promise.sent_at.is_none());
    }

    /// Begins a leadership term. The writes of earlier terms are fenced, so their promises are void.
    pub(crate) fn recover(&mut self) {
        self.release(|_| true);
        self.is_current = false;
    }

    /// Allows allocations, if the cache has those among the claims of a `live` list. Returns whether it has.
    pub(crate) fn catch_up(&mut self, live: &[ResourceClaim]) -> bool {
        let is_known = |claim: &ResourceClaim| {
            let known = self.claims.get(&key(&claim.metadata));
            known.is_some_and(|known| version(&known.metadata) >= version(&claim.metadata))
        };
        self.is_current = live.iter().filter(|claim| allocation(claim).is_some()).all(is_known);
        self.is_current
    }

    /// The claims that tie an unschedulable pod to some nodes, and that were allocated for it alone.
    pub(crate) fn stranded(&self, pod: &PendingPod) -> Vec<Arc<ResourceClaim>> {
        let is_stranded = |claim: &&Arc<ResourceClaim>| {
            device_claims::is_protected(claim)
                && allocation(claim).is_some_and(|allocation| allocation.node_selector.is_some())
                && consumers(claim).iter().all(|consumer| consumer.uid == pod.uid())
        };
        self.claims_of(pod).unwrap_or_default().into_values().filter(is_stranded).cloned().collect()
    }
}
