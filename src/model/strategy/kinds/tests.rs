//! Compares every kind with the responses of Kubernetes 1.35. `testdata/mistakes.txt` has objects, each
//! followed by cases: `create` or `update`, the changed fields, `=>`, and the expected errors. `defaults =>`
//! gives the defaulted object.
//!
//! A message that ends with `…` matches as a prefix. `{}` stands for any object value in an error.

use crate::validation_errors;
use api::{Catalog, GroupVersionKind, Object, Resource};
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc};

mod recorded;

const MISTAKES: &str = include_str!("testdata/mistakes.txt");

/// Changes one field. Numbers in the path are list indices, and null removes the field.
fn change(value: &mut Value, path: &str, to: &Value) {
    let Some((step, rest)) = path.split_once('.') else {
        match (value, path.parse::<usize>()) {
            (Value::Array(items), Ok(place)) => items[place] = to.clone(),
            (Value::Object(map), _) if to.is_null() => drop(map.remove(path)),
            (Value::Object(map), _) => drop(map.insert(path.to_owned(), to.clone())),
            (other, _) => panic!("no field {path} in {other}"),
        }
        return;
    };
    match step.parse::<usize>() {
        Ok(place) => change(&mut value[place], rest, to),
        Err(_) => {
            if value.get(step).is_none() {
                value[step] = Value::Object(serde_json::Map::new());
            }
            change(&mut value[step], rest, to);
        }
    }
}

/// Prepares an object as the server does before validation.
fn ready(resource: &Resource, mut value: Value) -> Object {
    if let Some(schema) = &resource.schema {
        schema.default(&mut value);
    }
    let mut object = Object::try_from(value).expect("an object");
    crate::of(resource).default(&mut object);
    if resource.namespaced {
        object.set_namespace("default");
    }
    if let Some(schema) = &resource.schema {
        schema.canonicalize(&mut object);
    }
    object
}

/// The object without its name, status and empty values, which the comparison ignores.
fn without_empty(mut value: Value) -> Value {
    fn clean(value: &mut Value) {
        match value {
            Value::Object(map) => {
                map.values_mut().for_each(clean);
                let empty = [Value::Null, "".into(), serde_json::json!({}), serde_json::json!([])];
                map.retain(|_, value| !empty.contains(value));
            }
            Value::Array(items) => items.iter_mut().for_each(clean),
            _ => {}
        }
    }
    for field in ["apiVersion", "kind", "metadata", "status"] {
        value.as_object_mut().map(|map| map.remove(field));
    }
    clean(&mut value);
    value
}

/// Formats an error as in the test data.
fn shown(error: &api::meta::field::FieldError) -> String {
    let mut error = error.clone();
    if error.value.as_ref().is_some_and(|value| value.is_object() || value.is_null()) {
        error.value = Some(Value::Object(serde_json::Map::new()));
    }
    error.to_string()
}

fn resource(object: &Value) -> Arc<Resource> {
    let text = |field: &str| object[field].as_str().unwrap_or_default();
    let gvk = GroupVersionKind::from_api_version(text("apiVersion"), text("kind"));
    Catalog::builtin().by_kind(&gvk).expect("a built-in kind").clone()
}

#[test]
fn validation_errors_match_kubernetes() {
    let (mut base, mut rows, mut wrong) = (Value::Null, 0, Vec::new());
    for line in MISTAKES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with('{') {
            base = serde_json::from_str(line).expect("a line with an object");
            continue;
        }
        rows += 1;
        let resource = resource(&base);
        if let Some(filled) = line.strip_prefix("defaults => ") {
            let filled = serde_json::from_str(filled).expect("an object");
            let found = ready(&resource, base.clone()).into_value();
            assert_eq!(without_empty(found), without_empty(filled), "{base}");
            continue;
        }
        let (verb, rest) = line.split_once(' ').expect("a verb");
        let (changes, expect) = rest.split_once(" =>").expect("changes and errors");
        let mut new = base.clone();
        let changes: Value = serde_json::from_str(changes).unwrap_or_else(|e| panic!("{e}: {line}"));
        changes.as_object().into_iter().flatten().for_each(|(path, to)| change(&mut new, path, to));
        let new = ready(&resource, new);
        let old = (verb == "update").then(|| ready(&resource, base.clone()));
        let found: BTreeSet<String> =
            validation_errors(&resource, "", &new, old.as_ref()).iter().map(shown).collect();
        let expect: BTreeSet<&str> = expect.split(" | ").map(str::trim).filter(|e| !e.is_empty()).collect();
        let fits = |text: &str, expect: &str| match expect.strip_suffix('…') {
            Some(beginning) => text.starts_with(beginning),
            None => text == expect,
        };
        let all = expect.iter().all(|expect| found.iter().any(|text| fits(text, expect)));
        if !all || found.len() != expect.len() {
            wrong.push(format!("{} {line}\n    found {found:#?}", resource.kind));
        }
    }
    assert!(rows > 300, "only {rows} rows were read");
    assert!(wrong.is_empty(), "{} of {rows} rows differ:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn an_invalid_stored_object_stays_updatable() {
    let stored = serde_json::json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": "x", "finalizers": ["example.com/a"], "deletionTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"rules": [{"host": "a.b"}, {"host": "10.0.0.1"}]}});
    let resource = resource(&stored);
    let old = ready(&resource, stored.clone());
    assert_eq!(validation_errors(&resource, "", &old, None).len(), 1);
    let texts = |new: &Value| -> Vec<String> {
        let new = ready(&resource, new.clone());
        validation_errors(&resource, "", &new, Some(&old)).iter().map(ToString::to_string).collect()
    };
    let mut new = stored;
    new["metadata"]["finalizers"] = serde_json::json!([]);
    new["spec"]["rules"] = serde_json::json!([{"host": "10.0.0.1"}]);
    assert_eq!(texts(&new), [""; 0]);
    new["spec"]["rules"] = serde_json::json!([{"host": "10.0.0.2"}]);
    let why = "must be a DNS name, not an IP address";
    assert_eq!(texts(&new), [format!("spec.rules[0].host: Invalid value: \"10.0.0.2\": {why}")]);
}

#[test]
fn the_patterns_of_all_expressions_of_an_object_share_a_limit() {
    // These regular expressions are so expensive that only two of them fit into the shared limit.
    let condition = |number: usize| {
        let expression = format!(r"object.a.matches(r'^{number}\p{{Zl}}{{1000}}')");
        serde_json::json!({"name": format!("n{number}"), "expression": expression})
    };
    let webhooks = [0, 1, 2].map(|number| serde_json::json!({"matchConditions": [condition(number)]}));
    let spec =
        serde_json::json!({"matchConditions": [condition(0)], "validations": [condition(1), condition(2)]});
    for (kind, field, value) in [
        ("ValidatingWebhookConfiguration", "webhooks", Value::from(webhooks)),
        ("ValidatingAdmissionPolicy", "spec", spec),
    ] {
        let gvk = GroupVersionKind::new("admissionregistration.k8s.io", "v1", kind);
        let resource = Catalog::builtin().by_kind(&gvk).unwrap().clone();
        let object = ready(&resource, serde_json::json!({"metadata": {"name": "a"}, field: value}));
        let errors = validation_errors(&resource, "", &object, None);
        let large = errors.iter().filter(|error| error.detail.contains("expression too large"));
        assert_eq!(large.count(), 1, "{errors:?}");
    }
}
