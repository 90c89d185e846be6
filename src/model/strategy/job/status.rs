//! Validation of a Job's status, which a controller other than the built-in one may write.
//!
//! A rule that relates fields applies only when one of them changes, so a status that is already stored
//! cannot block further writes.

use super::indexes::IndexSet;
use crate::{
    rules::{Check, Rule, check},
    values::same,
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        time,
    },
};
use serde_json::Value;
use std::collections::HashSet;

const COUNTERS: &[Check] = &[
    ("status.active", Rule::NotNegative),
    ("status.succeeded", Rule::NotNegative),
    ("status.failed", Rule::NotNegative),
    ("status.ready", Rule::NotNegative),
    ("status.terminating", Rule::NotNegative),
];

const COMPLETE: &str = "Complete";
const FAILED: &str = "Failed";
const FAILURE_TARGET: &str = "FailureTarget";
const SUCCESS_CRITERIA_MET: &str = "SuccessCriteriaMet";
const UNCOUNTED: &str = "uncountedTerminatedPods";

/// A Job's status. Absent fields are null.
#[derive(Clone, Copy)]
struct Status<'a>(&'a Value);

impl<'a> Status<'a> {
    fn condition(self, kind: &str, value: &str) -> bool {
        self.0["conditions"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|one| one["type"] == kind && one["status"] == value)
    }

    fn is(self, kind: &str) -> bool {
        self.condition(kind, "True")
    }

    fn is_finished(self) -> bool {
        self.is(COMPLETE) || self.is(FAILED)
    }

    fn has(self, field: &str) -> bool {
        !self.0[field].is_null()
    }

    fn text(self, field: &str) -> &'a str {
        self.0[field].as_str().unwrap_or_default()
    }

    fn count(self, field: &str) -> i64 {
        self.0[field].as_i64().unwrap_or(0)
    }
}

/// A write to the status, and the errors found in it so far.
struct StatusUpdate<'a> {
    job: &'a Object,
    new: Status<'a>,
    old: Status<'a>,
    errors: Vec<FieldError>,
}

/// Validates a write to `status`.
pub(super) fn validate(job: &Object, old: &Object) -> Vec<FieldError> {
    let [new, old] = [job, old].map(|job| Status(job.get("status").unwrap_or(&Value::Null)));
    let mut update = StatusUpdate { job, new, old, errors: Vec::new() };
    check(&job.0, &Path::root(), COUNTERS, &mut update.errors);
    update.uncounted();
    update.conditions();
    update.times();
    update.counts();
    update.indexes();
    update.errors
}

