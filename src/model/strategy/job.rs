//! Strategies for Jobs and CronJobs. `spec` validates what they share, and `status` the status of a Job.

mod indexes;
mod schedule_change;
mod spec;
mod status;

use super::{
    interface::Strategy,
    rules::has,
    values::{immutable, is, same},
    workload::{
        NAME_USAGE,
        template::{self, TEMPLATE},
        workload,
    },
};
use api::meta::condition::holds;
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
        selector::LabelSelector,
    },
    schema::defaults::{Row, fill},
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

const LABELS: &str = "spec.template.metadata.labels";
const PATTERNS: &[Row] = &[("podFailurePolicy.rules[].onPodConditions[].status", "\"True\"")];

/// Jobs run pods to completion.
pub(super) struct Job;

impl Strategy for Job {
    workload!(TEMPLATE, NAME_USAGE, status::validate, |job| spec::warnings(job, "spec"));

    fn default(&self, object: &mut Object) {
        const ROWS: &[Row] = &[
            ("spec.parallelism", "1"),
            ("spec.completionMode", "\"NonIndexed\""),
            ("spec.suspend", "false"),
            ("spec.manualSelector", "false"),
        ];
        template::default(object, TEMPLATE);
        fill(object, "spec", PATTERNS);
        let given = |o: &Object, field: &str| o.get(field).is_some_and(|v| !v.is_null());
        if !given(object, "spec.completions") && !given(object, "spec.parallelism") {
            fill(object, "", &[("spec.completions", "1")]);
        }
        let patient = given(object, "spec.backoffLimitPerIndex");
        fill(object, "", &[("spec.backoffLimit", if patient { "2147483647" } else { "6" })]);
        let strict = given(object, "spec.podFailurePolicy");
        let replaced = if strict { "\"Failed\"" } else { "\"TerminatingOrFailed\"" };
        fill(object, "", &[("spec.podReplacementPolicy", replaced)]);
        fill(object, "", ROWS);
        if object.map_at(LABELS).is_some() {
            inherit_labels(object);
        }
    }

    fn prepare_create(&self, object: &mut Object) {
        if object.bool_at("spec.manualSelector") {
            return;
        }
        // The Job's UID makes its selector unique.
        object.set(LABELS, pod_labels(object));
        let mut selected = object.map_at("spec.selector.matchLabels").cloned().unwrap_or_default();
        selected.entry("batch.kubernetes.io/controller-uid").or_insert(object.uid().into());
        object.set("spec.selector.matchLabels", selected);
        inherit_labels(object);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = Vec::new();
        validate_generated(new, old, &mut errors);
        spec::validate(new, "spec", &mut errors);
        template::require_selector(new, &mut errors);
        template::selector(new, &mut errors);
        validate_name(new, &mut errors);
        if let Some(old) = old {
            validate_change(new, old, &mut errors);
        }
        errors
    }
}

/// The labels that the server gives to the pods of a Job without a manual selector.
fn own_labels(job: &Object) -> Json {
    let labels = [
        ("batch.kubernetes.io/controller-uid", job.uid()),
        ("batch.kubernetes.io/job-name", job.name()),
        ("controller-uid", job.uid()),
        ("job-name", job.name()),
    ];
    labels.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect()
}

/// The labels of a Job's pods. Labels that the user set are kept, and validation rejects them if they
/// conflict with the generated ones.
fn pod_labels(job: &Object) -> Json {
    // A new Job gets its UID only after mutating admission.
    let has_own = !job.bool_at("spec.manualSelector") && !job.uid().is_empty();
    let mut labels = if has_own { own_labels(job) } else { Json::new() };
    labels.extend(job.map_at(LABELS).cloned().unwrap_or_default());
    labels
}

/// A Job without labels gets those of its pods.
fn inherit_labels(job: &mut Object) {
    if job.labels().is_none_or(Json::is_empty) {
        job.set_meta("labels", pod_labels(job));
    }
}

