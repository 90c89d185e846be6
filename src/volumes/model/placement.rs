//! The rule that data go only where their pods may run. Standbys, moves, restores, failovers and clones all follow it.
//!
//! Invariant: a claim's present pods decide, also those that wait for a node. Without any, its last ones do.

use crate::{Pod, Volume, World, disk::Presence, mutant::Mutant};

impl World {
    /// Checks that a host may get a volume's data.
    pub(crate) fn check_allowed(&self, volume: &Volume, host: &str) -> Result<(), String> {
        let at = &volume.record.at;
        if at.host == host && self.presence(at) != Some(Presence::Missing) {
            return Ok(());
        }
        let claim = volume.claim_name();
        if self.pods_of(&volume.name).any(|pod| excludes(pod, host)) {
            Err("the pod's node selector, node affinity or tolerations exclude the node".into())
        } else if !self.has_pods(volume) && was_excluded(volume, host) {
            Err(format!(
                "the node selector, node affinity or tolerations of the last pod of the claim {claim} exclude the node. To \
                 change that, create its next pod first"
            ))
        } else {
            Ok(())
        }
    }

    /// Checks that anything says where a volume's data may go. Otherwise only a person can choose another host.
    pub(crate) fn check_known(&self, volume: &Volume) -> Result<(), String> {
        let is_known = volume.claim.as_ref().is_some_and(|claim| claim.last_excluded.is_some());
        if is_known || self.has_pods(volume) {
            return Ok(());
        }
        Err("no pod has shown yet which nodes may have the data".into())
    }

    /// Whether a host must give up its standby of a volume. A pod that waits for a node may have a mistyped selector,
    /// and the standby of a volume that is out of reach may be its last copy.
    pub(crate) fn must_erase(&self, volume: &Volume, host: &str) -> bool {
        let at = &volume.record.at;
        let mut running = self.pods_of(&volume.name).filter(|pod| pod.host.as_ref() == Some(&at.host));
        let is_certain = was_excluded(volume, host) || running.any(|pod| excludes(pod, host));
        is_certain && self.is_present(at) && self.check_allowed(volume, host).is_err()
    }

    fn has_pods(&self, volume: &Volume) -> bool {
        self.pods_of(&volume.name).next().is_some()
    }
}

/// A pod may stay on its node after that has got a taint or lost a label.
fn excludes(pod: &Pod, host: &str) -> bool {
    pod.excluded.contains(host) && pod.host.as_deref() != Some(host)
}

fn was_excluded(volume: &Volume, host: &str) -> bool {
    let last = volume.claim.as_ref().and_then(|claim| claim.last_excluded.as_ref());
    last.is_some_and(|hosts| hosts.contains(host)) && !Mutant::ForgetsLastPod.is_on()
}
