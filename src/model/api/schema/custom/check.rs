//! Validates a value against a compiled schema, with Kubernetes' error messages.
//!
//! A value that is unchanged from the old object is always accepted (validation ratcheting).

use std::collections::HashMap;

use meta::{
    field::{FieldError, Path},
    object,
};
use serde_json::{Map, Value};

use super::{
    embedded,
    node::{List, Node, Rules},
    prune,
};
use crate::{format, lazy_path::LazyPath};

type Errors = Vec<FieldError>;

/// Validation stops after this many errors, because an object could have a million.
const MAX_ERRORS: usize = 1000;

/// Collects all errors in a value.
pub(super) fn value(node: &Node, value: &Value, old: Option<&Value>, at: &LazyPath<'_>, errors: &mut Errors) {
    let before = errors.len();
    if before >= MAX_ERRORS {
        return;
    }
    check_node(node, value, old, at, errors);
    if errors.len() > before && old == Some(value) {
        errors.truncate(before);
    }
}

fn check_node(node: &Node, value: &Value, old: Option<&Value>, at: &LazyPath<'_>, errors: &mut Errors) {
    if !has_type(node, value) {
        errors.push(wrong_type(node, value, at));
    }
    if value.is_null() {
        return;
    }
    let rules = node.rules.as_deref();
    if let Some(options) = rules.map(|r| &r.options).filter(|options| !options.is_empty())
        && !options.contains(value)
    {
        let options: Vec<_> = options.iter().map(plain).collect();
        errors.push(FieldError::not_supported(&at.path(), value.clone(), &options));
    }
    match value {
        Value::String(text) => rules.into_iter().for_each(|rules| self::text(rules, text, at, errors)),
        Value::Number(n) => {
            let n = n.as_f64().unwrap_or_default();
            rules.into_iter().for_each(|rules| number(rules, n, value, at, errors));
        }
        Value::Array(_) if old == Some(value) => {}
        Value::Array(items) => list(node, items, old.and_then(Value::as_array), at, errors),
        Value::Object(map) => fields(node, map, old.and_then(Value::as_object), at, errors),
        _ => {}
    }
    rules.into_iter().for_each(|rules| combinations(rules, value, at, errors));
}

/// Whether a value is of a node's type.
fn has_type(node: &Node, value: &Value) -> bool {
    if value.is_null() {
        return node.nullable || node.kind.is_empty() && !node.int_or_string;
    }
    if node.int_or_string {
        return value.is_string() || value.is_i64();
    }
    match node.kind {
        "" => true,
        "number" => value.is_number(),
        "integer" => value.is_i64() || prune::integer(value).is_some(),
        kind => type_name(value) == kind,
    }
}

/// The JSON type name. Integers beyond Go's int64 count as `number`.
fn type_name(value: &Value) -> &'static str {
    if value.is_u64() && !value.is_i64() { "number" } else { object::type_name(value) }
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn wrong_type(node: &Node, value: &Value, at: &LazyPath<'_>) -> FieldError {
    let expected = if node.int_or_string { "integer,string" } else { node.kind };
    let (got, path) = (type_name(value), at.path());
    FieldError::type_invalid(&path, got, format!("{} must be of type {expected}: {got:?}", in_body(&path)))
}

/// Names a value as error messages do: `spec.replicas in body`. For the root object, the path is empty.
fn in_body(path: &Path) -> String {
    format!("{} in body", path.as_str())
}

fn invalid(at: &LazyPath<'_>, value: &Value, text: &str) -> FieldError {
    let path = at.path();
    FieldError::invalid(&path, value.clone(), format!("{} {text}", in_body(&path)))
}

