//! Tests with the CronTab from Kubernetes' documentation, and of every schema keyword.

use meta::field::Path;
use serde_json::{Value, json};

use super::Root;
use crate::schema::Schema;

fn messages(schema: &Value, value: &Value) -> Vec<String> {
    let errors = Root::new(schema).validate(value, None, &Path::new("spec").child("x"));
    errors.iter().map(ToString::to_string).collect()
}

fn check(schema: Value, value: Value, expect: &[&str]) {
    assert_eq!(messages(&schema, &value), expect, "{value}");
}

#[test]
fn validation_of_scalars() {
    let integer = json!({"type": "integer", "minimum": 1, "maximum": 10});
    check(integer.clone(), json!(5), &[]);
    check(integer.clone(), json!(5.0), &[]);
    check(
        integer.clone(),
        json!(0),
        &["spec.x: Invalid value: 0: spec.x in body should be greater than or equal to 1"],
    );
    check(
        integer.clone(),
        json!(11),
        &["spec.x: Invalid value: 11: spec.x in body should be less than or equal to 10"],
    );
    check(
        integer,
        json!("5"),
        &["spec.x: Invalid value: \"string\": spec.x in body must be of type integer: \"string\""],
    );
    let pattern = json!({"type": "string", "pattern": "^a+$", "maxLength": 3, "minLength": 1});
    check(pattern.clone(), json!("aa"), &[]);
    check(pattern.clone(), json!("b"), &["spec.x: Invalid value: \"b\": spec.x in body should match '^a+$'"]);
    check(pattern, json!("aaaa"), &["spec.x: Too long: may not be more than 3 bytes"]);
    check(
        json!({"type": "string", "minLength": 1}),
        json!(""),
        &["spec.x: Invalid value: \"\": spec.x in body should be at least 1 chars long"],
    );
    check(
        json!({"type": "string", "enum": ["a", "b"]}),
        json!("c"),
        &["spec.x: Unsupported value: \"c\": supported values: \"a\", \"b\""],
    );
    check(
        json!({"type": "string"}),
        json!(null),
        &["spec.x: Invalid value: \"null\": spec.x in body must be of type string: \"null\""],
    );
    check(json!({"type": "string", "nullable": true}), json!(null), &[]);
    check(json!({"x-kubernetes-int-or-string": true}), json!("80%"), &[]);
    check(
        json!({"x-kubernetes-int-or-string": true}),
        json!(true),
        &["spec.x: Invalid value: \"boolean\": spec.x in body must be of type integer,string: \"boolean\""],
    );
}

#[test]
fn validation_of_composites() {
    let object = json!({"type": "object", "required": ["a"], "properties": {"a": {"type": "string"}, "b": {"type": "array",
        "items": {"type": "integer"}, "maxItems": 2, "minItems": 1, "x-kubernetes-list-type": "set"}}});
    check(object.clone(), json!({}), &["spec.x.a: Required value"]);
    check(
        object.clone(),
        json!({"a": "", "b": [1, "x"]}),
        &["spec.x.b[1]: Invalid value: \"string\": spec.x.b[1] in body must be of type integer: \"string\""],
    );
    check(
        object.clone(),
        json!({"a": "", "b": [1, 2, 3]}),
        &["spec.x.b: Too many: 3: must have at most 2 items"],
    );
    check(
        object.clone(),
        json!({"a": "", "b": []}),
        &["spec.x.b: Invalid value: 0: spec.x.b in body should have at least 1 items"],
    );
    check(object, json!({"a": "", "b": [1, 1]}), &["spec.x.b[1]: Duplicate value: 1"]);
    let either = |word: &str| {
        json!({"type": "object", word: [{"required": ["a"]}, {"required": ["b"]}],
        "properties": {"a": {"type": "string"}, "b": {"type": "string"}}})
    };
    check(either("anyOf"), json!({"a": "", "b": ""}), &[]);
    check(
        either("anyOf"),
        json!({}),
        &[
            "<nil>: Invalid value: \"\": \"spec.x\" must validate at least one schema (anyOf)",
            "spec.x.a: Required value",
        ],
    );
    check(either("oneOf"), json!({"a": ""}), &[]);
    check(
        either("oneOf"),
        json!({}),
        &[
            "<nil>: Invalid value: \"\": \"spec.x\" must validate one and only one schema (oneOf). Found none valid",
            "spec.x.a: Required value",
        ],
    );
    check(
        json!({"type": "object", "not": {"required": ["a"]}}),
        json!({"a": 1}),
        &["<nil>: Invalid value: \"\": \"spec.x\" must not validate the schema (not)"],
    );
    check(
        json!({"type": "string", "format": "ipv4"}),
        json!("x"),
        &["spec.x: Invalid value: \"x\": spec.x in body must be of type ipv4: \"x\""],
    );
    check(json!({"type": "object", "additionalProperties": {"type": "integer"}}), json!({"a": 1}), &[]);
}

