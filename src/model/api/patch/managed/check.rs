//! Type checks of an applied configuration: undeclared fields, values of other types, duplicate items of a
//! list.

use std::collections::HashSet;

use meta::object;
use serde_json::Value;

use super::{
    fields::{Fields, path_element},
    walk::key,
};
use crate::schema::view::{MergeStrategy, Scalar, ValueKind, View};

/// Collects all type errors in an applied object.
pub(super) fn check_fields(view: View<'_>, map: &Fields, at: &str, errors: &mut Vec<String>) {
    for (name, value) in map {
        let at = format!("{at}.{name}");
        match view.field(name) {
            Some((view, _)) => check(view, value, &at, errors),
            None => errors.push(format!("{at}: field not declared in schema")),
        }
    }
}

fn check(view: View<'_>, value: &Value, at: &str, errors: &mut Vec<String>) {
    if value.is_null() {
        return;
    }
    let expected = match (view.kind(), value) {
        (ValueKind::Anything, _)
        | (ValueKind::Scalar(Scalar::Any), Value::Bool(_) | Value::Number(_) | Value::String(_))
        | (ValueKind::Scalar(Scalar::Boolean), Value::Bool(_))
        | (ValueKind::Scalar(Scalar::Number), Value::Number(_))
        | (ValueKind::Scalar(Scalar::String), Value::String(_)) => return,
        (ValueKind::Map, Value::Object(map)) => return check_fields(view, map, at, errors),
        (ValueKind::List, Value::Array(items)) => return check_items(view, items, at, errors),
        (ValueKind::Map, _) => "map",
        (ValueKind::List, _) => "list",
        (ValueKind::Scalar(Scalar::Any), _) => "any scalar",
        (ValueKind::Scalar(Scalar::Boolean), _) => "boolean",
        (ValueKind::Scalar(Scalar::Number), _) => "numeric (int or float)",
        (ValueKind::Scalar(Scalar::String), _) => "string",
    };
    let got = match (view.kind(), value) {
        (ValueKind::Scalar(Scalar::Number), other) => object::type_name(other).to_owned(),
        (_, Value::String(text)) => format!("&{{{text}}}"),
        (_, other) => format!("&{{{other}}}"),
    };
    errors.push(format!("{at}: expected {expected}, got {got}"));
}

fn check_items(view: View<'_>, items: &[Value], at: &str, errors: &mut Vec<String>) {
    let mut seen = HashSet::new();
    for (i, item) in items.iter().enumerate() {
        if view.is_atomic() {
            check(view.item(), item, &format!("{at}[{i}]"), errors);
            continue;
        }
        let key = key(view, item);
        check(view.item(), item, &format!("{at}{}", path_element(&key)), errors);
        if let Some(key) = seen.replace(key) {
            errors.push(format!("{at}: duplicate entries for key {}", path_element(&key)));
        }
    }
}

/// Paths of the atomic lists and objects that a configuration sets.
pub(super) fn atomic_fields(view: View<'_>, map: &Fields, at: &str, found: &mut Vec<String>) {
    for (name, value) in map {
        if let Some((view, _)) = view.field(name) {
            atomic(view, value, &format!("{at}.{name}"), found);
        }
    }
}

fn atomic(view: View<'_>, value: &Value, at: &str, found: &mut Vec<String>) {
    match (view.merge_strategy(value), value) {
        (MergeStrategy::None, Value::Object(_) | Value::Array(_)) => found.push(at.to_owned()),
        (_, Value::Object(map)) => atomic_fields(view, map, at, found),
        (_, Value::Array(items)) => {
            for (i, item) in items.iter().enumerate() {
                atomic(view.item(), item, &format!("{at}[{i}]"), found);
            }
        }
        _ => {}
    }
}