fn text(rules: &Rules, text: &str, at: &LazyPath<'_>, errors: &mut Errors) {
    let value = Value::from(text);
    let length = text.chars().count();
    if let Some(max) = rules.length.max.filter(|max| length > *max) {
        errors.push(FieldError::too_long(&at.path(), max));
    }
    if let Some(min) = rules.length.min.filter(|min| length < *min) {
        errors.push(invalid(at, &value, &format!("should be at least {min} chars long")));
    }
    if let Some(pattern) = rules.pattern.as_ref().filter(|p| !p.is_match(text)) {
        errors.push(invalid(at, &value, &format!("should match '{}'", pattern.as_str())));
    }
    if !format::is_valid(&rules.format, text) {
        let path = at.path();
        let why = format!("{} must be of type {}: {text:?}", in_body(&path), rules.format);
        errors.push(FieldError::type_invalid(&path, text, why));
    }
}

fn number(rules: &Rules, n: f64, value: &Value, at: &LazyPath<'_>, errors: &mut Errors) {
    if let Some(min) = rules.minimum {
        let (wrong, text) = if rules.exclusive_minimum {
            (n <= min, "should be greater than")
        } else {
            (n < min, "should be greater than or equal to")
        };
        if wrong {
            errors.push(invalid(at, value, &format!("{text} {min}")));
        }
    }
    if let Some(max) = rules.maximum {
        let (wrong, text) = if rules.exclusive_maximum {
            (n >= max, "should be less than")
        } else {
            (n > max, "should be less than or equal to")
        };
        if wrong {
            errors.push(invalid(at, value, &format!("{text} {max}")));
        }
    }
    if let Some(of) = rules.multiple_of {
        // Kubernetes divides an integer by the whole part of the factor.
        let quotient = n / if value.is_i64() && of >= 1.0 { of.trunc() } else { of };
        if of <= 0.0 {
            let path = at.path();
            let why = format!("factor MultipleOf declared for {} must be positive: {of}", path.as_str());
            errors.push(FieldError::invalid(&path, of, why));
        } else if (quotient - quotient.round()).abs() > 1e-9 {
            errors.push(invalid(at, value, &format!("should be a multiple of {of}")));
        }
    }
}

fn list(node: &Node, items: &[Value], old: Option<&Vec<Value>>, at: &LazyPath<'_>, errors: &mut Errors) {
    if let Some(rules) = node.rules.as_deref() {
        if let Some(max) = rules.count.max.filter(|max| items.len() > *max) {
            errors.push(FieldError::too_many(&at.path(), items.len(), max));
        }
        if let Some(min) = rules.count.min.filter(|min| items.len() < *min) {
            errors.push(invalid(at, &items.len().into(), &format!("should have at least {min} items")));
        }
    }
    if let Some(of) = &node.items {
        for (i, (item, old)) in with_old(node, items, old).enumerate() {
            value(of, item, old, &LazyPath::Index(at, i), errors);
        }
    }
    let twice = duplicates(node, items, at);
    if !twice.is_empty() && old.is_none_or(|old| duplicates(node, old, at).is_empty()) {
        errors.extend(twice);
    }
}

/// Each item with its former value. Only the items of a map list can be correlated with old ones, by their keys.
pub(super) fn with_old<'a>(
    node: &'a Node,
    items: &'a [Value],
    old: Option<&'a Vec<Value>>,
) -> impl Iterator<Item = (&'a Value, Option<&'a Value>)> {
    // In reverse, so that the first of two items with one key counts.
    let index = |old: &'a Vec<Value>| old.iter().rev().map(|item| (key(node, item), item)).collect();
    let old: Option<HashMap<Value, &Value>> = old.filter(|_| node.list == List::Map).map(index);
    items.iter().map(move |item| (item, old.as_ref().and_then(|old| old.get(&key(node, item)).copied())))
}

/// The identity of an item in a set or map list.
pub(super) fn key(node: &Node, item: &Value) -> Value {
    if node.list == List::Set {
        return item.clone();
    }
    let keys = node.map_keys.iter().filter_map(|k| Some((k.to_string(), item.get(&**k)?.clone())));
    Value::Object(keys.collect())
}

