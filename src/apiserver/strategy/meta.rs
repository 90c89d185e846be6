//! Validation of object metadata: names, labels, annotations, owner references, finalizers and immutable
//! fields.

use api::{
    Object, Resource,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::Value;
use std::collections::HashSet;

/// Maximum total size in bytes of an object's annotations.
const MAX_ANNOTATIONS: usize = 256 << 10;
/// Kubernetes' own finalizers, which need no domain.
pub(super) const FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];

/// Validates an object's metadata. `check_name` validates names of the object's kind.
pub(super) fn validate(
    resource: &Resource,
    check_name: &dyn Fn(&str) -> Vec<String>,
    new: &Object,
    old: Option<&Object>,
) -> Vec<FieldError> {
    let path = Path::new("metadata");
    let mut errors = match old {
        None => names(check_name, new, &path),
        Some(old) => unchanged(resource, new, old, &path),
    };
    errors.extend(labels(new.labels(), &path.child("labels")));
    errors.extend(annotations(new.annotations(), &path.child("annotations")));
    if new.finalizers().next().is_some() {
        errors.extend(finalizers(resource, new, old, &path.child("finalizers")));
    }
    if new.owner_references().next().is_some() {
        errors.extend(owners(new, &path.child("ownerReferences")));
    }
    errors
}

fn names(check_name: &dyn Fn(&str) -> Vec<String>, new: &Object, path: &Path) -> Vec<FieldError> {
    let check = |field: &str, value: &str, sample: &str| {
        let path = path.child(field);
        let texts = check_name(sample).into_iter();
        texts.map(|text| FieldError::invalid(&path, value, text)).collect::<Vec<_>>()
    };
    let mut errors = Vec::new();
    if !new.generate_name().is_empty() {
        // A random suffix follows the prefix, so the prefix may end in a character that a name may not end
        // in.
        let sample = format!("{}a", new.generate_name().trim_end_matches(['-', '.']));
        errors.extend(check("generateName", new.generate_name(), &sample));
    }
    match new.name() {
        "" => errors.push(FieldError::required(&path.child("name"), "name or generateName is required")),
        name => errors.extend(check("name", name, name)),
    }
    errors
}

fn unchanged(resource: &Resource, new: &Object, old: &Object, path: &Path) -> Vec<FieldError> {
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
fn finalizers(resource: &Resource, new: &Object, old: Option<&Object>, path: &Path) -> Vec<FieldError> {
    let before: HashSet<&str> = old.into_iter().flat_map(Object::finalizers).collect();
    let known = |name: &str| before.contains(name);
    let free = resource.custom
        || matches!(resource.group.as_str(), "apiextensions.k8s.io" | "apiregistration.k8s.io");
    let mut errors = Vec::new();
    for (i, finalizer) in new.finalizers().enumerate().filter(|(_, name)| !known(name)) {
        let texts = name::qualified_name(finalizer).into_iter();
        errors.extend(texts.map(|text| FieldError::invalid(path, finalizer, text)));
        if !free && !finalizer.contains('/') && !FINALIZERS.contains(&finalizer) {
            let why = "name is neither a standard finalizer name nor is it fully qualified";
            errors.push(FieldError::invalid(&path.index(i), finalizer, why));
        }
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

fn owners(new: &Object, path: &Path) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (i, owner) in new.owner_references().enumerate() {
        for (field, empty) in [
            ("apiVersion", "version must not be empty"),
            ("kind", "must not be empty"),
            ("name", "must not be empty"),
            ("uid", "must not be empty"),
        ] {
            let value = owner.get(field).and_then(Value::as_str).unwrap_or_default();
            if value.is_empty() {
                errors.push(FieldError::invalid(&path.child(field), value, empty));
            }
        }
        if owner.get("apiVersion") == Some(&"v1".into()) && owner.get("kind") == Some(&"Event".into()) {
            let why = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(FieldError::invalid(&path.index(i), owner.clone(), why));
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
