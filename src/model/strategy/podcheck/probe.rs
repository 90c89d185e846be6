//! Validation of probes and lifecycle hooks. Each has exactly one handler.

use super::spec::{one_of, validate_format};
use crate::{
    rules::{Check, Rule, check, has, text},
    values::{items, list, map, number},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

const PROBE: &[Check] = &[
    ("initialDelaySeconds", Rule::NotNegative),
    ("timeoutSeconds", Rule::NotNegative),
    ("periodSeconds", Rule::NotNegative),
    ("successThreshold", Rule::NotNegative),
    ("failureThreshold", Rule::NotNegative),
];

const HANDLERS: [&str; 5] = ["exec", "httpGet", "tcpSocket", "grpc", "sleep"];

/// Validates a container's probes and hooks. `grace` is the pod's termination grace period in seconds.
pub(super) fn validate(container: &Json, grace: Option<i64>, path: &Path, errors: &mut Vec<FieldError>) {
    for kind in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let Some(probe) = map(container, kind) else { continue };
        let at = path.child(kind);
        validate_handler(probe, None, &at, errors);
        check(probe, &at, PROBE, errors);
        let (successes, at_end) =
            (number(probe, "successThreshold").unwrap_or(1), "terminationGracePeriodSeconds");
        let seconds = number(probe, at_end);
        if let Some(seconds) = seconds.filter(|seconds| *seconds <= 0) {
            errors.push(FieldError::invalid(&at.child(at_end), seconds, "must be greater than 0"));
        }
        if let Some(seconds) = seconds.filter(|_| kind == "readinessProbe") {
            errors.push(FieldError::invalid(
                &at.child(at_end),
                seconds,
                "must not be set for readinessProbes",
            ));
        }
        if kind != "readinessProbe" && successes != 1 {
            errors.push(FieldError::invalid(&at.child("successThreshold"), successes, "must be 1"));
        }
    }
    let Some(lifecycle) = map(container, "lifecycle") else { return };
    for hook in ["postStart", "preStop"] {
        if let Some(handler) = map(lifecycle, hook) {
            validate_handler(handler, grace, &path.child("lifecycle").child(hook), errors);
        }
    }
}

fn validate_handler(handler: &Json, grace: Option<i64>, path: &Path, errors: &mut Vec<FieldError>) {
    let mut given = HANDLERS.into_iter().filter_map(|kind| Some((kind, map(handler, kind)?)));
    match given.next() {
        None => errors.push(FieldError::required(path, "must specify a handler type")),
        Some((kind, action)) => validate_action(kind, action, grace, &path.child(kind), errors),
    }
    for (second, _) in given {
        errors.push(FieldError::forbidden(&path.child(second), "may not specify more than 1 handler type"));
    }
}

fn validate_action(kind: &str, action: &Json, grace: Option<i64>, at: &Path, errors: &mut Vec<FieldError>) {
    match kind {
        "exec" => check(action, at, &[("command", Rule::Required(""))], errors),
        "sleep" => {
            let seconds = number(action, "seconds").unwrap_or(0);
            if let Some(grace) = grace.filter(|grace| !(0..=*grace).contains(&seconds)) {
                let why =
                    format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})");
                errors.push(FieldError::invalid(at, seconds, why));
            }
        }
        _ => validate_port(action.get("port"), &at.child("port"), errors),
    }
    if kind == "httpGet" {
        one_of(text(action, "scheme"), &["HTTP", "HTTPS"], &at.child("scheme"), errors);
        for header in items(action, "httpHeaders") {
            validate_format(text(header, "name"), header_name, &at.child("httpHeaders"), errors);
        }
    }
}

/// Validates a port number or name.
pub(crate) fn validate_port(port: Option<&Value>, path: &Path, errors: &mut Vec<FieldError>) {
    match port {
        Some(Value::String(port)) => {
            let texts = name::port_name(port).into_iter();
            errors.extend(texts.map(|text| FieldError::invalid(path, port.as_str(), text)));
        }
        port => {
            let number = port.and_then(Value::as_i64).unwrap_or(0);
            if !(1..=65535).contains(&number) {
                errors.push(FieldError::invalid(path, number, "must be between 1 and 65535, inclusive"));
            }
        }
    }
}

fn header_name(value: &str) -> Vec<String> {
    let good = !value.is_empty() && value.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let text = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')";
    if good { Vec::new() } else { vec![text.to_owned()] }
}

/// Validates a container's own `restartPolicy` and `restartPolicyRules`.
pub(super) fn validate_restarts(container: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const POLICY: &[Check] = &[("restartPolicy", Rule::OneOf(&["Always", "Never", "OnFailure"]))];
    const MAX_RULES: usize = 20;
    check(container, path, POLICY, errors);
    let at = path.child("restartPolicyRules");
    let rules = items(container, "restartPolicyRules");
    if !rules.is_empty() && !has(container, "restartPolicy") {
        let why = "must specify restartPolicy when restart rules are used";
        errors.push(FieldError::required(&path.child("restartPolicy"), why));
    }
    if rules.len() > MAX_RULES {
        errors.push(FieldError::too_long(&at, MAX_RULES));
    }
    for (i, rule) in rules.into_iter().enumerate() {
        one_of(text(rule, "action"), &["Restart"], &at.index(i).child("action"), errors);
        let at = at.index(i).child("exitCodes");
        let Some(codes) = map(rule, "exitCodes") else {
            errors.push(FieldError::required(&at, "must be specified"));
            continue;
        };
        one_of(text(codes, "operator"), &["In", "NotIn"], &at.child("operator"), errors);
        if list(codes, "values").count() > 255 {
            errors.push(FieldError::too_long(&at.child("values"), 255));
        }
    }
}
