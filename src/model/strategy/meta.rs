//! Validation of object metadata: names, labels, annotations, owner references, finalizers and immutable
//! fields.

use super::semantics::{GroupKind, is_listed};
use api::{
    Object, Resource,
    meta::{
        field::{ErrorType, FieldError, Path},
        name,
    },
};
use serde_json::Value;
use std::collections::HashSet;

/// Maximum total size in bytes of an object's annotations.
const MAX_ANNOTATIONS: usize = 256 << 10;
/// Kubernetes' own finalizers, which need no domain.
pub(super) const FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];

/// API groups whose finalizers need no domain. Neither do those of core Events and custom resources.
const FREE_FINALIZERS: [&str; 6] = [
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "policy",
];

/// Kinds whose `generateName` must fit their names only on creation, as for custom resources.
const PREFIX_CHECKED_ONCE: &[GroupKind] = &[
    ("", "PodTemplate"),
    ("", "ResourceQuota"),
    ("", "Service"),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
    ("apps", "DaemonSet"),
    ("apps", "Deployment"),
    ("apps", "ReplicaSet"),
    ("apps", "StatefulSet"),
    ("autoscaling", "HorizontalPodAutoscaler"),
    ("batch", "CronJob"),
    ("coordination.k8s.io", "Lease"),
    ("resource.k8s.io", "ResourceSlice"),
    ("scheduling.k8s.io", "PriorityClass"),
    ("storage.k8s.io", "CSIDriver"),
];

/// Validates a name and returns the error messages.
type NameRule<'a> = &'a dyn Fn(&str) -> Vec<String>;

/// Validates an object's metadata. `check_name` validates names of the object's kind. An update is not refused
/// for errors that the old object has too.
pub(super) fn validate(
    resource: &Resource,
    check_name: NameRule<'_>,
    new: &Object,
    old: Option<&Object>,
) -> Vec<FieldError> {
    let path = Path::new("metadata");
    // Every name is a segment of a URL, whatever its kind allows.
    let any_name = |text: &str| {
        Some(check_name(text)).filter(|e| !e.is_empty()).unwrap_or_else(|| name::path_segment(text))
    };
    let is_lax = old.is_some() && (resource.custom || is_listed(PREFIX_CHECKED_ONCE, resource));
    let content = |object: &Object| {
        let mut errors = if is_lax { prefix(&name::path_segment, object) } else { prefix(&any_name, object) };
        errors.extend(labels(object.labels(), &path.child("labels")));
        errors.extend(annotations(object.annotations(), &path.child("annotations")));
        errors.extend(owners(object, &path.child("ownerReferences")));
        errors
    };
    let mut found = content(new);
    if let Some(old) = old.filter(|_| !found.is_empty()) {
        let before: HashSet<FieldError> = content(old).into_iter().collect();
        // The error about the size is the same however much the annotations grow.
        found.retain(|error| error.kind == ErrorType::TooLong || !before.contains(error));
    }
    let mut errors = match old {
        None => identity(&any_name, new, &path),
        Some(old) => validate_immutable(resource, new, old, &path),
    };
    errors.extend(found);
    if new.finalizers().next().is_some() {
        errors.extend(finalizers(new, old, &path.child("finalizers")));
        let is_event = is_listed(&[("", "Event")], resource);
        if !resource.custom && !is_event && !FREE_FINALIZERS.contains(&resource.group.as_str()) {
            errors.extend(unqualified_finalizers(new, old));
        }
    }
    errors
}

/// The errors in the metadata of an Event that only `events.k8s.io` reports.
pub(super) fn of_newer_event(new: &Object, old: Option<&Object>) -> Vec<FieldError> {
    let mut errors = unqualified_finalizers(new, old);
    if old.is_none() {
        errors.extend(prefix(&name::dns1123_subdomain, new));
    }
    errors
}

