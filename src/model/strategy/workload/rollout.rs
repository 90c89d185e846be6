//! Validation of the update strategies of Deployments, DaemonSets and StatefulSets.

use api::{
    Object,
    meta::field::{FieldError, Path},
};
use serde_json::Value;

const PERCENT: &str = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')";

pub(super) fn deployment(new: &Object, errors: &mut Vec<FieldError>) {
    let (at, strategy, rolling) = parts(new, "spec.strategy");
    match strategy["type"].as_str() {
        Some("Recreate") if rolling.is_null() => {}
        Some("Recreate") => {
            let why = "may not be specified when strategy `type` is 'Recreate'";
            errors.push(FieldError::forbidden(&at.child("rollingUpdate"), why));
        }
        Some("RollingUpdate") => {
            let at = at.child("rollingUpdate");
            let unavailable = amount(rolling, "maxUnavailable", true, &at, errors);
            if (unavailable, amount(rolling, "maxSurge", false, &at, errors)) == (0, 0) {
                errors.push(invalid(rolling, "maxUnavailable", &at, "may not be 0 when `maxSurge` is 0"));
            }
        }
        _ => errors.push(FieldError::not_supported(&at, strategy.clone(), &["Recreate", "RollingUpdate"])),
    }
}

pub(super) fn daemon_set(new: &Object, errors: &mut Vec<FieldError>) {
    let (at, strategy, rolling) = parts(new, "spec.updateStrategy");
    match strategy["type"].as_str() {
        Some("OnDelete") => {}
        Some("RollingUpdate") => {
            let at = at.child("rollingUpdate");
            match ["maxUnavailable", "maxSurge"].map(|field| amount(rolling, field, true, &at, errors)) {
                [0, 0] => {
                    errors.push(FieldError::required(
                        &at.child("maxUnavailable"),
                        "cannot be 0 when maxSurge is 0",
                    ));
                }
                [0, _] | [_, 0] => {}
                _ => errors.push(invalid(
                    rolling,
                    "maxSurge",
                    &at,
                    "may not be set when maxUnavailable is non-zero",
                )),
            }
        }
        _ => errors.push(FieldError::not_supported(&at, strategy.clone(), &["RollingUpdate", "OnDelete"])),
    }
}

pub(super) fn stateful_set(new: &Object, errors: &mut Vec<FieldError>) {
    let (at, strategy, rolling) = parts(new, "spec.updateStrategy");
    match strategy["type"].as_str() {
        Some("OnDelete" | "RollingUpdate") if rolling.is_null() => {}
        Some("OnDelete") => {
            errors.push(invalid(
                strategy,
                "rollingUpdate",
                &at,
                "only allowed for updateStrategy 'RollingUpdate'",
            ));
        }
        Some("RollingUpdate") => {
            let at = at.child("rollingUpdate");
            amount(rolling, "partition", false, &at, errors);
            if !rolling["maxUnavailable"].is_null()
                && amount(rolling, "maxUnavailable", true, &at, errors) == 0
            {
                errors.push(invalid(rolling, "maxUnavailable", &at, "cannot be 0"));
            }
        }
        _ => errors.push(FieldError::invalid(&at, strategy.clone(), "must be 'RollingUpdate' or 'OnDelete'")),
    }
}

/// The path of a strategy, the strategy, and its `rollingUpdate`. Absent values are null.
fn parts<'a>(new: &'a Object, path: &str) -> (Path, &'a Value, &'a Value) {
    let strategy = new.get(path).unwrap_or(&Value::Null);
    (Path::new(path), strategy, &strategy["rollingUpdate"])
}

fn invalid(owner: &Value, field: &str, at: &Path, why: &str) -> FieldError {
    FieldError::invalid(&at.child(field), owner[field].clone(), why)
}

/// Validates a number or percentage of pods and returns its value, or 0 if it has none. `limited` rejects
/// more than 100%.
fn amount(rolling: &Value, field: &str, limited: bool, at: &Path, errors: &mut Vec<FieldError>) -> i64 {
    let mut refuse = |why: &str| errors.push(invalid(rolling, field, at, why));
    let Some(text) = rolling[field].as_str() else {
        let number = rolling[field].as_i64().unwrap_or(0);
        if number < 0 {
            refuse("must be greater than or equal to 0");
        }
        return number;
    };
    let Some(digits) =
        text.strip_suffix('%').filter(|d| !d.is_empty() && d.bytes().all(|b| b.is_ascii_digit()))
    else {
        refuse(PERCENT);
        return text.parse().unwrap_or(0);
    };
    let percent = digits.parse().unwrap_or(i64::MAX);
    if limited && percent > 100 {
        refuse("must not be greater than 100%");
    }
    percent
}
