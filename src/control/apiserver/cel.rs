//! CEL (Common Expression Language) for admission and authorization: `matchConditions`, their variables,
//! and the expressions of admission policies.

pub(crate) mod expression;

use api::cel::{
    authorization::{AUTHORIZER, REQUEST_RESOURCE},
    values::Input,
};
use serde_json::Value;

pub(crate) use api::cel::Program;

/// Variables of matchConditions.
pub(crate) const VARIABLES: &[&str] = &["object", "oldObject", "request", AUTHORIZER, REQUEST_RESOURCE];

/// Compiled matchConditions, each with its text if errors quote it.
#[derive(Debug, Default)]
pub(crate) struct Conditions(Vec<(Option<String>, Result<Program, String>)>);

impl FromIterator<Program> for Conditions {
    fn from_iter<I: IntoIterator<Item = Program>>(programs: I) -> Self {
        Self(programs.into_iter().map(|program| (None, Ok(program))).collect())
    }
}

/// The message for an expression that failed to evaluate.
pub(crate) fn evaluation_error(expression: &str, why: &str) -> String {
    format!("expression '{expression}' resulted in error: {why}")
}

impl Conditions {
    /// Compiles `matchConditions`, whose expressions may use `variables`.
    pub(crate) fn new(conditions: Option<&Value>, variables: &[&str]) -> Self {
        let conditions = conditions.and_then(Value::as_array).into_iter().flatten();
        let texts = conditions.map(|condition| condition["expression"].as_str().unwrap_or_default());
        Self(texts.map(|text| (Some(text.to_owned()), Program::compile(text, variables))).collect())
    }

    /// Whether all conditions are true.
    ///
    /// # Errors
    /// The message of each condition that fails to evaluate, unless another condition is false.
    pub(crate) fn verdict(&self, variables: &[(&str, &dyn Input)]) -> Result<bool, Vec<String>> {
        let mut errors = Vec::new();
        for (text, program) in &self.0 {
            match (program.as_ref().map_err(Clone::clone).and_then(|program| program.holds(variables)), text)
            {
                (Ok(true), _) => {}
                (Ok(false), _) => return Ok(false),
                (Err(why), Some(text)) => errors.push(evaluation_error(text, &why)),
                (Err(why), None) => errors.push(why),
            }
        }
        if errors.is_empty() { Ok(true) } else { Err(errors) }
    }

    /// Like [`Conditions::verdict`], with one message.
    pub(crate) fn matches(&self, variables: &[(&str, &dyn Input)]) -> Result<bool, String> {
        self.verdict(variables).map_err(|errors| errors.join(", "))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn conditions() {
        let check = |expressions: &[&str], expect: Result<bool, &str>| {
            let conditions: Vec<Value> = expressions.iter().map(|text| json!({"expression": text})).collect();
            let conditions = Conditions::new(Some(&json!(conditions)), VARIABLES);
            let (object, request) = (json!({"metadata": {"name": "a"}}), json!({"operation": "CREATE"}));
            let found = conditions.matches(&[
                ("object", &object),
                ("oldObject", &Value::Null),
                ("request", &request),
            ]);
            assert_eq!(found, expect.map_err(str::to_owned), "{expressions:?}");
        };
        check(&[], Ok(true));
        check(&["object.metadata.name == 'a'", "request.operation == 'CREATE'"], Ok(true));
        check(&["object.metadata.name == 'a'", "oldObject != null"], Ok(false));
        check(&["object.spec == 'a'", "oldObject != null"], Ok(false));
        check(
            &["object.spec == 'a'"],
            Err("expression 'object.spec == 'a'' resulted in error: no such key: spec"),
        );
    }
}
