//! Expressions of webhook configurations, admission policies and device selectors: each must compile and have
//! the right result type.
//!
//! The variables have Kubernetes' static types only here. At admission they are all `dyn`, so that a stored
//! expression never stops compiling.

use crate::{
    cel_source,
    rules::{has, text},
    values::{items, map},
};
use api::{
    cel::{
        Program,
        authorization::{self, AUTHORIZER, REQUEST_RESOURCE},
        types::{Field, Object, Type},
    },
    meta::field::{FieldError, Path},
};
use serde_json::{Map, Value};
use std::sync::Arc;

type Json = Map<String, Value>;
type Variables = Vec<(&'static str, Type)>;

/// The size limits of an audit annotation's expression and of a device selector, in bytes.
const MAX_AUDIT_BYTES: usize = 5 << 10;
const MAX_SELECTOR_BYTES: usize = 10 << 10;
const RESERVED: &str = "as break const continue else false for function if import in let loop namespace null package return true var void while";

fn object<'a>(name: &str, fields: impl IntoIterator<Item = (&'a str, Type)>) -> Type {
    let fields = fields.into_iter().map(|(name, kind)| (name.to_owned(), Field::new(kind))).collect();
    Type::Object(Arc::new(Object { name: format!("kubernetes.{name}"), fields }))
}

/// Fields of type string, from their names separated by spaces.
fn strings(names: &'static str) -> impl Iterator<Item = (&'static str, Type)> {
    names.split(' ').map(|name| (name, Type::String))
}

fn list_of(item: Type) -> Type {
    Type::List(Box::new(item))
}

fn request() -> Type {
    let kind = object("GroupVersionKind", strings("group version kind"));
    let resource = object("GroupVersionResource", strings("group version resource"));
    let groups = [("groups", list_of(Type::String)), ("extra", Type::map_of(list_of(Type::String)))];
    let others = [
        ("kind", kind.clone()),
        ("requestKind", kind),
        ("resource", resource.clone()),
        ("requestResource", resource),
        ("userInfo", object("UserInfo", strings("username uid").chain(groups))),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ];
    object(
        "AdmissionRequest",
        strings("subResource requestSubResource name namespace operation").chain(others),
    )
}

fn namespace() -> Type {
    let finalizers = ("finalizers", list_of(Type::String));
    let metadata = strings("name generateName namespace UID resourceVersion").chain([
        ("labels", Type::map_of(Type::String)),
        ("annotations", Type::map_of(Type::String)),
        ("creationTimestamp", Type::Timestamp),
        ("deletionTimestamp", Type::Timestamp),
        ("deletionGracePeriodSeconds", Type::Int),
        ("generation", Type::Int),
        finalizers.clone(),
    ]);
    let condition = strings("type status reason message").chain([("lastTransitionTime", Type::Timestamp)]);
    let status = strings("phase").chain([("conditions", list_of(object("NamespaceCondition", condition)))]);
    let parts = [
        ("metadata", object("NamespaceMetadata", metadata)),
        ("spec", object("NamespaceSpec", [finalizers])),
        ("status", object("NamespaceStatus", status)),
    ];
    object("Namespace", parts)
}

/// The variables of every expression in a webhook or in the spec of a policy.
fn inputs(owner: &Json) -> Variables {
    let mut inputs = vec![
        ("object", Type::Dyn),
        ("oldObject", Type::Dyn),
        ("request", request()),
        ("namespaceObject", namespace()),
    ];
    inputs.extend(has(owner, "paramKind").then_some(("params", Type::Dyn)));
    let opaque = |name| Some((name, Type::Opaque(authorization::kind(name)?.into())));
    inputs.extend([AUTHORIZER, REQUEST_RESOURCE].into_iter().filter_map(opaque));
    inputs
}

/// Compiles an expression and returns its type. If `results` is not empty, it must contain that type.
fn compile(expression: &str, variables: &Variables, results: &[Type]) -> Result<Type, String> {
    let gives = Program::typed(expression, variables, None)
        .map_err(|why| format!("compilation failed: {why}"))?
        .result_type;
    let names: Vec<String> = results.iter().map(ToString::to_string).collect();
    match names.as_slice() {
        _ if results.is_empty() || results.contains(&gives) => Ok(gives),
        [one] => Err(format!("must evaluate to {one} but got {gives}")),
        several => Err(format!("must evaluate to one of [{}] but got {gives}", several.join(" "))),
    }
}

/// The type of an expression, or `None` after an error. `missing` is the detail of the error for a blank one.
fn type_check(
    (owner, field): (&Json, &str),
    (variables, results): (&Variables, &[Type]),
    missing: &str,
    path: &Path,
    errors: &mut Vec<FieldError>,
) -> Option<Type> {
    let (expression, at) = (text(owner, field), path.child(field));
    let compiled = match expression.trim() {
        "" => Err(FieldError::required(&at, missing)),
        _ => compile(expression, variables, results).map_err(|why| FieldError::invalid(&at, expression, why)),
    };
    compiled.map_err(|error| errors.push(error)).ok()
}

