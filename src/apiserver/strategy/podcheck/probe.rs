//! Validation of probes and lifecycle hooks. Each has exactly one handler.

use crate::strategy::{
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

const HANDLER: &[Check] = &[
    ("exec.command", Rule::Required("")),
    ("httpGet.scheme", Rule::OneOf(&["HTTP", "HTTPS"])),
    ("httpGet.httpHeaders[].name", Rule::Like(header_name)),
    ("grpc.port", Rule::Between(1, 65535)),
];

/// Validates a container's probes and hooks. `grace` is the pod's termination grace period in seconds.
pub(super) fn validate(container: &Json, grace: Option<i64>, path: &Path, errors: &mut Vec<FieldError>) {
    for kind in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let Some(probe) = map(container, kind) else { continue };
        let at = path.child(kind);
        validate_handler(probe, None, &at, errors);
        check(probe, &at, PROBE, errors);
        let (successes, at_end) =
            (number(probe, "successThreshold").unwrap_or(1), "terminationGracePeriodSeconds");
        match number(probe, at_end) {
            Some(seconds) if kind == "readinessProbe" => {
                let why = "must not be set for readinessProbes";
                errors.push(FieldError::invalid(&at.child(at_end), seconds, why));
            }
            Some(seconds) if seconds <= 0 => {
                errors.push(FieldError::invalid(&at.child(at_end), seconds, "must be greater than 0"));
            }
            _ => {}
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
    let given: Vec<&str> = HANDLERS.into_iter().filter(|kind| has(handler, kind)).collect();
    if given.is_empty() {
        errors.push(FieldError::required(path, "must specify a handler type"));
    }
    for second in given.iter().skip(1) {
        let why = "may not specify more than 1 handler type";
        errors.push(FieldError::forbidden(&path.child(second), why));
    }
    check(handler, path, HANDLER, errors);
    for kind in ["httpGet", "tcpSocket"] {
        if let Some(target) = map(handler, kind) {
            validate_port(target.get("port"), &path.child(kind).child("port"), errors);
        }
    }
    let seconds = map(handler, "sleep").map(|sleep| number(sleep, "seconds").unwrap_or(0));
    if let (Some(seconds), Some(grace)) = (seconds, grace)
        && !(0..=grace).contains(&seconds)
    {
        let why = format!("must be non-negative and less than terminationGracePeriodSeconds ({grace})");
        errors.push(FieldError::invalid(&path.child("sleep"), seconds, why));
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
    let good = value.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let text = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. 'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')";
    if good { Vec::new() } else { vec![text.to_owned()] }
}

const RULE: &[Check] = &[
    ("action", Rule::OneOf(&["Restart"])),
    ("exitCodes", Rule::Required("must be specified")),
    ("exitCodes.operator", Rule::OneOf(&["In", "NotIn"])),
];

/// Validates a container's own `restartPolicy` and `restartPolicyRules`.
pub(super) fn validate_restarts(container: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const POLICY: &[Check] = &[("restartPolicy", Rule::OneOf(&["Always", "Never", "OnFailure"]))];
    const MOST: usize = 20;
    check(container, path, POLICY, errors);
    let at = path.child("restartPolicyRules");
    let rules = items(container, "restartPolicyRules");
    if !rules.is_empty() && text(container, "restartPolicy").is_empty() {
        let why = "must specify restartPolicy when restart rules are used";
        errors.push(FieldError::required(&path.child("restartPolicy"), why));
    }
    if rules.len() > MOST {
        errors.push(FieldError::too_long(&at, MOST));
    }
    for (i, rule) in rules.into_iter().enumerate() {
        check(rule, &at.index(i), RULE, errors);
        let codes = map(rule, "exitCodes").map_or(0, |codes| list(codes, "values").count());
        if codes > 255 {
            errors.push(FieldError::too_long(&at.index(i).child("exitCodes").child("values"), 255));
        }
    }
}
