//! Checks that a CRD's schema is structural: every value has a type, `allOf`, `anyOf`, `oneOf` and `not` only
//! add constraints, and validation needs one pass. Error messages are those of apiextensions-apiserver.

use meta::field::{FieldError, Path};
use serde_json::{Map, Value, json};

mod topology;

type Errors = Vec<FieldError>;

pub(super) const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// JSON Schema keywords that would need several passes or another document.
const UNSUPPORTED: [&str; 6] =
    ["$ref", "additionalItems", "definitions", "dependencies", "id", "patternProperties"];
const EMBEDDED: &str = "x-kubernetes-embedded-resource";
/// Keywords that are forbidden inside `allOf`, `anyOf`, `oneOf` and `not`, with the wording of the error.
const FORBIDDEN_IN_JUNCTORS: [(&str, &str); 13] = [
    ("type", "empty"),
    ("title", "empty"),
    ("description", "empty"),
    ("x-kubernetes-list-map-keys", "empty"),
    ("x-kubernetes-validations", "empty"),
    ("additionalProperties", "undefined"),
    ("default", "undefined"),
    ("x-kubernetes-list-type", "undefined"),
    ("x-kubernetes-map-type", "undefined"),
    ("nullable", "false"),
    ("x-kubernetes-embedded-resource", "false"),
    ("x-kubernetes-int-or-string", "false"),
    ("x-kubernetes-preserve-unknown-fields", "false"),
];

/// The position of a schema node.
#[derive(Clone, Copy, PartialEq)]
enum Level {
    Root,
    Items,
    Field,
}

/// Whether a node is in the `apiVersion`, `kind` or `metadata` of a resource, and where in them.
#[derive(Clone, Copy, PartialEq)]
enum MetaPosition<'a> {
    Outside,
    /// In this field of the custom resource itself.
    Top(&'a str),
    Embedded,
    /// In the values of a map, such as the labels, of an embedded resource.
    Values,
}

/// The node outside all junctors (`allOf`, `anyOf`, `oneOf`, `not`) that describes the same value as a node
/// inside one. It must specify every field, and the array items, that the inner node constrains.
struct Outer<'a> {
    schema: &'a Value,
    path: Path,
}

impl<'a> Outer<'a> {
    /// The counterpart of the node at `inner`, or `None` and an error if `schema` is missing.
    fn require(schema: &'a Value, path: Path, inner: &Path, errors: &mut Errors) -> Option<Self> {
        if !schema.is_object() {
            errors.push(FieldError::required(&path, format!("because it is defined in {inner}")));
            return None;
        }
        Some(Self { schema, path })
    }
}

/// The errors in a schema.
#[derive(Default)]
pub(super) struct Findings {
    /// Whether the schema has unsupported keywords. Kubernetes then reports only the errors in `keywords`.
    pub(super) unsupported: bool,
    /// Errors in single keywords.
    pub(super) keywords: Errors,
    pub(super) structure: Errors,
}

/// All structural errors in a schema.
pub(super) fn check(schema: &Value, path: &Path) -> Findings {
    let mut found = Findings::default();
    if has(schema, "nullable") {
        found
            .keywords
            .push(FieldError::forbidden(&path.child("nullable"), "nullable cannot be true at the root"));
    }
    walk(schema, Level::Root, MetaPosition::Outside, path, &mut found);
    if found.unsupported && found.keywords.is_empty() {
        found.keywords.push(FieldError::invalid(path, "", "OpenAPIV3Schema 'schema' is not supported"));
    }
    found
}

/// Whether a keyword is set. Go treats absent, null, false and empty alike.
fn has(schema: &Value, keyword: &str) -> bool {
    match &schema[keyword] {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
        _ => true,
    }
}

fn kind(schema: &Value) -> &str {
    schema["type"].as_str().unwrap_or_default()
}

fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema["properties"].as_object().into_iter().flatten()
}

fn walk<'a>(schema: &'a Value, level: Level, meta: MetaPosition<'a>, path: &Path, found: &mut Findings) {
    keywords(schema, path, found);
    in_metadata(schema, meta, path, &mut found.keywords);
    check_type(schema, level, path, &mut found.structure);
    let is_resource = level == Level::Root || has(schema, EMBEDDED);
    if is_resource {
        resource(schema, level, path, &mut found.structure);
    }
    for (name, property) in properties(schema) {
        let inside = match is_resource && matches!(name.as_str(), "apiVersion" | "kind" | "metadata") {
            true if level == Level::Root => MetaPosition::Top(name),
            true if meta == MetaPosition::Outside => MetaPosition::Embedded,
            _ => meta,
        };
        walk(property, Level::Field, inside, &path.child("properties").key(name), found);
    }
    if schema["items"].is_object() {
        walk(&schema["items"], Level::Items, meta, &path.child("items"), found);
    }
    if schema["additionalProperties"].is_object() {
        let inside = if meta == MetaPosition::Outside { meta } else { MetaPosition::Values };
        walk(
            &schema["additionalProperties"],
            Level::Field,
            inside,
            &path.child("additionalProperties"),
            found,
        );
    }
    // Kubernetes checks only the root's junctors for unspecified fields, although it documents the rule for all.
    let outer = (level == Level::Root).then(|| Outer { schema, path: path.clone() });
    junctors(schema, path, outer.as_ref(), found);
}

