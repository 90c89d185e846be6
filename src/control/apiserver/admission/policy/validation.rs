//! Evaluates a ValidatingAdmissionPolicy for one request, without I/O.

use super::definition::{Policy, Validation};
use crate::{
    admission::review::aggregate,
    cel::{evaluation_error, expression::Evaluation},
};
use api::{cel::values::Input, meta::status::Reason};
use serde_json::Value;

/// Maximum size of a messageExpression's result, in bytes.
const MAX_MESSAGE: usize = 5 << 10;

/// A failed validation, or an evaluation error under failurePolicy Fail.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Failure {
    /// Position among the validations; 0 for errors elsewhere.
    pub(super) index: usize,
    pub(super) message: String,
    pub(super) reason: Reason,
}

impl Failure {
    pub(super) fn error(message: String) -> Self {
        Self { index: 0, message, reason: Reason::Invalid }
    }
}

/// The result of a policy.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Verdict {
    pub(super) failures: Vec<Failure>,
    /// Keys and values of auditAnnotations.
    pub(super) annotations: Vec<(String, String)>,
    /// The first auditAnnotation that failed to evaluate. It denies, whatever the binding's actions are.
    pub(super) annotation_failure: Option<Failure>,
}

/// Evaluates a policy; `inputs` are the variables of its expressions.
pub(super) fn validate(policy: &Policy, inputs: &[(&'static str, &dyn Input)]) -> Verdict {
    let mut verdict = Verdict::default();
    let fail = |index: usize, message: String| {
        (!policy.ignores_failures).then(|| Failure { index, ..Failure::error(message) })
    };
    match policy.conditions.verdict(inputs).map_err(aggregate) {
        Ok(true) => {}
        Ok(false) => return verdict,
        Err(why) => {
            verdict.failures.extend(fail(0, why));
            return verdict;
        }
    }
    let mut evaluation = Evaluation::new(&policy.variables, inputs);
    for (index, validation) in policy.validations.iter().enumerate() {
        verdict.failures.extend(match evaluation.of(&validation.expression) {
            Ok(Value::Bool(true)) => None,
            Ok(Value::Bool(false)) => Some(Failure {
                index,
                message: message(validation, &mut evaluation),
                reason: validation.reason,
            }),
            Ok(other) => fail(
                index,
                evaluation_error(&validation.expression.text, &format!("expected a bool, got {other}")),
            ),
            Err(why) => fail(index, evaluation_error(&validation.expression.text, &why)),
        });
    }
    for (key, expression) in &policy.annotations {
        let why = match evaluation.of(expression) {
            Ok(Value::Null) => continue,
            Ok(Value::String(value)) => {
                verdict.annotations.push((key.clone(), value.trim().to_owned()));
                continue;
            }
            Ok(other) => format!("expected a string or null, got {other}"),
            Err(why) => why,
        };
        verdict.annotation_failure =
            verdict.annotation_failure.or(fail(0, evaluation_error(&expression.text, &why)));
    }
    verdict
}

/// The message of a failed validation: the result of messageExpression if it is a single non-empty line,
/// otherwise `message` or a default.
fn message(validation: &Validation, evaluation: &mut Evaluation<'_>) -> String {
    let made =
        validation.message_expression.as_ref().and_then(|expression| match evaluation.of(expression) {
            Ok(Value::String(text)) => Some(text.trim().to_owned()),
            _ => None,
        });
    match made.filter(|text| !text.is_empty() && text.len() <= MAX_MESSAGE && !text.contains('\n')) {
        Some(text) => text,
        None if validation.message.is_empty() => {
            format!("failed expression: {}", validation.expression.text.trim())
        }
        None => validation.message.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object;
    use serde_json::json;

    #[test]
    fn verdicts() {
        let object = json!({"metadata": {"name": "web"}, "spec": {"replicas": 3}});
        let check = |spec: Value, failures: &[(usize, &str, Reason)], annotations: &[(&str, &str)]| {
            let policy = Object::try_from(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap();
            let inputs = [("object", &object), ("params", &json!({"most": 2})), ("request", &json!({}))];
            let found =
                validate(&Policy::new(&policy), &inputs.map(|(name, value)| (name, value as &dyn Input)));
            let expect: Vec<_> = failures
                .iter()
                .map(|(index, message, reason)| Failure {
                    index: *index,
                    message: (*message).into(),
                    reason: *reason,
                })
                .collect();
            assert_eq!(found.failures, expect, "{spec}");
            let found: Vec<_> = found.annotations.iter().map(|(key, value)| (&**key, &**value)).collect();
            assert_eq!(found, annotations, "{spec}");
        };
        let small = json!({"expression": "object.spec.replicas <= 2"});
        let with = |more: Value| {
            let mut validation = small.clone();
            validation.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            json!({"validations": [{"expression": "true"}, validation]})
        };
        let plain = "failed expression: object.spec.replicas <= 2";
        check(with(json!({})), &[(1, plain, Reason::Invalid)], &[]);
        check(
            with(json!({"message": " too many ", "reason": "Forbidden"})),
            &[(1, "too many", Reason::Forbidden)],
            &[],
        );
        let with_expression =
            json!({"message": "m", "messageExpression": "'got ' + string(object.spec.replicas)"});
        check(with(with_expression), &[(1, "got 3", Reason::Invalid)], &[]);
        for bad in ["''", r"'a\nb'", "1", "object.missing"] {
            check(with(json!({"message": "m", "messageExpression": bad})), &[(1, "m", Reason::Invalid)], &[]);
        }
        let broken = json!([{"expression": "object.missing == 1"}, {"expression": "object.spec.replicas"}]);
        check(
            json!({"validations": broken}),
            &[
                (
                    0,
                    "expression 'object.missing == 1' resulted in error: no such key: missing",
                    Reason::Invalid,
                ),
                (
                    1,
                    "expression 'object.spec.replicas' resulted in error: expected a bool, got 3",
                    Reason::Invalid,
                ),
            ],
            &[],
        );
        check(json!({"validations": broken, "failurePolicy": "Ignore"}), &[], &[]);
        let unmatched = json!([{"name": "a", "expression": "object.metadata.name != 'web'"}]);
        check(json!({"validations": [small], "matchConditions": unmatched}), &[], &[]);
        let by_params = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
            "variables": [{"name": "n", "expression": "object.spec.replicas"}],
            "validations": [{"expression": "variables.n <= params.most", "messageExpression": "'at most ' + string(params.most)"}]});
        check(by_params, &[(0, "at most 2", Reason::Invalid)], &[]);
        let annotations = json!({"auditAnnotations": [
            {"key": "a", "valueExpression": "'n: ' + object.metadata.name"},
            {"key": "b", "valueExpression": "object.spec.replicas > 5 ? dyn('many') : null"},
        ]});
        check(annotations, &[], &[("a", "n: web")]);
    }

    #[test]
    fn a_failed_annotation_follows_the_failure_policy() {
        for (failure_policy, fails) in [("Fail", true), ("Ignore", false)] {
            let annotations = json!([{"key": "a", "valueExpression": "string(object.missing)"}]);
            let policy = json!({"spec": {"failurePolicy": failure_policy, "auditAnnotations": annotations}});
            let verdict =
                validate(&Policy::new(&Object::try_from(policy).unwrap()), &[("object", &json!({}))]);
            assert_eq!((verdict.failures.len(), verdict.annotation_failure.is_some()), (0, fails));
        }
    }
}
