//! The part of `/openapi/v2` that an extension API server contributes.
//!
//! A part describes only its own group and version, and overwrites nothing. A part with a dangling reference
//! or a malformed schema is rejected, because kubectl would otherwise reject the whole merged document.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::encoded::{Entries, Sections};

const DEFINITIONS: &str = "#/definitions/";
const KINDS: &str = "x-kubernetes-group-version-kind";
/// Prefixes of Kubernetes' own types. Every server publishes them, and only the first copy is kept.
const SHARED_PREFIXES: [&str; 2] = ["io.k8s.api.", "io.k8s.apimachinery."];
/// The limit in bytes for all inlined shared parameters of a part.
const MAX_INLINED_BYTES: usize = 8 << 20;

/// The paths of one group and version, and the definitions that they refer to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    paths: Map<String, Value>,
    definitions: Map<String, Value>,
}

impl Part {
    /// Extracts a group and version from a server's v2 document.
    ///
    /// # Errors
    /// A message when the part is malformed or too large.
    pub fn new(document: &Value, group: &str, version: &str) -> Result<Self, String> {
        let prefix = format!("/apis/{group}/{version}/");
        let paths = document["paths"].as_object().ok_or("the document has no paths")?;
        let (mut part, mut needed, mut budget) = (Self::default(), Vec::new(), MAX_INLINED_BYTES);
        for (path, item) in paths.iter().filter(|(path, item)| path.starts_with(&prefix) && item.is_object())
        {
            let mut item = item.clone();
            inline(&mut item, &document["parameters"], &mut budget)?;
            references(&mut item, &mut |reference| needed.push(reference.clone()));
            part.paths.insert(path.clone(), item);
        }
        while let Some(reference) = needed.pop() {
            let broken = || format!("{reference:?} refers to no valid definition");
            let name = reference.strip_prefix(DEFINITIONS).ok_or_else(broken)?;
            if part.definitions.contains_key(name) {
                continue;
            }
            let mut definition = document["definitions"][name].clone();
            if !is_schema(&definition) {
                return Err(broken());
            }
            if let Some(Value::Array(kinds)) = definition.get_mut(KINDS) {
                kinds.retain(|kind| kind["group"] == group && kind["version"] == version);
            }
            references(&mut definition, &mut |reference| needed.push(reference.clone()));
            part.definitions.insert(name.to_owned(), definition);
        }
        Ok(part)
    }

    /// Adds the part to a v2 document, unless the document already has one of its paths (`metrics.k8s.io`).
    /// Conflicting definition names get a suffix, as upstream: `_v2`, `_v3`.
    pub(super) fn add_to(&self, document: &mut Sections) {
        if self.paths.keys().any(|path| document.paths.contains(path)) {
            return;
        }
        let renamed = self.renamed(&document.definitions);
        let copy = |value: &Value| {
            let mut value = value.clone();
            references(&mut value, &mut |reference| {
                if let Some(name) = reference.strip_prefix(DEFINITIONS).and_then(|name| renamed.get(name)) {
                    *reference = format!("{DEFINITIONS}{name}");
                }
            });
            value
        };
        for (path, item) in &self.paths {
            document.paths.insert(path.clone(), &copy(item));
        }
        for (name, definition) in &self.definitions {
            let name = renamed.get(name).unwrap_or(name);
            if !document.definitions.contains(name) {
                document.definitions.insert(name.clone(), &copy(definition));
            }
        }
    }

    /// New names for the definitions whose names conflict with `taken`.
    fn renamed(&self, taken: &Entries) -> BTreeMap<String, String> {
        let is_shared = |name: &str| SHARED_PREFIXES.iter().any(|prefix| name.starts_with(*prefix));
        let is_free = |name: &String| !taken.contains(name) && !self.definitions.contains_key(name);
        let clashing = self.definitions.keys().filter(|name| taken.contains(name) && !is_shared(name));
        let free = |name: &str| (2..u32::MAX).map(|n| format!("{name}_v{n}")).find(is_free);
        clashing.filter_map(|name| Some((name.clone(), free(name)?))).collect()
    }
}

