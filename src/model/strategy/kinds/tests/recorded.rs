//! Replays answers that Kubernetes' API server gave. `testdata/recorded.txt` has objects, each followed by
//! cases: `create`, `update` or `status`, a field, its new JSON value or `-` for none, `=>`, and the fields
//! that Kubernetes refused. Updates start from the object as it is created, status updates from its status;
//! `update-with-status` is an update of the object with its status.
//!
//! `recorded_details.txt` and `unobserved.txt` have whole answers: the errors, or `Warning: FIELD` and
//! `Stored: FIELD JSON` for a write that is accepted. A text that ends with `…` matches as a prefix.

use super::{ready, resource};
use crate::validation_errors;
use api::{Object, Resource, meta::field::FieldError};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const RECORDED: &str =
    concat!(include_str!("../testdata/recorded.txt"), include_str!("../testdata/recorded_extensions.txt"));
const DETAILS: &str = include_str!("../testdata/recorded_details.txt");
const UNOBSERVED: &str = include_str!("../testdata/unobserved.txt");

/// Sets or removes a field. Numbers in the path are list indices.
fn put(value: &mut Value, path: &[String], to: Option<Value>) {
    let [step, rest @ ..] = path else { return *value = to.unwrap_or_default() };
    match (step.parse::<usize>(), value) {
        (Ok(i), Value::Array(items)) if rest.is_empty() && to.is_none() => drop(items.remove(i)),
        (_, Value::Object(map)) if rest.is_empty() && to.is_none() => drop(map.remove(step)),
        (Ok(i), Value::Array(items)) => put(&mut items[i], rest, to),
        (_, value) => put(&mut value[step], rest, to),
    }
}

/// Prepares a write as the server does. Returns the new object and the errors.
fn write(resource: &Resource, verb: &str, value: Value, old: Option<&Object>) -> (Object, Vec<FieldError>) {
    let mut new = ready(resource, value);
    if old.is_none() {
        new.set_meta("uid", "u");
    }
    match old {
        None => crate::prepare_create(resource, &mut new),
        Some(old) if verb == "status" => crate::prepare_status_update(resource, &mut new, old),
        Some(old) => crate::prepare_update(resource, &mut new, old),
    }
    resource.schema.iter().for_each(|schema| _ = schema.canonicalize(&mut new));
    old.into_iter().for_each(|old| crate::set_generation(resource, &mut new, old));
    let errors = validation_errors(resource, if verb == "status" { verb } else { "" }, &new, old);
    (new, errors)
}

/// Calls `f` with the resource, the verb, the old object, the changed object and the answer of each case.
fn each_case(data: &str, mut f: impl FnMut(&Resource, &str, Option<&Object>, Value, BTreeSet<String>, &str)) {
    let mut base = Value::Null;
    for line in data.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with('{') {
            base = serde_json::from_str(line).unwrap();
            continue;
        }
        let (request, refused) = line.rsplit_once(" =>").unwrap();
        let [verb, path, to] = request.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let resource = resource(&base);
        let old = match verb {
            "create" => None,
            "update" => Some(write(&resource, "create", base.clone(), None).0),
            _ => Some(ready(&resource, base.clone())),
        };
        let mut value = old.clone().map_or(base.clone(), Object::into_value);
        let path: Vec<String> = path.split('/').map(str::to_owned).collect();
        put(&mut value, &path, (to != "-").then(|| serde_json::from_str(to).unwrap()));
        let refused = refused.split(" | ").map(str::trim).filter(|field| !field.is_empty());
        f(&resource, verb, old.as_ref(), value, refused.map(str::to_owned).collect(), line);
    }
}

