//! The keywords of a CRD's schema that hold a schema or something else, such as `items`. The table of built-in
//! types has them as `any`, so the schemas below them are decoded and normalized here. So is the status
//! subresource, a type without fields.

use serde_json::Value;

use super::{
    builtin,
    canonical::{self, Zeros},
    custom,
    types::{Type, table},
};

const UNIONS: [&str; 4] = ["additionalItems", "additionalProperties", "dependencies", "items"];
const SCHEMA_MAPS: [&str; 4] = ["definitions", "dependencies", "patternProperties", "properties"];
const SUBSCHEMAS: [&str; 7] =
    ["additionalItems", "additionalProperties", "allOf", "anyOf", "items", "not", "oneOf"];

/// The type of a schema, if `t` is that of a CRD.
fn schema_type(t: &Type) -> Option<&'static Type> {
    let name = "apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";
    (t.short == "CustomResourceDefinition").then(|| table().named(name)).flatten()
}

/// The error for the first value of a wrong type below a union; `None` unless `t` is the type of a CRD.
pub(super) fn decode_error(t: &Type, definition: &Value) -> Option<String> {
    let t = schema_type(t)?;
    let mut versions = definition["spec"]["versions"].as_array().into_iter().flatten();
    versions.find_map(|version| match &version["subresources"]["status"] {
        Value::Null | Value::Object(_) => schema_error(t, &version["schema"]["openAPIV3Schema"], false),
        other => Some(format!(
            "json: cannot unmarshal {} into Go struct field CustomResourceSubresources.spec.versions.subresources.status \
             of type v1.CustomResourceSubresourceStatus",
            builtin::go_name(other)
        )),
    })
}

fn schema_error(t: &'static Type, schema: &Value, in_union: bool) -> Option<String> {
    if in_union && let Some(error) = builtin::decode_error(t, schema) {
        return Some(error);
    }
    schema.as_object()?.iter().find_map(|(word, value)| {
        let parts: Vec<&Value> = match (word.as_str(), value) {
            (
                "additionalItems" | "additionalProperties",
                Value::Number(_) | Value::String(_) | Value::Array(_),
            ) => {
                return Some("boolean or JSON schema expected".to_owned());
            }
            (word, Value::Object(named)) if SCHEMA_MAPS.contains(&word) => named.values().collect(),
            (word, Value::Array(parts)) if SUBSCHEMAS.contains(&word) => parts.iter().collect(),
            (word, part) if SUBSCHEMAS.contains(&word) => vec![part],
            _ => Vec::new(),
        };
        parts.into_iter().find_map(|part| schema_error(t, part, UNIONS.contains(&word.as_str())))
    })
}

/// Removes unknown and empty keywords below unions. Kubernetes does not report them. Does nothing unless `t` is
/// the type of a CRD.
pub(super) fn prune(t: &Type, definition: &mut Value) {
    let Some(t) = schema_type(t) else { return };
    let versions =
        definition.pointer_mut("/spec/versions").and_then(Value::as_array_mut).into_iter().flatten();
    for version in versions {
        if let Some(Value::Object(status)) = version.pointer_mut("/subresources/status") {
            status.clear();
        }
        if let Some(schema) = version.pointer_mut("/schema/openAPIV3Schema") {
            // Protobuf has only floats for the bounds, and `1.0` must not differ from `1`.
            custom::whole_numbers(schema);
            normalize(t, schema, false);
        }
    }
}

fn normalize(t: &Type, schema: &mut Value, in_union: bool) {
    if in_union {
        builtin::prune(t, schema, &mut Vec::new());
    }
    let Some(map) = schema.as_object_mut() else { return };
    if in_union {
        canonical::canonicalize(t, map, Zeros::Written);
    }
    let is_schema = |items: &Value| items.is_object() || items.as_array().is_some_and(|all| !all.is_empty());
    if map.get("items").is_some_and(|items| !is_schema(items)) {
        map.remove("items");
    }
    for (word, value) in map {
        let parts: Vec<&mut Value> = match (word.as_str(), value) {
            (word, Value::Object(named)) if SCHEMA_MAPS.contains(&word) => named.values_mut().collect(),
            (word, Value::Array(parts)) if SUBSCHEMAS.contains(&word) => parts.iter_mut().collect(),
            (word, part) if SUBSCHEMAS.contains(&word) => vec![part],
            _ => Vec::new(),
        };
        parts.into_iter().for_each(|part| normalize(t, part, UNIONS.contains(&word.as_str())));
    }
}

#[cfg(test)]
mod tests {
    use crate::Schema;
    use serde_json::{Value, json};

    fn definition(spec: &Value) -> Value {
        json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {"properties": {"spec": spec}}}}]}})
    }

    #[test]
    fn schemas_nested_in_unions_are_type_checked() {
        let schema = Schema::builtin("apiextensions.k8s.io", "v1", "CustomResourceDefinition").unwrap();
        for (spec, expected) in [
            (json!({"items": {"items": {"maxLength": "5"}}}), Some("cannot unmarshal string")),
            (
                json!({"items": {"not": {"additionalProperties": "a"}}}),
                Some("boolean or JSON schema expected"),
            ),
            (json!({"additionalProperties": {"default": 1, "enum": ["a"]}}), None),
            (json!({"default": [1], "example": "a", "items": {"default": true, "example": 1.5}}), None),
        ] {
            let found = schema.decode(&definition(&spec)).err();
            assert_eq!(found.is_some(), expected.is_some(), "{spec}");
            assert!(
                found.zip(expected).is_none_or(|(found, text)| found.decode_error().unwrap().contains(text)),
                "{spec}"
            );
        }
        let mut value =
            definition(&json!({"items": {"typo": 1, "nullable": false, "minimum": 1.0, "default": ""}}));
        assert_eq!(schema.prune(&mut value), [""; 0]);
        let items = value.pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec/items");
        assert_eq!(items, Some(&json!({"minimum": 1, "default": ""})));
    }
}