/// Checks for defaults of fields that clients must set, and for resources inside metadata.
fn in_metadata(schema: &Value, meta: MetaPosition<'_>, path: &Path, errors: &mut Errors) {
    let position = match meta {
        MetaPosition::Outside => return,
        MetaPosition::Top(field) => Some(format!("in top-level {field}")),
        MetaPosition::Values => Some("inside additionalProperties applying to object metadata".to_owned()),
        MetaPosition::Embedded => None,
    };
    if let Some(position) = position.filter(|_| !schema["default"].is_null()) {
        errors.push(FieldError::forbidden(&path.child("default"), format!("must not be set {position}")));
    }
    if has(schema, EMBEDDED) {
        errors.push(FieldError::forbidden(&path.child(EMBEDDED), "must not be used inside of resource meta"));
    }
}

/// Checks for keywords that are invalid at any position.
fn keywords(schema: &Value, path: &Path, found: &mut Findings) {
    let errors = &mut found.keywords;
    topology::check(schema, path, errors);
    let preserve = "x-kubernetes-preserve-unknown-fields";
    found.unsupported |= has(schema, "$schema") || schema["items"].is_array() || schema[preserve] == false;
    for keyword in UNSUPPORTED.iter().filter(|keyword| !schema[**keyword].is_null()) {
        found.unsupported |= schema[*keyword] != "";
        errors.push(FieldError::forbidden(&path.child(keyword), format!("{keyword} is not supported")));
    }
    let kind = kind(schema);
    if kind == "null" {
        let text = "type cannot be set to null, use nullable as an alternative";
        errors.push(FieldError::forbidden(&path.child("type"), text));
    }
    if !kind.is_empty() && !TYPES.contains(&kind) {
        errors.push(FieldError::not_supported(&path.child("type"), kind, &TYPES));
    }
    if has(schema, "uniqueItems") {
        let text = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.push(FieldError::forbidden(&path.child("uniqueItems"), text));
    }
    if schema["items"].is_array() {
        let text = "items must be a schema object and not an array";
        errors.push(FieldError::forbidden(&path.child("items"), text));
    }
    let others = &schema["additionalProperties"];
    if has(schema, "properties") && (others.is_object() || *others == false) {
        let text = "additionalProperties and properties are mutual exclusive";
        errors.push(FieldError::forbidden(&path.child("additionalProperties"), text));
    }
    if schema[preserve] == false {
        errors.push(FieldError::invalid(&path.child(preserve), false, "must be true or undefined"));
    }
}

fn check_type(schema: &Value, level: Level, path: &Path, errors: &mut Errors) {
    let kind = kind(schema);
    let (at, either) = (path.child("type"), has(schema, "x-kubernetes-int-or-string"));
    let free = either || has(schema, "x-kubernetes-preserve-unknown-fields");
    let embedded = has(schema, EMBEDDED);
    match (kind, level) {
        ("object", _) => {}
        (_, _) if embedded => {
            errors.push(unexpected_type(
                &at,
                kind,
                "must be object if x-kubernetes-embedded-resource is true",
            ));
        }
        ("", _) if free => {}
        ("", Level::Root) => errors.push(FieldError::required(&at, "must not be empty at the root")),
        (other, Level::Root) => errors.push(FieldError::invalid(&at, other, "must be object at the root")),
        ("", Level::Items) => {
            errors.push(FieldError::required(&at, "must not be empty for specified array items"));
        }
        ("", Level::Field) => {
            errors.push(FieldError::required(&at, "must not be empty for specified object fields"));
        }
        _ => {}
    }
    if kind == "array" && schema["items"].is_null() {
        errors.push(FieldError::required(&path.child("items"), "must be specified"));
    }
    for keyword in ["x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource"] {
        if either && has(schema, keyword) {
            let text = "must be false if x-kubernetes-int-or-string is true";
            errors.push(FieldError::invalid(&path.child(keyword), true, text));
        }
    }
}

/// The error for an unexpected `type`: Required if it is missing, otherwise Invalid.
fn unexpected_type(at: &Path, kind: &str, text: &str) -> FieldError {
    if kind.is_empty() { FieldError::required(at, text) } else { FieldError::invalid(at, kind, text) }
}