#[test]
fn the_same_fields_are_refused() {
    let mut wrong = Vec::new();
    each_case(RECORDED, |resource, verb, old, value, refused, line| {
        let (_, errors) = write(resource, verb, value, old);
        let found: BTreeSet<String> = errors.into_iter().map(|error| error.field).collect();
        if found != refused {
            wrong.push(format!("{} {line}\n    found {found:?}", resource.kind));
        }
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The answer to a valid write, in the form of the test data. It has the stored fields that `expect` asks for.
fn accepted_answer(
    resource: &Resource,
    new: Object,
    old: Option<&Object>,
    expect: &BTreeSet<String>,
) -> Vec<String> {
    let warnings = crate::warnings(resource, &new, old).into_iter();
    let warnings = warnings.map(|text| format!("Warning: {}", text.split(": ").next().unwrap()));
    let new = new.into_value();
    let fields = expect.iter().filter_map(|text| text.strip_prefix("Stored: ")?.split(' ').next());
    let stored = fields.map(|field| {
        let value = new.pointer(&format!("/{field}")).map_or("-".to_owned(), Value::to_string);
        format!("Stored: {field} {value}")
    });
    warnings.chain(stored).collect()
}

/// Checks the whole answer of each case, and returns the number of cases.
fn check_answers(data: &str) -> usize {
    let (mut rows, mut wrong) = (0, Vec::new());
    each_case(data, |resource, verb, old, value, expect, line| {
        let found = match write(resource, verb, value, old) {
            (new, errors) if errors.is_empty() => accepted_answer(resource, new, old, &expect),
            (_, errors) => errors.iter().map(ToString::to_string).collect(),
        };
        let fits = |text: &str, expect: &str| {
            expect.strip_suffix('…').map_or(text == expect, |start| text.starts_with(start))
        };
        let missing = expect.iter().any(|expect| !found.iter().any(|text| fits(text, expect)));
        if missing || found.iter().any(|text| !expect.iter().any(|expect| fits(text, expect))) {
            wrong.push(format!("{} {line}\n    found {found:?}", resource.kind));
        }
        rows += 1;
    });
    assert!(wrong.is_empty(), "{} of {rows} rows differ:\n{}", wrong.len(), wrong.join("\n"));
    rows
}

#[test]
fn whole_answers_are_the_same() {
    assert!(check_answers(DETAILS) > 600);
}

#[test]
fn answers_that_could_not_be_observed_stay_as_they_are() {
    assert!(check_answers(UNOBSERVED) > 20);
}

#[test]
fn an_object_that_was_stored_with_a_mistake_stays_updatable() {
    let mut trapped = Vec::new();
    each_case(&[RECORDED, DETAILS].concat(), |resource, verb, old, value, _, line| {
        let (stored, _) = write(resource, verb, value, old);
        let mut labelled = stored.clone();
        labelled.set("metadata.labels.edited", "yes");
        let has_status = crate::of(resource).has_status();
        for verb in ["update"].into_iter().chain(has_status.then_some("status")) {
            let (_, found) = write(resource, verb, labelled.clone().into_value(), Some(&stored));
            if !found.is_empty() {
                trapped.push(format!("{} {line}\n    {verb} refused for {found:?}", resource.kind));
            }
        }
    });
    assert!(trapped.is_empty(), "{}", trapped.join("\n"));
}

#[test]
fn a_namespace_keeps_the_finalizers_of_its_user() {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "x"},
        "spec": {"finalizers": ["example.com/hold"]}});
    let (made, _) = write(&resource(&namespace), "create", namespace, None);
    assert_eq!(made.list_at("spec.finalizers"), ["example.com/hold", "kubernetes"]);
}

#[test]
fn only_system_priority_classes_cannot_be_deleted() {
    let classes = resource(&json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass"}));
    let code = |name: &str| crate::check_deletion(&classes, name).err().map(|status| status.code());
    assert_eq!([code("system-node-critical"), code("high")], [Some(403), None]);
}

#[test]
fn warnings_state_the_consequence() {
    let check = |api_version: &str, kind: &str, spec: Value, expect: &str| {
        let object =
            json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "x"}, "spec": spec});
        let resource = resource(&object);
        assert_eq!(crate::warnings(&resource, &ready(&resource, object), None), [expect]);
    };
    check(
        "batch/v1",
        "Job",
        json!({"completionMode": "Indexed", "completions": 100_001, "parallelism": 10_001}),
        "spec: if many indexes fail, status.completedIndexes may grow too large to be stored; use at most 100000 completions or a parallelism of at most 10000",
    );
    check(
        "apps/v1",
        "StatefulSet",
        json!({"revisionHistoryLimit": -1}),
        "spec.revisionHistoryLimit: a negative limit means that old revisions are never deleted",
    );
    check(
        "storage.k8s.io/v1",
        "CSIDriver",
        json!({"tokenRequests": [{"audience": "a"}]}),
        "spec.serviceAccountTokenInSecrets: not set, so the driver gets its tokens in the volume context, which may be logged; set it to true if the driver can read them from the request's secrets",
    );
}
