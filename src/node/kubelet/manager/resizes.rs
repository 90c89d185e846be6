//! Admission of in-place resizes. Deferred resizes are admitted in order of importance, and one that does not fit
//! does not block the others.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Node, Pod};

use super::Manager;
use crate::{
    manager::admission::room,
    pod::{driver::Snapshot, machine::Failure},
    podspec::{
        resources::{List, Qos, amount, pod_request, qos},
        spec, uid,
    },
};

/// Upstream's order of resizes: by priority, QoS class, and how long they have been deferred.
fn resize_order(pod: &Pod, deferred_since: Option<Duration>) -> (Reverse<i32>, u8, Duration) {
    let spec = spec(pod);
    let class = match qos(&spec) {
        Qos::Guaranteed => 0,
        Qos::Burstable => 1,
        Qos::BestEffort => 2,
    };
    (Reverse(spec.priority.unwrap_or(0)), class, deferred_since.unwrap_or(Duration::MAX))
}

/// The reason why a pod would not fit on the node even if it were alone there.
fn infeasible(pod: &Pod, allocatable: &List) -> Option<Failure> {
    [("memory", 1000), ("cpu", 1)].into_iter().find_map(|(name, unit)| {
        let (requested, capacity) =
            (pod_request(&spec(pod), name) / unit, amount(Some(allocatable), name) / unit);
        let message =
            format!("Node didn't have enough capacity: {name}, requested: {requested}, capacity: {capacity}");
        (requested > capacity).then(|| Failure::new("Infeasible", message))
    })
}

/// The reason why a resize does not fit beside the other pods: Deferred or Infeasible.
fn resize_rejection(pod: &Pod, all: &[Snapshot], allocatable: &List, node: &Node) -> Option<Failure> {
    if let Some(failure) = infeasible(pod, allocatable) {
        return Some(failure);
    }
    let (own, mut others): (Vec<&Snapshot>, Vec<&Snapshot>) =
        all.iter().filter(|one| !one.terminated).partition(|one| uid(&one.pod) == uid(pod));
    let own_place = resize_order(pod, own.first().and_then(|one| one.deferred_since));
    others.sort_by_key(|one| resize_order(&one.pod, one.deferred_since));
    // When checking whether the resizes ahead of this one fit, count this pod's current allocation as taken;
    // otherwise two resizes could wait for each other.
    let mut taken: Vec<Arc<Pod>> = others.iter().chain(&own).map(|one| one.allocated.clone()).collect();
    let check =
        |pod: &Pod, taken: &[Arc<Pod>]| room::shortages(pod, taken, allocatable, node).into_iter().next();
    for (index, one) in others.iter().enumerate() {
        if one.deferred_since.is_some() && resize_order(&one.pod, one.deferred_since) < own_place {
            let held = taken.remove(index);
            let fits = check(&one.pod, &taken).is_none();
            taken.insert(index, if fits { one.pod.clone() } else { held });
        }
    }
    Some(Failure::new("Deferred", check(pod, &taken[..others.len()])?.failure().message))
}

impl Manager {
    /// The reason why a pod's resize cannot be admitted.
    pub(super) fn resize_rejection(&self, pod: &Pod) -> Option<Failure> {
        let node = self.context.node().unwrap_or_default();
        resize_rejection(pod, &self.snapshots(), &self.context.allocatable, &node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::view::View;
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

    fn pod(name: &str, priority: i32, cpu: &str) -> Arc<Pod> {
        let value = serde_json::json!({"metadata": {"name": name, "uid": name}, "spec": {"priority": priority,
            "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}});
        Arc::new(serde_json::from_value(value).unwrap())
    }

    /// A pod that has `held` CPUs allocated and requests `wanted`. `deferred_since` is the time, in seconds, at
    /// which its resize was deferred.
    fn one(name: &str, priority: i32, held: &str, wanted: &str, deferred_since: Option<u64>) -> Snapshot {
        Snapshot {
            pod: pod(name, priority, wanted),
            allocated: pod(name, priority, held),
            view: View::default(),
            terminated: false,
            reported: false,
            deferred_since: deferred_since.map(Duration::from_secs),
        }
    }

    #[test]
    fn important_resizes_are_admitted_first() {
        let node: List = [("cpu", "10"), ("pods", "110")]
            .map(|(name, text)| (name.to_owned(), Quantity(text.into())))
            .into();
        let check = |others: Vec<Snapshot>, asks: Snapshot, expect: Option<&str>| {
            let pod = asks.pod.clone();
            let all: Vec<Snapshot> = others.into_iter().chain([asks]).collect();
            let failure = resize_rejection(&pod, &all, &node, &Node::default());
            assert_eq!(failure.map(|failure| failure.reason).as_deref(), expect);
        };
        check(vec![one("a", 0, "4", "4", None)], one("x", 0, "1", "6", None), None);
        check(vec![one("a", 0, "5", "5", None)], one("x", 0, "1", "6", None), Some("Deferred"));
        check(vec![], one("x", 0, "1", "11", None), Some("Infeasible"));
        // More important resizes are admitted first, if they fit.
        check(vec![one("a", 9, "1", "6", Some(5))], one("x", 0, "1", "6", Some(1)), Some("Deferred"));
        check(vec![one("a", 0, "1", "6", Some(1))], one("x", 0, "1", "6", Some(5)), Some("Deferred"));
        check(vec![one("a", 0, "1", "6", Some(5))], one("x", 0, "1", "6", Some(1)), None);
        check(vec![one("a", 0, "1", "6", Some(5))], one("x", 9, "1", "6", None), None);
        check(vec![one("a", 9, "1", "99", Some(5))], one("x", 0, "1", "6", Some(1)), None);
        // Pod `a` waits for CPUs that pod `x` holds. That must not keep `x` from shrinking or growing.
        check(vec![one("a", 9, "1", "8", Some(1))], one("x", 0, "5", "4", None), None);
        check(vec![one("a", 9, "1", "8", Some(1))], one("x", 0, "5", "6", None), None);
        let message = infeasible(&pod("x", 0, "11"), &node).unwrap().message;
        assert_eq!(message, "Node didn't have enough capacity: cpu, requested: 11000, capacity: 10000");
    }
}
