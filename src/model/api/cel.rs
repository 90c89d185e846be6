//! Common Expression Language (CEL) for CRD validation rules, match conditions and admission policies.
//!
//! Invariants:
//! - Expressions are type-checked at compile time, and every evaluation is bounded by a cost budget.
//! - Deeply nested expressions run on a thread with a large stack, because parser and interpreter recurse.

pub mod associative;
mod budget;
mod checker;
pub mod devices;
mod estimate;
mod expand;
mod library;
mod macros;
pub mod names;
mod overloads;
mod syntax;
pub mod types;
pub mod values;

use crate::stack::with_large_stack;
use cel::{
    Context, ExecutionError,
    common::{
        ast::IdedExpr,
        value::{CowVal, Val},
    },
    context::VariableResolver,
    parser::PrattParser,
};
use library::regexes::{self, Literals};
use serde_json::Value;
use std::collections::BTreeSet;
use syntax::{Position, format_errors};
use types::{Field, Type};
use values::Input;

pub use library::authorization;
pub use macros::BINDINGS;

/// The limits of an expression's length in characters and of its nesting depth.
const MAX_LENGTH: usize = 100_000;
const MAX_DEPTH: u16 = 250;
/// Expressions up to this depth are evaluated on the caller's 2 MB stack. One interpreter frame takes 30 kB
/// in a debug build, less in a release build.
const MAX_INLINE_DEPTH: usize = if cfg!(debug_assertions) { 16 } else { 40 };
/// An expression is parsed on the caller's stack if it has at most this many characters that can open a
/// nesting level, such as `(` or `!`.
const MAX_INLINE_OPENINGS: usize = 40;

/// Cost limit of one evaluation, as in Kubernetes.
pub const PER_CALL_COST_LIMIT: u64 = 1_000_000;
/// Cost limit of all rules for one object, as in Kubernetes.
pub const PER_OBJECT_COST_LIMIT: u64 = 10_000_000;

/// A compiled expression.
#[derive(Debug)]
pub struct Program {
    expression: IdedExpr,
    /// Names of the variables that it uses.
    names: BTreeSet<String>,
    deep: bool,
    patterns: Literals,
    /// The type of its result.
    pub result_type: Type,
    /// The estimated worst-case cost, if the sizes of its variables are known.
    pub cost: u64,
}

/// Why an evaluation has no result.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Failure {
    /// A runtime error, such as `no such key: a`.
    #[error("{0}")]
    Error(String),
    /// No operator or function takes arguments of these types.
    #[error("no such overload")]
    NoSuchOverload,
    /// The evaluation exceeded its cost limit.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimit,
}

fn parser() -> PrattParser {
    PrattParser::new().enable_optional_syntax(true).max_recursion_depth(MAX_DEPTH)
}

fn too_deep() -> String {
    format!("ERROR: <input>:-1:0: expression recursion limit exceeded: {MAX_DEPTH}")
}

/// The longest run of unary operators, as in `!!a`. The parser's depth limit does not count them.
fn unary_run_length(text: &str) -> usize {
    let signs = text.split(|c: char| !matches!(c, '!' | '-') && !c.is_whitespace());
    signs.map(|signs| signs.matches(['!', '-']).count()).max().unwrap_or_default()
}

impl Program {
    /// Compiles an expression that may use `variables`. They have type `dyn`, except for the authorizer
    /// variables of [`authorization`].
    ///
    /// # Errors
    /// A message when the expression is invalid or unsupported.
    pub fn compile(expression: &str, variables: &[&str]) -> Result<Self, String> {
        let kind = |name: &str| authorization::kind(name).map_or(Type::Dyn, |kind| Type::Opaque(kind.into()));
        let variables: Vec<_> = variables.iter().map(|name| (*name, kind(name))).collect();
        Self::typed(expression, &variables, None)
    }

