//! `x-kubernetes-list-type`, `x-kubernetes-list-map-keys` and `x-kubernetes-map-type`: how lists and objects
//! are merged.

use std::collections::BTreeSet;

use meta::field::{FieldError, Path};
use serde_json::{Value, json};

use super::{Errors, has, kind, unexpected_type};

const LIST: &str = "x-kubernetes-list-type";
const KEYS: &str = "x-kubernetes-list-map-keys";
const MAP: &str = "x-kubernetes-map-type";

pub(super) fn check(schema: &Value, path: &Path, errors: &mut Errors) {
    if let Some(topology) = schema[MAP].as_str() {
        if !["atomic", "granular"].contains(&topology) {
            errors.push(FieldError::not_supported(&path.child(MAP), topology, &["atomic", "granular"]));
        }
        if kind(schema) != "object" {
            let text = "must be object if x-kubernetes-map-type is specified";
            errors.push(unexpected_type(&path.child("type"), kind(schema), text));
        }
    }
    let list = schema[LIST].as_str();
    if has(schema, KEYS) && list != Some("map") {
        let text = "must be map if x-kubernetes-list-map-keys is non-empty";
        errors.push(unexpected_type(&path.child(LIST), list.unwrap_or_default(), text));
    }
    let Some(list) = list else { return };
    if kind(schema) != "array" {
        let text = "must be array if x-kubernetes-list-type is specified";
        errors.push(unexpected_type(&path.child("type"), kind(schema), text));
    }
    let (items, at) = (&schema["items"], path.child("items"));
    match list {
        "atomic" => return,
        "set" if kind(schema) == "array" => set(items, &at, errors),
        "set" => {}
        "map" => map(schema, path, errors),
        other => {
            errors.push(FieldError::not_supported(&path.child(LIST), other, &["atomic", "set", "map"]));
            return;
        }
    }
    if has(items, "nullable") {
        let text = format!("cannot be nullable when x-kubernetes-list-type is {list}");
        errors.push(FieldError::forbidden(&at.child("nullable"), text));
    }
}

/// Checks that the items of a set are atomic.
fn set(items: &Value, at: &Path, errors: &mut Errors) {
    let (keyword, atomic) = match kind(items) {
        "object" => (MAP, items[MAP] == "atomic"),
        "array" => (LIST, items[LIST].is_null() || items[LIST] == "atomic"),
        _ => return,
    };
    if !atomic {
        let text = "must be atomic as item of a list with x-kubernetes-list-type=set";
        errors.push(FieldError::invalid(&at.child(keyword), items[keyword].clone(), text));
    }
}

/// Checks that the keys of a map list are scalar fields that every item has.
fn map(schema: &Value, path: &Path, errors: &mut Errors) {
    let (items, at) = (&schema["items"], path.child("items"));
    if !has(schema, KEYS) {
        let text = "must not be empty if x-kubernetes-list-type is map";
        errors.push(FieldError::required(&path.child(KEYS), text));
    }
    if kind(items) != "object" {
        return errors.push(match items {
            Value::Null => FieldError::required(&at, "must have a schema if x-kubernetes-list-type is map"),
            Value::Array(_) => {
                let text = "must only have a single schema if x-kubernetes-list-type is map";
                FieldError::invalid(&at, items.clone(), text)
            }
            _ => {
                let text = "must be object if parent array's x-kubernetes-list-type is map";
                FieldError::invalid(&at.child("type"), kind(items), text)
            }
        });
    }
    let keys: Vec<&str> = schema[KEYS].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let invalid = |text: &str| FieldError::invalid(&path.child(KEYS), json!(keys), text);
    if keys.iter().any(|key| items["properties"].get(*key).is_none()) {
        errors.push(invalid("entries must all be names of item properties"));
    }
    let distinct: BTreeSet<&str> = keys.iter().copied().collect();
    if distinct.len() < keys.len() {
        errors.push(invalid("must not contain duplicate entries"));
    }
    for key in distinct {
        let Some(property) = items["properties"].get(key) else { continue };
        let at = at.child("properties").key(key);
        if ["array", "object"].contains(&kind(property)) {
            let text = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.push(FieldError::invalid(&at.child("type"), kind(property), text));
        }
        let required = items["required"].as_array().is_some_and(|names| names.iter().any(|name| name == key));
        if !required && property["default"].is_null() {
            let text = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.push(FieldError::required(&at.child("default"), text));
        }
        if has(property, "nullable") {
            let text = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.push(FieldError::forbidden(&at.child("nullable"), text));
        }
    }
}
