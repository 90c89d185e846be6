//! Checks `apiVersion`, `kind` and `metadata` of a custom resource and its embedded resources. These fields
//! have fixed types and formats, regardless of the schema.

use meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::{Map, Value};

use super::node::Node;
use crate::{
    lazy_path::LazyPath,
    schema::{
        builtin,
        types::{Type, table},
    },
};

type Fields = Map<String, Value>;
/// Validates a string and returns the errors.
type Rule = fn(&str) -> Vec<String>;

/// The fields that every resource has.
pub(crate) const FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

pub(super) fn object_meta() -> Option<&'static Type> {
    table().named("apimachinery.pkg.apis.meta.v1.ObjectMeta")
}

/// The error of Go's decoder if the value is not a valid ObjectMeta.
pub(super) fn metadata_error(value: &Value) -> Option<String> {
    if !value.is_object() && !value.is_null() {
        let got = builtin::go_name(value);
        return Some(format!("json: cannot unmarshal {got} into Go value of type v1.ObjectMeta"));
    }
    builtin::decode_error(object_meta()?, value)
}

impl Node {
    /// The first mistyped `apiVersion`, `kind` or `metadata` of an embedded resource in the value.
    pub(super) fn decode_error(&self, value: &Value, at: &LazyPath<'_>) -> Option<FieldError> {
        match value {
            Value::Object(map) => map.iter().find_map(|(name, field)| {
                let at = LazyPath::Field(at, name);
                let own = self.embedded.then(|| field_decode_error(name, field, &at)).flatten();
                own.or_else(|| self.field(name)?.decode_error(field, &at))
            }),
            Value::Array(items) => {
                let node = self.items.as_deref()?;
                items
                    .iter()
                    .enumerate()
                    .find_map(|(i, item)| node.decode_error(item, &LazyPath::Index(at, i)))
            }
            _ => None,
        }
    }
}

fn field_decode_error(name: &str, value: &Value, at: &LazyPath<'_>) -> Option<FieldError> {
    let why = match name {
        "apiVersion" | "kind" if !value.is_string() => "must be a string".to_owned(),
        "metadata" => metadata_error(value)?,
        _ => return None,
    };
    Some(FieldError::invalid(&at.path(), value.clone(), why))
}

/// Checks the type and the metadata of a resource.
pub(super) fn check(map: &Fields, at: &LazyPath<'_>, errors: &mut Vec<FieldError>) {
    let path = at.path();
    for field in &FIELDS[..2] {
        let at = path.child(field);
        match map.get(*field) {
            None => errors.push(FieldError::required(&at, "")),
            Some(Value::String(text)) => {
                if let Some(why) = wrong_type(field, text) {
                    errors.push(FieldError::invalid(&at, text.as_str(), why));
                }
            }
            Some(other) => errors.push(FieldError::invalid(&at, other.clone(), "must be a string")),
        }
    }
    if let Some(Value::Object(metadata)) = map.get("metadata") {
        self::metadata(metadata, &path.child("metadata"), errors);
    }
}

fn wrong_type(field: &str, text: &str) -> Option<String> {
    if text.is_empty() {
        return Some("must not be empty".to_owned());
    }
    if field == "apiVersion" {
        return (text.split('/').count() > 2).then(|| format!("unexpected GroupVersion string: {text}"));
    }
    let why = name::dns1035_label(&text.to_lowercase()).join(",");
    (!why.is_empty()).then(|| format!("may have mixed case, but should otherwise match: {why}"))
}

/// Validates names, labels and annotations, so that objects can later be created from the embedded resource.
fn metadata(map: &Fields, at: &Path, errors: &mut Vec<FieldError>) {
    let mut check = |at: &Path, text: &str, messages: Vec<String>| {
        errors.extend(messages.into_iter().map(|why| FieldError::invalid(at, text, why)));
    };
    let names: [(&str, Rule); 3] = [
        ("generateName", name::path_segment),
        ("name", name::path_segment),
        ("namespace", name::dns1123_label),
    ];
    for (field, rule) in names {
        if let Some(text) = map.get(field).and_then(Value::as_str).filter(|text| !text.is_empty()) {
            check(&at.child(field), text, rule(text));
        }
    }
    let entries = |field: &str| map.get(field).and_then(Value::as_object).into_iter().flatten();
    for (key, value) in entries("labels") {
        let value = value.as_str().unwrap_or_default();
        check(&at.child("labels"), key, name::qualified_name(key));
        check(&at.child("labels"), value, name::label_value(value));
    }
    for (key, _) in entries("annotations") {
        check(&at.child("annotations"), key, name::qualified_name(&key.to_lowercase()));
    }
}