#[test]
fn validation_of_lists_and_parts() {
    let all = json!({"type": "string", "allOf": [{"minLength": 2}, {"pattern": "^x"}]});
    check(all.clone(), json!("xx"), &[]);
    check(
        all,
        json!("y"),
        &[
            "<nil>: Invalid value: \"\": \"spec.x\" must validate all the schemas (allOf). None validated",
            "spec.x: Invalid value: \"y\": spec.x in body should be at least 2 chars long",
            "spec.x: Invalid value: \"y\": spec.x in body should match '^x'",
        ],
    );
    let map = json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
        "items": {"type": "object", "properties": {"k": {"type": "string"}, "v": {"type": "integer"}}}});
    check(map.clone(), json!([{"k": "a"}, {"k": "b"}]), &[]);
    check(
        map,
        json!([{"k": "a"}, {"k": "a", "v": 1}, {"k": "a"}]),
        &["spec.x[1]: Duplicate value: {\"k\":\"a\"}"],
    );
    let embedded = json!({"type": "object", "x-kubernetes-embedded-resource": true});
    check(
        embedded,
        json!({"kind": "A b"}),
        &[
            "spec.x.apiVersion: Required value",
            "spec.x.kind: Invalid value: \"A b\": may have mixed case, but should otherwise match: a DNS-1035 label \
             must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end \
             with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is \
             '[a-z]([-a-z0-9]*[a-z0-9])?')",
        ],
    );
}

#[test]
fn numbers() {
    let integer = json!({"type": "integer", "format": "int32"});
    check(integer.clone(), json!(2_147_483_648_i64), &[]);
    check(
        integer,
        json!(9_223_372_036_854_775_808_u64),
        &["spec.x: Invalid value: \"number\": spec.x in body must be of type integer: \"number\""],
    );
    let mut object = json!({"spec": {"a": 3.0, "b": [1e3, 1.5]}});
    Root::new(&json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}))
        .prune(&mut object, &mut Vec::new());
    assert_eq!(object.to_string(), r#"{"spec":{"a":3,"b":[1000,1.5]}}"#);
}

#[test]
fn metadata_has_types() {
    let schema = Schema::stored(&json!({"type": "object"}));
    let object = |labels: Value| json!({"apiVersion": "a/v1", "kind": "K", "metadata": {"labels": labels}});
    assert!(schema.decode(&object(json!({"a": "1"}))).is_ok() && schema.decode(&json!({})).is_ok());
    let expect = "K in version \"v1\" cannot be handled as a K: json: cannot unmarshal number into Go struct field \
                  ObjectMeta.labels";
    let status = schema.decode(&object(json!({"a": 1}))).unwrap_err();
    assert!(status.message().starts_with(expect), "{status}");
}

