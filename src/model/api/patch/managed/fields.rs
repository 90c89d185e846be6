//! Sets of fields in the format of `managedFields` (FieldsV1): a tree of JSON objects.
//!
//! A key is a path element: `f:NAME` a field, `k:{…}` a list item by its keys, `v:…` an item by its value,
//! `i:N` by its index. Its value holds the path elements below it. An element is a member of the set if its
//! value is empty or contains `.`. Every element is a member or has members below it.

use serde_json::{Map, Value};

/// A set of fields.
pub(super) type Fields = Map<String, Value>;

const SELF: &str = ".";

/// A path element of a set.
#[derive(Debug, Default)]
pub(super) struct Element {
    /// Whether the element itself is a member.
    pub(super) own: bool,
    /// Path elements below it.
    pub(super) below: Fields,
}

impl Element {
    /// An element with nothing below it.
    pub(super) fn leaf(own: bool) -> Self {
        Self { own, below: Fields::new() }
    }

    /// Inserts the element into a set, unless it has no members.
    pub(super) fn put(mut self, fields: &mut Fields, key: impl Into<String>) {
        if self.own && !self.below.is_empty() {
            self.below.insert(SELF.into(), Fields::new().into());
        }
        if self.own || !self.below.is_empty() {
            fields.insert(key.into(), self.below.into());
        }
    }
}

/// Path elements of a set, each with those below it.
fn elements(fields: &Fields) -> impl Iterator<Item = (&String, &Fields)> {
    fields.iter().filter(|(key, _)| *key != SELF).filter_map(|(key, below)| Some((key, below.as_object()?)))
}

/// Whether a path element is itself a member of the set, given its value `below`.
pub(super) fn is_member(below: &Fields) -> bool {
    below.is_empty() || below.contains_key(SELF)
}

/// Path elements below an element.
pub(super) fn below<'f>(fields: &'f Fields, key: &str) -> Option<&'f Fields> {
    fields.get(key)?.as_object()
}

/// The set whose only member is the field at a dotted path.
pub(super) fn only(path: &str) -> Fields {
    path.rsplit('.')
        .fold(Fields::new(), |below, name| Fields::from_iter([(format!("f:{name}"), below.into())]))
}

/// Removes the field at a dotted path, with all members below it.
pub(super) fn remove(fields: &mut Fields, path: &str) {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let key = format!("f:{name}");
    if let Some(Value::Object(mut below)) = fields.remove(&key).filter(|_| !rest.is_empty()) {
        let own = is_member(&below);
        below.remove(SELF);
        remove(&mut below, rest);
        Element { own, below }.put(fields, key);
    }
}

/// Union: adds the members of another set.
pub(super) fn add(fields: &mut Fields, other: &Fields) {
    for (key, theirs) in elements(other) {
        match fields.get_mut(key).and_then(Value::as_object_mut) {
            None => drop(fields.insert(key.clone(), theirs.clone().into())),
            Some(ours) => {
                let own = is_member(ours) || is_member(theirs);
                add(ours, theirs);
                if own && !ours.is_empty() {
                    ours.insert(SELF.into(), Fields::new().into());
                }
            }
        }
    }
}

/// Difference: removes the members of another set.
pub(super) fn subtract(fields: &mut Fields, other: &Fields) {
    // Walks the smaller set, because one large change is subtracted from the sets of all managers.
    if fields.len() < other.len() {
        fields.retain(|key, ours| {
            key == SELF || below(other, key).is_none_or(|theirs| subtract_element(ours, theirs))
        });
        return;
    }
    for (key, theirs) in elements(other) {
        if fields.get_mut(key).is_some_and(|ours| !subtract_element(ours, theirs)) {
            fields.remove(key);
        }
    }
}

/// Subtracts within one path element. Returns whether the element stays.
fn subtract_element(ours: &mut Value, theirs: &Fields) -> bool {
    let Some(ours) = ours.as_object_mut() else { return true };
    let own = is_member(ours) && !is_member(theirs);
    ours.remove(SELF);
    subtract(ours, theirs);
    if own && !ours.is_empty() {
        ours.insert(SELF.into(), Fields::new().into());
    }
    own || !ours.is_empty()
}

/// Intersection of two sets.
pub(super) fn intersection(one: &Fields, other: &Fields) -> Fields {
    let mut both = Fields::new();
    for (key, ours) in elements(one) {
        if let Some(theirs) = below(other, key) {
            Element { own: is_member(ours) && is_member(theirs), below: intersection(ours, theirs) }
                .put(&mut both, key.as_str());
        }
    }
    both
}

/// Paths of the members, as error messages show them: `.spec.containers[name="a"].image`.
pub(super) fn paths(fields: &Fields) -> Vec<String> {
    let mut paths = Vec::new();
    collect(fields, "", &mut paths);
    paths
}

