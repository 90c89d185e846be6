//! Compares CRD validation with the errors of the official API server. Each case in
//! `testdata/definitions.txt` has changes to a valid CRD, `=>`, and the errors. A message that ends with `…`
//! matches as a prefix.

use super::definition;
use crate::{definition::Definition, validation_errors};
use api::{Catalog, GroupVersionKind, Object, Resource, meta::field::FieldError};
use serde_json::{Value, json};
use std::sync::Arc;

const DEFINITIONS: &str = include_str!("testdata/definitions.txt");

fn good() -> Value {
    let spec =
        json!({"type": "object", "properties": {"a": {"type": "string"}, "replicas": {"type": "integer"}}});
    let schema = json!({"type": "object", "properties": {"spec": spec}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "things.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]},
    })
}

/// Sets the value at a dotted path, or removes the field. A list may grow by one item.
fn set(value: &mut Value, path: &str, to: &Value) {
    let (step, rest) = path.split_once('.').map_or((path, None), |(step, rest)| (step, Some(rest)));
    let inner = match value {
        Value::Array(items) => {
            let place: usize = step.parse().unwrap();
            if place == items.len() {
                items.push(Value::Null);
            }
            &mut items[place]
        }
        value => &mut value[step],
    };
    match rest {
        Some(rest) => set(inner, rest, to),
        None => *inner = to.clone(),
    }
}