    /// Compiles an expression with typed `variables`. If `schema` is given, it describes all of them.
    ///
    /// # Errors
    /// As [`Program::compile`].
    pub fn typed(
        expression: &str,
        variables: &[(&str, Type)],
        schema: Option<&Field>,
    ) -> Result<Self, String> {
        let size = expression.chars().count();
        if size > MAX_LENGTH {
            let text = "ERROR: <input>:-1:0: expression code point size exceeds limit";
            return Err(format!("{text}: size: {size}, limit {MAX_LENGTH}"));
        }
        if unary_run_length(expression) > usize::from(MAX_DEPTH) {
            return Err(too_deep());
        }
        let openings = expression.matches(['(', '[', '{', '!', '-', '?']).count();
        let program = if openings <= MAX_INLINE_OPENINGS {
            Self::parse_and_check(expression, variables, schema)
        } else {
            with_large_stack(|| Self::parse_and_check(expression, variables, schema))
        }?;
        // Compile patterns on the caller's thread, which tracks the total size of the object's patterns.
        let patterns = Literals::new(expand::patterns(&program.expression));
        Ok(Self { patterns: patterns.map_err(|why| format!("ERROR: <input>:-1:0: {why}"))?, ..program })
    }

    fn parse_and_check(
        text: &str,
        variables: &[(&str, Type)],
        schema: Option<&Field>,
    ) -> Result<Self, String> {
        let mut expression = parser().parse(text).map_err(|errors| {
            let errors = errors.errors.into_iter().map(|error| (error.pos, error.msg));
            format_errors(text, syntax::errors(text, errors))
        })?;
        let check = |expression: &mut IdedExpr| {
            let mut macros = macros::Macros::new(variables.iter().any(|(name, _)| *name == BINDINGS));
            macros.expand(expression);
            if !macros.errors.is_empty() {
                return Err(macros.errors);
            }
            let types = checker::check(expression, variables)?;
            let cost = schema.map_or(0, |schema| estimate::cost(expression, &types, schema));
            expand::meter(expression, &types);
            Ok((types.get(&expression.id).cloned().unwrap_or(Type::Dyn), cost))
        };
        let depth = expand::depth(&expression);
        if depth > usize::from(MAX_DEPTH) {
            return Err(too_deep());
        }
        let deep = depth > MAX_INLINE_DEPTH;
        let checked = if deep {
            self::with_large_stack(|| Ok(check(&mut expression)))?
        } else {
            check(&mut expression)
        };
        let (result_type, cost) =
            checked.map_err(|type_errors| format_errors(text, locate(text, type_errors)))?;
        let deep = expand::depth(&expression) > MAX_INLINE_DEPTH;
        let names = expand::names(&expression);
        Ok(Self { names, expression, deep, patterns: Literals::default(), result_type, cost })
    }

    /// Whether the expression uses a variable.
    pub fn uses(&self, variable: &str) -> bool {
        self.names.contains(variable.split('.').next().unwrap_or_default())
    }

    /// Evaluates the expression to a bool.
    ///
    /// # Errors
    /// A message when evaluation fails or the result is not a bool.
    pub fn holds(&self, variables: &[(&str, &dyn Input)]) -> Result<bool, String> {
        match self.evaluate(variables)? {
            Value::Bool(holds) => Ok(holds),
            other => Err(format!("expected a bool, got {other}")),
        }
    }

    /// Evaluates the expression.
    ///
    /// # Errors
    /// A message when evaluation fails or the result cannot be represented as JSON.
    pub fn evaluate(&self, variables: &[(&str, &dyn Input)]) -> Result<Value, String> {
        // Convert only the variables in use, because objects may be large.
        let used = variables.iter().filter(|(name, _)| self.uses(name));
        let values: Vec<_> = used.map(|(name, value)| (*name, value.value())).collect();
        let values: Vec<_> = values.iter().map(|(name, value)| (*name, value.as_ref())).collect();
        let result =
            self.run(&values, &mut { PER_CALL_COST_LIMIT }).map_err(|failure| failure.to_string())?;
        result.json().map_err(|error| error.to_string())
    }

