//! Strategies for Jobs and CronJobs.

use super::{
    interface::Strategy,
    rules::{Check, Rule, check, has, text},
    values::{MAX, immutable, is, items, list, map, number, same},
    workload::{USED, drop_creation_times, selects, template, workload},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
        selector::LabelSelector,
    },
    schema::defaults::{Row, fill, pod::default_template},
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

const POD: &str = "spec.template.spec";
/// Upper limit on an indexed Job's parallelism.
const MOST_INDEXED: i64 = 100_000;

/// The rules of a job's spec, in a Job or in the template of a CronJob.
const SPEC: &[Check] = &[
    ("parallelism", Rule::NotNegative),
    ("completions", Rule::NotNegative),
    ("activeDeadlineSeconds", Rule::NotNegative),
    ("backoffLimit", Rule::NotNegative),
    ("ttlSecondsAfterFinished", Rule::NotNegative),
    ("backoffLimitPerIndex", Rule::NotNegative),
    ("maxFailedIndexes", Rule::NotNegative),
    ("completionMode", Rule::OneOf(&["NonIndexed", "Indexed"])),
    ("podReplacementPolicy", Rule::OneOf(&["Failed", "TerminatingOrFailed"])),
    ("podFailurePolicy.rules", Rule::AtMost(20)),
    (
        "podFailurePolicy.rules[].action",
        Rule::Required("valid values: [\"Count\" \"FailIndex\" \"FailJob\" \"Ignore\"]"),
    ),
    ("podFailurePolicy.rules[].action", Rule::OneOf(&["Count", "FailIndex", "FailJob", "Ignore"])),
    ("podFailurePolicy.rules[].onExitCodes.operator", Rule::OneOf(&["In", "NotIn"])),
    ("podFailurePolicy.rules[].onExitCodes.values", Rule::Required("at least one value is required")),
    ("podFailurePolicy.rules[].onExitCodes.values", Rule::AtMost(255)),
    ("podFailurePolicy.rules[].onPodConditions", Rule::AtMost(20)),
    ("podFailurePolicy.rules[].onPodConditions[].type", Rule::Like(name::qualified_name)),
    ("podFailurePolicy.rules[].onPodConditions[].status", Rule::OneOf(&["False", "True", "Unknown"])),
    (
        "successPolicy.rules",
        Rule::Required("at least one rules must be specified when the successPolicy is specified"),
    ),
    ("successPolicy.rules", Rule::AtMost(20)),
    ("successPolicy.rules[].succeededCount", Rule::NotNegative),
];

/// Jobs run pods to completion.
pub(super) struct Job;

impl Strategy for Job {
    workload!("spec.template", USED);

    fn default(&self, object: &mut Object) {
        const ROWS: &[Row] = &[
            ("spec.parallelism", "1"),
            ("spec.completionMode", "\"NonIndexed\""),
            ("spec.suspend", "false"),
            ("spec.manualSelector", "false"),
            ("spec.podFailurePolicy.rules[].onPodConditions[].status", "\"True\""),
        ];
        default_template(object, POD);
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
        if let Some(labels) = object.map_at("spec.template.metadata.labels").cloned()
            && object.labels().is_none_or(Json::is_empty)
        {
            object.set_meta("labels", labels);
        }
        drop_creation_times(object);
    }

    fn prepare_create(&self, object: &mut Object) {
        if object.bool_at("spec.manualSelector") {
            return;
        }
        // The Job's UID makes its selector unique. Labels that the user set are kept, and validation rejects
        // them if they conflict.
        let mut labels = object.map_at("spec.template.metadata.labels").cloned().unwrap_or_default();
        for (key, value) in own_labels(object) {
            labels.entry(key).or_insert(value.into());
        }
        object.set("spec.template.metadata.labels", labels);
        let mut selected = object.map_at("spec.selector.matchLabels").cloned().unwrap_or_default();
        selected.entry("batch.kubernetes.io/controller-uid").or_insert(object.uid().into());
        object.set("spec.selector.matchLabels", selected);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let spec = Path::new("spec");
        let mut errors = Vec::new();
        validate_spec(new, "spec", &mut errors);
        match LabelSelector::from_value(new.get("spec.selector")) {
            Ok(selector) if new.map_at("spec.selector").is_some() => selects(&selector, new, &mut errors),
            Ok(_) => errors.push(FieldError::required(&spec.child("selector"), "")),
            Err(status) => {
                let selector = new.get("spec.selector").cloned();
                errors.push(FieldError::invalid(&spec.child("selector"), selector, status.message()));
            }
        }
        match old {
            None => validate_names(new, &mut errors),
            Some(old) => validate_change(new, old, &mut errors),
        }
        errors
    }
}

