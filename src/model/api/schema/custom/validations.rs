//! `x-kubernetes-validations`: CEL rules, compiled together with their schema.
//!
//! On update, a value that is unchanged can violate only transition rules (validation ratcheting).

use cel::common::types::CelOptional;
use meta::field::{ErrorType, FieldError, Path};
use serde_json::Value;

use super::{
    check,
    costs::Costs,
    node::{Additional, Node, Validation},
};
use crate::{
    cel::{
        Failure, PER_OBJECT_COST_LIMIT, Program,
        types::{Field, Type},
        values::Boxed,
    },
    lazy_path::LazyPath,
};

type Errors = Vec<FieldError>;

/// The request size limit in bytes, which bounds the number of values in an object.
pub(super) const MAX_REQUEST_BYTES: u64 = 3 << 20;
const OLD_SELF: &str = "oldSelf";
const REASONS: [(&str, ErrorType); 4] = [
    ("FieldValueDuplicate", ErrorType::Duplicate),
    ("FieldValueForbidden", ErrorType::Forbidden),
    ("FieldValueInvalid", ErrorType::Invalid),
    ("FieldValueRequired", ErrorType::Required),
];

/// The type of the error that a violation of the rule gives, unless its `reason` is unknown.
fn reason(rule: &Value) -> Option<ErrorType> {
    let Some(reason) = rule["reason"].as_str() else { return Some(ErrorType::Invalid) };
    REASONS.iter().find(|(known, _)| *known == reason).map(|(_, kind)| *kind)
}

/// The errors in a rule that show without compiling it.
fn rule_field_errors(node: &Node, rule: &Value, at: &Path) -> Errors {
    let mut errors = Vec::new();
    let text = |word: &str| rule[word].as_str().unwrap_or_default();
    let has_lines = |word: &str| text(word).trim().contains(['\n', '\r']);
    let message = at.child("message");
    if text("rule").trim().is_empty() {
        errors.push(FieldError::required(&at.child("rule"), "rule is not specified"));
    } else if !text("message").is_empty() && text("message").trim().is_empty() {
        errors.push(FieldError::invalid(&message, text("message"), "must be non-empty if specified"));
    } else if has_lines("message") {
        errors.push(FieldError::invalid(&message, text("message"), "must not contain line breaks"));
    } else if has_lines("rule") && text("message").is_empty() {
        errors.push(FieldError::required(&message, "message must be specified if rule contains line breaks"));
    }
    if !text("messageExpression").is_empty() && text("messageExpression").trim().is_empty() {
        let why = "messageExpression must be non-empty if specified";
        errors.push(FieldError::required(&at.child("messageExpression"), why));
    }
    if reason(rule).is_none() {
        let known = REASONS.map(|(known, _)| known);
        errors.push(FieldError::not_supported(&at.child("reason"), text("reason"), &known));
    }
    if node.resolve_field_path(text("fieldPath")).is_none() {
        errors.push(FieldError::invalid(&at.child("fieldPath"), text("fieldPath"), "must be a valid path"));
    }
    errors
}

