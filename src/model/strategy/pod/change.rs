//! Validation of pod updates: plain updates, `resize` and `ephemeralcontainers`. Only `binding` can set the
//! node, and `status.rs` validates the status.

use super::{Json, MIRROR, diff::unified, qos_class};
use crate::{
    podcheck::unsupported,
    rules::{has, text},
    values::{MAX, by_field, by_name, items, list, map, number, same},
};
use api::{
    Object,
    meta::field::{FieldError, Path},
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashSet};

const UPDATE_TEXT: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";
const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];
const TERMS: &str = "requiredDuringSchedulingIgnoredDuringExecution";

fn spec(pod: &Object) -> Json {
    pod.map_at("spec").cloned().unwrap_or_default()
}

/// Validates a plain update or patch.
pub(super) fn validate_update(new: &Object, old: &Object) -> Vec<FieldError> {
    let (path, before, after) = (Path::new("spec"), spec(old), spec(new));
    let mut errors = Vec::new();
    for field in CONTAINER_LISTS {
        if list(&before, field).count() != list(&after, field).count() {
            let why = "pod updates may not add or remove containers";
            errors.push(FieldError::forbidden(&path.child(field), why));
            return errors;
        }
    }
    errors.extend(deadline(&before, &after, &path.child("activeDeadlineSeconds")));
    if !errors.is_empty() && has(&after, "activeDeadlineSeconds") {
        return errors;
    }
    tolerations(&before, &after, &path.child("tolerations"), &mut errors);
    gates(&before, &after, &path.child("schedulingGates"), &mut errors);
    // All other fields are immutable.
    let mut rest = after.clone();
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        put(&mut rest, field, before.get(field));
    }
    let seconds = "terminationGracePeriodSeconds";
    if number(&before, seconds).is_some_and(|old| old < 0) && number(&after, seconds) == Some(1) {
        put(&mut rest, seconds, before.get(seconds));
    }
    for field in CONTAINER_LISTS {
        let images = list(&before, field).map(|container| container.get("image").cloned());
        let containers = rest.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten();
        for (container, image) in containers.filter_map(Value::as_object_mut).zip(images) {
            put(container, "image", image.as_ref());
        }
    }
    if !items(&before, "schedulingGates").is_empty() {
        validate_scheduling_directives(&before, &mut rest, &path, &mut errors);
    }
    let (before, rest) = (Value::Object(before), Value::Object(rest));
    if !same(Some(&rest), Some(&before)) {
        errors.push(FieldError::forbidden(&path, format!("{UPDATE_TEXT}\n{}", unified(&before, &rest))));
    }
    errors
}

fn put(map: &mut Json, field: &str, value: Option<&Value>) {
    match value {
        Some(value) => map.insert(field.to_owned(), value.clone()),
        None => map.remove(field),
    };
}

fn deadline(before: &Json, after: &Json, at: &Path) -> Option<FieldError> {
    let [before, after] = [before, after].map(|spec| number(spec, "activeDeadlineSeconds"));
    let why = match (before, after) {
        (_, Some(after)) if !(0..=MAX).contains(&after) => "must be between 0 and 2147483647, inclusive",
        (Some(before), Some(after)) if after > before => "must be less than or equal to previous value",
        (Some(_), None) => "must not update from a positive integer to nil value",
        _ => return None,
    };
    Some(FieldError::invalid(at, after, why))
}

fn tolerations(before: &Json, after: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    fn without_seconds(toleration: &Json) -> BTreeMap<&String, &Value> {
        toleration.iter().filter(|(field, value)| *field != "tolerationSeconds" && !value.is_null()).collect()
    }
    let kept: HashSet<_> = items(after, "tolerations").into_iter().map(without_seconds).collect();
    if items(before, "tolerations").into_iter().any(|old| !kept.contains(&without_seconds(old))) {
        let why = "existing toleration can not be modified except its tolerationSeconds";
        errors.push(FieldError::forbidden(at, why));
    }
}

