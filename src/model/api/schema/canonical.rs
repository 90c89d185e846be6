//! Normalizes built-in objects to the form that Kubernetes' Go types produce.
//!
//! Absent, null, empty and zero are equivalent in a plain field, but distinct behind a pointer. Null in a map
//! or list becomes the zero value. Objects that are equal in Kubernetes normalize to the same tree.

use serde_json::{Map, Value};

use super::types::{Field, Shape, Type, Zero};

/// The zero time, as a `Time` and as a `MicroTime`. Go writes it as null.
const ZERO_TIMES: [&str; 2] = ["0001-01-01T00:00:00Z", "0001-01-01T00:00:00.000000Z"];

/// Whether to include the fields that Kubernetes serializes even when they are zero.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Zeros {
    /// Omit them, so that defaults can apply.
    Open,
    /// Include them, but keep an empty list apart from null, as Go does until it stores the object.
    Decoded,
    /// Include them, as in all stored and served objects.
    Written,
}

/// Normalizes an object and returns whether it changed. Unknown fields are kept.
pub(super) fn canonicalize(t: &Type, map: &mut Map<String, Value>, zeros: Zeros) -> bool {
    let mut changed = false;
    map.retain(|name, value| {
        let Some(field) = t.field(name) else { return true };
        changed |= !value.is_null() && canonicalize_value(&field.shape, value, zeros);
        if is_set(field, value) || field.nullable && value.is_array() && zeros != Zeros::Written {
            return true;
        }
        let keeps = field.always && zeros != Zeros::Open && (field.nullable || !value.is_null());
        changed |= !keeps || field.nullable && !value.take().is_null();
        keeps
    });
    for field in t.always() {
        let plain = field.shape.resolve();
        let is_struct = matches!(plain, Shape::Ref(_)) && !field.nullable;
        if (zeros != Zeros::Open || is_struct) && !map.contains_key(field.name) {
            map.insert(field.name.to_owned(), if field.nullable { Value::Null } else { zero(plain, zeros) });
            changed = true;
        }
    }
    changed
}

fn canonicalize_value(shape: &Shape, value: &mut Value, zeros: Zeros) -> bool {
    match (shape.resolve(), value) {
        (Shape::List(inner), Value::Array(items)) => canonicalize_all(inner, items.iter_mut(), zeros),
        (Shape::Map(inner), Value::Object(map)) => canonicalize_all(inner, map.values_mut(), zeros),
        (shape @ Shape::Ref(_), Value::Object(map)) => {
            shape.target().is_some_and(|t| canonicalize(t, map, zeros))
        }
        _ => false,
    }
}

fn canonicalize_all<'v>(shape: &Shape, items: impl Iterator<Item = &'v mut Value>, zeros: Zeros) -> bool {
    let mut changed = false;
    for item in items {
        changed |= canonicalize_item(shape, item, zeros);
    }
    changed
}

fn canonicalize_item(shape: &Shape, item: &mut Value, zeros: Zeros) -> bool {
    if !item.is_null() {
        return canonicalize_value(shape, item, zeros);
    }
    *item = zero(shape.resolve(), zeros);
    !item.is_null()
}

fn is_set(field: &Field, value: &Value) -> bool {
    let shape = || field.shape.resolve();
    let zero = match value {
        Value::Null => return false,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty() || ZERO_TIMES.contains(&text.as_str()) && is_time(shape()),
        // An autoscaler's empty list of policies gets no default, and validation refuses it.
        Value::Array(items) => items.is_empty() && field.name != "policies",
        Value::Object(map) => map.is_empty() && matches!(shape(), Shape::Map(_)),
    };
    // A raw extension holds any JSON as it was sent.
    !zero || field.zero == Zero::Kept || *shape() == Shape::Object
}

fn is_time(shape: &Shape) -> bool {
    matches!(shape, Shape::String("date-time" | "micro-time"))
}

