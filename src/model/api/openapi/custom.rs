//! Converts a CRD's schema for publishing. Kubernetes' extensions are also expressed in standard OpenAPI, and
//! keywords that v2 lacks are removed for v2.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::definitions::Flavor;

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";

type Schema = Map<String, Value>;

/// The published schema of a kind. `resource` holds the fields common to all resources, which override the
/// CRD's.
pub(super) fn publish(schema: Option<Value>, flavor: Flavor, resource: &Schema) -> Value {
    let object = json!({"type": "object"});
    let Some(mut schema) = schema else { return object };
    if flavor == Flavor::V2 && schema[PRESERVE] == true {
        // v2 clients reject undeclared fields, so declare none.
        return object;
    }
    visit(&mut schema, &|part| {
        match flavor {
            Flavor::V2 => downgrade(part),
            Flavor::V3 => expand_int_or_string(part),
        }
        if is_true(part, EMBEDDED) && !(flavor == Flavor::V2 && is_true(part, PRESERVE)) {
            embed(part, resource);
        }
    });
    if let Some(map) = schema.as_object_mut() {
        extend(map, resource);
    }
    schema
}

/// Applies `change` to a schema, then recursively to its properties, items and additional properties.
fn visit(schema: &mut Value, change: &dyn Fn(&mut Schema)) {
    let Some(map) = schema.as_object_mut() else { return };
    change(map);
    if let Some(Value::Object(properties)) = map.get_mut("properties") {
        properties.values_mut().for_each(|part| visit(part, change));
    }
    for word in ["items", "additionalProperties"] {
        map.get_mut(word).into_iter().for_each(|part| visit(part, change));
    }
}

fn is_true(map: &Schema, word: &str) -> bool {
    map.get(word) == Some(&Value::Bool(true))
}

/// Expresses `x-kubernetes-int-or-string` as `anyOf`, unless the schema already does.
fn expand_int_or_string(map: &mut Schema) {
    if !is_true(map, "x-kubernetes-int-or-string") {
        return;
    }
    let either = json!([{"type": "integer"}, {"type": "string"}]);
    let first = map.get("allOf").and_then(|all| all[0].get("anyOf"));
    if map.get("anyOf") == Some(&either) || first == Some(&either) {
        return;
    }
    if !map.contains_key("anyOf") {
        map.insert("anyOf".into(), either);
        return;
    }
    if let Value::Array(all) = map.entry("allOf").or_insert_with(|| json!([])) {
        all.insert(0, json!({"anyOf": either}));
    }
}

/// Adds the common resource fields to the schema of an embedded resource.
fn embed(map: &mut Schema, resource: &Schema) {
    extend(map, resource);
    if let Value::Array(required) = map.entry("required").or_insert_with(|| json!([])) {
        for name in ["kind", "apiVersion"] {
            if !required.iter().any(|known| known == name) {
                required.push(name.into());
            }
        }
    }
}

fn extend(map: &mut Schema, resource: &Schema) {
    if let Value::Object(properties) = map.entry("properties").or_insert_with(|| json!({})) {
        properties.extend(resource.clone());
    }
}

/// Removes the keywords that v2 lacks. A schema that v2 cannot express then accepts any value.
fn downgrade(map: &mut Schema) {
    for word in ["allOf", "anyOf", "oneOf", "not", "default"] {
        map.remove(word);
    }
    let nullable = |part: &Value| part["nullable"] == true;
    let others = map.get("additionalProperties").is_some_and(nullable);
    let properties = map.get("properties").and_then(Value::as_object).into_iter().flatten();
    let optional: HashSet<String> =
        properties.filter(|(_, part)| nullable(part)).map(|(name, _)| name.clone()).collect();
    if let Some(Value::Array(required)) = map.get_mut("required") {
        required.retain(|name| !others && name.as_str().is_none_or(|name| !optional.contains(name)));
        if required.is_empty() {
            map.remove("required");
        }
    }
    let (null, free) = (map.remove("nullable") == Some(Value::Bool(true)), is_true(map, PRESERVE));
    if null || free {
        map.remove("items");
        map.remove("properties");
    }
    let kind = map.get("type").and_then(Value::as_str).unwrap_or_default();
    if null || free && kind == "object" || kind == "array" && !map.contains_key("items") {
        map.remove("type");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(part: &str, two: &str, three: &str) {
        let parse =
            |text: &str| serde_json::from_str::<Value>(text).unwrap_or_else(|e| panic!("{text}: {e}"));
        let schema = json!({"type": "object", "properties": {"a": parse(part)}});
        let resource = Schema::from_iter([("kind".to_owned(), json!({"type": "string"}))]);
        for (flavor, expect) in [(Flavor::V2, two), (Flavor::V3, three)] {
            let published = publish(Some(schema.clone()), flavor, &resource);
            assert_eq!(published["properties"]["a"], parse(expect), "{part}");
            assert_eq!(published["properties"]["kind"], resource["kind"]);
        }
    }

    #[test]
    fn kubernetes_extensions_are_translated_to_openapi() {
        let either =
            r#"{"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}"#;
        let plain = r#"{"x-kubernetes-int-or-string": true}"#;
        check(plain, plain, either);
        check(either, plain, either);
        check(
            r#"{"x-kubernetes-int-or-string": true, "anyOf": [{"minLength": 2}]}"#,
            plain,
            r#"{"x-kubernetes-int-or-string": true, "anyOf": [{"minLength": 2}],
                "allOf": [{"anyOf": [{"type": "integer"}, {"type": "string"}]}]}"#,
        );
        check(
            r#"{"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"b": {"type": "string"}}}"#,
            r#"{"type": "object", "x-kubernetes-embedded-resource": true, "required": ["kind", "apiVersion"],
                "properties": {"b": {"type": "string"}, "kind": {"type": "string"}}}"#,
            r#"{"type": "object", "x-kubernetes-embedded-resource": true, "required": ["kind", "apiVersion"],
                "properties": {"b": {"type": "string"}, "kind": {"type": "string"}}}"#,
        );
    }

    #[test]
    fn openapi_v2_omits_unsupported_constructs() {
        let nullable = r#"{"type": "object", "required": ["b", "c"], "properties": {
            "b": {"type": "string", "nullable": true, "default": "x"}, "c": {"type": "string"}}}"#;
        check(
            nullable,
            r#"{"type": "object", "required": ["c"], "properties": {"b": {}, "c": {"type": "string"}}}"#,
            nullable,
        );
        let free = r#"{"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"b": {"type": "string"}}}"#;
        check(free, r#"{"x-kubernetes-preserve-unknown-fields": true}"#, free);
        let root = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        assert_eq!(publish(Some(root), Flavor::V2, &Schema::new()), json!({"type": "object"}));
    }
}