#[test]
fn validation_ratchets_unchanged_fields() {
    let item = json!({"type": "object", "properties": {"k": {"type": "string"}, "v": {"type": "integer", "maximum": 1}}});
    let root = Root::new(
        &json!({"type": "object", "required": ["must"], "properties": {"spec": {"type": "object",
        "required": ["r"], "properties": {
            "a": {"type": "string", "maxLength": 2}, "b": {"type": "string", "maxLength": 2},
            "l": {"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]},
            "s": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"}}}}}),
    );
    let old = json!({"metadata": {"finalizers": ["x"]}, "spec": {"a": "long", "l": [{"k": "a", "v": 5}], "s": ["t", "t"]}});
    let check = |change: fn(&mut Value), expect: &[&str]| {
        let mut new = old.clone();
        change(&mut new);
        let errors = root.validate(&new, Some(&old), &Path::root());
        assert_eq!(errors.iter().map(|e| e.field.as_str()).collect::<Vec<_>>(), expect, "{new}");
    };
    check(|new| new["metadata"] = json!({}), &[]);
    check(|new| new["status"] = json!({}), &["must"]);
    check(|new| new["spec"]["b"] = json!("x"), &["must", "spec.r"]);
    check(|new| new["spec"]["a"] = json!("other"), &["must", "spec.r", "spec.a"]);
    check(|new| new["spec"]["l"] = json!([{"k": "b"}, {"k": "a", "v": 5}]), &["must", "spec.r"]);
    check(|new| new["spec"]["l"] = json!([{"k": "b", "v": 5}]), &["must", "spec.r", "spec.l[0].v"]);
    check(|new| new["spec"]["s"] = json!(["t", "t", "u"]), &["must", "spec.r"]);
}

#[test]
fn pruning() {
    fn check(schema: Value, value: Value, expect: Value, removed: &[&str]) {
        let (mut value, mut paths) = (value, Vec::new());
        Root::new(&schema).prune(&mut value, &mut paths);
        assert_eq!(value, expect);
        assert_eq!(paths, removed);
    }
    let text = json!({"type": "string"});
    check(
        json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {"a": text}}}}),
        json!({"apiVersion": "v", "kind": "K", "metadata": {"name": "n", "x": 1}, "spec": {"a": "", "b": 1}, "y": 1}),
        json!({"apiVersion": "v", "kind": "K", "metadata": {"name": "n"}, "spec": {"a": ""}}),
        &["metadata.x", "spec.b", "y"],
    );
    check(
        json!({"type": "object", "properties": {"free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            "list": {"type": "array", "items": {"type": "object", "properties": {"a": text}}},
            "map": {"type": "object", "additionalProperties": text},
            "pod": {"type": "object", "x-kubernetes-embedded-resource": true, "properties": {"spec": {"type": "object"}}}}}),
        json!({"free": {"x": 1}, "list": [{"a": "", "b": ""}], "map": {"k": "v"},
            "pod": {"apiVersion": "v1", "metadata": {"name": "p"}, "spec": {"x": 1}, "status": 1}}),
        json!({"free": {"x": 1}, "list": [{"a": ""}], "map": {"k": "v"},
            "pod": {"apiVersion": "v1", "metadata": {"name": "p"}, "spec": {}}}),
        &["list[0].b", "pod.spec.x", "pod.status"],
    );
}

#[test]
fn defaulting() {
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "default": {}, "properties": {
            "n": {"type": "integer", "default": 3},
            "l": {"type": "array", "items": {"type": "object", "properties": {"p": {"type": "string", "default": "TCP"}}}},
            "null": {"type": "string", "nullable": true, "default": "x"}}}}});
    let check = |value: Value, expect: Value| {
        let mut value = value;
        Root::new(&schema).default(&mut value);
        assert_eq!(value, expect);
    };
    check(json!({}), json!({"spec": {"n": 3, "null": "x"}}));
    check(
        json!({"spec": {"n": null, "null": null, "l": [{}]}}),
        json!({"spec": {"n": 3, "null": null, "l": [{"p": "TCP"}]}}),
    );
    check(json!({"spec": {"l": null, "x": null}}), json!({"spec": {"n": 3, "null": "x", "x": null}}));
}

