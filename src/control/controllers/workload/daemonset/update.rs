//! Rolling update of a DaemonSet: selects the outdated pods to replace next.
//!
//! Invariants:
//! - An update leaves at most `maxUnavailable` nodes without an available pod, and at most `maxSurge` with two pods.
//! - An outdated pod that is already unavailable is replaced immediately, and counts against `maxUnavailable`.

use std::sync::Arc;

use super::{
    node::Eligibility,
    node_pods::{DaemonPod, NodePods},
};
use crate::common::{pods, slim_pod::Pod};

/// The next step of an update.
#[derive(Debug, Default)]
pub(super) struct Step {
    /// Pods to delete. Their nodes get new pods once the deletion has completed.
    pub(super) delete: Vec<Arc<Pod>>,
    /// Nodes that get a new pod alongside the old one.
    pub(super) create: Vec<String>,
}

/// A node's updated pod and its outdated pod. `None` if there are duplicates of either, which are removed
/// first.
fn pair(node_pods: &NodePods) -> Option<(Option<&DaemonPod>, Option<&DaemonPod>)> {
    let (new, old): (Vec<&DaemonPod>, Vec<&DaemonPod>) =
        node_pods.pods.iter().filter(|p| !p.going).partition(|p| p.updated);
    (new.len() <= 1 && old.len() <= 1).then(|| (new.first().copied(), old.first().copied()))
}

/// Deletes outdated pods, up to `maxUnavailable`.
pub(super) fn replace<'a>(nodes: impl Iterator<Item = &'a NodePods>, limit: usize) -> Step {
    let (mut unavailable, mut broken, mut serving) = (0, Vec::new(), Vec::new());
    for node_pods in nodes {
        match pair(node_pods) {
            Some((Some(new), None)) => unavailable += usize::from(!new.available),
            Some((None, Some(old))) if old.available => serving.push(old.pod.clone()),
            Some((None, Some(old))) => broken.push(old.pod.clone()),
            _ => unavailable += 1,
        }
    }
    let spare = limit.saturating_sub(unavailable + broken.len());
    broken.extend(serving.into_iter().take(spare));
    Step { delete: broken, create: Vec::new() }
}

/// Creates updated pods alongside outdated ones, up to `maxSurge`, and deletes outdated pods that are no
/// longer needed.
pub(super) fn surge<'a>(nodes: impl Iterator<Item = &'a NodePods>, limit: usize) -> Step {
    let (mut surging, mut step, mut serving) = (0, Step::default(), Vec::new());
    let (mut is_served, mut misplaced) = (true, Vec::new());
    for node_pods in nodes {
        let is_wanted = node_pods.place == Eligibility::Wanted;
        is_served &= !is_wanted || node_pods.pods.iter().any(|d| d.available && !d.going);
        match pair(node_pods) {
            None => surging += 1,
            Some((_, None)) => {}
            // An outdated pod that is ready serves, even before `minReadySeconds` have passed.
            Some((None, Some(old))) => match (is_wanted, pods::is_ready(&old.pod)) {
                (true, true) => serving.push(node_pods.name.clone()),
                (true, false) => step.create.push(node_pods.name.clone()),
                // A new pod could not be scheduled on this node, and would use up the surge for ever.
                (false, true) => misplaced.push(old.pod.clone()),
                (false, false) => step.delete.push(old.pod.clone()),
            },
            Some((Some(new), Some(old))) if new.available || !pods::is_ready(&old.pod) => {
                step.delete.push(old.pod.clone())
            }
            Some((Some(_), Some(_))) => surging += 1,
        }
    }
    // A surge gives up an available pod only while every eligible node has one.
    step.delete.extend(misplaced.into_iter().filter(|_| is_served));
    step.create.extend(serving.into_iter().take(limit.saturating_sub(surging)));
    step
}
