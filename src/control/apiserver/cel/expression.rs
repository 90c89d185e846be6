//! Compiles and evaluates the CEL expressions of a policy, including its composited `variables`.

use super::Program;
use api::cel::{
    authorization::{AUTHORIZER, REQUEST_RESOURCE},
    values::Input,
};
use serde_json::{Map, Value};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};
use strategy::cel_source;

/// The CEL variables of every policy expression, besides `variables` and, with a `paramKind`, `params`.
const INPUTS: [&str; 4] = ["object", "oldObject", "request", "namespaceObject"];
/// The authorizer variables, available everywhere except in a messageExpression.
const AUTHORIZER_VARIABLES: [&str; 2] = [AUTHORIZER, REQUEST_RESOURCE];
const PARAMS: &str = "params";
const VARIABLES: &str = "variables";

/// Time limit for all expressions of a policy in one request.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(2);
const EXHAUSTED: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// A compiled expression.
#[derive(Debug)]
pub(crate) struct Expression {
    pub(crate) text: String,
    program: Result<Program, String>,
    /// The indices, in the policy's `variables`, of the variables that this expression uses.
    uses: Vec<usize>,
}

/// The variables that an expression can use.
#[derive(Debug, Default)]
pub(crate) struct Variables {
    has_params: bool,
    composited: Vec<(String, Expression)>,
}

impl Variables {
    /// Compiles the `variables` of a policy: each may use those before it.
    pub(crate) fn new(variables: &[Value], has_params: bool) -> Self {
        let mut known = Self { has_params, composited: Vec::new() };
        for variable in variables {
            let text = |field: &str| variable.get(field).and_then(Value::as_str).unwrap_or_default();
            let expression = known.compile(text("expression"));
            known.composited.push((text("name").to_owned(), expression));
        }
        known
    }

    /// The variables available to matchConditions: all except composited variables.
    pub(crate) fn inputs(&self) -> Vec<&'static str> {
        INPUTS.into_iter().chain(self.has_params.then_some(PARAMS)).chain(AUTHORIZER_VARIABLES).collect()
    }

    /// Compiles an expression that may use all variables.
    pub(crate) fn compile(&self, text: &str) -> Expression {
        self.compile_with(text, self.inputs())
    }

    /// Compiles a messageExpression, which may not use `authorizer`.
    pub(crate) fn message(&self, text: &str) -> Expression {
        let inputs = self.inputs().into_iter().filter(|name| !AUTHORIZER_VARIABLES.contains(name));
        self.compile_with(text, inputs.collect())
    }

    fn compile_with(&self, text: &str, mut inputs: Vec<&'static str>) -> Expression {
        let (mut uses, mut unknown) = (Vec::new(), None);
        for (name, at) in cel_source::variables(text) {
            match self.composited.iter().position(|(known, _)| known == name) {
                Some(position) => uses.push(position),
                None => unknown = unknown.or(Some((name, at))),
            }
        }
        let program = match unknown {
            Some((name, at)) => Err(cel_source::format_error(text, at, &format!("undefined field '{name}'"))),
            None => {
                inputs.push(VARIABLES);
                Program::compile(&cel_source::rewrite_literals(text), &inputs)
            }
        };
        Expression { text: text.to_owned(), program, uses }
    }
}

/// Evaluates the expressions of a policy for one request; a composited variable is evaluated when the first expression
/// uses it.
pub(crate) struct Evaluation<'a> {
    variables: &'a Variables,
    inputs: &'a [(&'static str, &'a dyn Input)],
    known: BTreeMap<usize, Result<Value, String>>,
    begun: Instant,
}

impl<'a> Evaluation<'a> {
    pub(crate) fn new(variables: &'a Variables, inputs: &'a [(&'static str, &'a dyn Input)]) -> Self {
        Self { variables, inputs, known: BTreeMap::new(), begun: Instant::now() }
    }