/// Without a manual selector, the template has the generated labels, and the selector needs no others.
fn validate_generated(job: &Object, old: Option<&Object>, errors: &mut Vec<FieldError>) {
    if job.bool_at("spec.manualSelector") || job.map_at("spec.selector").is_none() {
        return;
    }
    let (mut own, labels) = (own_labels(job), job.map_at(LABELS));
    // Jobs from before Kubernetes 1.27 have only the labels without a prefix.
    let lacked = |key: &str| old.is_some_and(|old| !old.map_at(LABELS).is_some_and(|had| has(had, key)));
    own.retain(|key, _| !(key.contains('/') && lacked(key)));
    for (key, value) in &own {
        let (at, why) =
            (Path::new(LABELS).key(key), format!("must be '{}'", value.as_str().unwrap_or_default()));
        match labels.and_then(|labels| labels.get(key)) {
            None => errors.push(FieldError::required(&at, why)),
            Some(found) if found != value => errors.push(FieldError::invalid(&at, labels.cloned(), why)),
            Some(_) => {}
        }
    }
    if LabelSelector::from_value(job.get("spec.selector")).is_ok_and(|selector| !selector.matches(Some(&own)))
    {
        errors.push(template::invalid_selector(job, "`selector` not auto-generated"));
    }
}

/// The host names of an indexed Job's pods are its name and their index.
fn validate_name(job: &Object, errors: &mut Vec<FieldError>) {
    let completions = job.i64_at("spec.completions").unwrap_or(0);
    if job.str_at("spec.completionMode") == "Indexed" && completions > 0 {
        let longest = format!("{}-{}", job.name(), completions - 1);
        if !name::dns1123_label(&longest).is_empty() {
            let why = format!("will not able to create pod with invalid DNS label: {longest}");
            errors.push(FieldError::invalid(&Path::new("metadata").child("name"), job.name(), why));
        }
    }
}

/// Validates an update of a Job. Most of the spec is immutable; parallelism is not.
fn validate_change(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    for field in [
        "selector",
        "completionMode",
        "podFailurePolicy",
        "backoffLimitPerIndex",
        "managedBy",
        "successPolicy",
    ] {
        errors.extend(immutable(new, Some(old), &format!("spec.{field}")));
    }
    if new.str_at("spec.completionMode") != "Indexed" {
        errors.extend(immutable(new, Some(old), "spec.completions"));
    } else if let (before, Some(after)) = (old.i64_at("spec.completions"), new.i64_at("spec.completions"))
        && before != Some(after)
        && new.i64_at("spec.parallelism") != Some(after)
    {
        let why = "can only be modified in tandem with spec.parallelism";
        errors.push(FieldError::invalid(&Path::new("spec").child("completions"), after, why));
    }
    let mut template = old.map_at("spec.template").cloned().unwrap_or_default();
    // A queue controller, for example, changes these while the Job is suspended and has no pods.
    let is_idle = holds(old, "Suspended") && old.i64_at("status.active").unwrap_or(0) == 0;
    if old.bool_at("spec.suspend") && (is_idle || old.get("status.startTime").is_none_or(Value::is_null)) {
        copy_scheduling_directives(&mut template, new);
        copy_resources(&mut template, new);
    }
    let now = new.get("spec.template");
    if !same(now, Some(&Value::Object(template))) {
        errors.push(FieldError::invalid(
            &Path::new("spec").child("template"),
            now.cloned(),
            "field is immutable",
        ));
    }
}

/// Copies the containers' requests and limits from `new` into the template.
fn copy_resources(template: &mut Json, new: &Object) {
    for list in ["containers", "initContainers"] {
        let own = template
            .get_mut("spec")
            .and_then(|spec| spec.get_mut(list)?.as_array_mut())
            .into_iter()
            .flatten();
        for (container, wanted) in own.zip(new.list_at(&format!("spec.template.spec.{list}"))) {
            let Some(resources) = container.get_mut("resources").and_then(Value::as_object_mut) else {
                continue;
            };
            for field in ["requests", "limits"] {
                resources.remove(field);
                resources.extend(
                    wanted["resources"].get(field).map(|amounts| (field.to_owned(), amounts.clone())),
                );
            }
        }
    }
}

/// Copies the mutable scheduling directives from `new` into the template.
fn copy_scheduling_directives(template: &mut Json, new: &Object) {
    let mut wanted = Object(std::mem::take(template));
    for path in [
        "metadata.labels",
        "metadata.annotations",
        "spec.nodeSelector",
        "spec.tolerations",
        "spec.schedulingGates",
        "spec.affinity.nodeAffinity",
    ] {
        match new.get(&format!("spec.template.{path}")) {
            Some(value) => wanted.set(path, value.clone()),
            None => drop(wanted.remove(path)),
        }
    }
    if wanted.map_at("spec.affinity").is_none_or(Json::is_empty) {
        match new.map_at("spec.template.spec.affinity") {
            Some(_) => wanted.set("spec.affinity", Json::new()),
            None => drop(wanted.remove("spec.affinity")),
        }
    }
    *template = wanted.0;
}