fn gates(before: &Json, after: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    let known = by_name(before, "schedulingGates");
    for (i, gate) in items(after, "schedulingGates").into_iter().enumerate() {
        let name = text(gate, "name");
        if !known.contains_key(name) {
            let why = format!("only deletion is allowed, but found new scheduling gate '{name}'");
            errors.push(FieldError::forbidden(&at.index(i).child("name"), why));
        }
    }
}

/// While a pod has scheduling gates, its node selector and affinity may be narrowed, but never widened.
fn validate_scheduling_directives(before: &Json, rest: &mut Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (old, new) = (map(before, "nodeSelector"), map(rest, "nodeSelector"));
    if old.into_iter().flatten().any(|(key, value)| new.and_then(|new| new.get(key)) != Some(value)) {
        let why = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        let selector = new.cloned().unwrap_or_default();
        errors.push(FieldError::invalid(&path.child("nodeSelector"), selector, why));
    }
    put(rest, "nodeSelector", before.get("nodeSelector"));
    let nodes =
        |spec: &Json| map(spec, "affinity").and_then(|affinity| affinity.get("nodeAffinity")).cloned();
    let (old, new) = (nodes(before), nodes(rest));
    if same(old.as_ref(), new.as_ref()) {
        return;
    }
    node_terms(
        old.as_ref(),
        new.as_ref(),
        &path.child("affinity").child("nodeAffinity").child(TERMS),
        errors,
    );
    let mut affinity = map(rest, "affinity").cloned().unwrap_or_default();
    put(&mut affinity, "nodeAffinity", old.as_ref());
    let left = (!affinity.is_empty() || has(before, "affinity")).then_some(Value::Object(affinity));
    put(rest, "affinity", left.as_ref());
}

fn node_terms(old: Option<&Value>, new: Option<&Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let terms = |nodes: Option<&Value>| -> Vec<Value> {
        let terms = nodes.and_then(|nodes| nodes.get(TERMS)?.get("nodeSelectorTerms")?.as_array());
        terms.cloned().unwrap_or_default()
    };
    let (old, new, path) = (terms(old), terms(new), path.child("nodeSelectorTerms"));
    if !old.is_empty() && old.len() != new.len() {
        let why = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        return errors.push(FieldError::invalid(&path, new, why));
    }
    for (i, (old, new)) in old.iter().zip(&new).enumerate() {
        let part = |term: &Value, field: &str| term[field].as_array().cloned().unwrap_or_default();
        let fields = ["matchExpressions", "matchFields"];
        // An empty term matches no node, so adding requirements to it would widen the selection.
        let nothing = |term: &Value| fields.iter().all(|field| part(term, field).is_empty());
        let continued = fields.iter().all(|field| part(new, field).starts_with(&part(old, field)));
        if !continued || (nothing(old) && !nothing(new)) {
            let why = "only additions are allowed (no mutations or deletions)";
            errors.push(FieldError::invalid(&path.index(i), new.clone(), why));
        }
    }
}

/// Validates a write to `ephemeralcontainers`: they can be added, but not changed or removed.
pub(super) fn ephemeral(new: &Object, old: &Object) -> Vec<FieldError> {
    if old.annotation(MIRROR).is_some() {
        return vec![unsupported("static pods do not support ephemeral containers")];
    }
    let path = Path::new("spec").child("ephemeralContainers");
    let after = by_field(new.list_at("spec.ephemeralContainers"), "name");
    let mut errors = Vec::new();
    for old in old.list_at("spec.ephemeralContainers") {
        let name = old["name"].as_str().unwrap_or_default();
        let what = match after.get(&old["name"]).copied() {
            None => "removed\n".to_owned(),
            Some(new) if !same(Some(old), Some(new)) => format!("changed\n{}", unified(old, new)),
            Some(_) => continue,
        };
        let why = format!("existing ephemeral containers {name:?} may not be {what}");
        errors.push(FieldError::forbidden(&path, why));
    }
    errors
}