fn compile_rule(
    node: &Node,
    own: &Field,
    rule: &Value,
    at: &Path,
    errors: &mut Vec<RuleError>,
) -> Option<Validation> {
    if !rule_field_errors(node, rule, at).is_empty() {
        return None;
    }
    let text = |word: &str| rule[word].as_str().unwrap_or_default();
    let expression = text("messageExpression");
    let optional = rule["optionalOldSelf"] == Value::Bool(true);
    let kind = &own.kind;
    let old = if optional { Type::Optional(Box::new(kind.clone())) } else { kind.clone() };
    let variables = [("self", kind.clone()), (OLD_SELF, old)];
    let mut compile = |word: &str, start: &str, kind: Type, other: &str| {
        let compiled = Program::typed(text(word), &variables, Some(own))
            .map_err(|why| format!("{start}compilation failed: {why}"));
        let compiled = compiled.and_then(|program| {
            if program.result_type == kind || program.result_type == Type::Dyn && kind == Type::Bool {
                Ok(program)
            } else {
                Err(other.to_owned())
            }
        });
        compiled.map_err(|why| errors.push(invalid_rule(rule, &at.child(word), &why))).ok()
    };
    let program = compile("rule", "", Type::Bool, "cel expression must evaluate to a bool");
    let expression = (!expression.trim().is_empty()).then(|| {
        let other = "messageExpression must evaluate to a string";
        compile("messageExpression", "messageExpression ", Type::String, other)
    });
    let program = program?;
    let transition = program.uses(OLD_SELF);
    if !transition && !rule["optionalOldSelf"].is_null() {
        let why = "may not be set if oldSelf is not used in rule";
        errors.push(
            FieldError::invalid(&at.child("optionalOldSelf"), rule["optionalOldSelf"].clone(), why).into(),
        );
    }
    Some(Validation {
        text: text("rule").trim().into(),
        program,
        transition,
        optional,
        message: text("message").trim().into(),
        expression: expression.flatten(),
        reason: reason(rule)?,
        field: node.resolve_field_path(text("fieldPath"))?.into(),
    })
}

/// The error for an invalid expression, with its rule formatted as in Kubernetes.
fn invalid_rule(rule: &Value, at: &Path, why: &str) -> RuleError {
    let text = |word: &str| Value::from(rule[word].as_str().unwrap_or_default());
    let shown = [
        ("Rule", text("rule")),
        ("Message", text("message")),
        ("MessageExpression", text("messageExpression")),
        ("Reason", rule["reason"].clone()),
        ("FieldPath", text("fieldPath")),
        ("OptionalOldSelf", rule["optionalOldSelf"].clone()),
    ];
    let shown = shown.map(|(name, value)| format!("{name:?}:{value}")).join(",");
    let shown = shown.replace('&', "\\u0026").replace('<', "\\u003c").replace('>', "\\u003e");
    let error = FieldError {
        kind: ErrorType::Invalid,
        field: at.to_string(),
        value: None,
        detail: format!("{{{shown}}}: {why}"),
    };
    RuleError { error, cause: why.to_owned() }
}

/// An error from compiling a rule.
pub(super) struct RuleError {
    pub(super) error: FieldError,
    /// The error's detail without the quoted rule.
    pub(super) cause: String,
}

impl From<FieldError> for RuleError {
    fn from(error: FieldError) -> Self {
        Self { cause: error.detail.clone(), error }
    }
}

/// The context of a schema node.
#[derive(Clone, Copy)]
pub(super) struct NodeContext<'a> {
    /// The path of the node.
    pub(super) path: &'a Path,
    /// The list whose items cannot be correlated with old ones.
    pub(super) uncorrelatable: Option<&'a Path>,
    /// How many values of this node one object can contain at most; `None` if an enclosing list or map is
    /// unbounded.
    pub(super) count: Option<u64>,
}

impl Node {
    /// Checks the fields of this node's rules other than their expressions.
    pub(super) fn check_rule_fields(&self, rules: &Value, path: &Path, errors: &mut Errors) {
        let rules = rules.as_array().into_iter().flatten().enumerate();
        errors.extend(rules.flat_map(|(i, rule)| rule_field_errors(self, rule, &path.index(i))));
    }

