//! VolumeRestrictions: only one pod at a time may use a ReadWriteOncePod claim, and only one on a node may write to a disk.

use super::interface::{Context, Plugin, Reject};
use crate::disk::conflict;
use crate::event::Event;
use crate::pod::{PendingPod, PodInfo};
use crate::snapshot::{NodeInfo, Snapshot};
use crate::storage::ClaimKey;

struct Restrictions<'a> {
    pod: &'a PodInfo,
    exclusive: Vec<ClaimKey>,
    is_taken: bool,
}

fn uses(pod: &PodInfo, claims: &[ClaimKey]) -> bool {
    pod.claims.iter().any(|claim| claims.contains(&pod.claim_key(claim)))
}

fn exclusive(snapshot: &Snapshot, pod: &PodInfo) -> Vec<ClaimKey> {
    let keys = pod.claims.iter().map(|claim| pod.claim_key(claim));
    let modes = |key: &ClaimKey| snapshot.storage().claim(key)?.spec.as_ref()?.access_modes.as_ref();
    keys.filter(|key| modes(key).is_some_and(|m| m.iter().any(|mode| mode == "ReadWriteOncePod"))).collect()
}

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    let Context { snapshot, pod, .. } = *context;
    let exclusive = exclusive(snapshot, pod);
    if exclusive.is_empty() && pod.disks.is_empty() {
        return None;
    }
    let others = || snapshot.nodes().flat_map(|node| node.pods.values()).filter(|o| o.uid() != pod.uid());
    let is_taken = !exclusive.is_empty() && others().any(|other| uses(other, &exclusive));
    Some(Box::new(Restrictions { pod, exclusive, is_taken }))
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    match event {
        Event::PodRemoved(gone) => {
            gone.claims.iter().any(|claim| pod.claims.iter().any(|own| own.name == claim.name))
                || conflict(&gone.disks, &pod.disks)
        }
        Event::NodeAdded(_) => !pod.disks.is_empty(),
        _ => false,
    }
}

impl Plugin for Restrictions<'_> {
    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        let others = || node.pods.values().filter(|other| other.uid() != self.pod.uid());
        if others().any(|other| conflict(&other.disks, &self.pod.disks)) {
            return Reject::new("node(s) had no available disk");
        }
        // `is_taken` misses the pods that are nominated to the node.
        if self.is_taken || others().any(|other| uses(other, &self.exclusive)) {
            return Reject::new(
                "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by \
                 another pod",
            );
        }
        Ok(())
    }
}