/// Reports each duplicate item of a set, or duplicate key of a map list, once.
fn duplicates(node: &Node, items: &[Value], at: &LazyPath<'_>) -> Errors {
    let mut errors = Vec::new();
    if node.list == List::Atomic {
        return errors;
    }
    let mut seen: HashMap<String, u32> = HashMap::new();
    for (i, item) in items.iter().enumerate() {
        if node.list == List::Map && !item.is_object() {
            if !item.is_null() {
                let text = "must be an object for an array of list-type map";
                errors.push(FieldError::invalid(&at.path().index(i), item.clone(), text));
            }
            continue;
        }
        let key = key(node, item);
        let times = seen.entry(key.to_string()).or_default();
        *times += 1;
        if *times == 2 {
            errors.push(FieldError::duplicate(&at.path().index(i), key));
        }
    }
    errors
}

type Fields = Map<String, Value>;

fn fields(node: &Node, map: &Fields, old: Option<&Fields>, at: &LazyPath<'_>, errors: &mut Errors) {
    if let Some(rules) = node.rules.as_deref() {
        if let Some(max) = rules.size.max.filter(|max| map.len() > *max) {
            errors.push(FieldError::too_many(&at.path(), map.len(), max));
        }
        if let Some(min) = rules.size.min.filter(|min| map.len() < *min) {
            errors.push(invalid(at, &map.len().into(), &format!("should have at least {min} properties")));
        }
    }
    for name in node.required.iter().filter(|name| !map.contains_key(&***name)) {
        errors.push(FieldError::required(&at.path().child(name), ""));
    }
    for (name, field) in map {
        if let Some(of) = node.field(name) {
            value(of, field, old.and_then(|old| old.get(name)), &LazyPath::Field(at, name), errors);
        }
    }
    if node.embedded {
        embedded::check(map, at, errors);
    }
}

/// The errors of a value against each of several schemas.
fn errors_by_schema(nodes: &[Node], of: &Value, at: &LazyPath<'_>) -> Vec<Errors> {
    let errors_against = |node| {
        let mut errors = Vec::new();
        value(node, of, None, at, &mut errors);
        errors
    };
    nodes.iter().map(errors_against).collect()
}

/// Picks the shortest list of errors, which belongs to the schema that came closest to matching.
fn closest(each: Vec<Errors>) -> Errors {
    each.into_iter().min_by_key(Vec::len).unwrap_or_default()
}

fn combinations(rules: &Rules, of: &Value, at: &LazyPath<'_>, errors: &mut Errors) {
    // Upstream reports these without a field.
    let wrong =
        |text: String| FieldError::invalid(&Path::root(), "", format!("{:?} {text}", at.path().as_str()));
    let fitting = |each: &[Errors]| each.iter().filter(|errors| errors.is_empty()).count();
    let any = errors_by_schema(&rules.any_of, of, at);
    if !any.is_empty() && fitting(&any) == 0 {
        errors.push(wrong("must validate at least one schema (anyOf)".to_owned()));
        errors.extend(closest(any));
    }
    let one = errors_by_schema(&rules.one_of, of, at);
    match fitting(&one) {
        _ if one.is_empty() => {}
        1 => {}
        0 => {
            errors.push(wrong("must validate one and only one schema (oneOf). Found none valid".to_owned()));
            errors.extend(closest(one));
        }
        n => {
            let text = format!("must validate one and only one schema (oneOf). Found {n} valid alternatives");
            errors.push(wrong(text));
        }
    }
    if let Some(not) = &rules.not
        && fitting(&errors_by_schema(std::slice::from_ref(not), of, at)) == 1
    {
        errors.push(wrong("must not validate the schema (not)".to_owned()));
    }
    let all = errors_by_schema(&rules.all_of, of, at);
    if fitting(&all) < all.len() {
        let none = if fitting(&all) == 0 && all.len() > 1 { ". None validated" } else { "" };
        errors.push(wrong(format!("must validate all the schemas (allOf){none}")));
        errors.extend(all.into_iter().flatten());
    }
}