fn own_labels(job: &Object) -> [(&'static str, String); 4] {
    let (uid, name) = (job.uid().to_owned(), job.name().to_owned());
    [
        ("batch.kubernetes.io/controller-uid", uid.clone()),
        ("batch.kubernetes.io/job-name", name.clone()),
        ("controller-uid", uid),
        ("job-name", name),
    ]
}

fn validate_names(job: &Object, errors: &mut Vec<FieldError>) {
    if !job.bool_at("spec.manualSelector") {
        let at = Path::new("spec").child("template").child("metadata").child("labels");
        let labels = job.map_at("spec.template.metadata.labels");
        for (key, value) in own_labels(job) {
            let found = labels.and_then(|labels| labels.get(key)).and_then(Value::as_str).unwrap_or_default();
            if found != value {
                let why = format!("must be '{value}'");
                errors.push(FieldError::invalid(&at.key(key), labels.cloned().unwrap_or_default(), why));
            }
        }
    }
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
    // The scheduling directives of a suspended Job that has not started may change, for example by a queue
    // controller.
    if old.bool_at("spec.suspend") && old.get("status.startTime").is_none_or(Value::is_null) {
        place(&mut template, new);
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

/// Copies the mutable scheduling directives from `new` into the template.
fn place(template: &mut Json, new: &Object) {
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
    if wanted.map_at("spec.affinity").is_some_and(Json::is_empty) {
        wanted.remove("spec.affinity");
    }
    *template = wanted.0;
}

/// Checks the spec of a job at a dotted path.
fn validate_spec(new: &Object, at: &str, errors: &mut Vec<FieldError>) {
    let path = Path::new(at);
    let none = Json::new();
    let spec = new.map_at(at).unwrap_or(&none);
    check(spec, &path, SPEC, errors);
    validate_indexes(spec, &path, errors);
    for (i, rule) in
        map(spec, "podFailurePolicy").into_iter().flat_map(|policy| items(policy, "rules")).enumerate()
    {
        let at = path.child("podFailurePolicy").child("rules").index(i);
        let why = match (has(rule, "onExitCodes"), list(rule, "onPodConditions").next().is_some()) {
            (true, true) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (false, false) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => "",
        };
        if !why.is_empty() {
            errors.push(FieldError::invalid(&at, rule.clone(), why));
        }
        if text(rule, "action") == "FailIndex" && !has(spec, "backoffLimitPerIndex") {
            let why = "requires the backoffLimitPerIndex to be set";
            errors.push(FieldError::invalid(&at.child("action"), "FailIndex", why));
        }
        let zero = map(rule, "onExitCodes").is_some_and(|codes| {
            text(codes, "operator") == "In" && list(codes, "values").any(|code| *code == 0)
        });
        if zero {
            let why = "must not be 0 for the In operator";
            errors.push(FieldError::invalid(&at.child("onExitCodes").child("values"), 0, why));
        }
    }
    template(new, &format!("{at}.template"), errors);
    let policy = new.str_at(&format!("{at}.template.spec.restartPolicy"));
    let at = path.child("template").child("spec").child("restartPolicy");
    match policy {
        "Always" | "" => {
            errors.push(FieldError::required(&at, "valid values: \"OnFailure\", \"Never\""));
        }
        "OnFailure" if has(spec, "podFailurePolicy") => {
            let why = "only \"Never\" is supported when podFailurePolicy is specified";
            errors.push(FieldError::invalid(&at, policy, why));
        }
        _ => {}
    }
}

fn validate_indexes(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let indexed = text(spec, "completionMode") == "Indexed";
    if !indexed {
        for field in
            ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"].into_iter().filter(|f| has(spec, f))
        {
            let why = "requires indexed completion mode";
            errors.push(FieldError::invalid(&path.child(field), spec[field].clone(), why));
        }
        return;
    }
    if !has(spec, "completions") {
        errors.push(FieldError::required(&path.child("completions"), "when completion mode is Indexed"));
    }
    if has(spec, "maxFailedIndexes") && !has(spec, "backoffLimitPerIndex") {
        errors.push(FieldError::required(
            &path.child("backoffLimitPerIndex"),
            "when maxFailedIndexes is specified",
        ));
    }
    let parallelism = number(spec, "parallelism").unwrap_or(0);
    if parallelism > MOST_INDEXED {
        let why = format!("must be less than or equal to {MOST_INDEXED} when completion mode is Indexed");
        errors.push(FieldError::invalid(&path.child("parallelism"), parallelism, why));
    }
    let (failures, completions) =
        (number(spec, "maxFailedIndexes").unwrap_or(0), number(spec, "completions").unwrap_or(MAX));
    if failures > completions {
        let why = "must be less than or equal to completions";
        errors.push(FieldError::invalid(&path.child("maxFailedIndexes"), failures, why));
    }
}

/// CronJobs create Jobs on a schedule.
pub(super) struct CronJob;

impl Strategy for CronJob {
    workload!("spec.jobTemplate.spec.template", USED);

    fn default(&self, object: &mut Object) {
        const ROWS: &[Row] = &[
            ("spec.concurrencyPolicy", "\"Allow\""),
            ("spec.suspend", "false"),
            ("spec.successfulJobsHistoryLimit", "3"),
            ("spec.failedJobsHistoryLimit", "1"),
        ];
        default_template(object, "spec.jobTemplate.spec.template.spec");
        fill(object, "", ROWS);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = super::schedule::validate(new, old);
        let at = "spec.jobTemplate.spec";
        validate_spec(new, at, &mut errors);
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
    fn jobs_are_told_apart() {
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
    fn what_stays() {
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
