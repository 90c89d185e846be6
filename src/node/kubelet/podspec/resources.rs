//! Requests and limits as numbers: pod totals, CPU shares and quota, and the OOM score. Pure, with upstream's
//! constants.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{Container, Pod, PodSpec, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};

use meta::rules::qos::RESOURCES;
pub use meta::{
    quantity::milli,
    rules::{qos::Qos, resources::is_sidecar},
};

/// The length of a CFS period in microseconds.
pub const CPU_PERIOD: i64 = 100_000;
/// The kernel's smallest CPU shares.
const MIN_SHARES: i64 = 2;
const MAX_SHARES: i64 = 262_144;
/// The kernel's smallest CFS quota in microseconds.
const MIN_QUOTA: i64 = 1_000;
/// The quota of a million CPUs. The kernel refuses one of 2⁴⁴ microseconds or more.
const MAX_QUOTA: i64 = 1_000_000 * CPU_PERIOD;

/// A `ResourceList` of the API.
pub type List = BTreeMap<String, Quantity>;

/// A named amount in thousandths (milli-CPU, thousandths of bytes); 0 when absent or negative.
#[must_use]
pub fn amount(list: Option<&List>, name: &str) -> i64 {
    let quantity = list.and_then(|list| list.get(name)).and_then(|quantity| milli(&quantity.0));
    i64::try_from(quantity.unwrap_or(0).max(0)).unwrap_or(i64::MAX)
}

/// A named amount in whole units, rounded up.
#[must_use]
pub fn units(list: Option<&List>, name: &str) -> i64 {
    let quantity = list.and_then(|list| list.get(name)).and_then(|quantity| milli(&quantity.0));
    let whole = quantity.map_or(0, |milli| milli.div_euclid(1000) + i128::from(milli.rem_euclid(1000) != 0));
    i64::try_from(whole.max(0)).unwrap_or(i64::MAX)
}

fn requested(resources: &ResourceRequirements) -> Option<&List> {
    resources.requests.as_ref()
}

fn limited(resources: &ResourceRequirements) -> Option<&List> {
    resources.limits.as_ref()
}

fn requests(container: &Container) -> Option<&List> {
    container.resources.as_ref().and_then(requested)
}

fn limits(container: &Container) -> Option<&List> {
    container.resources.as_ref().and_then(limited)
}

/// The pod-level requests or limits.
fn pod_level(spec: &PodSpec, of: fn(&ResourceRequirements) -> Option<&List>) -> Option<&List> {
    spec.resources.as_ref().and_then(of)
}

/// The pod's QoS class as the API server computes it: from the pod-level resources if it has that field, or else from
/// its containers'.
#[must_use]
pub fn qos(spec: &PodSpec) -> Qos {
    let pairs = |requests: Option<&List>, limits: Option<&List>| {
        RESOURCES.map(|name| {
            // An absent request defaults to the limit; a request of zero does not.
            let requests = requests.filter(|list| list.contains_key(name)).or(limits);
            let [request, limit] = [requests, limits].map(|list| Some(amount(list, name)).filter(|n| *n > 0));
            (request, limit)
        })
    };
    if spec.resources.is_some() {
        return Qos::of(pairs(pod_level(spec, requested), pod_level(spec, limited)));
    }
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    Qos::of(containers.flat_map(|container| pairs(requests(container), limits(container))))
}

/// The pod's effective request in thousandths, plus overhead. It is the pod-level request if that is set.
/// Otherwise it is the larger of two sums: the regular containers plus all sidecars, or the most demanding
/// init container plus the sidecars that start before it.
#[must_use]
pub fn pod_request(spec: &PodSpec, name: &str) -> i64 {
    let overhead = amount(spec.overhead.as_ref(), name);
    if let Some(own) = pod_level(spec, requested).filter(|list| list.contains_key(name)) {
        return amount(Some(own), name).saturating_add(overhead);
    }
    match (pod_amount(spec, name, requests), amount(pod_level(spec, limited), name)) {
        (0, limit) => limit.saturating_add(overhead),
        (sum, _) => sum.saturating_add(overhead),
    }
}

/// The pod's limit in thousandths: the pod-level limit, or the containers' total if each has a limit.
#[must_use]
pub fn pod_limit(spec: &PodSpec, name: &str) -> Option<i64> {
    let overhead = amount(spec.overhead.as_ref(), name);
    let own = amount(pod_level(spec, limited), name);
    if own > 0 {
        return Some(own.saturating_add(overhead));
    }
    let all = spec.init_containers.iter().flatten().chain(&spec.containers);
    let limited = all.clone().count() > 0 && all.clone().all(|container| amount(limits(container), name) > 0);
    limited.then(|| pod_amount(spec, name, limits).saturating_add(overhead))
}

/// Sum of the containers' limits in thousandths; containers without a limit add nothing.
#[must_use]
pub fn sum_of_limits(spec: &PodSpec, name: &str) -> i64 {
    pod_amount(spec, name, limits)
}

