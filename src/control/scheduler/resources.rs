//! Pod requests and node allocatable resources, as integers.
//!
//! A pod's effective request is its peak plus its overhead. The peak is the larger of all containers and
//! sidecars together, and any init container with the sidecars started before it. During a resize, the larger
//! of the desired and the allocated requests counts; if the resize is infeasible, only the allocated requests
//! count.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use meta::quantity::Quantity as Amount;
use meta::rules::resources::{Total, peak_of};
use serde::Deserialize;

/// A Kubernetes `ResourceList`.
pub(crate) type List = BTreeMap<String, Quantity>;

fn milli(text: &str) -> i64 {
    text.parse::<Amount>().map_or(0, |amount| amount.milli_value().max(0))
}

/// A quantity in whole units, rounded up. An invalid or negative one, which a pod's status can have, counts as zero.
pub(crate) fn units(text: &str) -> i64 {
    text.parse::<Amount>().map_or(0, |amount| amount.value().max(0))
}

/// A resource name. The common ones have variants, so that [`Resources::get`] needs no string comparison.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq)]
#[serde(from = "String")]
pub(crate) enum Name {
    Cpu,
    Memory,
    EphemeralStorage,
    Other(String),
}

impl From<String> for Name {
    fn from(name: String) -> Self {
        match name.as_str() {
            "cpu" => Self::Cpu,
            "memory" => Self::Memory,
            "ephemeral-storage" => Self::EphemeralStorage,
            _ => Self::Other(name),
        }
    }
}

/// Amounts of each resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// Thousandths of a CPU.
    pub milli_cpu: i64,
    /// Bytes.
    pub memory: i64,
    /// Bytes.
    pub ephemeral_storage: i64,
    /// Everything else by name, in whole units.
    pub other: BTreeMap<String, i64>,
}

impl Resources {
    /// Parses a resource list, except `pods`, which a pod cannot request.
    pub(crate) fn from_list(list: &List) -> Self {
        let mut all = Self::default();
        for (name, Quantity(text)) in list {
            match name.as_str() {
                "cpu" => all.milli_cpu = milli(text),
                "memory" => all.memory = units(text),
                "ephemeral-storage" => all.ephemeral_storage = units(text),
                "pods" => {}
                _ => {
                    all.other.insert(name.clone(), units(text));
                }
            }
        }
        all
    }

    /// The amount of one resource.
    pub(crate) fn get(&self, name: &Name) -> i64 {
        match name {
            Name::Cpu => self.milli_cpu,
            Name::Memory => self.memory,
            Name::EphemeralStorage => self.ephemeral_storage,
            Name::Other(name) => self.other.get(name).copied().unwrap_or(0),
        }
    }

    pub(crate) fn add(&mut self, more: &Self) {
        self.combine(more, i64::saturating_add);
    }

    /// Whether a sum has reached the largest amount. Subtracting from it would give too little.
    pub(crate) fn is_saturated(&self) -> bool {
        let common = [&self.milli_cpu, &self.memory, &self.ephemeral_storage];
        common.into_iter().chain(self.other.values()).any(|amount| *amount == i64::MAX)
    }

    pub(crate) fn subtract(&mut self, less: &Self) {
        self.combine(less, i64::saturating_sub);
        self.other.retain(|_, amount| *amount != 0);
    }

    fn combine(&mut self, with: &Self, operation: fn(i64, i64) -> i64) {
        self.milli_cpu = operation(self.milli_cpu, with.milli_cpu);
        self.memory = operation(self.memory, with.memory);
        self.ephemeral_storage = operation(self.ephemeral_storage, with.ephemeral_storage);
        for (name, amount) in &with.other {
            let mine = self.other.entry(name.clone()).or_default();
            *mine = operation(*mine, *amount);
        }
    }
}

impl Total for Resources {
    fn increase(&mut self, more: Self) {
        self.add(&more);
    }

    fn raise_to(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }
}

/// For scoring, a container without requests counts as 100m CPU and 200 MiB, as upstream.
const DEFAULT_MILLI_CPU: i64 = 100;
const DEFAULT_MEMORY: i64 = 200 << 20;

/// A pod's effective requests, and its requests for scoring, which use defaults for missing CPU and memory.
pub(crate) fn of_pod(pod: &Pod) -> (Resources, Resources) {
    let Some(spec) = &pod.spec else { return Default::default() };
    let held = Allocated::new(pod);
    let real = total(spec, |c| held.request(c));
    let scored = total(spec, |c| with_defaults(held.request(c), c));
    (real, scored)
}

/// A request of zero is not a missing request.
fn with_defaults(mut request: Resources, container: &Container) -> Resources {
    let list = container.resources.as_ref().and_then(|r| r.requests.as_ref());
    let lacks = |name: &str| list.is_none_or(|list| !list.contains_key(name));
    if request.milli_cpu == 0 && lacks("cpu") {
        request.milli_cpu = DEFAULT_MILLI_CPU;
    }
    if request.memory == 0 && lacks("memory") {
        request.memory = DEFAULT_MEMORY;
    }
    request
}