    /// Compiles the rules of this part of a schema.
    pub(super) fn compile(
        &self,
        rules: &Value,
        root: bool,
        NodeContext { path, uncorrelatable, count }: NodeContext<'_>,
        errors: &mut Vec<RuleError>,
        costs: &mut Costs,
    ) -> Box<[Validation]> {
        let rules = rules.as_array().map(Vec::as_slice).unwrap_or_default();
        if rules.is_empty() {
            return Box::default();
        }
        let Some(own) = self.cel_field("selfType", root) else {
            errors.push(
                FieldError::internal(path, "rules need a schema with a type, and this one has none").into(),
            );
            return Box::default();
        };
        let count = count.unwrap_or(MAX_REQUEST_BYTES / (own.shortest + 1));
        let compiled = rules.iter().enumerate().filter_map(|(i, rule)| {
            let (at, before) = (path.index(i), errors.len());
            let compiled = compile_rule(self, &own, rule, &at, errors);
            if let Some(compiled) = &compiled {
                costs.add("rule", &at, compiled.program.cost.saturating_mul(count));
                costs.add("messageExpression", &at, compiled.expression.as_ref().map_or(0, |made| made.cost));
            }
            if let (Some(compiled), Some(uncorrelatable)) = (&compiled, uncorrelatable)
                && compiled.transition
            {
                let text = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within {uncorrelatable}"
                );
                errors.push(FieldError::invalid(&at.child("rule"), &*compiled.text, text).into());
            }
            compiled.filter(|_| errors.len() == before)
        });
        compiled.collect()
    }

    /// Evaluates all rules for the object `new`. On update, `old` is its previous state, and `same` says that
    /// only metadata has changed.
    pub(super) fn evaluate_rules(
        &self,
        new: &Value,
        old: Option<&Value>,
        same: bool,
        at: &LazyPath<'_>,
        errors: &mut Errors,
    ) {
        let mut asked = Evaluation { budget: PER_OBJECT_COST_LIMIT, errors };
        let _ = asked.value(self, new, old, same, at);
    }

    /// Resolves a rule's `fieldPath` such as `.a['b.c']` to a field path suffix: `.a[b.c]` if `a` is a map.
    fn resolve_field_path(&self, path: &str) -> Option<String> {
        let (mut node, mut rest, mut below) = (self, path, String::new());
        while !rest.is_empty() {
            let (name, behind) = match rest.strip_prefix("['") {
                Some(quoted) => quoted.split_once("']")?,
                None => {
                    let name = rest.strip_prefix('.')?;
                    name.split_at(name.find(['.', '[']).unwrap_or(name.len()))
                }
            };
            if name.is_empty() {
                return None;
            }
            node = match (node.property(name), node.additional.as_deref()) {
                (Some(field), _) => {
                    below.extend([".", name]);
                    field
                }
                (None, Some(Additional::Values(values))) => {
                    below.extend(["[", name, "]"]);
                    values
                }
                _ => return None,
            };
            rest = behind;
        }
        Some(below)
    }
}

struct Evaluation<'a> {
    budget: u64,
    errors: &'a mut Errors,
}

/// No further rules are evaluated: the cost limit is exceeded.
struct Stop;

