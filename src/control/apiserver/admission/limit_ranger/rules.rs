//! Defaults and limits of LimitRanges for pods and claims. Pure.

use api::{
    Object,
    meta::quantity::Quantity,
    rules::resources::{self, Amounts, amounts},
};
use serde_json::{Map, Value, json};
use std::sync::Arc;

type Json = Map<String, Value>;

const ANNOTATION: &str = "kubernetes.io/limit-ranger";
const CONTAINER_LISTS: [(&str, &str); 2] =
    [("containers", "container"), ("initContainers", "init container")];

/// The entries of `spec.limits` whose type is `kind` (`Container`, `Pod` or `PersistentVolumeClaim`), from
/// all of the LimitRanges.
fn limits<'a>(ranges: &'a [Arc<Object>], kind: &'a str) -> impl Iterator<Item = &'a Json> {
    let limits = ranges.iter().flat_map(|range| range.list_at("spec.limits")).filter_map(Value::as_object);
    limits.filter(move |limit| limit.get("type").and_then(Value::as_str) == Some(kind))
}

fn amounts_of(limit: &Json, field: &str) -> Amounts {
    amounts(limit.get(field).and_then(Value::as_object))
}

/// Sets the default requests and limits of containers, and lists them in an annotation.
pub(super) fn set_defaults(pod: &mut Object, ranges: &[Arc<Object>]) {
    let mut notes = Vec::new();
    for limit in limits(ranges, "Container") {
        for (list, what) in CONTAINER_LISTS {
            let containers = pod.get_mut(&format!("spec.{list}")).and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten().filter_map(Value::as_object_mut) {
                notes.extend(set_container_defaults(container, what, limit));
            }
        }
    }
    if !notes.is_empty() {
        pod.set_annotation(ANNOTATION, &format!("LimitRanger plugin set: {}", notes.join("; ")));
    }
}

/// Applies one limit's defaults to a container. Returns the notes for the annotation.
fn set_container_defaults(container: &mut Json, what: &str, limit: &Json) -> Vec<String> {
    let name = container.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
    let defaults = [("defaultRequest", "requests", "request"), ("default", "limits", "limit")];
    let notes = defaults.into_iter().filter_map(|(from, to, thing)| {
        let set = add_missing(container, to, limit.get(from).and_then(Value::as_object));
        (!set.is_empty()).then(|| format!("{} {thing} for {what} {name}", set.join(", ")))
    });
    notes.collect()
}

/// Adds missing defaults to a container's requests or limits; returns their names.
fn add_missing(container: &mut Json, field: &str, defaults: Option<&Json>) -> Vec<String> {
    let Some(defaults) = defaults.filter(|defaults| !defaults.is_empty()) else { return Vec::new() };
    let resources = container.entry("resources").or_insert_with(|| json!({}));
    let Some(given) = resources.as_object_mut().map(|all| all.entry(field).or_insert_with(|| json!({})))
    else {
        return Vec::new();
    };
    let Some(given) = given.as_object_mut() else { return Vec::new() };
    let missing: Vec<_> = defaults.iter().filter(|(name, _)| !given.contains_key(*name)).collect();
    let names = missing.iter().map(|(name, _)| (*name).clone()).collect();
    given.extend(missing.into_iter().map(|(name, value)| (name.clone(), value.clone())));
    names
}

/// Violations of LimitRanges by a pod.
pub(super) fn pod(pod: &Object, ranges: &[Arc<Object>]) -> Vec<String> {
    let Some(spec) = pod.map_at("spec") else { return Vec::new() };
    let mut mistakes = Vec::new();
    for limit in limits(ranges, "Container") {
        for container in CONTAINER_LISTS.iter().flat_map(|(list, _)| resources::containers(spec, list)) {
            let requested = [resources::of(container, "requests"), resources::of(container, "limits")];
            check(limit, "Container", &requested, &mut mistakes);
        }
    }
    for limit in limits(ranges, "Pod") {
        let requested = ["requests", "limits"].map(|field| resources::without_overhead(spec, field));
        check(limit, "Pod", &requested, &mut mistakes);
    }
    mistakes
}

/// Violations of LimitRanges by a claim, which has requests only.
pub(super) fn claim(claim: &Object, ranges: &[Arc<Object>]) -> Vec<String> {
    const KIND: &str = "PersistentVolumeClaim";
    let requests = amounts(claim.map_at("spec.resources.requests"));
    let mut mistakes = Vec::new();
    for limit in limits(ranges, KIND) {
        check_bounds(limit, KIND, &[("request", &requests)], &mut mistakes);
    }
    mistakes
}

fn check(limit: &Json, kind: &str, [requests, limits]: &[Amounts; 2], mistakes: &mut Vec<String>) {
    check_bounds(limit, kind, &[("request", requests), ("limit", limits)], mistakes);
    for (name, most) in amounts_of(limit, "maxLimitRequestRatio") {
        mistakes.extend(check_ratio(&name, kind, most, requests.get(&name), limits.get(&name)));
    }
}