/// The request and the limit in thousandths by which a runtime sizes a sandbox, without the overhead.
#[must_use]
pub fn of_sandbox(spec: &PodSpec, name: &str) -> (i64, i64) {
    let limit = match amount(pod_level(spec, limited), name) {
        0 => sum_of_limits(spec, name),
        own => own,
    };
    (pod_request(spec, name).saturating_sub(amount(spec.overhead.as_ref(), name)), limit)
}

fn pod_amount(spec: &PodSpec, name: &str, of: fn(&Container) -> Option<&List>) -> i64 {
    meta::rules::resources::peak_of(spec, |container| amount(of(container), name))
}

/// CPU shares for an amount of milli-CPU.
#[must_use]
pub fn cpu_shares(milli_cpu: i64) -> i64 {
    (milli_cpu.saturating_mul(1024) / 1000).clamp(MIN_SHARES, MAX_SHARES)
}

/// The v2 weight that corresponds to v1 shares.
#[must_use]
pub fn cpu_weight(shares: i64) -> i64 {
    (1 + (shares - 2).max(0) * 9999 / 262_142).clamp(1, 10_000)
}

/// CFS quota in microseconds per period for a limit of milli-CPU; 0 for no limit.
#[must_use]
pub fn cpu_quota(milli_cpu: i64) -> i64 {
    if milli_cpu <= 0 { 0 } else { (milli_cpu.saturating_mul(CPU_PERIOD) / 1000).clamp(MIN_QUOTA, MAX_QUOTA) }
}

/// A container's OOM score adjustment.
#[must_use]
pub fn oom_score(pod: &Pod, container: &Container, node_memory: i64) -> i64 {
    let spec = crate::podspec::spec(pod);
    if spec.priority_class_name.as_deref() == Some("system-node-critical") {
        return -997;
    }
    match qos(&spec) {
        Qos::Guaranteed => -997,
        Qos::BestEffort => 1000,
        Qos::Burstable => {
            let request = i128::from(memory_share(&spec, container));
            let share = 1000 * request / i128::from(node_memory.max(1));
            i64::try_from((1000 - share).clamp(3, 999)).unwrap_or(999)
        }
    }
}

/// The memory request in bytes for a container's OOM score: its own, plus an equal share of the pod-level request
/// that no container claims. A sidecar counts at least as much as the smallest regular container.
fn memory_share(spec: &PodSpec, container: &Container) -> i64 {
    let request = |one: &Container| units(requests(one), "memory");
    let sum = pod_amount(spec, "memory", requests) / 1000;
    let count = crate::podspec::init_containers(spec).len() + spec.containers.len();
    let beyond = units(pod_level(spec, requested), "memory").saturating_sub(sum).max(0);
    let part = beyond / i64::try_from(count.max(1)).unwrap_or(1);
    let served = if is_sidecar(container) { spec.containers.iter().map(request).min() } else { None };
    request(container).max(served.unwrap_or(0)).saturating_add(part)
}

/// A container's CPU request and limit in millicores. The pod-level limit applies to a container without its own, and
/// a missing request defaults to the limit.
#[must_use]
pub fn container_cpu(spec: &PodSpec, container: &Container) -> (i64, i64) {
    let limit = match amount(limits(container), "cpu") {
        0 => amount(pod_level(spec, limited), "cpu"),
        own => own,
    };
    let explicit = requests(container).is_some_and(|list| list.contains_key("cpu"));
    (if explicit { amount(requests(container), "cpu") } else { limit }, limit)
}

/// A container's memory limit in bytes, or the pod's; 0 for none.
#[must_use]
pub fn container_memory_limit(spec: &PodSpec, container: &Container) -> i64 {
    container_limit(spec, container, "memory")
}

/// A container's limit in whole units, or the pod's; 0 for none.
#[must_use]
pub fn container_limit(spec: &PodSpec, container: &Container, name: &str) -> i64 {
    match units(limits(container), name) {
        0 => units(pod_level(spec, limited), name),
        own => own,
    }
}