/// Replaces references to a document's shared parameters by copies: the merged document has no such section.
fn inline(value: &mut Value, parameters: &Value, budget: &mut usize) -> Result<(), String> {
    let name = value["$ref"].as_str().and_then(|reference| reference.strip_prefix("#/parameters/"));
    if let Some(parameter) = name.and_then(|name| parameters.get(name)) {
        *budget = budget.checked_sub(parameter.to_string().len()).ok_or("the parameters are too large")?;
        value.clone_from(parameter);
        return Ok(());
    }
    match value {
        Value::Object(map) => map.values_mut().try_for_each(|inner| inline(inner, parameters, budget)),
        Value::Array(items) => items.iter_mut().try_for_each(|inner| inline(inner, parameters, budget)),
        _ => Ok(()),
    }
}

/// Visits the text of every `$ref`.
fn references(value: &mut Value, visit: &mut dyn FnMut(&mut String)) {
    if let Some(Value::String(reference)) = value.get_mut("$ref") {
        visit(reference);
    }
    match value {
        Value::Object(map) => map.values_mut().for_each(|inner| references(inner, visit)),
        Value::Array(items) => items.iter_mut().for_each(|inner| references(inner, visit)),
        _ => {}
    }
}

/// Whether kubectl can parse the schema: it needs a reference or at most one known type, and items for every
/// array.
fn is_schema(schema: &Value) -> bool {
    let typed = match schema["type"].as_str() {
        _ if schema["$ref"].is_string() => schema["type"].is_null() && schema["properties"].is_null(),
        Some("array") => is_schema(&schema["items"]),
        Some(other) => matches!(other, "object" | "string" | "integer" | "number" | "boolean"),
        None => schema.is_object() && schema["type"].is_null(),
    };
    let properties = schema["properties"].as_object().into_iter().flat_map(Map::values);
    let additional = schema.get("additionalProperties").filter(|values| values.is_object());
    typed && properties.chain(additional).all(is_schema)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const CUPS: &str = "/apis/tea/v1/cups";
    const META: &str = "io.k8s.apimachinery.Meta";

    fn to(name: &str) -> Value {
        json!({"$ref": format!("{DEFINITIONS}{name}")})
    }

    fn remote(cup: &Value) -> Value {
        json!({
            "paths": {(CUPS): {"parameters": [{"$ref": "#/parameters/body"}]}, "/apis/tea/v1beta1/cups": {}},
            "parameters": {"body": {"in": "body", "schema": to("Cup")}},
            "definitions": {"Cup": cup, (META): {"type": "string"}, "Unused": 1},
        })
    }

    #[test]
    fn an_aggregated_document_overwrites_no_existing_definition() {
        let own = json!({"group": "tea", "version": "v1", "kind": "Cup"});
        let cup = json!({"properties": {"metadata": to(META), "next": to("Cup")},
            (KINDS): [own, {"group": "", "version": "v1", "kind": "Pod"}]});
        let part = Part::new(&remote(&cup), "tea", "v1").unwrap();
        let mut document = Sections { paths: Entries::json(), definitions: Entries::json() };
        for name in ["Cup", META] {
            document.definitions.insert(name.to_owned(), &json!({}));
        }
        let cup = json!({"properties": {"metadata": to(META), "next": to("Cup_v2")}, (KINDS): [own]});
        let expect = json!({
            "paths": {(CUPS): {"parameters": [{"in": "body", "schema": to("Cup_v2")}]}},
            "definitions": {"Cup": {}, (META): {}, "Cup_v2": cup},
        });
        for _ in 0..2 {
            part.add_to(&mut document);
            let written = document.json(&json!({"paths": null, "definitions": null}));
            assert_eq!(String::from_utf8(written).unwrap(), expect.to_string());
        }
    }

    #[test]
    fn broken_parts_are_refused() {
        assert!(Part::new(&json!([]), "tea", "v1").is_err());
        let elsewhere = json!({"$ref": "other.json"});
        for field in [to("Missing"), elsewhere, json!(1), json!({"type": "array"}), json!({"type": "odd"})] {
            let document = remote(&json!({"properties": {"a": field}}));
            assert!(Part::new(&document, "tea", "v1").is_err(), "{field}");
        }
    }

    #[test]
    fn copies_of_parameters_are_limited() {
        let check = |mut budget: usize| {
            let mut twice = json!([{"$ref": "#/parameters/a"}, {"$ref": "#/parameters/a"}]);
            inline(&mut twice, &json!({"a": {}}), &mut budget).is_ok()
        };
        assert_eq!((check(4), check(3)), (true, false));
    }
}