/// Checks the amounts in `requested` against the `min` and `max` of `limit`. Where there is a minimum, the first
/// entry of `requested` (the request) must be set. Where there is a maximum, the last entry (the limit) must be
/// set.
fn check_bounds(limit: &Json, kind: &str, requested: &[(&str, &Amounts)], mistakes: &mut Vec<String>) {
    for (name, least) in amounts_of(limit, "min") {
        let requested: Vec<_> = requested.iter().map(|(what, amounts)| (*what, amounts.get(&name))).collect();
        mistakes.extend(check_bound("minimum", &name, kind, least, &requested, |amount| amount < least));
    }
    for (name, most) in amounts_of(limit, "max") {
        let requested: Vec<_> =
            requested.iter().rev().map(|(what, amounts)| (*what, amounts.get(&name))).collect();
        mistakes.extend(check_bound("maximum", &name, kind, most, &requested, |amount| amount > most));
    }
}

/// Returns an error message if the first amount in `requested` is not set, or if `is_out` is true for any amount.
fn check_bound(
    which: &str,
    name: &str,
    kind: &str,
    enforced: Quantity,
    requested: &[(&str, Option<&Quantity>)],
    is_out: impl Fn(Quantity) -> bool,
) -> Option<String> {
    let rule = format!("{which} {name} usage per {kind} is {enforced}");
    if let Some((what, None)) = requested.first() {
        return Some(format!("{rule}.  No {what} is specified"));
    }
    let wrong = requested
        .iter()
        .find_map(|(what, amount)| Some((what, (*amount)?)).filter(|(_, amount)| is_out(**amount)));
    wrong.map(|(what, amount)| format!("{rule}, but {what} is {amount}"))
}

fn check_ratio(
    name: &str,
    kind: &str,
    most: Quantity,
    request: Option<&Quantity>,
    limit: Option<&Quantity>,
) -> Option<String> {
    let rule = format!("{name} max limit to request ratio per {kind} is {most}, but");
    let given = |amount: Option<&Quantity>| amount.filter(|amount| !amount.is_zero()).copied();
    let Some(request) = given(request) else {
        return Some(format!("{rule} no request is specified or request is 0"));
    };
    let Some(limit) = given(limit) else {
        return Some(format!("{rule} no limit is specified or limit is 0"));
    };
    let found = limit.as_f64() / request.as_f64();
    (found > most.as_f64()).then(|| format!("{rule} provided ratio is {found:.6}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(limits: Value) -> [Arc<Object>; 1] {
        [Arc::new(Object::try_from(json!({"spec": {"limits": limits}})).unwrap())]
    }

    fn object(spec: Value) -> Object {
        Object::try_from(json!({"spec": spec})).unwrap()
    }

    #[test]
    fn defaults_apply_to_unset_requests_and_limits() {
        let ranges = range(json!([{"type": "Container",
            "default": {"cpu": "500m", "memory": "1Gi"}, "defaultRequest": {"cpu": "100m"}}]));
        let mut pod = object(json!({"containers": [{"name": "a"},
            {"name": "b", "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2", "memory": "2Gi"}}}]}));
        set_defaults(&mut pod, &ranges);
        let expect = json!([
            {"name": "a", "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "500m", "memory": "1Gi"}}},
            {"name": "b", "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2", "memory": "2Gi"}}}]);
        assert_eq!(pod.get("spec.containers"), Some(&expect));
        let note = "LimitRanger plugin set: cpu request for container a; cpu, memory limit for container a";
        assert_eq!(pod.annotation(ANNOTATION), Some(note));
        set_defaults(&mut pod, &ranges);
        assert_eq!(pod.annotation(ANNOTATION), Some(note), "nothing is left to fill in");
    }

    #[test]
    fn bounds_of_pods() {
        let check = |limit: Value, resources: Value, expect: &[&str]| {
            let spec = object(json!({"containers": [{"name": "a", "resources": resources}]}));
            assert_eq!(pod(&spec, &range(json!([limit]))), expect, "{limit} {resources}");
        };
        let cpu =
            |request: &str, limit: &str| json!({"requests": {"cpu": request}, "limits": {"cpu": limit}});
        let least = json!({"type": "Container", "min": {"cpu": "100m"}});
        check(
            least.clone(),
            json!({}),
            &["minimum cpu usage per Container is 100m.  No request is specified"],
        );
        check(least.clone(), cpu("100m", "1"), &[]);
        check(least, cpu("50m", "1"), &["minimum cpu usage per Container is 100m, but request is 50m"]);
        let most = json!({"type": "Pod", "max": {"cpu": "1"}});
        check(most.clone(), json!({}), &["maximum cpu usage per Pod is 1.  No limit is specified"]);
        check(most.clone(), cpu("500m", "1"), &[]);
        check(most, cpu("500m", "1500m"), &["maximum cpu usage per Pod is 1, but limit is 1500m"]);
        let ratio = json!({"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}});
        let rule = "cpu max limit to request ratio per Container is 2, but";
        check(ratio.clone(), cpu("500m", "1"), &[]);
        check(ratio.clone(), cpu("400m", "1"), &[&format!("{rule} provided ratio is 2.500000")]);
        check(ratio.clone(), cpu("0", "1"), &[&format!("{rule} no request is specified or request is 0")]);
        check(
            ratio,
            json!({"requests": {"cpu": "1"}}),
            &[&format!("{rule} no limit is specified or limit is 0")],
        );
    }

    #[test]
    fn bounds_of_claims() {
        let ranges = range(
            json!([{"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}}]),
        );
        let check = |size: &str, expect: &[&str]| {
            let object = object(json!({"resources": {"requests": {"storage": size}}}));
            assert_eq!(claim(&object, &ranges), expect, "{size}");
        };
        check("1Gi", &[]);
        check("2Gi", &[]);
        check("500Mi", &["minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 500Mi"]);
        check("3Gi", &["maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi"]);
    }
}
