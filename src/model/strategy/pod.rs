//! The strategy for pods: defaults, QoS class and graceful deletion. `change` validates updates of the spec,
//! and `status` those of the status.

mod change;
pub(super) mod diff;
mod selectors;
mod status;
mod subresources;

use super::{
    interface::Strategy,
    podcheck,
    rules::quantity,
    values::{by_field, items, map},
};
use api::{
    Object,
    meta::field::{FieldError, Path},
    rules::qos::{self, Qos},
    schema::defaults::pod::default_pod,
};
use podcheck::{
    SpecOwner,
    annotations::{self, MIRROR},
};
use serde_json::{Map, Value, json};

type Json = Map<String, Value>;

pub(super) struct Pod;

impl Strategy for Pod {
    fn counts_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn default(&self, object: &mut Object) {
        default_pod(object);
        annotations::drop_obsolete(object, "metadata.annotations");
        status::align_addresses(object);
    }

    fn prepare_create(&self, object: &mut Object) {
        object.set("status.phase", "Pending");
        object.set("status.qosClass", qos_class(object));
        if !object.list_at("spec.schedulingGates").is_empty() {
            let condition = json!({
                "type": "PodScheduled",
                "status": "False",
                "lastProbeTime": null,
                "lastTransitionTime": api::meta::time::now_text(),
                "reason": "SchedulingGated",
                "message": "Scheduling is blocked due to non-empty scheduling gates",
            });
            object.set("status.conditions", json!([condition]));
        }
        selectors::merge_label_keys(object);
        podcheck::apparmor::copy_from_annotations(object);
    }

    fn copy_subresource(&self, subresource: &str, from: &Object, to: &mut Object) -> bool {
        subresources::copy(subresource, from, to)
    }

    /// Preserves the QoS class and observed generations when a client that does not know these fields omits
    /// them.
    fn prepare_status(&self, new: &mut Object, old: &Object) {
        for field in ["status.qosClass", "status.observedGeneration"] {
            if let (None, Some(value)) = (new.get(field), old.get(field)) {
                new.set(field, value.clone());
            }
        }
        let mut conditions = new.list_at("status.conditions").to_vec();
        let before = by_field(old.list_at("status.conditions"), "type");
        for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
            let known = before.get(condition.get("type").unwrap_or(&Value::Null)).copied();
            if let Some(generation) = known.and_then(|old| old.get("observedGeneration")) {
                condition.entry("observedGeneration").or_insert_with(|| generation.clone());
            }
        }
        if !conditions.is_empty() {
            new.set("status.conditions", conditions);
        }
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = validate_spec(new, old);
        match old {
            Some(old) => errors.extend(change::validate_update(new, old)),
            None => errors.extend(validate_new(new)),
        }
        errors
    }

    fn validate_subresource(&self, subresource: &str, new: &Object, old: &Object) -> Vec<FieldError> {
        let errors = match subresource {
            "status" => {
                let mut errors = status::validate(new, old);
                validate_annotations(new, Some(old), &mut errors);
                return errors;
            }
            "resize" => change::resize(new, old),
            "ephemeralcontainers" => change::ephemeral(new, old),
            _ => return Vec::new(),
        };
        validate_spec(new, Some(old)).into_iter().chain(errors).collect()
    }

    fn warnings(&self, new: &Object) -> Vec<String> {
        let name = podcheck::warnings::of_name(new, "the Pod's hostname");
        name.into_iter().chain(podcheck::warnings::of(new, "")).collect()
    }

    /// No warnings on update: pods are updated by programs, not by people.
    fn update_warnings(&self, _new: &Object, _old: &Object) -> Vec<String> {
        Vec::new()
    }

    fn graceful_deletion(&self, object: &Object, requested: Option<i64>) -> Option<i64> {
        let grace = requested.or(object.i64_at("spec.terminationGracePeriodSeconds")).unwrap_or(30);
        let phase = object.str_at("status.phase");
        // An unscheduled or terminated pod has no containers for a kubelet to stop.
        let never_ran = object.str_at("spec.nodeName").is_empty();
        let ended = matches!(phase, "Succeeded" | "Failed");
        Some(if never_ran || ended { 0 } else { grace.max(i64::from(grace < 0)) })
    }
}

fn validate_spec(pod: &Object, old: Option<&Object>) -> Vec<FieldError> {
    let (path, none, mut errors) = (Path::new("spec"), Json::new(), Vec::new());
    let spec = pod.map_at("spec").unwrap_or(&none);
    validate_annotations(pod, old, &mut errors);
    errors.extend(podcheck::validate(spec, &path, SpecOwner::Pod));
    podcheck::validate_of_pod(pod, spec, &mut errors);
    if pod.annotation(MIRROR).is_some() && !items(spec, "resourceClaims").is_empty() {
        errors.push(podcheck::unsupported("static pods do not support resource claims"));
    }
    errors
}

fn validate_annotations(pod: &Object, old: Option<&Object>, errors: &mut Vec<FieldError>) {
    let (path, none) = (Path::new("metadata.annotations"), Json::new());
    annotations::validate(pod.annotations(), pod.map_at("spec").unwrap_or(&none), &path, errors);
    if let Some(old) = old {
        annotations::changes(pod.annotations(), old.annotations(), &path, errors);
    }
}

fn validate_new(pod: &Object) -> Vec<FieldError> {
    let path = Path::new("spec");
    let mut errors = Vec::new();
    if let Some(spec) = pod.map_at("spec") {
        annotations::validate_profiles_match(pod.annotations(), spec, &path, &mut errors);
    }
    if !pod.list_at("spec.ephemeralContainers").is_empty() {
        errors.push(FieldError::forbidden(&path.child("ephemeralContainers"), "cannot be set on create"));
    }
    if !pod.str_at("spec.nodeName").is_empty() && !pod.list_at("spec.schedulingGates").is_empty() {
        let why = "cannot be set until all schedulingGates have been cleared";
        errors.push(FieldError::forbidden(&path.child("nodeName"), why));
    }
    errors
}

/// The QoS class that follows from a pod's requests and limits: Guaranteed, Burstable or BestEffort.
fn qos_class(pod: &Object) -> &'static str {
    let empty = Json::new();
    let spec = pod.map_at("spec").unwrap_or(&empty);
    let lists = ["containers", "initContainers"];
    let owners: Vec<&Json> = match map(spec, "resources") {
        Some(_) => vec![spec],
        None => lists.iter().flat_map(|list| items(spec, list)).collect(),
    };
    let amount = |owner: &Json, kind: &str, name: &str| {
        quantity(map(map(owner, "resources")?, kind)?.get(name)?).filter(|amount| amount.sign() > 0)
    };
    let pairs =
        |owner| qos::RESOURCES.map(|name| (amount(owner, "requests", name), amount(owner, "limits", name)));
    Qos::of(owners.into_iter().flat_map(pairs)).name()
}

#[cfg(test)]
mod tests;