fn definitions() -> Arc<Resource> {
    let gvk = GroupVersionKind::new("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
    Catalog::builtin().by_kind(&gvk).unwrap().clone()
}

/// Prepares a CRD as the server does before validation.
fn ready(r: &Resource, mut value: Value) -> Object {
    let schema = r.schema.as_ref().unwrap();
    schema.prune(&mut value);
    schema.default(&mut value);
    let mut object = Object::try_from(value).unwrap();
    crate::Strategy::default(&Definition, &mut object);
    crate::prepare_create(r, &mut object);
    schema.canonicalize(&mut object);
    object
}

fn texts(errors: &[FieldError]) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

#[test]
fn new_definitions() {
    let (r, mut refused, mut wrong) = (definitions(), 0, Vec::new());
    for line in DEFINITIONS.lines().skip(2) {
        let (changes, expect) = line.split_once(" =>").unwrap();
        let mut value = good();
        for (path, to) in serde_json::from_str::<Value>(changes).unwrap().as_object().unwrap() {
            set(&mut value, path, to);
        }
        let mut found = texts(&validation_errors(&r, "", &ready(&r, value), None));
        found.sort();
        found.dedup();
        let expect: Vec<&str> = expect.trim_start().split(" | ").filter(|text| !text.is_empty()).collect();
        let same = |(found, expect): (&String, &&str)| match expect.strip_suffix('…') {
            Some(start) => found.starts_with(start),
            None => found == expect,
        };
        refused += usize::from(!found.is_empty());
        if found.len() != expect.len() || !found.iter().zip(&expect).all(same) {
            wrong.push(format!("{line}\nfound {found:#?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(refused > 80, "only {refused} definitions were refused");
}

/// The valid CRD with the condition `Established`.
fn established() -> Object {
    let mut object = ready(&definitions(), good());
    object.set("status.conditions", json!([{"type": "Established", "status": "True"}]));
    object
}

#[test]
fn groups_of_kubernetes_need_approval() {
    let mut object = established();
    object.set("spec.group", "x.k8s.io");
    object.set_name("things.x.k8s.io");
    let fields = |new: &Object, old: Option<&Object>| {
        definition(new, old).into_iter().map(|error| error.field).collect::<Vec<_>>()
    };
    let refused = ["metadata.annotations[api-approved.kubernetes.io]"];
    assert_eq!(fields(&object, None), refused);
    assert_eq!(fields(&object, Some(&object)), [""; 0], "the old CRD has the same error");
    let mut approved = object.clone();
    approved.set_annotation("api-approved.kubernetes.io", "unapproved, a test");
    assert_eq!(fields(&approved, None), [""; 0]);
    assert_eq!(fields(&object, Some(&approved)), refused, "the note is gone");
}

#[test]
fn changes_of_an_established_definition() {
    let check = |path: &str, value: Value, expect: &[&str]| {
        let old = established();
        let mut new = old.clone().into_value();
        set(&mut new, path, &value);
        let errors = definition(&Object::try_from(new).unwrap(), Some(&old));
        assert_eq!(errors.into_iter().map(|error| error.field).collect::<Vec<_>>(), expect, "{path}");
    };
    check("spec.scope", json!("Cluster"), &["spec.scope"]);
    check("spec.group", json!("b.example.com"), &["spec.group"]);
    check("spec.names.kind", json!("Other"), &["spec.names.kind"]);
    check("spec.names.shortNames", json!(["th"]), &[]);
    check("spec.versions.0.name", json!("v2"), &["status.storedVersions", "status.storedVersions[0]"]);
    check("status.storedVersions", json!(["v0"]), &[]);
    // Errors of the stored CRD are tolerated, but new ones are not.
    let mut old = established();
    old.set("spec.names.categories", json!(["No Good"]));
    let mut new = old.clone();
    new.set("spec.names.shortNames", json!(["th"]));
    assert_eq!(texts(&definition(&new, Some(&old))), [""; 0]);
    new.set("spec.names.shortNames", json!(["T H"]));
    assert_eq!(definition(&new, Some(&old)).len(), 1);
}

/// Rules that the recorded responses do not cover.
#[test]
fn parts_of_a_version() {
    let check = |path: &str, value: Value, expect: &[&str]| {
        let mut new = good();
        set(&mut new, path, &value);
        let found = texts(&definition(&ready(&definitions(), new), None));
        assert_eq!(found, expect, "{path} {value}");
    };
    let schema = "spec.versions.0.schema.openAPIV3Schema";
    let root = |word: &str, value: Value| json!({"type": "object", word: value});
    check(
        schema,
        root("nullable", json!(true)),
        &["spec.validation.openAPIV3Schema.nullable: Forbidden: nullable cannot be true at the root"],
    );
    let one = |part: Value| {
        json!([{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": part}}])
    };
    check(
        "spec.versions",
        one(root("anyOf", json!([{"required": ["spec"]}]))),
        &[
            "spec.validation.openAPIV3Schema: Invalid value: \"anyOf\": only [Description Type Format Title Maximum \
             ExclusiveMaximum Minimum ExclusiveMinimum MaxLength MinLength Pattern MaxItems MinItems UniqueItems \
             MultipleOf Required Items Properties ExternalDocs Example XPreserveUnknownFields XValidations] fields are \
             allowed at the root of the schema if the status subresource is enabled",
        ],
    );
    let fields: Vec<Value> = (0..9).map(|i| json!({"jsonPath": format!(".spec.f{i}")})).collect();
    let names = (0..9).map(|i| (format!("f{i}"), json!({"type": "string"})));
    let spec = json!({"type": "object", "properties": names.collect::<serde_json::Map<_, _>>()});
    let mut many = one(root("properties", json!({"spec": spec})));
    many[0]["selectableFields"] = fields.into();
    check("spec.versions", many, &["spec.selectableFields: Too many: 9: must have at most 8 items"]);
    let metadata = json!({"type": "object", "properties": {"name": {"type": "string"}}});
    let mut meta = one(root("properties", json!({"metadata": metadata})));
    meta[0]["selectableFields"] = json!([{"jsonPath": ".metadata.name"}]);
    let text = r#"spec.selectableFields[0].jsonPath: Invalid value: ".metadata.name": must not point to fields in metadata"#;
    check("spec.versions", meta, &[text]);
    let mut warned = one(root("properties", json!({})));
    (warned[0]["deprecated"], warned[0]["deprecationWarning"]) = (json!(true), json!("a\nb"));
    let text = "spec.versions[0].deprecationWarning: Invalid value: \"a\\nb\": must only contain printable UTF-8 characters; \
                non-printable character found at index 1";
    check("spec.versions", warned, &[text]);
}

#[test]
fn the_patterns_of_all_versions_and_rules_share_a_limit() {
    // These regular expressions are so expensive that only two of them fit into the shared limit.
    let heavy = |number: usize| format!(r"^{number}\p{{Zl}}{{1000}}");
    let pattern = |number: usize| json!({"type": "string", "pattern": heavy(number)});
    let rule = |number: usize| {
        let rule = format!("self.matches(r'{}')", heavy(number));
        json!({"type": "string", "maxLength": 9, "x-kubernetes-validations": [{"rule": rule}]})
    };
    let found = |fields: [Value; 3]| {
        let version = |(i, field): (usize, Value)| {
            let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"a": field}}});
            json!({"name": format!("v{}", i + 1), "served": true, "storage": i == 0, "schema": schema})
        };
        let (r, mut value) = (definitions(), good());
        value["spec"]["versions"] = fields.into_iter().enumerate().map(version).collect();
        texts(&validation_errors(&r, "", &ready(&r, value), None)).concat()
    };
    assert_eq!(found([pattern(0), rule(1), rule(0)]), "");
    for fields in [[rule(0), rule(1), pattern(2)], [pattern(0), pattern(1), rule(2)]] {
        let found = found(fields);
        assert!(found.starts_with("spec.versions[2]") && found.contains("expression too large"), "{found}");
    }
}
