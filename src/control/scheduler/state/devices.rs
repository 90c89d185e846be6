//! The events of ResourceClaims, ResourceSlices, DeviceClasses and DeviceTaintRules, and the devices that are kept
//! for assumed pods.

use std::time::Duration;

use client::Change;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use meta::kinds::DeviceTaintRule;

use super::{State, name, put};
use crate::event::Event;
use crate::pod::PendingPod;
use crate::storage::{ClaimKey, key};

impl State {
    /// Handles a ResourceClaim event.
    pub(crate) fn resource_claim(&mut self, change: &Change<ResourceClaim>, now: Duration) {
        let key = key(&change.latest().metadata);
        if self.snapshot.devices_mut().set_claim(&key, change.new.as_ref()) {
            self.on_devices_freed(now);
        }
        self.queue.event(&Event::ResourceClaim(key), now);
    }

    /// Handles a ResourceSlice event.
    pub(crate) fn slice(&mut self, change: &Change<ResourceSlice>, now: Duration) {
        let pools = &mut self.snapshot.devices_mut().pools;
        change.old.iter().for_each(|slice| pools.set(slice, false));
        change.new.iter().for_each(|slice| pools.set(slice, true));
        self.on_devices_freed(now);
    }

    /// Handles a DeviceClass event.
    pub(crate) fn device_class(&mut self, change: &Change<DeviceClass>, now: Duration) {
        put(&mut self.snapshot.devices_mut().classes, name(change), change);
        self.on_devices_freed(now);
    }

    /// Handles a DeviceTaintRule event.
    pub(crate) fn taint_rule(&mut self, change: &Change<DeviceTaintRule>, now: Duration) {
        put(&mut self.snapshot.devices_mut().taint_rules, name(change), change);
        self.on_devices_freed(now);
    }

    /// Retries the pods that wait for devices.
    pub(crate) fn on_devices_freed(&mut self, now: Duration) {
        self.queue.event(&Event::Devices, now);
    }

    /// Keeps devices for the open claims of a pod on a feasible node.
    pub(super) fn promise_devices(&mut self, pod: &PendingPod, node: &str) {
        let allocator = self.snapshot.devices().needs(pod).ok().and_then(|needs| needs.allocator);
        let on = allocator.zip(self.snapshot.node(node));
        let allocations = on.and_then(|(allocator, info)| allocator.on(node, info.labels()).ok());
        self.snapshot.devices_mut().promise(pod.uid(), allocations.unwrap_or_default());
    }

    /// Keeps pods from being scheduled with a claim until its deallocation has an outcome. `false` if its own pod has
    /// been scheduled meanwhile, or the claim has changed.
    pub(crate) fn begin_deallocation(&mut self, pod: &PendingPod, claim: &ResourceClaim) -> bool {
        !self.snapshot.has_node(pod.uid()) && self.snapshot.devices_mut().hold(pod.uid(), claim)
    }

    /// Handles a write to a claim that has certainly failed.
    pub(crate) fn on_claim_unchanged(&mut self, key: &ClaimKey, now: Duration) {
        self.snapshot.devices_mut().refused(key);
        self.on_devices_freed(now);
    }

    /// Releases the devices that are kept for a pod, unless their allocation was sent.
    pub(super) fn forget_devices(&mut self, uid: &str, now: Duration) {
        if self.snapshot.devices().has_unsent(uid) {
            self.snapshot.devices_mut().forget(uid);
            self.on_devices_freed(now);
        }
    }
}