    /// Evaluates an expression.
    ///
    /// # Errors
    /// When the expression, or a variable that it needs, fails to evaluate.
    pub(crate) fn of(&mut self, expression: &Expression) -> Result<Value, String> {
        for position in self.dependencies(expression) {
            if !self.known.contains_key(&position) {
                let (name, variable) = &self.variables.composited[position];
                let found = self.evaluate(variable);
                let found =
                    found.map_err(|why| format!("composited variable {name:?} fails to evaluate: {why}"));
                self.known.insert(position, found);
            }
        }
        self.evaluate(expression)
    }

    /// Positions of the variables that an expression uses, directly or indirectly, in evaluation order.
    fn dependencies(&self, expression: &Expression) -> Vec<usize> {
        let mut needed: Vec<bool> = vec![false; self.variables.composited.len()];
        expression.uses.iter().for_each(|position| needed[*position] = true);
        for position in (0..needed.len()).rev().filter(|_| !expression.uses.is_empty()) {
            if needed[position] {
                // A variable can use only earlier ones, so one backward pass is enough.
                self.variables.composited[position].1.uses.iter().for_each(|used| needed[*used] = true);
            }
        }
        (0..needed.len()).filter(|position| needed[*position]).collect()
    }

    /// Evaluates an expression whose variables are already evaluated. A failed variable is left out, so the
    /// expression fails only if it actually reads that variable.
    fn evaluate(&self, expression: &Expression) -> Result<Value, String> {
        if self.begun.elapsed() > EVALUATION_TIMEOUT {
            return Err(EXHAUSTED.into());
        }
        let program = expression.program.as_ref().map_err(Clone::clone)?;
        let used =
            || expression.uses.iter().filter_map(|position| Some((position, self.known.get(position)?)));
        let values = used().filter_map(|(position, value)| {
            Some((self.variables.composited[*position].0.clone(), value.as_ref().ok()?.clone()))
        });
        let values = Value::Object(values.collect::<Map<_, _>>());
        let mut inputs: Vec<(&str, &dyn Input)> = self.inputs.to_vec();
        if !expression.uses.is_empty() {
            inputs.push((VARIABLES, &values));
        }
        program.evaluate(&inputs).map_err(|why| {
            let failed = used().find_map(|(_, value)| value.as_ref().err());
            failed.cloned().unwrap_or(why)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn variables_are_lazy() {
        let variables = Variables::new(
            json!([
                {"name": "replicas", "expression": "object.spec.replicas"},
                {"name": "odd", "expression": "variables.replicas % 2 == 1"},
                {"name": "broken", "expression": "object.missing"},
                {"name": "worse", "expression": "variables.broken + 1"},
            ])
            .as_array()
            .unwrap(),
            false,
        );
        let object = json!({"spec": {"replicas": 3}});
        let check = |text: &str, expect: Result<Value, &str>| {
            let expression = variables.compile(text);
            let inputs: [(_, &dyn Input); 1] = [("object", &object)];
            let found = Evaluation::new(&variables, &inputs).of(&expression);
            assert_eq!(found, expect.map_err(str::to_owned), "{text}");
        };
        check("variables.odd", Ok(json!(true)));
        check("variables.odd ? variables.replicas : variables.broken", Ok(json!(3)));
        check("false && variables.broken == 1", Ok(json!(false)));
        let why = "composited variable \"broken\" fails to evaluate: no such key: missing";
        check("variables.broken == 1", Err(why));
        check(
            "variables.worse == 1",
            Err(&format!("composited variable \"worse\" fails to evaluate: {why}")),
        );
        let why = "ERROR: <input>:1:10: undefined field 'other'\n | variables.other\n | .........^";
        check("variables.other", Err(why));
        let check = "string(authorizer.path('/').check('get').allowed())";
        assert_eq!(variables.compile(check).program.err(), None);
        assert!(variables.message(check).program.is_err_and(|why| why.contains("authorizer")));
        assert!(variables.compile("params.x").program.is_err_and(|why| why.contains("params")));
    }
}