/// CronJobs create Jobs on a schedule.
pub(super) struct CronJob;

impl Strategy for CronJob {
    workload!("spec.jobTemplate.spec.template", NAME_USAGE, |_, _| Vec::new(), |cron| {
        spec::warnings(cron, "spec.jobTemplate.spec")
    });

    fn default(&self, object: &mut Object) {
        const ROWS: &[Row] = &[
            ("spec.concurrencyPolicy", "\"Allow\""),
            ("spec.suspend", "false"),
            ("spec.successfulJobsHistoryLimit", "3"),
            ("spec.failedJobsHistoryLimit", "1"),
        ];
        template::default(object, "spec.jobTemplate.spec.template");
        fill(object, "spec.jobTemplate.spec", PATTERNS);
        fill(object, "", ROWS);
    }

    fn prepare_update(&self, new: &mut Object, old: &Object) {
        schedule_change::record(new, old);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = super::schedule::validate(new, old);
        let at = "spec.jobTemplate.spec";
        spec::validate(new, at, &mut errors);
        let Some(job) = new.map_at(at) else { return errors };
        if has(job, "selector") {
            let why = "`selector` will be auto-generated";
            errors.push(FieldError::invalid(&Path::new(at).child("selector"), job["selector"].clone(), why));
        }
        if is(job, "manualSelector") {
            let at = Path::new(at).child("manualSelector");
            errors.push(FieldError::not_supported(&at, true, &["nil", "false"]));
        }
        errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn job(spec: Value) -> Object {
        let mut template = json!({"template": {"spec": {
            "restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}});
        template.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        let mut job =
            Object::try_from(json!({"metadata": {"name": "j", "uid": "u"}, "spec": template})).unwrap();
        Job.default(&mut job);
        Job.prepare_create(&mut job);
        job
    }

    fn texts(new: &Object, old: Option<&Object>) -> Vec<String> {
        Job.validate(new, old).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_job_gets_a_unique_selector_and_matching_labels() {
        let good = job(json!({}));
        assert_eq!(
            good.get("spec.selector"),
            Some(&json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u"}}))
        );
        assert_eq!(texts(&good, None), Vec::<String>::new());
        let mut taken = good.clone();
        taken.set("spec.template.metadata.labels", json!({"job-name": "other"}));
        assert!(
            texts(&taken, None).iter().any(|text| text.contains("must be 'j'")),
            "{:?}",
            texts(&taken, None)
        );
    }

    #[test]
    fn mistakes() {
        let check = |spec: Value, expect: &str| {
            let found = texts(&job(spec.clone()), None);
            assert!(found.iter().any(|text| text == expect), "{spec}: {found:?}");
        };
        check(
            json!({"completions": -1}),
            "spec.completions: Invalid value: -1: must be greater than or equal to 0",
        );
        check(
            json!({"completionMode": "Indexed", "parallelism": 1}),
            "spec.completions: Required value: when completion mode is Indexed",
        );
        check(
            json!({"template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}}),
            "spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \"Never\"",
        );
    }

    #[test]
    fn immutable_job_fields_cannot_be_updated() {
        let old = job(json!({}));
        let check = |path: &str, value: Value, suspended: bool, expect: Option<&str>| {
            let (mut old, mut new) = (old.clone(), old.clone());
            old.set("spec.suspend", suspended);
            new.set(path, value);
            let found = texts(&new, Some(&old));
            let fields: Vec<&str> = found.iter().filter_map(|text| text.split(':').next()).collect();
            assert_eq!(fields, expect.into_iter().collect::<Vec<_>>(), "{path}: {found:?}");
        };
        check("spec.parallelism", json!(5), false, None);
        check("spec.suspend", json!(true), false, None);
        check("spec.completions", json!(5), false, Some("spec.completions"));
        check("spec.template.spec.nodeSelector", json!({"a": "b"}), false, Some("spec.template"));
        check("spec.template.spec.nodeSelector", json!({"a": "b"}), true, None);
        check("spec.template.spec.hostNetwork", json!(true), true, Some("spec.template"));
    }
}
