//! The RollingUpdate and Recreate strategies.

use k8s_openapi::api::apps::v1::ReplicaSet;

use super::{Pass, actual, available, wanted};
use crate::{common::pods, framework::store::Index};

impl Pass<'_> {
    /// One step of a rolling update.
    pub(super) fn roll(&mut self) {
        if self.sync_new(true) {
            return;
        }
        if !self.grow_new() && !self.shrink_old() && self.is_complete() {
            self.cleanup();
        }
        self.sync_rollout_status();
    }

    /// One step of the Recreate strategy: scale the old ReplicaSets to zero, wait for their pods to
    /// terminate, then scale up the new one.
    pub(super) fn recreate(&mut self) {
        if self.new.is_some() && self.sync_new(false) {
            return;
        }
        if self.stop_old() || self.old_pods_live() {
            return self.sync_rollout_status();
        }
        if self.new.is_none() && self.sync_new(true) {
            return;
        }
        let desired = self.desired;
        if let Some(mut set) = self.new.take_if(|set| wanted(set) != desired) {
            self.resize(&mut set, desired);
            self.new = Some(set);
        }
        if self.is_complete() {
            self.cleanup();
        }
        self.sync_rollout_status();
    }

    fn stop_old(&mut self) -> bool {
        let mut old = std::mem::take(&mut self.old);
        let mut scaled = false;
        for set in old.iter_mut().filter(|s| wanted(s) > 0) {
            scaled |= self.resize(set, 0);
        }
        self.old = old;
        scaled
    }

    /// Whether a pod of an old ReplicaSet may still be running, including terminating pods.
    fn old_pods_live(&self) -> bool {
        let store = &self.context.stores.pods;
        self.old.iter().any(|set| {
            let uid = set.metadata.uid.as_deref().unwrap_or_default();
            actual(set) > 0 || store.by(Index::Owner, uid).iter().any(|p| !pods::is_finished(p))
        })
    }

    /// Scales the new ReplicaSet. Returns whether its size changed.
    fn grow_new(&mut self) -> bool {
        let Some(mut set) = self.new.take() else { return false };
        let current = wanted(&set);
        let size = if current > self.desired {
            self.desired
        } else {
            // `new_size` must count this set's replicas too, so add the set to `old` temporarily.
            self.old.push(set.clone());
            let size = self.new_size(current);
            self.old.pop();
            size
        };
        let changed = current != size && self.resize(&mut set, size);
        self.new = Some(set);
        changed
    }

    /// Scales down old ReplicaSets: first their unavailable replicas, then as many available ones as
    /// `maxUnavailable` allows.
    fn shrink_old(&mut self) -> bool {
        if self.old.iter().all(|set| wanted(set) == 0) {
            return false;
        }
        let least = self.desired - self.max_unavailable;
        let new_unavailable = self.new.as_ref().map_or(0, |n| wanted(n) - available(n));
        let most = (self.total_wanted() - least).saturating_sub(new_unavailable);
        if most <= 0 {
            return false;
        }
        let mut sizes: Vec<i32> = self.old.iter().map(wanted).collect();
        let before = sizes.clone();
        drop_unhealthy(&self.old, &mut sizes, most);
        // A ReplicaSet that was just scaled down still reports the removed replicas as available until its
        // status is updated.
        let available_now = pods::total(self.all().map(|set| available(set).min(wanted(set))));
        drop_healthy(&mut sizes, available_now - least);
        let mut old = std::mem::take(&mut self.old);
        for ((set, size), was) in old.iter_mut().zip(&sizes).zip(&before) {
            if size != was {
                self.resize(set, *size);
            }
        }
        self.old = old;
        sizes != before
    }

    /// Whether the rollout is complete, according to the last written status.
    pub(super) fn is_complete(&self) -> bool {
        self.complete_in(&self.status())
    }
}

/// Removes up to `most` unavailable replicas, from the oldest ReplicaSets first.
fn drop_unhealthy(old: &[ReplicaSet], sizes: &mut [i32], most: i32) {
    let mut left = most;
    for (set, size) in old.iter().zip(sizes) {
        let count = (*size - available(set)).min(left).max(0);
        *size -= count;
        left -= count;
    }
}

/// Removes up to `most` replicas, from the oldest ReplicaSets first.
fn drop_healthy(sizes: &mut [i32], most: i32) {
    let mut left = most.max(0);
    for size in sizes {
        let count = (*size).min(left);
        *size -= count;
        left -= count;
    }
}
