//! Compares pods and workloads with the recorded answers of kube-apiserver. `testdata/answers.txt` has
//! objects, each followed by cases: `create`, `update` or `status`, the changed fields, `=>`, and the fields
//! that are rejected.

use crate::validation_errors;
use api::{Catalog, GroupVersionKind, Object, Resource};
use serde_json::{Value, json};
use std::{collections::BTreeSet, sync::Arc};

const ANSWERS: &str = include_str!("testdata/answers.txt");

/// A copy of an object with changed fields. Numbers in a path are list indices.
fn changed(object: &Object, changes: &Value) -> Object {
    let mut value = object.clone().into_value();
    for (path, to) in changes.as_object().unwrap() {
        *path.split('.').fold(&mut value, |value, step| match step.parse::<usize>() {
            Ok(index) => &mut value[index],
            Err(_) => &mut value[step],
        }) = to.clone();
    }
    Object::try_from(value).unwrap()
}

fn resource(object: &Object) -> Arc<Resource> {
    let gvk = GroupVersionKind::from_api_version(object.api_version(), object.kind());
    Catalog::builtin().by_kind(&gvk).unwrap().clone()
}

/// Takes an object through the steps of a write, and returns it with the rejected fields.
fn write(mut new: Object, subresource: &str, old: Option<&Object>) -> (Object, BTreeSet<String>) {
    let resource = resource(&new);
    let schema = resource.schema.as_ref().unwrap();
    new.set_namespace("default");
    new.set_meta("uid", "u");
    let mut value = new.into_value();
    schema.default(&mut value);
    let mut new = Object::try_from(value).unwrap();
    crate::of(&resource).default(&mut new);
    schema.canonicalize(&mut new);
    match (subresource, old) {
        (_, None) => crate::prepare_create(&resource, &mut new),
        ("", Some(old)) => crate::prepare_update(&resource, &mut new, old),
        (_, Some(old)) => crate::prepare_status_update(&resource, &mut new, old),
    }
    schema.canonicalize(&mut new);
    let fields = validation_errors(&resource, subresource, &new, old).into_iter().map(|error| error.field);
    let fields = fields.collect();
    (new, fields)
}

fn accepted(new: Object, subresource: &str, old: Option<&Object>) -> Object {
    let (new, fields) = write(new, subresource, old);
    assert!(fields.is_empty(), "{}: {fields:?}", new.name());
    new
}

/// The object with this name in the test data.
fn sample(name: &str) -> Object {
    let objects = ANSWERS.lines().filter_map(|line| Object::from_slice(line.as_bytes()).ok());
    objects.into_iter().find(|object| object.name() == name).unwrap()
}

#[test]
fn the_same_fields_are_rejected() {
    let (mut rows, mut wrong) = (0, Vec::new());
    for section in ANSWERS.split("\n\n").skip(1) {
        let (base, cases) = section.split_once('\n').unwrap_or((section, ""));
        let base = Object::from_slice(base.as_bytes()).unwrap();
        let created = accepted(base.clone(), "", None);
        let report = |status: &Value| {
            accepted(changed(&created, &json!({"status": status})), "status", Some(&created))
        };
        let reported = base.get("status").map_or_else(|| created.clone(), report);
        for line in cases.lines() {
            let (verb, rest) = line.split_once(' ').unwrap();
            let (changes, expect) = rest.split_once(" =>").unwrap();
            let changes = serde_json::from_str(changes).unwrap();
            let (_, found) = match verb {
                "create" => write(changed(&base, &changes), "", None),
                "update" => write(changed(&created, &changes), "", Some(&created)),
                _ => write(changed(&reported, &changes), verb, Some(&reported)),
            };
            rows += 1;
            if Vec::from_iter(found.iter().map(String::as_str)).join(" | ") != expect.trim() {
                wrong.push(format!("{} {line}\n    found {found:?}", base.name()));
            }
        }
    }
    assert!(rows > 500, "only {rows} rows were read");
    assert!(wrong.is_empty(), "{} of {rows} rows differ:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn stored_errors_block_no_other_write() {
    let check = |name: &str, stored: Value, status: Value| {
        let old = changed(&accepted(sample(name), "", None), &stored);
        accepted(changed(&old, &json!({"metadata.labels": {"a": "b"}})), "", Some(&old));
        accepted(changed(&old, &status), "status", Some(&old));
    };
    let annotations = json!({"seccomp.security.alpha.kubernetes.io/pod": "odd"});
    check("pod-plain", json!({"metadata.annotations": annotations}), json!({"status.phase": "Running"}));
    check("pod-plain", json!({"spec.terminationGracePeriodSeconds": -1}), json!({"status.phase": "Running"}));
    check("deployment", json!({"status.readyReplicas": 2}), json!({"status.observedGeneration": 1}));
    let codes = "spec.podFailurePolicy.rules.0.onExitCodes.values";
    check("job-indexed", json!({codes: [3, 2], "status.completedIndexes": "x"}), json!({"status.active": 1}));
    let complete = json!({"status.conditions": [{"type": "Complete", "status": "True"}]});
    check("job", complete, json!({"status.succeeded": 1}));
}

#[test]
fn the_template_generation_counts_only_changes_of_the_template() {
    let generation = |set: &Object| set.annotation(super::TEMPLATE_GENERATION).unwrap().to_owned();
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let volumes =
        json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {"metadata": {}, "spec": claim}}}]);
    // The stored claim lacks the default `volumeMode`.
    let old =
        changed(&accepted(sample("daemonset"), "", None), &json!({"spec.template.spec.volumes": volumes}));
    let update = |changes: Value| accepted(changed(&old, &changes), "", Some(&old));
    let slower = update(json!({"spec.minReadySeconds": 1, "metadata.annotations": null}));
    assert_eq!((generation(&slower), slower.get("spec.template")), ("1".into(), old.get("spec.template")));
    assert_eq!(generation(&update(json!({"spec.template.spec.hostname": "a"}))), "2");
}

#[test]
fn a_job_without_labels_gets_those_of_its_pods() {
    for labels in [json!(null), json!({"app": "a"})] {
        let job = changed(
            &sample("job"),
            &json!({"metadata.labels": null, "spec.template.metadata.labels": labels}),
        );
        let job = accepted(job, "", None);
        assert_eq!(
            (job.label("job-name"), job.labels()),
            (Some("job"), job.map_at("spec.template.metadata.labels"))
        );
    }
}