    /// Evaluates the expression with already converted variables, and subtracts its cost from `budget`.
    ///
    /// # Errors
    /// When evaluation fails, exceeds the cost limit, or yields an opaque value.
    pub fn run(&self, variables: &[(&str, &dyn Val)], budget: &mut u64) -> Result<cel::Value, Failure> {
        let variables = Variables(variables);
        let allowed = PER_CALL_COST_LIMIT.min(*budget);
        let work = || {
            budget::with_budget(allowed, || {
                let mut context = Context::with_env(library::environment());
                context.set_variable_resolver(&variables);
                regexes::evaluation(&self.patterns, || cel::Value::resolve(&self.expression, &context))
            })
        };
        let (result, left) =
            if self.deep { with_large_stack(|| Ok(work())).map_err(Failure::Error)? } else { work() };
        *budget -= allowed - left.unwrap_or_default();
        match result {
            _ if left.is_none() => Err(Failure::CostLimit),
            result => result.map_err(|error| failure(&error)),
        }
    }
}

struct Variables<'a>(&'a [(&'a str, &'a dyn Val)]);

impl VariableResolver for Variables<'_> {
    fn resolve<'b>(&'b self, variable: &str) -> Option<CowVal<'b, 'b>> {
        let found = self.0.iter().find(|(name, _)| *name == variable)?;
        Some(CowVal::Borrowed(found.1))
    }
}

/// An evaluation error in cel-go's wording.
fn failure(error: &ExecutionError) -> Failure {
    Failure::Error(match error {
        ExecutionError::NoSuchKey(key) => format!("no such key: {key}"),
        ExecutionError::NoSuchOverload(_)
        | ExecutionError::UnsupportedBinaryOperator(..)
        | ExecutionError::ValuesNotComparable(..)
        | ExecutionError::UnexpectedType { .. } => return Failure::NoSuchOverload,
        ExecutionError::DivisionByZero(_) => "division by zero".to_owned(),
        ExecutionError::RemainderByZero(_) => "modulus by zero".to_owned(),
        ExecutionError::Overflow(..) => "integer overflow".to_owned(),
        ExecutionError::IndexOutOfBounds(index) => match index {
            cel::Value::Int(index) => format!("index out of bounds: {index}"),
            _ => "index out of bounds".to_owned(),
        },
        ExecutionError::FunctionError { function, message } if message.starts_with("string parse error") => {
            format!("type conversion error from 'string' to '{function}'")
        }
        ExecutionError::FunctionError { message, .. } => message.clone(),
        other => other.to_string(),
    })
}

/// Finds the source positions of type errors. The parser exposes positions only with a syntax error, so the
/// expression is parsed again with one appended.
fn locate(text: &str, type_errors: Vec<checker::TypeError>) -> Vec<(Position, String)> {
    let errors = parser().parse(&format!("{text}\n)")).err().map(|errors| errors.errors).unwrap_or_default();
    let source = errors.into_iter().find_map(|error| error.source_info);
    let place = |id: u64| {
        let (start, _) = source.as_ref()?.offset_for(macros::origin(id))?;
        let mut start = usize::try_from(start).ok()?;
        // A call is reported at its opening parenthesis.
        let behind = text.get(start..)?.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
        if behind.starts_with('(') {
            start = text.len() - behind.len();
        }
        let before = text.get(..start)?;
        let line = before.rsplit('\n').next()?;
        let lines = before.matches('\n').count();
        Some((isize::try_from(lines).ok()? + 1, isize::try_from(line.chars().count()).ok()? + 1))
    };
    type_errors.into_iter().map(|(id, text)| (place(id).unwrap_or((1, 1)), text)).collect()
}

#[cfg(test)]
mod tests;