#[test]
fn schemas_that_are_not_structural() {
    /// Asserts the validation errors of a schema.
    fn check(schema: &Value, expect: &[&str]) {
        let errors = Schema::from_open_api(schema, &Path::new("s")).err().unwrap_or_default();
        let mut texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
        texts.sort();
        assert_eq!(texts, expect, "{schema}");
    }
    let text = json!({"type": "string"});
    check(&json!({"type": "string"}), &["s.type: Invalid value: \"string\": must be object at the root"]);
    check(&json!({"properties": {"a": text}}), &["s.type: Required value: must not be empty at the root"]);
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    check(
        &object(
            json!({"metadata": object(json!({"labels": {"type": "object"}})), "kind": {"type": "integer"}}),
        ),
        &[
            "s.properties[kind].type: Invalid value: \"integer\": must be string",
            "s.properties[metadata]: Forbidden: must not specify anything other than name and generateName, but \
             metadata is implicitly specified",
        ],
    );
    check(&object(json!({"metadata": object(json!({"name": {"type": "string", "maxLength": 5}}))})), &[]);
    check(
        &object(json!({"kind": {"type": "string", "default": "K"}, "metadata": object(json!({
            "name": {"type": "string", "default": "x"}}))})),
        &[
            "s.properties[kind].default: Forbidden: must not be set in top-level kind",
            "s.properties[metadata].properties[name].default: Forbidden: must not be set in top-level metadata",
        ],
    );
    for (property, expect) in PROPERTIES {
        let property: Value = serde_json::from_str(property).unwrap_or_else(|e| panic!("{property}: {e}"));
        let expect: Vec<String> = expect.iter().map(|e| format!("s.properties[a]{e}")).collect();
        check(&object(json!({"a": property})), &expect.iter().map(String::as_str).collect::<Vec<_>>());
    }
}

/// `testdata/objects.txt` has the schema of a spec, then lines of `SPEC => RESULT` recorded from Kubernetes.
/// The result is the stored spec, the validation errors or a decoding error. Unknown fields follow a `?`.
#[test]
fn stored_objects_and_errors_match_kubernetes() {
    let mut lines = include_str!("testdata/objects.txt").lines().skip(2);
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_else(|e| panic!("{text}: {e}"));
    let spec = parse(lines.next().unwrap());
    let schema =
        Schema::from_open_api(&json!({"type": "object", "properties": {"spec": spec}}), &Path::root());
    let schema = schema.unwrap();
    for line in lines {
        let (spec, expect) = line.split_once(" => ").unwrap();
        let metadata = json!({"name": "a"});
        let object = json!({"apiVersion": "objects.example.com/v1", "kind": "Thing", "metadata": metadata, "spec": parse(spec)});
        assert_eq!(outcome(&schema, object), expect, "{line}");
    }
}

fn outcome(schema: &Schema, mut object: Value) -> String {
    if let Err(status) = schema.decode(&object) {
        return status.message().to_owned();
    }
    let mut unknown = schema.prune(&mut object);
    unknown.sort();
    schema.default(&mut object);
    let mut error_texts =
        schema.validate(&object, &Path::root()).iter().map(ToString::to_string).collect::<Vec<_>>();
    // The file omits the error that says CEL rules were skipped.
    error_texts.retain(|text| !text.starts_with("<nil>: Invalid value: null: some validation rules"));
    error_texts.sort();
    let text = if error_texts.is_empty() { object["spec"].to_string() } else { error_texts.join(" | ") };
    unknown.iter().fold(text, |text, path| format!("{text} ? {path}"))
}

#[test]
fn a_stored_schema_names_what_it_does_not_enforce() {
    let stored = |a: Value| Schema::stored(&json!({"type": "object", "properties": {"spec": a}}));
    let ignored = |schema: &Schema| schema.ignored().iter().map(|e| e.field.clone()).collect::<Vec<_>>();
    let pattern = stored(json!({"type": "string", "pattern": "(?=a)"}));
    assert_eq!(ignored(&pattern), ["properties[spec].pattern"]);
    assert_eq!(outcome(&pattern, json!({"spec": "b"})), r#""b""#);
    let rule = stored(json!({"type": "string", "x-kubernetes-validations": [{"rule": "self =="}]}));
    assert_eq!(ignored(&rule), ["properties[spec].x-kubernetes-validations[0].rule"]);
    assert!(stored(json!({"type": "string", "pattern": "a"})).ignored().is_empty());
}

#[test]
fn metadata_of_resources_within_an_object() {
    let pod = json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true});
    let check = |metadata: Value, expect: &str| {
        let object = json!({"pods": [{"apiVersion": "v1", "kind": "Pod", "metadata": metadata}]});
        let schema = json!({"type": "object", "properties": {"pods": {"type": "array", "items": pod}}});
        assert_eq!(outcome(&Schema::stored(&schema), object), expect);
    };
    check(json!({"name": "a:b", "labels": {"a": "b"}, "annotations": {"A/b": "x y"}}), "null");
    check(json!({"name": "a/b"}), r#"pods[0].metadata.name: Invalid value: "a/b": may not contain '/'"#);
    let text = " in version \"\" cannot be handled as a : pods[0].metadata: Invalid value: \"x\": json: cannot unmarshal \
                string into Go value of type v1.ObjectMeta";
    check(json!("x"), text);
}

