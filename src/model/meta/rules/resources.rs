//! A pod's total requests and limits, shared by validation, LimitRanges, quotas, the scheduler and the
//! kubelet.
//!
//! The total is the pod's peak: all containers and sidecars together, or one init container with the sidecars
//! that started before it.

use crate::{name::qualified_name, quantity::Quantity};
use k8s_openapi::api::core::v1::{Container, PodSpec};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

type Json = Map<String, Value>;

/// Quantities by resource name.
pub type Amounts = BTreeMap<String, Quantity>;

/// Whether Kubernetes itself defines the resource.
pub fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether a resource is an extended one, such as `example.com/dongle`. A quota must be able to prefix its name
/// with `requests.`.
pub fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && qualified_name(&format!("requests.{name}")).is_empty()
}

/// An amount that is summed over containers. Each component implements it with its own fastest
/// representation.
pub trait Total: Clone + Default {
    /// Adds `more` to this.
    fn increase(&mut self, more: Self);
    /// Raises each amount to at least that of `other`.
    fn raise_to(&mut self, other: &Self);
}

impl Total for i64 {
    fn increase(&mut self, more: Self) {
        *self = (*self).saturating_add(more);
    }

    fn raise_to(&mut self, other: &Self) {
        *self = (*self).max(*other);
    }
}

impl Total for Amounts {
    fn increase(&mut self, more: Self) {
        add(self, more);
    }

    fn raise_to(&mut self, other: &Self) {
        for (name, amount) in other {
            let own = self.entry(name.clone()).or_default();
            *own = (*own).max(*amount);
        }
    }
}

/// The peak usage of a pod's containers. `inits` are in start order, each with a flag for sidecars.
fn peak<T: Total>(inits: impl Iterator<Item = (T, bool)>, mains: impl Iterator<Item = T>) -> T {
    let (mut running, mut highest) = (T::default(), T::default());
    for (amount, stays) in inits {
        let mut moment = running.clone();
        moment.increase(amount);
        highest.raise_to(&moment);
        if stays {
            running = moment;
        }
    }
    for amount in mains {
        running.increase(amount);
    }
    running.raise_to(&highest);
    running
}

/// The peak of `amount` over the containers of a typed spec, without pod-level resources and overhead.
#[must_use]
pub fn peak_of<T: Total>(spec: &PodSpec, amount: impl Fn(&Container) -> T) -> T {
    let inits = spec.init_containers.iter().flatten().map(|init| (amount(init), is_sidecar(init)));
    peak(inits, spec.containers.iter().map(&amount))
}

/// Whether an init container is a sidecar (restarts always, runs beside the containers).
#[must_use]
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Whether a resource can be requested for the pod as a whole.
#[must_use]
pub fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

/// Parses a map of quantities; invalid ones are left out.
#[must_use]
pub fn amounts(list: Option<&Json>) -> Amounts {
    let read = |(name, value): (&String, &Value)| Some((name.clone(), Quantity::read(value)?));
    list.into_iter().flatten().filter_map(read).collect()
}

/// The `requests` or `limits` of a container, or the pod-level ones of a pod spec.
#[must_use]
pub fn of(owner: &Json, field: &str) -> Amounts {
    amounts(owner.get("resources").and_then(|resources| resources.get(field)).and_then(Value::as_object))
}

/// The containers of a pod's spec in one of its lists.
pub fn containers<'a>(spec: &'a Json, list: &str) -> impl Iterator<Item = &'a Json> + use<'a> {
    spec.get(list).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_object)
}

/// The `requests` or `limits` of all containers of a pod's spec together.
#[must_use]
pub fn of_containers(spec: &Json, field: &str) -> Amounts {
    let stays = |init: &Json| init.get("restartPolicy").and_then(Value::as_str) == Some("Always");
    let inits = containers(spec, "initContainers").map(|init| (of(init, field), stays(init)));
    peak(inits, containers(spec, "containers").map(|container| of(container, field)))
}

/// The `requests` or `limits` of a pod spec without overhead. Pod-level resources override the sum over
/// containers.
#[must_use]
pub fn without_overhead(spec: &Json, field: &str) -> Amounts {
    let mut total = of_containers(spec, field);
    total.extend(of(spec, field));
    total
}

/// The `requests` or `limits` of a pod's spec, with its overhead.
#[must_use]
pub fn of_pod(spec: &Json, field: &str) -> Amounts {
    let mut total = without_overhead(spec, field);
    let mut overhead = amounts(spec.get("overhead").and_then(Value::as_object));
    // Overhead is added only to limits that are set.
    overhead.retain(|name, _| field == "requests" || total.contains_key(name));
    add(&mut total, overhead);
    total
}

/// Adds `more` to `total`.
pub fn add(total: &mut Amounts, more: Amounts) {
    for (name, amount) in more {
        let sum = total.entry(name).or_default();
        *sum = sum.add(&amount);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sums() {
        let container = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}, "limits": {"cpu": "4"}}});
        let check = |spec: Value, field: &str, expect: &str| {
            let total = of_pod(spec.as_object().unwrap(), field);
            assert_eq!(total.get("cpu").map(ToString::to_string).unwrap_or_default(), expect, "{spec}");
        };
        check(json!({"containers": [container("1"), container("500m")]}), "requests", "1500m");
        check(json!({"containers": [container("1")], "initContainers": [container("2")]}), "requests", "2");
        let mut sidecar = container("1");
        sidecar["restartPolicy"] = "Always".into();
        let with_sidecar =
            json!({"containers": [container("1")], "initContainers": [sidecar, container("3")]});
        check(with_sidecar, "requests", "4");
        check(json!({"containers": [container("1")], "overhead": {"cpu": "250m"}}), "requests", "1250m");
        check(json!({"containers": [container("1")], "overhead": {"cpu": "250m"}}), "limits", "4250m");
        check(json!({"containers": [{}], "overhead": {"cpu": "250m"}}), "limits", "");
        let whole = json!({"containers": [container("1")], "resources": {"requests": {"cpu": "3"}}});
        check(whole, "requests", "3");
    }

    #[test]
    fn typed_and_untyped_specs_have_one_peak() {
        let plain = |cpu: &str| json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = plain("2");
        sidecar["restartPolicy"] = "Always".into();
        let cpu = |one: &Container| {
            let requests = one.resources.clone().unwrap().requests.unwrap();
            requests["cpu"].0.parse::<i64>().unwrap()
        };
        for (inits, expect) in [
            (json!([]), 1),
            (json!([sidecar]), 3),
            (json!([plain("4"), plain("3")]), 4),
            (json!([plain("4"), sidecar]), 4),
            (json!([sidecar, plain("4")]), 6),
        ] {
            let spec = json!({"initContainers": inits, "containers": [plain("1")]});
            let untyped = of_containers(spec.as_object().unwrap(), "requests")["cpu"].value();
            let typed: PodSpec = serde_json::from_value(spec).unwrap();
            assert_eq!((untyped, peak_of(&typed, cpu)), (expect, expect), "{inits}");
        }
    }
}
