//! Expressions of webhook configurations and admission policies: each must compile.

use crate::cel::{self, Program, expression::Variables};
use api::meta::field::{FieldError, Path};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

fn text<'a>(map: &'a Json, field: &str) -> &'a str {
    map.get(field).and_then(Value::as_str).unwrap_or_default()
}

fn refuse(expression: &str, path: &Path, why: &str, errors: &mut Vec<FieldError>) {
    if !expression.trim().is_empty() {
        errors.push(FieldError::invalid(path, expression, format!("compilation failed: {why}")));
    }
}

/// A match condition of a webhook.
pub(super) fn webhook_condition(condition: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let expression = text(condition, "expression");
    if let Err(why) = Program::compile(expression, cel::VARIABLES) {
        refuse(expression, &path.child("expression"), &why, errors);
    }
}

/// The expressions in the spec of a policy.
const FIELDS: &[(&str, &str)] = &[
    ("validations", "expression"),
    ("validations", "messageExpression"),
    ("auditAnnotations", "valueExpression"),
];

/// All expressions of a policy, from its spec.
pub(super) fn policy(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let list = |field: &str| spec.get(field).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let variables = Variables::new(list("variables"), spec.get("paramKind").is_some_and(Value::is_object));
    for (i, condition) in list("matchConditions").iter().enumerate() {
        let expression = condition.get("expression").and_then(Value::as_str).unwrap_or_default();
        if let Err(why) = Program::compile(expression, &variables.inputs()) {
            let at = path.child("matchConditions").index(i).child("expression");
            refuse(expression, &at, &why, errors);
        }
    }
    for (i, expression) in variables.expressions().enumerate() {
        if let Some(why) = expression.mistake() {
            let at = path.child("variables").index(i).child("expression");
            refuse(&expression.text, &at, why, errors);
        }
    }
    for (i, mutation) in list("mutations").iter().enumerate() {
        for field in MUTATIONS {
            let Some(expression) = mutation.get(field).and_then(|value| value.get("expression")?.as_str())
            else {
                continue;
            };
            if let Some(why) = variables.compile(expression).mistake() {
                let at = path.child("mutations").index(i).child(field).child("expression");
                refuse(expression, &at, why, errors);
            }
        }
    }
    for (items, field) in FIELDS {
        for (i, item) in list(items).iter().enumerate() {
            let Some(expression) = item.get(field).and_then(Value::as_str) else { continue };
            let compiled = match *field {
                "messageExpression" => variables.message(expression),
                _ => variables.compile(expression),
            };
            if let Some(why) = compiled.mistake() {
                refuse(expression, &path.child(items).index(i).child(field), why, errors);
            }
        }
    }
}

/// The fields of a mutation that hold an expression.
const MUTATIONS: [&str; 2] = ["applyConfiguration", "jsonPatch"];

/// Checks the message of a validation, which must be one line.
pub(super) fn message(validation: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let has_lines = |text: &str| text.trim().contains(['\n', '\r']);
    let (message, expression) = (text(validation, "message"), text(validation, "expression"));
    let at = path.child("message");
    if !message.is_empty() && message.trim().is_empty() {
        errors.push(FieldError::invalid(&at, message, "message must be non-empty if specified"));
    } else if has_lines(message) {
        errors.push(FieldError::invalid(&at, message, "message must not contain line breaks"));
    } else if message.is_empty() && has_lines(expression) {
        errors
            .push(FieldError::required(&at, "message must be specified if expression contains line breaks"));
    }
    let made = text(validation, "messageExpression");
    if !made.is_empty() && made.trim().is_empty() {
        let at = path.child("messageExpression");
        errors.push(FieldError::invalid(&at, made, "must be non-empty if specified"));
    }
}

/// Validates the name of a variable.
pub(super) fn identifier(name: &str) -> Vec<String> {
    let begins = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    match begins && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
        true => Vec::new(),
        false => vec!["name is not a valid CEL identifier".into()],
    }
}