/// Property schemas and kube-apiserver's errors for them, without the property's path.
const PROPERTIES: &[(&str, &[&str])] = &[
    ("{}", &[".type: Required value: must not be empty for specified object fields"]),
    (r#"{"x-kubernetes-preserve-unknown-fields": true}"#, &[]),
    (r#"{"type": "string", "uniqueItems": false}"#, &[]),
    (
        r#"{"type": "text"}"#,
        &[
            r#".type: Unsupported value: "text": supported values: "array", "boolean", "integer", "number", "object", "string""#,
        ],
    ),
    (r#"{"type": "array"}"#, &[".items: Required value: must be specified"]),
    (r#"{"type": "string", "$ref": "x"}"#, &[".$ref: Forbidden: $ref is not supported"]),
    (r#"{"type": "object", "additionalProperties": true}"#, &[]),
    (
        r#"{"type": "object", "properties": {"b": {"type": "string"}}, "additionalProperties": {"type": "string"}}"#,
        &[".additionalProperties: Forbidden: additionalProperties and properties are mutual exclusive"],
    ),
    (
        r#"{"type": "string", "pattern": "("}"#,
        &[
            r#".pattern: Invalid value: "(": must be a valid regular expression, but isn't: error parsing regexp: missing closing ): `(`"#,
        ],
    ),
    (r#"{"anyOf": [{"type": "integer"}, {"type": "string"}], "x-kubernetes-int-or-string": true}"#, &[]),
    (
        r#"{"type": "object", "properties": {"b": {"type": "string"}}, "anyOf": [{"properties": {"b": {"type": "string"}}}]}"#,
        &[".anyOf[0].properties[b].type: Forbidden: must be empty to be structural"],
    ),
    (r#"{"type": "object", "oneOf": [{"required": ["b"]}, {"required": ["c"]}]}"#, &[]),
    (
        r#"{"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["b"],
            "items": {"type": "object", "properties": {"b": {"type": "string"}}}}"#,
        &[
            ".items.properties[b].default: Required value: this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property",
        ],
    ),
    (
        r#"{"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "object", "properties": {"b": {"type": "string"}}}}"#,
        &[
            ".items.x-kubernetes-map-type: Invalid value: null: must be atomic as item of a list with x-kubernetes-list-type=set",
        ],
    ),
    (
        r#"{"type": "object", "x-kubernetes-embedded-resource": true}"#,
        &[
            ".properties: Required value: must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields",
        ],
    ),
    (
        r#"{"type": "integer", "default": "x"}"#,
        &[r#".default: Invalid value: "string":  in body must be of type integer: "string""#],
    ),
    (
        r#"{"type": "object", "required": ["b"], "properties": {"b": {"type": "string", "default": "x"}}, "default": {}}"#,
        &[".default.b: Required value"],
    ),
    (
        r#"{"type": "object", "properties": {"b": {"type": "string"}}, "default": {"c": 1}}"#,
        &[r#".default: Invalid value: {"c":1}: must not have unknown fields"#],
    ),
    (r#"{"type": "string", "default": null}"#, &[]),
    (
        r#"{"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["b"],
            "items": {"type": "object", "required": ["b"], "properties": {"b": {"type": "string", "nullable": true}}}}"#,
        &[
            ".items.properties[b].nullable: Forbidden: this property is in x-kubernetes-list-map-keys, so it cannot be nullable",
        ],
    ),
    (
        r#"{"type": "string", "x-kubernetes-validations": [{"message": "x"}]}"#,
        &[".x-kubernetes-validations[0].rule: Required value: rule is not specified"],
    ),
    // Defaults of additional properties are not checked, and metadata defaults may have undeclared fields.
    (r#"{"type": "object", "additionalProperties": {"type": "string", "default": 1}}"#, &[]),
    (
        r#"{"type": "object", "x-kubernetes-embedded-resource": true, "properties": {
            "metadata": {"type": "object", "default": {"labels": {"a": "b"}}}}}"#,
        &[],
    ),
];