impl StatusUpdate<'_> {
    fn changes(&self, field: &str) -> bool {
        !same(self.new.0.get(field), self.old.0.get(field))
    }

    /// Whether one of these conditions becomes true or stops being true.
    fn toggles(&self, kinds: &[&str]) -> bool {
        kinds.iter().any(|kind| self.new.is(kind) != self.old.is(kind))
    }

    /// Whether the Job is finished, and that or the field is new.
    fn is_final_change(&self, field: &str) -> bool {
        self.new.is_finished() && (!self.old.is_finished() || self.changes(field))
    }

    fn invalid_if(&mut self, broken: bool, field: &str, why: &str) {
        if broken {
            let value = match field {
                "conditions" => None,
                "succeeded" | "failed" => Some(self.new.count(field).into()),
                _ => Some(self.new.0[field].clone()),
            };
            let error = FieldError::invalid(&Path::new("status").child(field), Value::Null, why);
            self.errors.push(FieldError { value, ..error });
        }
    }

    fn required_if(&mut self, broken: bool, field: &str, why: &str) {
        self.errors.extend(broken.then(|| FieldError::required(&Path::new("status").child(field), why)));
    }

    fn uncounted(&mut self) {
        let (pods, mut seen) = (&self.new.0[UNCOUNTED], HashSet::new());
        for field in ["succeeded", "failed"] {
            for (i, uid) in pods[field].as_array().into_iter().flatten().enumerate() {
                let at = || Path::new("status").child(UNCOUNTED).child(field).index(i);
                if !seen.insert(uid) && uid != "" {
                    self.errors.push(FieldError::duplicate(&at(), uid.clone()));
                } else if uid == "" {
                    self.errors.push(FieldError::invalid(&at(), "", "must not be empty"));
                }
            }
        }
        self.invalid_if(
            !seen.is_empty() && self.is_final_change(UNCOUNTED),
            UNCOUNTED,
            "must be empty for finished job",
        );
    }

    fn conditions(&mut self) {
        let [complete, failed, target, met] =
            [COMPLETE, FAILED, FAILURE_TARGET, SUCCESS_CRITERIA_MET].map(|kind| self.new.is(kind));
        let has_success_policy = self.job.map_at("spec.successPolicy").is_some();
        let rules = [
            (
                complete && failed && self.toggles(&[COMPLETE, FAILED]),
                "Complete=True and Failed=true conditions",
            ),
            (
                complete && target && self.toggles(&[COMPLETE, FAILURE_TARGET]),
                "Complete=True and FailureTarget=true conditions",
            ),
            (
                failed && !target && (self.toggles(&[FAILED]) || self.changes("failedIndexes")),
                "Failed=True condition without the FailureTarget=true condition",
            ),
            (
                complete && !met && self.toggles(&[COMPLETE, SUCCESS_CRITERIA_MET]),
                "Complete=True condition without the SuccessCriteriaMet=true condition",
            ),
            (met && failed, "SuccessCriteriaMet=True and Failed=true conditions"),
            (met && target, "SuccessCriteriaMet=True and FailureTarget=true conditions"),
            (
                has_success_policy && complete && !met,
                "Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True",
            ),
            (
                met && self.old.is(COMPLETE) && !self.old.is(SUCCESS_CRITERIA_MET),
                "SuccessCriteriaMet=True for Job already has Complete=true conditions",
            ),
        ];
        for (_, what) in rules.into_iter().filter(|(broken, _)| *broken) {
            self.invalid_if(true, "conditions", &format!("cannot set {what}"));
        }
        for kind in [FAILED, COMPLETE, FAILURE_TARGET, SUCCESS_CRITERIA_MET] {
            if self.old.is(kind) && !self.new.is(kind) {
                let terminal = if kind == SUCCESS_CRITERIA_MET { "" } else { "terminal " };
                self.invalid_if(
                    true,
                    "conditions",
                    &format!("cannot disable the {terminal}{kind}=True condition"),
                );
            }
        }
    }

    fn times(&mut self) {
        const START_TIME: &str = "startTime";
        const COMPLETION_TIME: &str = "completionTime";
        let (new, old, complete) = (self.new, self.old, self.new.is(COMPLETE));
        if self.toggles(&[COMPLETE]) || self.changes(COMPLETION_TIME) {
            let why = "cannot set completionTime when there is no Complete=True condition";
            self.invalid_if(new.has(COMPLETION_TIME) && !complete, COMPLETION_TIME, why);
            self.required_if(
                !new.has(COMPLETION_TIME) && complete,
                COMPLETION_TIME,
                "completionTime is required for Complete jobs",
            );
        }
        let [start, end] =
            [START_TIME, COMPLETION_TIME].map(|field| new.0[field].as_str().and_then(time::parse));
        let backwards =
            end.is_some() && end < start && (self.changes(START_TIME) || self.changes(COMPLETION_TIME));
        self.invalid_if(backwards, COMPLETION_TIME, "must be equal to or after `startTime`");
        self.invalid_if(
            new.has(COMPLETION_TIME) && old.has(COMPLETION_TIME) && self.changes(COMPLETION_TIME),
            COMPLETION_TIME,
            "field is immutable",
        );
        let suspended = self.job.bool_at("spec.suspend");
        let never_started = suspended && self.job.i64_at("spec.completions") == Some(0);
        self.required_if(
            !new.has(START_TIME) && self.is_final_change(START_TIME) && !never_started,
            START_TIME,
            "startTime is required for finished job",
        );
        let resumes = old.is("Suspended") && new.condition("Suspended", "False");
        let moved = old.has(START_TIME) && self.changes(START_TIME) && !suspended && !resumes;
        self.required_if(moved, START_TIME, "startTime cannot be removed for unsuspended job");
    }

    fn counts(&mut self) {
        let (job, new, old) = (self.job, self.new, self.old);
        for field in ["active", "terminating"] {
            if new.count(field) > 0 && self.is_final_change(field) {
                self.invalid_if(true, field, &format!("{field}>0 is invalid for finished job"));
            }
        }
        let more = new.has("ready") && new.count("ready") > new.count("active");
        let changed = self.changes("ready") || self.changes("active");
        self.invalid_if(more && changed, "ready", "cannot set more ready pods than active");
        self.invalid_if(
            new.count("failed") < old.count("failed"),
            "failed",
            "cannot decrease the failed counter",
        );
        // An elastic Job loses its completed indexes when it is scaled down.
        let elastic = self.is_indexed() && job.i64_at("spec.completions") == job.i64_at("spec.parallelism");
        let fewer = new.count("succeeded") < old.count("succeeded");
        self.invalid_if(fewer && !elastic, "succeeded", "cannot decrease the succeeded counter");
    }

    fn is_indexed(&self) -> bool {
        self.job.str_at("spec.completionMode") == "Indexed"
    }

    fn indexes(&mut self) {
        const COMPLETED_INDEXES: &str = "completedIndexes";
        const FAILED_INDEXES: &str = "failedIndexes";
        let per_index = self.job.i64_at("spec.backoffLimitPerIndex").is_some();
        let adds_completed = self.changes(COMPLETED_INDEXES) && !self.new.text(COMPLETED_INDEXES).is_empty();
        let why = "cannot set non-empty completedIndexes when non-indexed completion mode";
        self.invalid_if(adds_completed && !self.is_indexed(), COMPLETED_INDEXES, why);
        let adds_failed = self.changes(FAILED_INDEXES) && self.new.has(FAILED_INDEXES);
        let why = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
        self.invalid_if(adds_failed && !per_index, FAILED_INDEXES, why);
        let Some(completions) = self.job.i64_at("spec.completions") else { return };
        let parse = |status: Status<'_>| {
            [COMPLETED_INDEXES, FAILED_INDEXES].map(|field| IndexSet::parse(status.text(field), completions))
        };
        let [completed, failed] = parse(self.new);
        for (field, set, checked) in
            [(COMPLETED_INDEXES, &completed, true), (FAILED_INDEXES, &failed, per_index)]
        {
            if let Some(why) = &set.error {
                self.invalid_if(
                    checked && self.changes(field),
                    field,
                    &format!("error parsing {field}: {why}"),
                );
            }
        }
        if let Some(index) = completed.first_common(&failed) {
            let why = format!("failedIndexes and completedIndexes overlap at index: {index}");
            // A stored status may have an index in both lists.
            let [completed, failed] = parse(self.old);
            self.invalid_if(completed.first_common(&failed).is_none(), FAILED_INDEXES, &why);
        }
    }
}
