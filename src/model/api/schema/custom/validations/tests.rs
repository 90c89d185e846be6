//! Compares with results recorded from Kubernetes' own libraries in `testdata/rules.txt`,
//! `testdata/fields.txt` and `testdata/costs.txt`.

use meta::field::Path;
use serde_json::{Value, json};

use crate::{
    cel::Program,
    schema::{Schema, custom::Compiler},
};

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// The errors in the schema of a spec or, if it is valid, in the spec itself.
fn error_texts(spec: &Value, old: &Value, new: &Value) -> Vec<String> {
    let schema = json!({"type": "object", "properties": {"spec": spec}});
    let errors = match Schema::from_open_api(&schema, &Path::root()) {
        Err(errors) => errors,
        Ok(schema) => {
            let object = |spec: &Value| json!({"metadata": {"name": "a"}, "spec": spec});
            let old = (!old.is_null()).then(|| object(old));
            schema.validate_update(&object(new), old.as_ref(), &Path::root())
        }
    };
    let texts =
        errors.iter().map(|error| error.to_string().replace("properties[spec]", "S").replace('\n', "\\n"));
    texts.collect()
}

#[test]
fn rules() {
    for line in include_str!("../testdata/rules.txt").lines().skip(2) {
        let (asked, expect) = line.split_once(" => ").unwrap_or_else(|| panic!("{line}"));
        let asked = parse(asked);
        assert_eq!(error_texts(&asked[0], &asked[1], &asked[2]).join(" | "), expect, "{line}");
    }
}

#[test]
fn fields_are_accessible_to_rules() {
    let mut lines = include_str!("../testdata/fields.txt").lines().skip(2).map(str::to_owned);
    let (spec, schema) = (parse(&lines.next().unwrap()), parse(&lines.next().unwrap()));
    for line in lines {
        let (rule, expect) = line.split_once(" => ").unwrap_or_else(|| panic!("{line}"));
        let mut schema = schema.clone();
        schema["x-kubernetes-validations"] = json!([{"rule": rule}]);
        let mut found = error_texts(&schema, &Value::Null, &spec);
        // Strip the rule that precedes the error message.
        for text in &mut found {
            if let Some((_, why)) = text.split_once("\"OptionalOldSelf\":null}: ") {
                *text = why.to_owned();
            }
        }
        assert_eq!(found.join(" | "), expect, "{rule}");
    }
}

#[test]
fn rule_costs_are_estimated() {
    let mut field = None;
    let mut wrong = Vec::new();
    for line in include_str!("../testdata/costs.txt").lines().skip(2) {
        let (asked, expect) = line.rsplit_once(" => ").unwrap_or_else(|| panic!("{line}"));
        let expect: u64 = expect.parse().unwrap();
        let found = if asked.starts_with("{\"type\"") {
            let node = Compiler::default().node(&parse(asked), &Path::root());
            let own = node.cel_field("selfType", false).unwrap();
            super::MAX_REQUEST_BYTES / (field.insert(own).shortest + 1)
        } else {
            let own = field.as_ref().unwrap();
            let variables = [("self", own.kind.clone()), ("oldSelf", own.kind.clone())];
            Program::typed(asked, &variables, Some(own)).unwrap_or_else(|why| panic!("{asked}: {why}")).cost
        };
        if found != expect {
            wrong.push(format!("{asked}: {found} instead of {expect}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_default_reports_why_its_rule_does_not_compile() {
    let rules = json!([{"rule": "'}: '"}]);
    let spec = json!({"type": "string", "default": "a", "x-kubernetes-validations": rules});
    let expect =
        r#"S.default: Invalid value: "string": rule compile error: cel expression must evaluate to a bool"#;
    assert_eq!(error_texts(&spec, &Value::Null, &Value::Null), [expect]);
}