fn prefix(check_name: NameRule<'_>, object: &Object) -> Vec<FieldError> {
    let prefix = object.generate_name();
    // A random suffix follows, so the prefix may end in a dash. Kubernetes also masks the character before it.
    let texts = match prefix.strip_suffix('-').and_then(|head| head.strip_suffix(|c: char| !"/%".contains(c)))
    {
        _ if prefix.is_empty() => return Vec::new(),
        Some(head) => check_name(&format!("{head}a")),
        None => check_name(prefix),
    };
    texts
        .into_iter()
        .map(|text| FieldError::invalid(&Path::new("metadata.generateName"), prefix, text))
        .collect()
}

/// Validates the name and the generation of a new object.
fn identity(check_name: NameRule<'_>, new: &Object, path: &Path) -> Vec<FieldError> {
    let at = path.child("name");
    let mut errors = match new.name() {
        "" => vec![FieldError::required(&at, "name or generateName is required")],
        name => check_name(name).into_iter().map(|text| FieldError::invalid(&at, name, text)).collect(),
    };
    if new.generation() < 0 {
        let why = "must be greater than or equal to 0";
        errors.push(FieldError::invalid(&path.child("generation"), new.generation(), why));
    }
    errors
}

fn validate_immutable(resource: &Resource, new: &Object, old: &Object, path: &Path) -> Vec<FieldError> {
    let mut fields = vec!["name", "uid", "deletionTimestamp", "deletionGracePeriodSeconds"];
    if resource.namespaced {
        fields.push("namespace");
    }
    let value = |o: &Object, field: &str| o.get(&format!("metadata.{field}")).cloned().unwrap_or(Value::Null);
    let changed = fields.into_iter().filter(|field| value(new, field) != value(old, field));
    changed
        .map(|field| FieldError::invalid(&path.child(field), value(new, field), "field is immutable"))
        .collect()
}

/// Validates a map of labels.
pub(super) fn labels(labels: Option<&serde_json::Map<String, Value>>, path: &Path) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (key, value) in labels.into_iter().flatten() {
        let value = value.as_str().unwrap_or_default();
        let keys = name::qualified_name(key).into_iter();
        errors.extend(keys.map(|text| FieldError::invalid(path, key.as_str(), text)));
        let values = name::label_value(value).into_iter();
        errors.extend(values.map(|text| FieldError::invalid(path, value, text)));
    }
    errors
}

/// Validates the keys and the total size of annotations.
pub(super) fn annotations(all: Option<&serde_json::Map<String, Value>>, path: &Path) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut size = 0;
    for (key, value) in all.into_iter().flatten() {
        size += key.len() + value.as_str().map_or(0, str::len);
        let texts = name::qualified_name(&key.to_lowercase()).into_iter();
        errors.extend(texts.map(|text| FieldError::invalid(path, key.as_str(), text)));
    }
    if size > MAX_ANNOTATIONS {
        errors.push(FieldError::too_long(path, MAX_ANNOTATIONS));
    }
    errors
}

/// Validates finalizer names. No finalizer may be added once a deletion has started, or the deletion might
/// never finish.
fn finalizers(new: &Object, old: Option<&Object>, path: &Path) -> Vec<FieldError> {
    let before: HashSet<&str> = old.into_iter().flat_map(Object::finalizers).collect();
    let known = |name: &str| before.contains(name);
    let mut errors = Vec::new();
    for finalizer in new.finalizers().filter(|name| !known(name)) {
        let texts = name::qualified_name(finalizer).into_iter();
        errors.extend(texts.map(|text| FieldError::invalid(path, finalizer, text)));
    }
    let has = |name: &str| new.finalizers().any(|finalizer| finalizer == name);
    if has("orphan") && has("foregroundDeletion") {
        let all: Vec<&str> = new.finalizers().collect();
        let why = "finalizer orphan and foregroundDeletion cannot be both set";
        errors.push(FieldError::invalid(path, all, why));
    }
    let mut added: Vec<&str> = new.finalizers().filter(|name| !known(name)).collect();
    if old.is_some_and(|old| old.deletion_timestamp().is_some()) && !added.is_empty() {
        added.sort_unstable();
        let why = format!(
            "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
            added.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
        );
        errors.push(FieldError::forbidden(path, why));
    }
    errors
}

