//! Helpers for strategies to read JSON values and to compare them with Kubernetes' semantic equality.

use super::rules::{quantity, text};
use api::meta::quantity::Quantity;
use api::{
    Object,
    meta::field::{FieldError, Path},
};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, HashMap};

type Json = Map<String, Value>;

/// The maximum of an int32 field.
pub(super) const MAX: i64 = 2_147_483_647;

/// The maps in a list.
pub(super) fn items<'a>(map: &'a Json, field: &str) -> Vec<&'a Json> {
    list(map, field).filter_map(Value::as_object).collect()
}

/// The values of a list.
pub(super) fn list<'a>(map: &'a Json, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    map.get(field).and_then(Value::as_array).into_iter().flatten()
}

/// Indexes `items` by the value of their `field`. If several items have the same value, the first wins.
pub(super) fn by_field<'a>(items: &'a [Value], field: &str) -> HashMap<&'a Value, &'a Value> {
    items.iter().rev().map(|item| (&item[field], item)).collect()
}

/// Indexes the maps in the list `field` by their `name`. If several have the same name, the first wins.
pub(super) fn by_name<'a>(map: &'a Json, field: &str) -> HashMap<&'a str, &'a Json> {
    items(map, field).into_iter().rev().map(|item| (text(item, "name"), item)).collect()
}

/// A field's map.
pub(super) fn map<'a>(map: &'a Json, field: &str) -> Option<&'a Json> {
    map.get(field).and_then(Value::as_object)
}

/// A field's number.
pub(super) fn number(map: &Json, field: &str) -> Option<i64> {
    map.get(field).and_then(Value::as_i64)
}

/// Whether a field is true.
pub(super) fn is(map: &Json, field: &str) -> bool {
    map.get(field) == Some(&Value::Bool(true))
}

/// Kubernetes' semantic equality of normalized values: null, an empty list and no field are equal, and
/// quantities are compared by value.
pub(super) fn same(a: Option<&Value>, b: Option<&Value>) -> bool {
    let absent = |value: &Value| match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        _ => false,
    };
    match (a.filter(|a| !absent(a)), b.filter(|b| !absent(b))) {
        (None, None) => true,
        (Some(Value::Object(a)), Some(Value::Object(b))) => same_fields(a, b),
        (Some(Value::Array(a)), Some(Value::Array(b))) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same(Some(a), Some(b)))
        }
        // Protobuf gives 9.0 where JSON gives 9.
        (Some(Value::Number(a)), Some(Value::Number(b))) if a.is_f64() || b.is_f64() => {
            a.as_f64() == b.as_f64()
        }
        (a, b) => a == b,
    }
}

fn same_fields(a: &Json, b: &Json) -> bool {
    a.keys().chain(b.keys().filter(|key| !a.contains_key(*key))).all(|key| {
        let (a, b) = (a.get(key), b.get(key));
        match key.as_str() {
            "limits" | "requests" if !a.into_iter().chain(b).any(Value::is_array) => same_amounts(a, b),
            _ => same(a, b),
        }
    })
}

fn same_amounts(a: Option<&Value>, b: Option<&Value>) -> bool {
    fn amounts(value: Option<&Value>) -> BTreeMap<&str, Option<Quantity>> {
        let map = value.and_then(Value::as_object).into_iter().flatten();
        map.map(|(name, value)| (name.as_str(), quantity(value))).collect()
    }
    amounts(a) == amounts(b)
}

/// Copies a top-level field from the old object, or removes it where the old one has none.
pub(super) fn keep(new: &mut Object, old: &Object, field: &str) {
    match old.0.get(field) {
        Some(value) => new.0.insert(field.into(), value.clone()),
        None => new.0.remove(field),
    };
}

/// `PATH: Invalid value: VALUE: field is immutable`, when a field differs.
pub(super) fn immutable(new: &Object, old: Option<&Object>, path: &str) -> Option<FieldError> {
    immutable_as(new, old?, path, path)
}

/// Like [`immutable`], where Kubernetes' error names the field `shown`.
pub(super) fn immutable_as(new: &Object, old: &Object, path: &str, shown: &str) -> Option<FieldError> {
    (!same(old.get(path), new.get(path)))
        .then(|| FieldError::invalid(&Path::new(shown), new.get(path).cloned(), "field is immutable"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn equality_is_semantic_as_in_kubernetes() {
        let check =
            |a: Value, b: Value, expect: bool| assert_eq!(same(Some(&a), Some(&b)), expect, "{a} {b}");
        check(json!({"tolerations": []}), json!({}), true);
        check(json!({"securityContext": {}}), json!({"securityContext": null}), false);
        check(json!({"namespaceSelector": {}}), json!({}), false);
        check(json!({"limits": {"cpu": "1"}}), json!({"limits": {"cpu": "1000m"}}), true);
        check(json!({"limits": {"cpu": "1"}}), json!({"limits": {"cpu": "1", "memory": "1"}}), false);
        check(json!({"requests": null}), json!({"requests": [{"a": 2}]}), false);
        check(json!({"maximum": 9}), json!({"maximum": 9.0}), true);
        check(json!([{"a": 1}]), json!([{"a": 2}]), false);
    }
}
