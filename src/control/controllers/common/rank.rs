//! The order in which a scale-down deletes pods.

use std::cmp::Reverse;

use jiff::Timestamp;

use crate::{
    common::{
        pods,
        slim_pod::{ContainerStatus, Pod},
    },
    framework::controller::elapsed,
};

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

pub(crate) type Rank = (bool, u8, bool, i32, Reverse<usize>, u32, Reverse<(i32, i32)>, u32, Option<String>);

/// Deletion order, lowest first: unassigned, pending, not ready, low deletion cost, on crowded nodes,
/// recently ready, often restarted, young. Among pods of similar age the UID decides, which is effectively
/// random: always deleting the youngest would empty the zone that was filled last.
pub(crate) fn rank(pod: &Pod, crowd: usize, now: Timestamp) -> Rank {
    let phase = match pods::phase(pod) {
        "Pending" => 0,
        "Unknown" | "" => 1,
        _ => 2,
    };
    let cost = pod.metadata.annotations.as_ref().and_then(|a| a.get(DELETION_COST));
    let ready = pods::ready_since(pod);
    (
        pods::node(pod).is_some(),
        phase,
        ready.is_some(),
        cost.and_then(|c| c.parse().ok()).unwrap_or(0),
        Reverse(crowd),
        ready.map_or(0, |since| log_age(since, now)),
        Reverse(restarts(pod)),
        pods::created(pod).map_or(0, |since| log_age(since, now)),
        pod.metadata.uid.clone(),
    )
}

/// The highest restart count of a pod's regular containers, and that of its sidecars.
fn restarts(pod: &Pod) -> (i32, i32) {
    let Some(status) = &pod.status else { return (0, 0) };
    let is_sidecar = |one: &&ContainerStatus| pods::sidecars(pod).any(|sidecar| sidecar.name == one.name);
    let regular = status.container_statuses.iter().flatten().map(|one| one.restart_count);
    let sidecars = status.init_container_statuses.iter().flatten().filter(is_sidecar);
    (regular.max().unwrap_or(0), sidecars.map(|one| one.restart_count).max().unwrap_or(0))
}

/// An age on a logarithmic (base 2) scale.
fn log_age(since: Timestamp, now: Timestamp) -> u32 {
    elapsed(since, now).as_nanos().checked_ilog2().map_or(0, |power| power + 1)
}
