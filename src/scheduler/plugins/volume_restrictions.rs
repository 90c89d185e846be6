//! VolumeRestrictions: only one pod at a time may use a ReadWriteOncePod claim.

use super::interface::{Context, Plugin, Reject};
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
    if exclusive.is_empty() {
        return None;
    }
    let others = || snapshot.nodes().flat_map(|node| node.pods.values()).filter(|o| o.uid() != pod.uid());
    let is_taken = others().any(|other| uses(other, &exclusive));
    Some(Box::new(Restrictions { pod, exclusive, is_taken }))
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    matches!(event, Event::PodRemoved(gone) if gone.claims.iter().any(|claim| pod.claims.contains(claim)))
}

impl Plugin for Restrictions<'_> {
    /// Preemption can help only on the node that runs the other pod.
    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        let why =
            "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";
        let others = node.pods.values().filter(|other| other.uid() != self.pod.uid());
        match others.into_iter().any(|other| uses(other, &self.exclusive)) {
            true => Reject::new(why),
            false if self.is_taken => Reject::unresolvable(why),
            false => Ok(()),
        }
    }
}
