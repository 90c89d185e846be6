//! Events. The newer `events.k8s.io` API is stricter: an Event must be complete on create, and an update may
//! change only its series.

use crate::{
    rules::{Check, Rule, check, has, text},
    simple::{Kind, PLAIN, Simple},
    values::{map, number, same},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] =
    &[("", "Event", Simple { name: name::path_segment, rules: &[("", Rule::Code(event))], ..PLAIN })];

/// Checks an Event's namespace against that of its involved object. New-style Events, which have an
/// `eventTime`, must name their reporter, action and reason.
fn event(event: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    let own = map(event, "metadata").map_or("", |metadata| text(metadata, "namespace"));
    let about = map(event, "involvedObject").map_or("", |object| text(object, "namespace"));
    let timed = !text(event, "eventTime").is_empty();
    let fits = match about {
        "" => own == "default" || (timed && own == "kube-system"),
        about => timed || about == own,
    };
    if !fits {
        let path = Path::new("involvedObject").child("namespace");
        errors.push(FieldError::invalid(&path, about, "does not match event.namespace"));
    }
    if timed {
        check(event, at, TIMED, errors);
    }
}

const TIMED: &[Check] = &[
    ("reportingComponent", Rule::Like(name::qualified_name)),
    ("reportingComponent", Rule::Required("")),
    ("reportingInstance", Rule::Required("")),
    ("reportingInstance", Rule::Like(short)),
    ("action", Rule::Required("")),
    ("action", Rule::Like(short)),
    ("reason", Rule::Required("")),
    ("reason", Rule::Like(short)),
    ("message", Rule::Like(|text| at_most(text, 1024))),
];

fn short(text: &str) -> Vec<String> {
    at_most(text, 128)
}

fn at_most(text: &str, most: usize) -> Vec<String> {
    let long = text.len() > most;
    long.then(|| format!("can have at most {most} characters")).into_iter().collect()
}

/// Fields of core/v1 that must be unset in `events.k8s.io/v1`.
const DEPRECATED_FIELDS: [&str; 4] = ["firstTimestamp", "lastTimestamp", "count", "source"];

/// Fields that are immutable in `events.k8s.io/v1`.
const IMMUTABLE_FIELDS: [&str; 13] = [
    "involvedObject",
    "reason",
    "message",
    "source",
    "firstTimestamp",
    "lastTimestamp",
    "count",
    "type",
    "eventTime",
    "action",
    "related",
    "reportingComponent",
    "reportingInstance",
];

/// Adds the errors that apply only to requests in `events.k8s.io/v1`.
pub(crate) fn validate_events_v1(new: &Object, old: Option<&Object>, errors: &mut Vec<FieldError>) {
    let Some(old) = old else {
        let texts = name::dns1123_subdomain(new.name()).into_iter().filter(|_| !new.name().is_empty());
        let at = Path::new("metadata").child("name");
        errors.extend(texts.map(|why| FieldError::invalid(&at, new.name(), why)));
        return validate_required(new, errors);
    };
    if !same(new.get("series"), old.get("series")) {
        series(new, errors);
    }
    for field in IMMUTABLE_FIELDS.into_iter().filter(|field| !same(new.get(field), old.get(field))) {
        let zero = match old.get(field) {
            Some(Value::Number(_)) => 0.into(),
            Some(Value::String(_)) if !field.contains("Time") => "".into(),
            _ => Value::Null,
        };
        let value = new.get(field).cloned().unwrap_or(zero);
        errors.push(FieldError::invalid(&Path::new(field), value, "field is immutable"));
    }
}

fn validate_required(new: &Object, errors: &mut Vec<FieldError>) {
    series(new, errors);
    if new.str_at("eventTime").is_empty() {
        errors.push(FieldError::required(&Path::new("eventTime"), ""));
    }
    let kind = new.str_at("type");
    if !matches!(kind, "Normal" | "Warning") {
        errors.push(FieldError::invalid(&Path::new("type"), "", format!("has invalid value: {kind}")));
    }
    let set = |field: &&str| match *field {
        "source" => !new.str_at("source.component").is_empty() || !new.str_at("source.host").is_empty(),
        "count" => number(&new.0, "count").is_some_and(|count| count != 0),
        field => has(&new.0, field),
    };
    let unused = DEPRECATED_FIELDS.into_iter().filter(set);
    errors.extend(unused.map(|field| FieldError::invalid(&Path::new(field), "", "needs to be unset")));
}

fn series(new: &Object, errors: &mut Vec<FieldError>) {
    let Some(series) = new.map_at("series") else { return };
    if number(series, "count").unwrap_or(0) < 2 {
        errors.push(FieldError::invalid(&Path::new("series.count"), "", "should be at least 2"));
    }
    if text(series, "lastObservedTime").is_empty() {
        errors.push(FieldError::required(&Path::new("series.lastObservedTime"), ""));
    }
}