/// The errors for new finalizers that lack a domain.
fn unqualified_finalizers(new: &Object, old: Option<&Object>) -> Vec<FieldError> {
    let known: HashSet<&str> = old.into_iter().flat_map(Object::finalizers).chain(FINALIZERS).collect();
    let why = "name is neither a standard finalizer name nor is it fully qualified";
    let wrong = new.finalizers().enumerate().filter(|(_, name)| !name.contains('/') && !known.contains(name));
    wrong
        .map(|(i, name)| FieldError::invalid(&Path::new("metadata.finalizers").index(i), name, why))
        .collect()
}

fn owners(new: &Object, path: &Path) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for owner in new.owner_references() {
        for (field, empty) in [
            ("apiVersion", "version must not be empty"),
            ("kind", "must not be empty"),
            ("name", "must not be empty"),
            ("uid", "must not be empty"),
        ] {
            let value = owner.get(field).and_then(Value::as_str).unwrap_or_default();
            // An apiVersion is `VERSION` or `GROUP/VERSION`.
            let lacks_version = || value.ends_with('/') || value.matches('/').count() > 1;
            if value.is_empty() || field == "apiVersion" && lacks_version() {
                errors.push(FieldError::invalid(&path.child(field), value, empty));
            }
        }
        if owner.get("apiVersion") == Some(&"v1".into()) && owner.get("kind") == Some(&"Event".into()) {
            let why = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(FieldError::invalid(path, owner.clone(), why));
        }
    }
    let text = |owner: &serde_json::Map<String, Value>, field: &str| {
        owner.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let controllers: Vec<String> = new
        .owner_references()
        .filter(|owner| owner.get("controller") == Some(&Value::Bool(true)))
        .map(|owner| format!("{}/{}", text(owner, "kind"), text(owner, "name")))
        .collect();
    if let [first, second, ..] = &controllers[..] {
        let text = format!(
            "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {second}"
        );
        errors.push(FieldError::invalid(path, new.get("metadata.ownerReferences").cloned(), text));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rules_by_kind_and_verb() {
        let catalog = api::Catalog::builtin();
        let owner = json!([{"apiVersion": "a/b/c", "kind": "A", "name": "a", "uid": "1"}]);
        // The last column says whether a create and an update are refused.
        for (group, plural, field, value, expect) in [
            ("", "configmaps", "generateName", json!("a-"), [false, false]),
            ("", "configmaps", "generateName", json!("a."), [true, true]),
            ("apps", "deployments", "generateName", json!("A"), [true, false]),
            ("apps", "deployments", "generateName", json!("a/"), [true, true]),
            ("certificates.k8s.io", "certificatesigningrequests", "generateName", json!("a/-"), [true, true]),
            ("", "configmaps", "finalizers", json!(["a"]), [true, true]),
            ("coordination.k8s.io", "leases", "finalizers", json!(["a"]), [false, false]),
            ("", "configmaps", "generation", json!(-1), [true, false]),
            ("", "configmaps", "ownerReferences", owner, [true, true]),
        ] {
            let resource = catalog.preferred(group, plural).unwrap();
            let old = Object::try_from(json!({"metadata": {"name": "a"}})).unwrap();
            let mut new = old.clone();
            new.set_meta(field, value);
            let check_name = |name: &str| crate::of(resource).check_name(name);
            let refused = |old| !validate(resource, &check_name, &new, old).is_empty();
            assert_eq!([refused(None), refused(Some(&old))], expect, "{plural} {new:?}");
            assert!(!refused(Some(&new)), "a stored object is trapped: {plural} {new:?}");
        }
    }
}
