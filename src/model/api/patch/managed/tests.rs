//! Compares with results recorded from Kubernetes' own library. Each case in `testdata/managed.txt` is an
//! object's history: a request line (`apply` or `update`, with `!` for `force`; manager and subresource;
//! body) is followed by the resulting object or error. `testdata/managed-random.txt` has random histories.

use std::sync::Arc;

use serde_json::{Value, json};

use super::*;

const CASES: &str =
    concat!(include_str!("../../testdata/managed.txt"), include_str!("../../testdata/managed-random.txt"));

fn canonical(schema: &Schema, mut value: Value) -> Object {
    schema.prune(&mut value);
    let mut object = Object::try_from(value).unwrap();
    schema.canonicalize(&mut object);
    object
}

/// The object without the times of its managedFields, which differ between runs.
fn without_times(mut object: Object) -> Object {
    let entries = object.get_mut("metadata.managedFields").and_then(Value::as_array_mut);
    for entry in entries.into_iter().flatten().filter_map(Value::as_object_mut) {
        entry.remove("time");
    }
    if let Some(entries) = object.get_mut("metadata.managedFields").and_then(Value::as_array_mut) {
        entries.sort_by_key(Value::to_string);
    }
    object
}

fn step(verb: &str, who: &str, body: &str, live: Option<&Object>) -> (Arc<Schema>, Result<Object>) {
    let body: Value = serde_json::from_str(body).unwrap();
    let (version, kind) = (body["apiVersion"].as_str().unwrap(), body["kind"].as_str().unwrap());
    let (group, short) = version.split_once('/').unwrap_or(("", version));
    let schema = Schema::builtin(group, short, kind).unwrap();
    let (manager, subresource) = who.split_once('/').unwrap_or((who, ""));
    let reach = match subresource {
        "status" => WritableFields::Status(&["labels", "annotations", "finalizers", "ownerReferences"]),
        _ => WritableFields::Spec,
    };
    let writer = Writer { manager, version, subresource, reach };
    let result = if verb == "update" {
        let mut new = canonical(&schema, body.clone());
        update(Some(&schema), live, &mut new, &writer);
        Ok(new)
    } else {
        let config = Object::try_from(body.clone()).unwrap();
        apply(Some(&schema), live, &config, &writer, verb.ends_with('!'))
            .map(|object| canonical(&schema, object.into_value()))
    };
    (schema, result)
}

#[test]
fn managers_are_those_of_kubernetes() {
    let (mut live, mut last, mut compared): (Option<Object>, _, _) = (None, None, 0);
    for line in CASES.lines() {
        let mut words = line.splitn(3, ' ');
        let mut next = || words.next().unwrap_or_default();
        match next() {
            "#" => live = None,
            "=" => {
                let expect = serde_json::from_str(line.split_once(' ').unwrap().1).unwrap();
                let (text, schema, got): (&str, Arc<Schema>, Result<Object>) = last.take().unwrap();
                let (expect, got) = (canonical(&schema, expect), without_times(got.unwrap()));
                assert_eq!(got.into_value(), without_times(expect.clone()).into_value(), "{text}");
                live = Some(expect);
                compared += 1;
            }
            "!" => {
                let (text, _, got) = last.take().unwrap();
                let status = got.unwrap_err();
                let got = format!("! {} {}", status.code(), status.message().replace('\n', "\\n"));
                assert_eq!(got, line, "{text}");
                compared += 1;
            }
            verb => {
                let (schema, result) = step(verb, next(), next(), live.as_ref());
                last = Some((line, schema, result));
            }
        }
    }
    assert!(compared > 30, "{compared}");
}

#[test]
fn the_oldest_update_managers_are_merged_above_the_limit() {
    let mut object =
        canonical(&Schema::builtin("", "v1", "ConfigMap").unwrap(), json!({"metadata": {"uid": "u"}}));
    object.0.extend([("apiVersion".to_owned(), json!("v1")), ("kind".to_owned(), json!("ConfigMap"))]);
    let schema = Schema::builtin("", "v1", "ConfigMap").unwrap();
    for i in 0..14 {
        let (manager, mut new) = (format!("m{i:02}"), object.clone());
        new.set(&format!("data.k{i:02}"), "v");
        let writer = Writer { manager: &manager, version: "v1", subresource: "", reach: WritableFields::All };
        update(Some(&schema), (i > 0).then_some(&object), &mut new, &writer);
        object = new;
    }
    let managers: Vec<&str> = object
        .list_at("metadata.managedFields")
        .iter()
        .filter_map(|entry| entry["manager"].as_str())
        .collect();
    let expect = ["ancient-changes", "m05", "m06", "m07", "m08", "m09", "m10", "m11", "m12", "m13"];
    assert_eq!(managers, expect);
    let ancient = &object.list_at("metadata.managedFields")[0]["fieldsV1"]["f:data"];
    assert_eq!(
        ancient.as_object().map(|fields| fields.len()),
        Some(6),
        "five keys and the map itself: {ancient}"
    );
}

#[test]
fn a_configuration_is_merged_without_managers() {
    let schema = Schema::builtin("", "v1", "Pod").unwrap();
    let check = |config: Value, expect: std::result::Result<Value, &str>| {
        let pod = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "web", "image": "x"}]}});
        let mut pod = Object::try_from(pod).unwrap();
        let found = merge(Some(&schema), &mut pod, config.as_object().unwrap());
        assert_eq!(found.map(|()| pod.into_value()), expect.map_err(str::to_owned), "{config}");
    };
    check(
        json!({"metadata": {"labels": {"c": "d"}}, "spec": {"containers": [{"name": "web", "tty": true}, {"name": "log"}]}}),
        Ok(json!({"metadata": {"labels": {"a": "b", "c": "d"}},
            "spec": {"containers": [{"name": "web", "image": "x", "tty": true}, {"name": "log"}]}})),
    );
    check(json!({"spec": {"wrong": 1}}), Err(".spec.wrong: field not declared in schema"));
    let args = json!({"spec": {"containers": [{"name": "web", "args": ["a"]}]}});
    let why = "may not mutate atomic arrays, maps or structs: .spec.containers[0].args";
    check(args, Err(why));
}

#[test]
fn a_repeated_key_is_found_in_a_long_list() {
    let schema = Schema::builtin("", "v1", "Pod").unwrap();
    let env: Vec<Value> = (0..=20_000).map(|i| json!({"name": format!("v{}", i % 20_000)})).collect();
    let config = json!({"spec": {"containers": [{"name": "web", "env": env}]}});
    let mut pod = Object::try_from(json!({"metadata": {}})).unwrap();
    let why = merge(Some(&schema), &mut pod, config.as_object().unwrap()).unwrap_err();
    assert_eq!(why, r#".spec.containers[name="web"].env: duplicate entries for key [name="v0"]"#);
}

#[test]
fn managers_are_compared_without_their_order_and_times() {
    let entry = |manager: &str, time: &str| json!({"manager": manager, "time": time, "fieldsV1": {}});
    let object = |entries: Value| Object::try_from(json!({"metadata": {"managedFields": entries}})).unwrap();
    let one = object(json!([entry("a", "1"), entry("b", "2")]));
    let check = |entries: Value| has_same_managers(&one, &object(entries));
    assert!(check(json!([entry("b", "2"), entry("a", "3")])));
    assert!(!check(json!([entry("b", "2"), entry("c", "1")])));
    assert!(!check(json!([entry("b", "2"), {"manager": "a", "fieldsV1": {"f:x": {}}}])));
    assert!(!check(json!([entry("b", "2")])));
}
