//! Helpers for API objects as JSON: identity, owners and differences.

use std::{collections::BTreeSet, fmt, sync::LazyLock};

use serde_json::Value;

pub(super) const CLAIM: &str = "PersistentVolumeClaim";
pub(super) const VOLUME: &str = "PersistentVolume";
pub(super) const SNAPSHOT: &str = "VolumeSnapshot";
pub(super) const SNAPSHOT_CONTENT: &str = "VolumeSnapshotContent";

static BUILTIN_GROUPS: LazyLock<BTreeSet<String>> =
    LazyLock::new(|| api::Catalog::builtin().iter().map(|resource| resource.group.clone()).collect());

/// The identity of an object in its namespace. Unlike the UID, it survives deletion and recreation.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Id {
    pub group: String,
    pub kind: String,
    pub name: String,
}

impl Id {
    pub fn of(object: &Value) -> Self {
        Self::typed(object, text(object, "/metadata/name"))
    }

    /// The object that an owner reference names.
    pub(super) fn of_owner(reference: &Value) -> Self {
        Self::typed(reference, text(reference, "/name"))
    }

    /// An object of the core group.
    pub fn core(kind: &str, name: &str) -> Self {
        Self { group: String::new(), kind: kind.into(), name: name.into() }
    }

    /// Builds the ID of the object called `name`, taking its `apiVersion` and `kind` from `value`.
    pub(super) fn typed(value: &Value, name: &str) -> Self {
        let group = text(value, "/apiVersion").split_once('/').map_or("", |(group, _)| group);
        Self { group: group.into(), kind: text(value, "/kind").into(), name: name.into() }
    }

    /// Whether a CustomResourceDefinition defines the kind, as it does for some groups of Kubernetes' own.
    pub(super) fn is_custom(&self) -> bool {
        !BUILTIN_GROUPS.contains(&self.group)
    }

    /// Whether the object is storage outside the namespace, which is written only for its claim or snapshot.
    pub(super) fn is_storage(&self) -> bool {
        matches!(self.builtin(), VOLUME | SNAPSHOT_CONTENT)
    }

    /// The kind if its group is Kubernetes' own, otherwise an empty string: a custom resource may also be called Service.
    pub(super) fn builtin(&self) -> &str {
        let is_builtin = !self.group.contains('.') || self.group.ends_with(".k8s.io");
        if is_builtin { &self.kind } else { "" }
    }
}

/// As kubectl names it: `deployment.apps/web`.
impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dot = if self.group.is_empty() { "" } else { "." };
        f.pad(&format!("{}{dot}{}/{}", self.kind.to_lowercase(), self.group, self.name))
    }
}

/// The string at a JSON pointer; empty if there is none.
pub fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The list at a JSON pointer; empty if there is none.
pub fn items<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

pub(super) fn owners(object: &Value) -> &[Value] {
    items(object, "/metadata/ownerReferences")
}

pub(super) fn uid(object: &Value) -> &str {
    text(object, "/metadata/uid")
}

/// The keys of the map at a JSON pointer.
pub(super) fn keys<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    value
        .pointer(pointer)
        .and_then(Value::as_object)
        .into_iter()
        .flat_map(|map| map.keys())
        .map(String::as_str)
}

pub fn is_terminating(object: &Value) -> bool {
    !text(object, "/metadata/deletionTimestamp").is_empty()
}

/// Sets or removes the field at a JSON pointer. Setting creates missing parents.
pub fn set(value: &mut Value, pointer: &str, new: Option<&Value>) {
    let Some((parent, key)) = pointer.rsplit_once('/') else { return };
    if new.is_some() && value.pointer(parent).is_none_or(Value::is_null) {
        set(value, parent, Some(&Value::Object(serde_json::Map::new())));
    }
    let Some(fields) = value.pointer_mut(parent).and_then(Value::as_object_mut) else { return };
    let key = key.replace("~1", "/");
    match new {
        Some(new) => fields.insert(key, new.clone()),
        None => fields.remove(&key),
    };
}

/// The paths at which two values differ. Values are left out, because they may be secret.
pub(super) fn differences(one: &Value, other: &Value, path: &str) -> Vec<String> {
    let keys =
        |value: &Value| value.as_object().into_iter().flat_map(|map| map.keys().cloned()).collect::<Vec<_>>();
    match (one, other) {
        _ if one == other => Vec::new(),
        (Value::Object(_), Value::Object(_) | Value::Null) | (Value::Null, Value::Object(_)) => {
            let keys: BTreeSet<String> = keys(one).into_iter().chain(keys(other)).collect();
            // `emptyDir: {}` differs from an absent `emptyDir`, but empty annotations equal absent
            // annotations.
            if keys.is_empty() && !["annotations", "labels", "data"].iter().any(|map| path.ends_with(map)) {
                return vec![path.into()];
            }
            let dot = if path.is_empty() { "" } else { "." };
            keys.iter()
                .flat_map(|key| differences(&one[key], &other[key], &format!("{path}{dot}{key}")))
                .collect()
        }
        (Value::Array(one), Value::Array(other)) if one.len() == other.len() => {
            let pairs = one.iter().zip(other).enumerate();
            pairs
                .flat_map(|(index, (one, other))| differences(one, other, &format!("{path}[{index}]")))
                .collect()
        }
        _ => vec![path.into()],
    }
}