/// Validates a write to `resize`: only the CPU and memory of long-running containers may change.
pub(super) fn resize(new: &Object, old: &Object) -> Vec<FieldError> {
    let refuse = |why: &str| vec![unsupported(why)];
    if old.annotation(MIRROR).is_some() {
        return refuse("static pods cannot be resized");
    }
    if old.str_at("spec.os.name") == "windows" {
        return refuse("windows pods cannot be resized");
    }
    let (path, before, after) = (Path::new("spec"), spec(old), spec(new));
    let mut errors = Vec::new();
    let class = old.str_at("status.qosClass");
    if !class.is_empty() && class != qos_class(new) {
        let why = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid(&path, class, why));
    }
    // A kubelet that can resize containers reports their resources.
    let running =
        old.list_at("status.containerStatuses").iter().find(|one| one["state"]["running"].is_object());
    if running.is_some_and(|running| running["resources"].is_null()) {
        errors.push(FieldError::forbidden(&path, "Pod running on node without support for resize"));
    }
    if map(&before, "resources").is_some_and(|own| has(own, "requests") || has(own, "limits")) {
        errors.extend(refuse("resize of pods with pod-level resources is forbidden when InPlacePodLevelResourcesVerticalScalingEnabled feature gate is disabled"));
        return errors;
    }
    let mistaken = errors.len();
    for field in CONTAINER_LISTS {
        order(&before, &after, field, &path, &mut errors);
    }
    if errors.len() > mistaken {
        return errors;
    }
    for field in CONTAINER_LISTS {
        for (i, (old, new)) in items(&before, field).into_iter().zip(items(&after, field)).enumerate() {
            sizes(old, new, field, &path.child(field).index(i).child("resources"), &mut errors);
        }
    }
    errors
}

fn order(before: &Json, after: &Json, field: &str, path: &Path, errors: &mut Vec<FieldError>) {
    let (old, new) = (items(before, field), items(after, field));
    if old.len() != new.len() {
        let why = format!("{field} may not be added or removed on resize");
        return errors.push(FieldError::forbidden(&path.child(field), why));
    }
    for (i, _) in
        old.iter().zip(&new).enumerate().filter(|(_, (old, new))| text(old, "name") != text(new, "name"))
    {
        let why = format!("{field} may not be renamed or reordered on resize");
        errors.push(FieldError::forbidden(&path.child(field).index(i).child("name"), why));
    }
}

fn sizes(old: &Json, new: &Json, field: &str, at: &Path, errors: &mut Vec<FieldError>) {
    let stays = field == "containers" || text(old, "restartPolicy") == "Always";
    let amounts = |container: &Json, kind: &str| {
        map(container, "resources").and_then(|resources| map(resources, kind)).cloned().unwrap_or_default()
    };
    let mut munged = new.clone();
    if stays {
        for kind in ["requests", "limits"] {
            let (before, mut after) = (amounts(old, kind), amounts(new, kind));
            if before.keys().any(|name| !after.contains_key(name)) {
                errors.push(FieldError::forbidden(
                    &at.child(kind),
                    format!("resource {kind} cannot be removed"),
                ));
            }
            for name in ["cpu", "memory"] {
                put(&mut after, name, before.get(name));
            }
            munged.entry("resources").or_insert_with(|| json!({}))[kind] = Value::Object(after);
        }
    }
    let what = match field {
        "containers" => "only cpu and memory resources are mutable",
        _ if stays => "only cpu and memory resources for sidecar containers are mutable",
        _ => "resources for non-sidecar init containers are immutable",
    };
    if !same(Some(&Value::Object(munged)), Some(&Value::Object(old.clone()))) {
        errors.push(FieldError::forbidden(&Path::new("spec"), what));
    }
}