fn collect(fields: &Fields, prefix: &str, paths: &mut Vec<String>) {
    let at = |key: &str| format!("{prefix}{}", path_element(key));
    paths.extend(elements(fields).filter(|(_, below)| is_member(below)).map(|(key, _)| at(key)));
    elements(fields).for_each(|(key, below)| collect(below, &at(key), paths));
}

/// Formats one key as an element of a field path.
pub(super) fn path_element(key: &str) -> String {
    match key.split_once(':') {
        Some(("f", name)) => format!(".{name}"),
        Some(("v", value)) => format!("[={value}]"),
        Some(("k", keys)) => {
            let keys = serde_json::from_str::<Fields>(keys).unwrap_or_default();
            let keys: Vec<_> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("[{}]", keys.join(","))
        }
        Some((_, index)) => format!("[{index}]"),
        None => key.to_owned(),
    }
}

/// Parses a set that a client sent, with its keys in canonical form; `None` if it is invalid.
pub(super) fn read(value: &Value) -> Option<Fields> {
    let mut fields = Fields::new();
    for (key, below) in value.as_object()? {
        let below = read(below)?;
        match canonical(key)? {
            key if key == SELF => drop(fields.insert(key, Fields::new().into())),
            key => drop(fields.insert(key, below.into())),
        }
    }
    Some(fields)
}

fn canonical(key: &str) -> Option<String> {
    let (kind, rest) = match key {
        SELF => return Some(key.to_owned()),
        _ => key.split_once(':')?,
    };
    match kind {
        "f" => Some(key.to_owned()),
        "i" => rest.parse::<i64>().ok().map(|index| format!("i:{index}")),
        "v" => serde_json::from_str::<Value>(rest).ok().map(|value| format!("v:{value}")),
        "k" => serde_json::from_str::<Fields>(rest).ok().map(|keys| format!("k:{}", Value::Object(keys))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn set(value: Value) -> Fields {
        read(&value).unwrap()
    }

    #[test]
    fn field_sets_support_union_difference_and_intersection() {
        let check = |a: Value, b: Value, sum: Value, difference: Value, both: Value| {
            let (a, b) = (set(a), set(b));
            let (mut union, mut less) = (a.clone(), a.clone());
            add(&mut union, &b);
            subtract(&mut less, &b);
            assert_eq!(
                [union, less, intersection(&a, &b)].map(Value::Object),
                [sum, difference, both],
                "{a:?} {b:?}"
            );
        };
        let (leaf, part) = (json!({"f:a": {}}), json!({"f:a": {"f:b": {}}}));
        let full = json!({"f:a": {".": {}, "f:b": {}}});
        check(leaf.clone(), part.clone(), full.clone(), leaf.clone(), json!({}));
        check(part.clone(), leaf.clone(), full.clone(), part.clone(), json!({}));
        check(full.clone(), leaf.clone(), full.clone(), part.clone(), leaf.clone());
        check(full.clone(), part.clone(), full.clone(), leaf.clone(), part.clone());
        check(full.clone(), full.clone(), full.clone(), json!({}), full);
        check(leaf, json!({"f:c": {}}), json!({"f:a": {}, "f:c": {}}), json!({"f:a": {}}), json!({}));
    }

    #[test]
    fn a_larger_set_is_subtracted() {
        let mut fields = set(json!({"f:a": {".": {}, "f:x": {}, "f:y": {}}, "f:b": {}, "f:c": {}}));
        let inner = json!({"f:v": {}, "f:w": {}, "f:x": {}});
        subtract(&mut fields, &set(json!({"f:a": inner, "f:b": {}, "f:d": {}, "f:e": {}})));
        assert_eq!(Value::Object(fields), json!({"f:a": {".": {}, "f:y": {}}, "f:c": {}}));
    }

    #[test]
    fn path_elements_are_canonicalized() {
        let check = |text: Value, expect: Option<Value>| {
            assert_eq!(read(&text).map(Value::Object), expect, "{text}");
        };
        let ports = json!({"k:{\"port\":80,\"protocol\":\"TCP\"}": {}, "v:\"x\"": {}, "i:7": {}});
        check(
            json!({"k:{ \"protocol\": \"TCP\",\"port\": 80 }": {}, "v: \"x\"": {}, "i:07": {}}),
            Some(ports),
        );
        for wrong in [json!([]), json!({"a": {}}), json!({"x:a": {}}), json!({"f:a": 1}), json!({"k:[]": {}})]
        {
            check(wrong, None);
        }
    }

    #[test]
    fn paths_are_formatted_for_messages() {
        let fields = set(
            json!({"f:spec": {"f:ports": {".": {}, "k:{\"port\":80,\"protocol\":\"TCP\"}": {"f:port": {}}}},
            "f:metadata": {"f:finalizers": {"v:\"x/a\"": {}}}, "f:a": {"i:1": {}}}),
        );
        let expect = [
            ".a[1]",
            ".metadata.finalizers[=\"x/a\"]",
            ".spec.ports",
            ".spec.ports[port=80,protocol=\"TCP\"].port",
        ];
        assert_eq!(paths(&fields), expect);
    }
}
