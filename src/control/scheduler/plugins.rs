//! The scheduling plug-ins, one file each, and their table.
//!
//! A plug-in is prepared once per decision, which computes the state that all nodes share, and is then called
//! for each node. It sees only the snapshot and the pod: it keeps no state between decisions and knows
//! nothing of event order, time or the API.

mod affinity;
mod dynamic_resources;
mod image;
mod interface;
mod interpod;
mod name;
mod ports;
mod resources;
mod spread;
mod taint;
mod unschedulable;
mod volume_binding;
mod volume_limits;
mod volume_restrictions;
mod volume_zone;

use crate::event::Event;
use crate::pod::PendingPod;
pub(crate) use interface::{Context, MAX_SCORE, Plugin, Reject, Row};

/// All plug-ins, with the cheap filters first.
pub(crate) const ROWS: &[Row] = &[
    Row { name: "NodeUnschedulable", weight: 0, prepare: unschedulable::prepare, hint: unschedulable::hint },
    Row { name: "NodeName", weight: 0, prepare: name::prepare, hint: name::hint },
    Row { name: "TaintToleration", weight: 3, prepare: taint::prepare, hint: taint::hint },
    Row { name: "NodeAffinity", weight: 2, prepare: affinity::prepare, hint: affinity::hint },
    Row { name: "NodePorts", weight: 0, prepare: ports::prepare, hint: ports::hint },
    Row { name: "NodeResourcesFit", weight: 1, prepare: resources::prepare_fit, hint: resources::hint },
    Row {
        name: "VolumeRestrictions",
        weight: 0,
        prepare: volume_restrictions::prepare,
        hint: volume_restrictions::hint,
    },
    Row { name: "NodeVolumeLimits", weight: 0, prepare: volume_limits::prepare, hint: volume_limits::hint },
    Row { name: "VolumeBinding", weight: 0, prepare: volume_binding::prepare, hint: volume_binding::hint },
    Row { name: "VolumeZone", weight: 0, prepare: volume_zone::prepare, hint: volume_zone::hint },
    Row { name: "PodTopologySpread", weight: 2, prepare: spread::prepare, hint: spread::hint },
    Row { name: "InterPodAffinity", weight: 2, prepare: interpod::prepare, hint: interpod::hint },
    Row {
        name: "DynamicResources",
        weight: 0,
        prepare: dynamic_resources::prepare,
        hint: dynamic_resources::hint,
    },
    Row {
        name: "NodeResourcesBalancedAllocation",
        weight: 1,
        prepare: resources::prepare_balanced,
        hint: never,
    },
    Row { name: "ImageLocality", weight: 1, prepare: image::prepare, hint: never },
];

/// The queueing hint of plug-ins that only score.
fn never(_event: &Event, _pod: &PendingPod) -> bool {
    false
}