/// The zero value of a shape.
fn zero(shape: &Shape, zeros: Zeros) -> Value {
    match shape {
        Shape::Any | Shape::Object | Shape::String("date-time" | "micro-time") => Value::Null,
        Shape::String("quantity") => "0".into(),
        Shape::String("int-or-string") | Shape::Integer(_) | Shape::Number => 0.into(),
        Shape::String(_) => "".into(),
        Shape::Boolean => false.into(),
        Shape::List(_) => Value::Array(Vec::new()),
        Shape::Map(_) => Value::Object(Map::new()),
        Shape::Ref(_) => {
            let mut map = Map::new();
            if let Some(t) = shape.target() {
                canonicalize(t, &mut map, zeros);
            }
            map.into()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::types::table;

    fn check(kind: &str, object: Value, expect: &Value) {
        let group = if kind == "Deployment" { "apps" } else { "" };
        let t = table().kind(group, "v1", kind).unwrap();
        let mut map = object.as_object().unwrap().clone();
        let changed = canonicalize(t, &mut map, Zeros::Written);
        assert_eq!(changed, Value::Object(map.clone()) != object, "{object}");
        assert_eq!(&Value::Object(map.clone()), expect, "{object}");
        assert!(!canonicalize(t, &mut map, Zeros::Written), "{object}");
    }

    #[test]
    fn empty_non_pointer_fields_are_omitted() {
        let expect = json!({"metadata": {"name": "a"}});
        for metadata in [
            json!({"name": "a", "labels": {}, "annotations": null, "finalizers": [], "generation": 0}),
            json!({"name": "a", "namespace": "", "creationTimestamp": null, "ownerReferences": null}),
            json!({"name": "a", "creationTimestamp": "0001-01-01T00:00:00Z"}),
        ] {
            check("ConfigMap", json!({"metadata": metadata, "data": {}, "binaryData": null}), &expect);
        }
        check("ConfigMap", json!({}), &json!({"metadata": {}}));
    }

    #[test]
    fn a_pointer_keeps_its_zero() {
        let pod = json!({"metadata": {}, "status": {}, "spec": {"containers": [{"name": "a", "resources": {}}],
            "securityContext": {}, "automountServiceAccountToken": false, "terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "v", "emptyDir": {}}, {"name": "h", "hostPath": {"path": "/", "type": ""}}]}});
        check("Pod", pod.clone(), &pod);
    }

    #[test]
    fn null_in_a_map_or_a_list_is_the_zero_of_its_values() {
        check(
            "Service",
            json!({"metadata": {"labels": {"a": null}}, "spec": {"selector": {"b": null, "c": "d"}},
                "status": {"conditions": [{"type": "A", "status": "True", "lastTransitionTime": null}]}}),
            &json!({"metadata": {"labels": {"a": ""}}, "spec": {"selector": {"b": "", "c": "d"}},
                "status": {"loadBalancer": {}, "conditions": [{"type": "A", "status": "True", "message": "",
                    "reason": "", "lastTransitionTime": null}]}}),
        );
        let limits = json!({"limits": {"cpu": null}});
        check(
            "Pod",
            json!({"spec": {"containers": [{"name": "a", "command": ["x", null], "resources": limits}, null]}}),
            &json!({"metadata": {}, "status": {}, "spec": {"containers": [
                {"name": "a", "command": ["x", ""], "resources": {"limits": {"cpu": "0"}}},
                {"name": "", "resources": {}}]}}),
        );
    }

    #[test]
    fn unset_times_lists_and_pointers_without_omitempty_are_null() {
        let status = json!({"conditions": [{"type": "A", "status": "True", "lastProbeTime": ZERO_TIMES[0]}]});
        let condition =
            json!({"type": "A", "status": "True", "lastProbeTime": null, "lastTransitionTime": null});
        check(
            "Pod",
            json!({"spec": {"containers": []}, "status": status}),
            &json!({"metadata": {}, "spec": {"containers": null}, "status": {"conditions": [condition]}}),
        );
        check(
            "PersistentVolumeClaim",
            json!({"spec": {"dataSource": {"kind": "A", "name": ZERO_TIMES[0]}}}),
            &json!({"metadata": {}, "status": {},
                "spec": {"dataSource": {"apiGroup": null, "kind": "A", "name": ZERO_TIMES[0]}, "resources": {}}}),
        );
    }

    #[test]
    fn structs_are_always_present_and_zero_fields_stay_unset_for_defaulting() {
        let t = table().kind("rbac.authorization.k8s.io", "v1", "RoleBinding").unwrap();
        let mut map = json!({"roleRef": {"apiGroup": "", "kind": "Role"}}).as_object().unwrap().clone();
        canonicalize(t, &mut map, Zeros::Open);
        assert_eq!(Value::Object(map.clone()), json!({"metadata": {}, "roleRef": {"kind": "Role"}}));
        canonicalize(t, &mut map, Zeros::Written);
        assert_eq!(map["roleRef"], json!({"apiGroup": "", "kind": "Role", "name": ""}));
    }

    /// Compares with Go's JSON for the zero value of every kind.
    #[test]
    fn zero_values_of_all_kinds_match_go() {
        let lines = include_str!("../testdata/zeros.tsv").lines().filter(|line| !line.starts_with('#'));
        let mut compared = 0;
        for columns in lines.map(|line| line.split('\t').collect::<Vec<_>>()) {
            let Some(t) = table().kind(columns[0], columns[1], columns[2]) else { continue };
            let expect: Value = serde_json::from_str(columns[3]).unwrap();
            assert_eq!(without_nulls(zero_of(t)), expect, "{columns:?}");
            compared += 1;
        }
        assert!(compared > 60, "{compared}");
    }

    fn without_nulls(value: Value) -> Value {
        let Value::Object(map) = value else { return value };
        map.into_iter().filter(|(_, v)| !v.is_null()).map(|(name, v)| (name, without_nulls(v))).collect()
    }

    fn zero_of(t: &Type) -> Value {
        let mut map = Map::new();
        canonicalize(t, &mut map, Zeros::Written);
        map.into()
    }
}