/// The value of a `resourceFieldRef` such as `limits.cpu`, divided by the divisor and rounded up. A missing limit
/// defaults to the pod-level one, and then to the node's allocatable.
#[must_use]
pub fn field(
    spec: &PodSpec,
    container: &Container,
    resource: &str,
    divisor: &str,
    allocatable: &List,
) -> Option<String> {
    let (kind, name) = resource.split_once('.')?;
    let lists = match kind {
        "limits" => [limits(container), pod_level(spec, limited), Some(allocatable)],
        "requests" => [requests(container), None, None],
        _ => return None,
    };
    let mut values = lists.into_iter().filter_map(|list| milli(&list?.get(name)?.0));
    let value = values.find(|value| *value > 0).unwrap_or(0);
    let divisor = milli(divisor).filter(|divisor| *divisor > 0).unwrap_or(1000);
    let whole = value.div_euclid(divisor) + i128::from(value.rem_euclid(divisor) != 0);
    Some(whole.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(value: serde_json::Value) -> PodSpec {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn quality_of_service() {
        let check = |resources: serde_json::Value, expect: Qos| {
            let pod = spec(serde_json::json!({"containers": [{"name": "a", "resources": resources}]}));
            assert_eq!(qos(&pod), expect);
        };
        check(serde_json::json!({}), Qos::BestEffort);
        check(serde_json::json!({"requests": {"cpu": "0", "memory": "0"}}), Qos::BestEffort);
        check(
            serde_json::json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "0"}}),
            Qos::Burstable,
        );
        check(serde_json::json!({"requests": {"cpu": "1"}}), Qos::Burstable);
        check(serde_json::json!({"limits": {"cpu": "1", "memory": "1Gi"}}), Qos::Guaranteed);
        check(
            serde_json::json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m", "memory": "1Gi"}}),
            Qos::Burstable,
        );
    }

    #[test]
    fn a_pod_requests_its_peak() {
        let pod = spec(serde_json::json!({
            "initContainers": [
                {"name": "side", "restartPolicy": "Always", "resources": {"requests": {"cpu": "100m"}}},
                {"name": "big", "resources": {"requests": {"cpu": "2"}}}],
            "containers": [{"name": "a", "resources": {"requests": {"cpu": "500m"}}}]
        }));
        assert_eq!(pod_request(&pod, "cpu"), 2100);
    }

    #[test]
    fn pod_level_resources_apply() {
        let spec = spec(serde_json::json!({
            "resources": {"requests": {"memory": "300Mi"}, "limits": {"cpu": "2", "memory": "400Mi"}},
            "containers": [{"name": "a", "resources": {"requests": {"cpu": "500m", "memory": "100Mi"}}},
                {"name": "b", "resources": {"limits": {"cpu": "1"}}}]}));
        let (mib, of) = (1 << 20, |at: usize| &spec.containers[at]);
        assert_eq!((qos(&spec), pod_request(&spec, "cpu")), (Qos::Burstable, 500));
        assert_eq!(pod_request(&spec, "memory"), 300 * mib * 1000);
        assert_eq!(
            (pod_limit(&spec, "cpu"), pod_limit(&spec, "memory")),
            (Some(2000), Some(400 * mib * 1000))
        );
        assert_eq!((container_cpu(&spec, of(0)), container_cpu(&spec, of(1))), ((500, 2000), (1000, 1000)));
        assert_eq!(container_memory_limit(&spec, of(0)), 400 * mib);
        let pod = Pod { spec: Some(spec.clone()), ..Pod::default() };
        assert_eq!((oom_score(&pod, of(0), 1000 * mib), oom_score(&pod, of(1), 1000 * mib)), (800, 900));
    }

    #[test]
    fn oom_scores() {
        let memory = |name: &str, amount: &str| serde_json::json!({"name": name, "resources": {"requests": {"memory": amount}}});
        let class = |name: &str| serde_json::json!({"priorityClassName": name, "priority": 2_000_000_000, "containers": [{"name": "a"}]});
        let shared = serde_json::json!({"resources": {"requests": {"memory": "300Mi"}},
            "initContainers": [memory("init", "150Mi")], "containers": [{"name": "a"}, memory("b", "100Mi")]});
        for (value, expect) in [
            (class("system-node-critical"), &[-997][..]),
            (class("system-cluster-critical"), &[1000]),
            (shared, &[992, 998, 994]),
        ] {
            let spec = spec(value);
            let pod = Pod { spec: Some(spec.clone()), ..Pod::default() };
            let all = spec.init_containers.iter().flatten().chain(&spec.containers);
            assert_eq!(all.map(|one| oom_score(&pod, one, 24_102 << 20)).collect::<Vec<_>>(), expect);
        }
    }

    #[test]
    fn a_missing_limit_is_the_pods_or_the_nodes() {
        let spec = spec(serde_json::json!({"resources": {"limits": {"memory": "400Mi"}},
            "containers": [{"name": "a", "resources": {"limits": {"cpu": "0", "ephemeral-storage": "3Mi"}}}]}));
        let node = serde_json::from_value(serde_json::json!({"cpu": "4", "memory": "1Gi"})).unwrap();
        let get = |resource, divisor| field(&spec, &spec.containers[0], resource, divisor, &node).unwrap();
        assert_eq!([get("limits.memory", "1Mi"), get("limits.cpu", "1")], ["400", "4"]);
        assert_eq!([get("limits.ephemeral-storage", "2Mi"), get("requests.memory", "1")], ["2", "0"]);
    }

    #[test]
    fn cpu_numbers() {
        assert_eq!((cpu_shares(0), cpu_shares(1000), cpu_quota(500), cpu_quota(1)), (2, 1024, 50_000, 1000));
        assert_eq!(cpu_quota(i64::MAX), MAX_QUOTA);
        assert_eq!((cpu_weight(2), cpu_weight(1024), cpu_weight(262_144)), (1, 39, 10_000));
    }
}