impl Evaluation<'_> {
    fn value(
        &mut self,
        node: &Node,
        new: &Value,
        old: Option<&Value>,
        same: bool,
        at: &LazyPath<'_>,
    ) -> Result<(), Stop> {
        if !node.has_cel_rules || new.is_null() {
            return Ok(());
        }
        let old = old.filter(|old| !old.is_null());
        let same = same || old == Some(new);
        if let Some(rules) = node.rules.as_deref().filter(|rules| !rules.validations.is_empty()) {
            self.rules(node, &rules.validations, new, old, same, at)?;
        }
        match new {
            Value::Array(items) => {
                let Some(of) = node.items.as_deref() else { return Ok(()) };
                for (i, (item, old)) in
                    check::with_old(node, items, old.and_then(Value::as_array)).enumerate()
                {
                    self.value(of, item, old, same, &LazyPath::Index(at, i))?;
                }
            }
            Value::Object(map) => {
                for (name, field) in map {
                    let old = old.and_then(|old| old.get(name));
                    match (node.property(name), node.additional.as_deref()) {
                        (Some(of), _) => self.value(of, field, old, same, &LazyPath::Field(at, name))?,
                        (None, Some(Additional::Values(of))) => {
                            self.value(of, field, old, same, &LazyPath::Key(at, name))?;
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn rules(
        &mut self,
        node: &Node,
        rules: &[Validation],
        new: &Value,
        old: Option<&Value>,
        same: bool,
        at: &LazyPath<'_>,
    ) -> Result<(), Stop> {
        let due = |rule: &&Validation| {
            if rule.transition { rule.optional || old.is_some() } else { !same }
        };
        let mut rules = rules.iter().filter(due).peekable();
        if rules.peek().is_none() {
            return Ok(());
        }
        let resource = matches!(at, LazyPath::Root(_));
        let own = node.value(new, resource);
        let before = old.map(|old| node.value(old, resource));
        for rule in rules {
            let optional: Option<Boxed<'_>> = rule.optional.then(|| match &before {
                Some(before) => Box::new(CelOptional::of(before.clone_as_boxed())) as Boxed<'_>,
                None => Box::new(CelOptional::none()),
            });
            let mut variables = vec![("self", own.as_ref())];
            let old = optional.as_deref().or(before.as_deref()).filter(|_| rule.transition);
            variables.extend(old.map(|old| (OLD_SELF, old)));
            match rule.program.run(&variables, &mut self.budget) {
                Ok(cel::Value::Bool(true)) => {}
                Ok(cel::Value::Bool(false)) => {
                    let message = rule.failure_message(&variables, &mut self.budget);
                    self.errors.push(rule.violation(new, &at.path(), message));
                }
                Ok(_) => self.report_failure(node, at, &Failure::NoSuchOverload, rule),
                Err(why @ (Failure::Error(_) | Failure::NoSuchOverload)) => {
                    self.report_failure(node, at, &why, rule)
                }
                Err(Failure::CostLimit) => {
                    let text = format!(
                        "'{}': no further validation rules will be run due to call cost exceeds limit for rule: {}",
                        Failure::CostLimit,
                        rule.name()
                    );
                    self.errors.push(FieldError::invalid(&at.path(), node.kind, text));
                    return Err(Stop);
                }
            }
        }
        Ok(())
    }

    /// Adds the error of a rule whose evaluation failed.
    fn report_failure(&mut self, node: &Node, at: &LazyPath<'_>, why: &Failure, rule: &Validation) {
        let text = match why {
            Failure::NoSuchOverload => format!(
                "'{why}': call arguments did not match a supported operator, function or macro signature for rule: {}",
                rule.name()
            ),
            why => format!("{why} evaluating rule: {}", rule.name()),
        };
        self.errors.push(FieldError::invalid(&at.path(), node.kind, text));
    }
}

impl Validation {
    /// Name of the rule in errors: its message, or its expression.
    fn name(&self) -> &str {
        if self.message.is_empty() { &self.text } else { &self.message }
    }

    /// The message for a violated rule: the result of `messageExpression` if that is a single line, otherwise
    /// `message`, otherwise a text that quotes the rule.
    fn failure_message(
        &self,
        variables: &[(&str, &dyn cel::common::value::Val)],
        budget: &mut u64,
    ) -> String {
        let made = self.expression.as_ref().and_then(|expression| expression.run(variables, budget).ok());
        if let Some(cel::Value::String(made)) = made
            && !made.trim().is_empty()
            && !made.trim().contains('\n')
        {
            return made.trim().to_owned();
        }
        match &*self.message {
            "" => format!("failed rule: {}", self.text),
            message => message.to_owned(),
        }
    }

    fn violation(&self, value: &Value, at: &Path, detail: String) -> FieldError {
        let field = format!("{}{}", at.as_str(), self.field);
        let at = match field.trim_start_matches('.') {
            "" => Path::root(),
            field => Path::new(field),
        };
        let scalar = !value.is_object() && !value.is_array();
        match self.reason {
            ErrorType::Required => FieldError::required(&at, detail),
            ErrorType::Forbidden => FieldError::forbidden(&at, detail),
            kind => FieldError {
                kind,
                field: at.to_string(),
                value: scalar.then(|| value.clone()),
                detail: if kind == ErrorType::Duplicate { String::new() } else { detail },
            },
        }
    }
}

#[cfg(test)]
mod tests;