/// Checks the schema of a resource, whose `apiVersion`, `kind` and `metadata` are defined by the API server.
fn resource(schema: &Value, level: Level, path: &Path, errors: &mut Errors) {
    let at = |name: &str| path.child("properties").key(name);
    for (name, expected) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
        let Some(property) = schema["properties"].get(name) else { continue };
        if kind(property) != expected {
            let text = format!("must be {expected}");
            errors.push(FieldError::invalid(&at(name).child("type"), kind(property), text));
        }
    }
    if has(schema, EMBEDDED) {
        if !schema["additionalProperties"].is_null() {
            let text = "must not be used if x-kubernetes-embedded-resource is set";
            errors.push(FieldError::forbidden(&path.child("additionalProperties"), text));
        }
        if !has(schema, "properties") && !has(schema, "x-kubernetes-preserve-unknown-fields") {
            let text = "must not be empty if x-kubernetes-embedded-resource is true without \
                        x-kubernetes-preserve-unknown-fields";
            errors.push(FieldError::required(&path.child("properties"), text));
        }
    }
    if level != Level::Root {
        return;
    }
    if !schema["additionalProperties"].is_null() {
        errors
            .push(FieldError::forbidden(&path.child("additionalProperties"), "must not be used at the root"));
    }
    let Some(metadata) = schema["properties"].get("metadata").and_then(Value::as_object) else { return };
    if !names_only(metadata) {
        let text = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        errors.push(FieldError::forbidden(&at("metadata"), text));
    }
}

fn names_only(metadata: &Map<String, Value>) -> bool {
    let known = |name: &str| matches!(name, "name" | "generateName");
    metadata.iter().all(|(keyword, value)| match keyword.as_str() {
        "type" | "default" | "example" | "externalDocs" => true,
        "properties" => value.as_object().is_none_or(|map| map.keys().all(|name| known(name))),
        _ => matches!(value, Value::Null | Value::Bool(false)),
    })
}

/// Checks the schemas inside `allOf`, `anyOf`, `oneOf` and `not`. They may set `type` only in the documented
/// int-or-string pattern.
fn junctors(schema: &Value, path: &Path, outer: Option<&Outer<'_>>, found: &mut Findings) {
    let either = json!([{"type": "integer"}, {"type": "string"}]);
    for keyword in ["allOf", "anyOf", "oneOf"] {
        if keyword == "anyOf" && schema[keyword] == either {
            continue;
        }
        for (i, part) in schema[keyword].as_array().into_iter().flatten().enumerate() {
            let at = path.child(keyword).index(i);
            match part.as_object() {
                Some(map) if keyword == "allOf" && i == 0 && part["anyOf"] == either => {
                    let rest = map.iter().filter(|(keyword, _)| *keyword != "anyOf");
                    let rest = Value::Object(rest.map(|(w, v)| (w.clone(), v.clone())).collect());
                    nested(&rest, &at, outer, found);
                }
                _ => nested(part, &at, outer, found),
            }
        }
    }
    if schema["not"].is_object() {
        nested(&schema["not"], &path.child("not"), outer, found);
    }
}

/// Checks a node inside a junctor. Without `outer`, it may name any field.
fn nested(schema: &Value, path: &Path, outer: Option<&Outer<'_>>, found: &mut Findings) {
    keywords(schema, path, found);
    for (keyword, must) in FORBIDDEN_IN_JUNCTORS {
        let is_set = if must == "undefined" { !schema[keyword].is_null() } else { has(schema, keyword) };
        if is_set {
            let text = format!("must be {must} to be structural");
            found.structure.push(FieldError::forbidden(&path.child(keyword), text));
        }
    }
    for (name, property) in properties(schema) {
        let at = path.child("properties").key(name);
        if name == "metadata" {
            found.structure.push(FieldError::forbidden(&at, "must not be specified in a nested context"));
        }
        let outer = outer.and_then(|Outer { schema, path }| {
            let path = path.child("properties").key(name);
            Outer::require(&schema["properties"][name], path, &at, &mut found.structure)
        });
        nested(property, &at, outer.as_ref(), found);
    }
    if schema["items"].is_object() {
        let at = path.child("items");
        let outer = outer.and_then(|Outer { schema, path }| {
            Outer::require(&schema["items"], path.child("items"), &at, &mut found.structure)
        });
        nested(&schema["items"], &at, outer.as_ref(), found);
    }
    junctors(schema, path, outer, found);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_in_junctors_must_be_specified_outside() {
        for line in include_str!("structural/testdata/junctors.txt").lines().filter(|l| !l.starts_with('#')) {
            let (schema, expect) = line.split_once(" =>").unwrap();
            let schema = serde_json::from_str(schema).unwrap();
            let errors = crate::Schema::from_open_api(&schema, &Path::new("s")).err().unwrap_or_default();
            let mut texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
            texts.sort();
            assert_eq!(texts.join(" | "), expect.trim_start(), "{schema}");
        }
    }
}