fn total(spec: &PodSpec, request: impl Fn(&Container) -> Resources) -> Resources {
    let mut running = peak_of(spec, request);
    override_with_pod_level(&mut running, spec);
    if let Some(overhead) = &spec.overhead {
        running.add(&Resources::from_list(overhead));
    }
    running
}

/// Pod-level requests replace the sum over the containers.
fn override_with_pod_level(sum: &mut Resources, spec: &PodSpec) {
    let Some(list) = spec.resources.as_ref().and_then(|r| r.requests.as_ref()) else { return };
    let level = Resources::from_list(list);
    if list.contains_key("cpu") {
        sum.milli_cpu = level.milli_cpu;
    }
    if list.contains_key("memory") {
        sum.memory = level.memory;
    }
    sum.other.extend(level.other);
}

/// The resources allocated to each container, which count until a downward resize has finished.
struct Allocated<'a> {
    containers: BTreeMap<&'a str, Resources>,
    /// Whether the kubelet has marked the resize infeasible. The spec's requests are then ignored: they would
    /// make the node look full.
    is_infeasible: bool,
}

impl<'a> Allocated<'a> {
    fn new(pod: &'a Pod) -> Self {
        let status = || pod.status.iter();
        let statuses = status().flat_map(|s| s.container_statuses.iter().chain(&s.init_container_statuses));
        let containers = statuses.flatten().map(|s| {
            let mut held = s.allocated_resources.as_ref().map(Resources::from_list).unwrap_or_default();
            if let Some(actual) = s.resources.as_ref().and_then(|r| r.requests.as_ref()) {
                held.raise_to(&Resources::from_list(actual));
            }
            (s.name.as_str(), held)
        });
        let is_infeasible = status()
            .flat_map(|s| s.conditions.iter().flatten())
            .any(|c| c.type_ == "PodResizePending" && c.reason.as_deref() == Some("Infeasible"));
        Self { containers: containers.collect(), is_infeasible }
    }

    fn request(&self, container: &Container) -> Resources {
        let list = container.resources.as_ref().and_then(|r| r.requests.as_ref());
        let mut request = list.map(Resources::from_list).unwrap_or_default();
        match self.containers.get(container.name.as_str()) {
            Some(held) if self.is_infeasible => request.clone_from(held),
            Some(held) => request.raise_to(held),
            None => {}
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::of_pod;

    fn cpu(spec: Value) -> i64 {
        let pod = serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
        of_pod(&pod).0.milli_cpu
    }

    fn container(name: &str, cpu: &str) -> Value {
        json!({"name": name, "resources": {"requests": {"cpu": cpu}}})
    }

    #[test]
    fn the_effective_request_is_the_peak_over_the_pods_lifetime() {
        assert_eq!(cpu(json!({"containers": [container("a", "1"), container("b", "500m")]})), 1500);
        assert_eq!(
            cpu(json!({"containers": [container("a", "1")], "initContainers": [container("i", "2")]})),
            2000
        );
        let mut sidecar = container("s", "1");
        sidecar["restartPolicy"] = "Always".into();
        assert_eq!(
            cpu(
                json!({"containers": [container("a", "1")], "initContainers": [sidecar, container("i", "3")]})
            ),
            4000
        );
        assert_eq!(cpu(json!({"containers": [container("a", "1")], "overhead": {"cpu": "250m"}})), 1250);
        assert_eq!(
            cpu(json!({"containers": [container("a", "1")], "resources": {"requests": {"cpu": "3"}}})),
            3000
        );
    }

    #[test]
    fn a_resize_counts_unless_it_is_infeasible() {
        let check = |asked: &str, reason: &str, expect: i64| {
            let held = json!({"name": "a", "allocatedResources": {"cpu": "2"}});
            let condition = json!({"type": "PodResizePending", "status": "True", "reason": reason});
            let status = json!({"containerStatuses": [held], "conditions": [condition]});
            let pod = json!({"spec": {"containers": [container("a", asked)]}, "status": status});
            assert_eq!(of_pod(&serde_json::from_value(pod).unwrap()).0.milli_cpu, expect, "{asked} {reason}");
        };
        check("1", "Deferred", 2000);
        check("3", "Deferred", 3000);
        check("1000", "Infeasible", 2000);
    }

    #[test]
    fn defaults_count_in_scores_only() {
        let pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "a"}]}})).unwrap();
        let (real, scored) = of_pod(&pod);
        assert_eq!((real.milli_cpu, real.memory), (0, 0));
        assert_eq!((scored.milli_cpu, scored.memory), (100, 200 << 20));
        let zero = serde_json::from_value(json!({"spec": {"containers": [container("a", "0")]}})).unwrap();
        assert_eq!((of_pod(&zero).1.milli_cpu, of_pod(&zero).1.memory), (0, 200 << 20));
    }
}
