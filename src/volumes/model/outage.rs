//! Tells a person the choice for a claim whose data are out of reach: to wait, or to give writes up for its standby.

use jiff::Timestamp;

use crate::{Site, Volume, World, disk::Presence};

/// The state of a volume that a failover would bring back. It names no figure that changes while the state lasts,
/// because it is stored in the claim and in events.
#[derive(Debug)]
pub struct Outage {
    /// Why the data are out of reach.
    pub cause: String,
    /// The command, and the writes that it gives up.
    pub advice: String,
}

/// `None` if a volume's data are within reach or about to be replaced, or if no standby has any.
#[must_use]
pub fn outage(world: &World, volume: &Volume) -> Option<Outage> {
    if !volume.wants_standby() || world.transition_of(&volume.name).is_some() {
        return None;
    }
    let at = &volume.record.at;
    let home = &at.host;
    let is_missing = world.presence(at) == Some(Presence::Missing);
    if !is_missing && !world.is_down(home) {
        return None;
    }
    let own = world.standby_moment(&[volume])?;
    let moment = world.standby_moment(&world.standby_group(volume)).unwrap_or(own);
    let (cause, loss) = if is_missing {
        (format!("the volume's folder on node {home} is missing"), format!("after {moment:.0}"))
    } else if world.silent_since(volume).is_some() {
        let extent = extent_of_loss(world, volume, moment)?;
        (format!("the volume's node {home} is down"), format!("after {moment:.0}. {extent}"))
    } else {
        // The standby may still be getting changes.
        let cause = format!("the volume's node {home} does not report, but its machine still answers");
        (cause, "that the standby lacks".into())
    };
    let (namespace, name) = volume.claim_name().split_once('/')?;
    let advice = format!(
        "No write is lost if it returns. To use the standby instead, make sure that the old pods no longer run, and run \
         trireme volume failover {name} --namespace {namespace} on a master. That gives up all writes {loss}"
    );
    Some(Outage { cause, advice })
}

/// A description of the writes after `moment` on a volume's node; `None` if that node is up.
#[must_use]
pub fn extent_of_loss(world: &World, volume: &Volume, moment: Timestamp) -> Option<String> {
    let home = &volume.record.at.host;
    if matches!(world.sites.get(home), Some(Site::Up { .. })) {
        return None;
    }
    Some(match world.silent_since(volume) {
        Some(since) => format!(
            "Node {home} last answered {} s after that time; if it is only cut off, its pods are still writing",
            world.last_answer(volume, since).duration_since(moment).as_secs().max(0)
        ),
        None => format!("Node {home} is not known to be off, so its pods may still be writing"),
    })
}

impl World {
    /// The time since which a volume's machine has not answered its standby.
    pub(crate) fn silent_since(&self, volume: &Volume) -> Option<Timestamp> {
        self.standby_report(volume)?.silent_since
    }

    /// The last sign of life of a volume's node, which may have reached the masters for longer than its standby.
    pub(crate) fn last_answer(&self, volume: &Volume, silent_since: Timestamp) -> Timestamp {
        let renewed = self.nodes.get(&volume.record.at.host).and_then(|node| node.renewed);
        silent_since.max(renewed.unwrap_or(silent_since))
    }
}
