//! Validation of a job's spec, in a Job or in the template of a CronJob.

use super::{Json, indexes::IndexSet};
use crate::{
    formats::domain_path,
    podcheck::one_of,
    rules::{Check, Rule, check, has, text},
    values::{items, list, map, number},
    workload::template,
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::Value;
use std::collections::HashSet;

/// The limit on an indexed Job's parallelism and failed indexes, which keeps its status small.
const MAX_INDEXES: i64 = 100_000;
/// The same limit for a Job with more than [`MAX_INDEXES`] completions.
const MAX_INDEXES_OF_LARGE_JOB: i64 = 10_000;

const SPEC: &[Check] = &[
    ("parallelism", Rule::NotNegative),
    ("completions", Rule::NotNegative),
    ("activeDeadlineSeconds", Rule::NotNegative),
    ("backoffLimit", Rule::NotNegative),
    ("ttlSecondsAfterFinished", Rule::NotNegative),
    ("backoffLimitPerIndex", Rule::NotNegative),
    ("maxFailedIndexes", Rule::NotNegative),
    ("managedBy", Rule::Like(domain_path)),
    ("managedBy", Rule::AtMost(63)),
    ("completionMode", Rule::OneOf(&["NonIndexed", "Indexed"])),
    ("podFailurePolicy.rules", Rule::AtMost(20)),
];

const FAILURE_RULE: &[Check] = &[
    ("action", Rule::Required(r#"valid values: ["Count" "FailIndex" "FailJob" "Ignore"]"#)),
    ("action", Rule::OneOf(&["Count", "FailIndex", "FailJob", "Ignore"])),
    ("onExitCodes.operator", Rule::Required(r#"valid values: ["In" "NotIn"]"#)),
    ("onExitCodes.operator", Rule::OneOf(&["In", "NotIn"])),
    ("onExitCodes.values", Rule::AtMost(255)),
    ("onPodConditions", Rule::AtMost(20)),
    ("onPodConditions[].type", Rule::Like(name::qualified_name)),
    ("onPodConditions[].status", Rule::OneOf(&["False", "True", "Unknown"])),
];

/// Validates the spec of a job at a dotted path.
pub(super) fn validate(new: &Object, at: &str, errors: &mut Vec<FieldError>) {
    let (path, none) = (Path::new(at), Json::new());
    let spec = new.map_at(at).unwrap_or(&none);
    check(spec, &path, SPEC, errors);
    validate_indexes(spec, &path, errors);
    let pod = new.map_at(&format!("{at}.template.spec")).unwrap_or(&none);
    let failure_policy = map(spec, "podFailurePolicy");
    if let Some(policy) = failure_policy {
        validate_failure_policy(policy, spec, pod, &path.child("podFailurePolicy.rules"), errors);
    }
    if let Some(policy) = map(spec, "successPolicy") {
        validate_success_policy(policy, spec, &path.child("successPolicy"), errors);
    }
    if has(spec, "podReplacementPolicy") {
        let supported: &[&str] =
            if failure_policy.is_some() { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
        one_of(text(spec, "podReplacementPolicy"), supported, &path.child("podReplacementPolicy"), errors);
    }
    template::validate(new, &format!("{at}.template"), errors);
    let at = path.child("template.spec.restartPolicy");
    match text(pod, "restartPolicy") {
        "Always" | "" => errors.push(FieldError::required(&at, r#"valid values: "OnFailure", "Never""#)),
        "OnFailure" if failure_policy.is_some() => {
            let why = r#"only "Never" is supported when podFailurePolicy is specified"#;
            errors.push(FieldError::invalid(&at, "OnFailure", why));
        }
        policy => one_of(policy, &["OnFailure", "Never"], &at, errors),
    }
}

/// The warning for an indexed job whose status may become too large.
pub(super) fn warnings(new: &Object, at: &str) -> Vec<String> {
    let large = new.map_at(at).filter(|spec| {
        text(spec, "completionMode") == "Indexed"
            && number(spec, "completions") > Some(MAX_INDEXES)
            && number(spec, "parallelism") > Some(MAX_INDEXES_OF_LARGE_JOB)
    });
    let why = "if many indexes fail, status.completedIndexes may grow too large to be stored";
    let advice = format!(
        "use at most {MAX_INDEXES} completions or a parallelism of at most {MAX_INDEXES_OF_LARGE_JOB}"
    );
    Vec::from_iter(large.map(|_| format!("{at}: {why}; {advice}")))
}

fn validate_indexes(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let require =
        |field: &str, why: &str| (!has(spec, field)).then(|| FieldError::required(&path.child(field), why));
    let limit = |field: &str, max: i64, why: &str| {
        let found = number(spec, field).filter(|found| *found > max)?;
        Some(FieldError::invalid(&path.child(field), found, format!("must be less than or equal to {why}")))
    };
    if has(spec, "maxFailedIndexes") {
        errors.extend(require("backoffLimitPerIndex", "when maxFailedIndexes is specified"));
    }
    if !has(spec, "completionMode") || text(spec, "completionMode") == "NonIndexed" {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes"].into_iter().filter(|field| has(spec, field))
        {
            errors.push(FieldError::invalid(
                &path.child(field),
                spec[field].clone(),
                "requires indexed completion mode",
            ));
        }
    }
    if text(spec, "completionMode") != "Indexed" {
        return;
    }
    let completions = number(spec, "completions");
    errors.extend(require("completions", "when completion mode is Indexed"));
    errors.extend(limit("parallelism", MAX_INDEXES, "100000 when completion mode is Indexed"));
    errors.extend(completions.and_then(|all| limit("maxFailedIndexes", all, "completions")));
    errors.extend(limit("maxFailedIndexes", MAX_INDEXES, "100000"));
    if completions > Some(MAX_INDEXES) && has(spec, "backoffLimitPerIndex") {
        let why = "10000 when completions are above 100000 and used with backoff limit per index";
        errors.extend(require("maxFailedIndexes", "must be specified when completions is above 100000"));
        errors.extend(
            ["parallelism", "maxFailedIndexes"]
                .into_iter()
                .filter_map(|f| limit(f, MAX_INDEXES_OF_LARGE_JOB, why)),
        );
    }
}

fn validate_failure_policy(
    policy: &Json,
    spec: &Json,
    pod: &Json,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    let containers = ["containers", "initContainers"].into_iter().flat_map(|field| items(pod, field));
    let names: HashSet<&str> = containers.map(|container| text(container, "name")).collect();
    for (i, rule) in items(policy, "rules").into_iter().enumerate() {
        let at = path.index(i);
        check(rule, &at, FAILURE_RULE, errors);
        if text(rule, "action") == "FailIndex" && !has(spec, "backoffLimitPerIndex") {
            let why = "requires the backoffLimitPerIndex to be set";
            errors.push(FieldError::invalid(&at.child("action"), "FailIndex", why));
        }
        if let Some(codes) = map(rule, "onExitCodes") {
            validate_exit_codes(codes, &names, &at.child("onExitCodes"), errors);
        }
        let why = match (has(rule, "onExitCodes"), list(rule, "onPodConditions").next().is_some()) {
            (true, true) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (false, false) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        errors.push(FieldError { value: None, ..FieldError::invalid(&at, Value::Null, why) });
    }
}

fn validate_exit_codes(codes: &Json, containers: &HashSet<&str>, path: &Path, errors: &mut Vec<FieldError>) {
    let container = text(codes, "containerName");
    if has(codes, "containerName") && !containers.contains(container) {
        let why = "must be one of the container or initContainer names in the pod template";
        errors.push(FieldError::invalid(&path.child("containerName"), container, why));
    }
    let (at, mut seen) = (path.child("values"), HashSet::new());
    let values: Vec<i64> = list(codes, "values").filter_map(Value::as_i64).collect();
    for (i, code) in values.iter().copied().enumerate() {
        if code == 0 && text(codes, "operator") == "In" {
            errors.push(FieldError::invalid(&at.index(i), code, "must not be 0 for the In operator"));
        }
        if !seen.insert(code) {
            errors.push(FieldError::duplicate(&at.index(i), code));
        }
    }
    if values.is_empty() {
        errors.push(FieldError::invalid(&at, Value::Null, "at least one value is required"));
    } else if !values.is_sorted() {
        errors.push(FieldError::invalid(&at, values, "must be ordered"));
    }
}

fn validate_success_policy(policy: &Json, spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const POLICY: &[Check] = &[
        ("rules", Rule::Required("at least one rules must be specified when the successPolicy is specified")),
        ("rules", Rule::AtMost(20)),
        ("rules[].succeededIndexes", Rule::AtMost(64 * 1024)),
        ("rules[].succeededCount", Rule::NotNegative),
    ];
    if text(spec, "completionMode") != "Indexed" {
        return errors.push(FieldError::invalid(path, policy.clone(), "requires indexed completion mode"));
    }
    check(policy, path, POLICY, errors);
    let Some(completions) = number(spec, "completions") else { return };
    for (i, rule) in items(policy, "rules").into_iter().enumerate() {
        let (at, count) = (path.child("rules").index(i), number(rule, "succeededCount"));
        let mut limits = vec![(completions, "specified completions")];
        if let Some(list) = rule.get("succeededIndexes").and_then(Value::as_str) {
            let set = IndexSet::parse(list, completions);
            let total = if set.error.is_none() { set.count() } else { 0 };
            if let Some(why) = set.error {
                let why = format!("error parsing succeededIndexes: {why}");
                errors.push(FieldError::invalid(&at.child("succeededIndexes"), list, why));
            }
            limits.push((total, "indexes in the specified succeededIndexes field"));
        } else if count.is_none() {
            let why = "at least one of succeededCount or succeededIndexes must be specified";
            errors.push(FieldError::required(&at, why));
        }
        for (max, what) in limits.into_iter().filter(|(max, _)| count > Some(*max)) {
            let why = format!("must be less than or equal to {max} (the number of {what})");
            errors.push(FieldError::invalid(&at.child("succeededCount"), count, why));
        }
    }
}
