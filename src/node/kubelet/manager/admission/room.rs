//! The resources that a node lacks for a pod, and the pods whose preemption frees them. Pure.

use std::{collections::BTreeSet, sync::Arc};

use k8s_openapi::api::core::v1::{Node, Pod};
use meta::rules::resources::is_extended;

use crate::{
    pod::machine::Failure,
    podspec::{
        init_containers,
        resources::{List, Qos, amount, pod_request, qos},
        spec, uid,
    },
};

/// A resource of which a pod requests more than is free. CPU is in millicores.
pub(in crate::manager) struct Shortage {
    pub(super) resource: String,
    requested: i64,
    used: i64,
    capacity: i64,
}

impl Shortage {
    pub(super) fn missing(&self) -> i64 {
        self.used.saturating_add(self.requested) - self.capacity
    }

    pub(in crate::manager) fn failure(&self) -> Failure {
        let Self { resource, requested, used, capacity } = self;
        let amounts = format!("requested: {requested}, used: {used}, capacity: {capacity}");
        Failure::new(
            format!("OutOf{resource}"),
            format!("Node didn't have enough resource: {resource}, {amounts}"),
        )
    }

    /// The amount that is still missing without these pods.
    fn missing_without(&self, pods: &[&Arc<Pod>]) -> i64 {
        let freed = pods.iter().map(|pod| request(pod, &self.resource)).fold(0, i64::saturating_add);
        self.missing().saturating_sub(freed).max(0)
    }
}

fn in_units(resource: &str, milli: i64) -> i64 {
    if resource == "cpu" { milli } else { milli.saturating_add(999) / 1000 }
}

fn request(pod: &Pod, resource: &str) -> i64 {
    if resource == "pods" { 1 } else { in_units(resource, pod_request(&spec(pod), resource)) }
}

/// The resources that do not suffice for `pod` beside `others`, in the order in which they are reported.
pub(in crate::manager) fn shortages(
    pod: &Pod,
    others: &[Arc<Pod>],
    allocatable: &List,
    node: &Node,
) -> Vec<Shortage> {
    let own = spec(pod);
    let containers = init_containers(&own).iter().chain(&own.containers).map(|one| &one.resources);
    let requests = containers.chain([&own.resources]).filter_map(|one| one.as_ref()?.requests.as_ref());
    let huge_pages: BTreeSet<&str> = requests
        .flat_map(List::keys)
        .map(String::as_str)
        .filter(|name| name.starts_with("hugepages-"))
        .collect();
    let native = ["pods", "cpu", "memory", "ephemeral-storage"].into_iter().chain(huge_pages);
    // An extended resource that the node does not have is a cluster-level one, which a scheduler extender manages.
    let reported = node.status.iter().filter_map(|status| status.allocatable.as_ref());
    let extended = reported.flat_map(|all| {
        let names = all.keys().filter(|name| is_extended(name));
        names.map(move |name| (name.as_str(), if allocatable.contains_key(name) { allocatable } else { all }))
    });
    let shortage = |(resource, all): (&str, &List)| {
        let requested = Some(request(pod, resource)).filter(|requested| *requested > 0)?;
        let used = others.iter().map(|other| request(other, resource)).fold(0, i64::saturating_add);
        let capacity = in_units(resource, amount(Some(all), resource));
        Some(Shortage { resource: resource.to_owned(), requested, used, capacity })
            .filter(|one| one.missing() > 0)
    };
    // Without `localStorageCapacityIsolation`, ephemeral storage is not accounted.
    let native = native.filter(|name| *name != "ephemeral-storage" || allocatable.contains_key(*name));
    native.map(|name| (name, allocatable)).chain(extended).filter_map(shortage).collect()
}

/// Chooses the candidates that end all shortages. A QoS class loses pods only for the part that all pods of the lower
/// classes cannot free.
///
/// # Errors
/// The resources that all candidates together do not free, with their missing amounts.
pub(super) fn victims<'a>(
    candidates: &[&Arc<Pod>],
    shortages: &'a [Shortage],
) -> Result<Vec<Arc<Pod>>, Vec<(&'a str, i64)>> {
    let missing = shortages.iter().map(|one| (one.resource.as_str(), one.missing_without(candidates)));
    let missing: Vec<_> = missing.filter(|(_, amount)| *amount > 0).collect();
    if !missing.is_empty() {
        return Err(missing);
    }
    // Everything is taken at first, and each class then gives back what it can.
    let mut taken = candidates.to_vec();
    for class in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
        let mut spared: Vec<&Arc<Pod>> = taken.extract_if(.., |pod| qos(&spec(pod)) == class).collect();
        while remainder(shortages, &taken) > 0
            && let Some(next) = (0..spared.len()).min_by_key(|at| cost(shortages, &taken, spared[*at]))
        {
            taken.push(spared.swap_remove(next));
        }
    }
    Ok(taken.into_iter().cloned().collect())
}

/// The parts of the shortages that remain without these pods, in millionths, summed.
fn remainder(shortages: &[Shortage], pods: &[&Arc<Pod>]) -> u128 {
    let wide = |amount: i64| u128::from(amount.unsigned_abs());
    shortages
        .iter()
        .map(|one| (wide(one.missing_without(pods)) * 1_000_000).div_ceil(wide(one.missing())))
        .sum()
}

/// Sort key of the next victim: the pod that helps most, and among equals the smallest.
fn cost<'a>(shortages: &[Shortage], taken: &[&Arc<Pod>], pod: &'a Arc<Pod>) -> (u128, Vec<i64>, &'a str) {
    let resources = ["memory", "cpu"].into_iter().chain(shortages.iter().map(|one| one.resource.as_str()));
    let size = resources.map(|resource| request(pod, resource)).collect();
    (remainder(shortages, &[taken, &[pod]].concat()), size, uid(pod))
}