/// The match conditions of a webhook, or of the spec of a policy.
pub(super) fn conditions(owner: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let inputs = inputs(owner);
    for (i, condition) in items(owner, "matchConditions").into_iter().enumerate() {
        let at = path.child("matchConditions").index(i);
        type_check((condition, "expression"), (&inputs, &[Type::Bool]), "", &at, errors);
    }
}

/// The type that other expressions see for a variable of a policy. Objects and optional values become `dyn`.
fn composited(kind: Type) -> Type {
    match kind {
        Type::List(item) => list_of(composited(*item)),
        Type::Map(key, value) => Type::Map(Box::new(composited(*key)), Box::new(composited(*value))),
        Type::Object(_) | Type::Optional(_) | Type::Opaque(_) | Type::Type | Type::Any(_) | Type::Error => {
            Type::Dyn
        }
        scalar => scalar,
    }
}

/// The variables, validations, audit annotations and mutations in the spec of a policy.
pub(super) fn policy(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const MISSING: &str = "expression is not specified";
    let each = |field: &'static str| {
        let all = items(spec, field).into_iter().enumerate();
        all.map(move |(i, item)| (item, path.child(field).index(i)))
    };
    let (inputs, mut defined) = (inputs(spec), Vec::new());
    let with = |defined: &[(&str, Type)]| {
        let variables = ("variables", object("variables", defined.iter().cloned()));
        inputs.iter().cloned().chain([variables]).collect::<Variables>()
    };
    for (variable, at) in each("variables") {
        let kind = type_check((variable, "expression"), (&with(&defined), &[]), MISSING, &at, errors);
        if !text(variable, "expression").trim().is_empty() {
            defined.push((text(variable, "name"), kind.map_or(Type::Dyn, composited)));
        }
    }
    let all = with(&defined);
    let for_messages: Variables =
        all.iter().filter(|(name, _)| !name.starts_with(AUTHORIZER)).cloned().collect();
    for (validation, at) in each("validations") {
        type_check((validation, "expression"), (&all, &[Type::Bool]), MISSING, &at, errors);
        if !text(validation, "messageExpression").trim().is_empty() {
            type_check((validation, "messageExpression"), (&for_messages, &[Type::String]), "", &at, errors);
        }
    }
    for (annotation, at) in each("auditAnnotations") {
        if text(annotation, "valueExpression").trim().len() > MAX_AUDIT_BYTES {
            let why = format!("must not exceed {MAX_AUDIT_BYTES} bytes in length");
            errors.push(FieldError::required(&at.child("valueExpression"), why));
        } else {
            let (results, missing) = ([Type::String, Type::Null], "valueExpression is not specified");
            type_check((annotation, "valueExpression"), (&all, &results), missing, &at, errors);
        }
    }
    for (mutation, at) in each("mutations") {
        for field in ["applyConfiguration", "jsonPatch"] {
            let expression = map(mutation, field).map_or("", |patch| text(patch, "expression"));
            if !expression.is_empty()
                && let Err(why) = compile(&cel_source::rewrite_literals(expression), &all, &[])
            {
                errors.push(FieldError::invalid(&at.child(field).child("expression"), expression, why));
            }
        }
    }
}

/// Checks the message of a validation, which must be one line.
pub(super) fn message(validation: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for field in ["message", "messageExpression"] {
        let value = text(validation, field);
        if !value.is_empty() && value.trim().is_empty() {
            errors.push(FieldError::invalid(&path.child(field), value, "must be non-empty if specified"));
        } else if field == "message" && value.trim().contains(['\n', '\r']) {
            errors.push(FieldError::invalid(&path.child(field), value, "must not contain line breaks"));
        }
    }
}

/// Validates the name of a variable.
pub(super) fn identifier(name: &str) -> Vec<String> {
    let begins = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    let is_word = begins && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_word && !RESERVED.split(' ').any(|word| word == name) {
        Vec::new()
    } else {
        vec!["must be a valid CEL identifier".into()]
    }
}

/// The `cel` field of a device selector.
pub(super) fn selector(cel: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (expression, at) = (text(cel, "expression"), path.child("expression"));
    if expression.len() > MAX_SELECTOR_BYTES {
        return errors.push(FieldError::too_long(&at, MAX_SELECTOR_BYTES));
    }
    let variables = api::cel::devices::variables();
    let why = match compile(expression, &variables, &[]) {
        Ok(Type::Bool | Type::Dyn) => return,
        Ok(other) => format!("must evaluate to bool or the unknown type, not {other}"),
        Err(why) => why,
    };
    errors.push(FieldError::invalid(&at, expression, why));
}
