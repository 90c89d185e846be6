//! Compares the type table with the OpenAPI document of a real 1.35 API server. Later versions may add to it and
//! change which fields are required, but everything that it has must stay.

use std::collections::{BTreeMap, BTreeSet};

use api::{
    openapi,
    schema::types::{self, Field, Shape},
};

#[path = "../../examples/generate/digest.rs"]
mod digest;

/// `Definition, field, patch strategy, merge key, list type, list map keys` of every list of a real server.
const MERGE_KEYS: &str = include_str!("../../testdata/merge-keys.tsv");

/// The digest of a real server's OpenAPI document. The generator's `--check` compares it with the document.
const SERVER: &str = include_str!("../../testdata/server.tsv");

#[test]
fn merge_keys_are_those_of_a_real_server() {
    let mut compared = 0;
    for line in MERGE_KEYS.lines().skip(1) {
        let columns: Vec<_> = line.split('\t').collect();
        let [definition, field, strategy, key, list_type, map_keys, map_type, ..] = columns[..] else {
            panic!("{line}");
        };
        let t = types::table().named(definition.trim_start_matches("io.k8s.")).expect(definition);
        if field == "(self)" {
            assert_eq!(t.atomic, map_type == "atomic", "{definition}");
            continue;
        }
        let f = t.field(field).expect(line);
        let topology = if list_type.is_empty() { map_type } else { list_type };
        let ours = (f.patch_strategy, f.patch_key, f.list_type, f.map_keys);
        assert_eq!(ours, (strategy, key, topology, map_keys), "{definition} {field}");
        compared += 1;
    }
    assert!(compared > 400, "{compared}");
}

fn ours(shape: &Shape) -> String {
    let with = |name: &str, format: &str| {
        if format.is_empty() { name.to_owned() } else { format!("{name}:{format}") }
    };
    match shape {
        Shape::Any => "any".to_owned(),
        Shape::Object => "object".to_owned(),
        Shape::String(format) => with("string", format),
        Shape::Integer(format) => with("integer", format),
        Shape::Number => "number:double".to_owned(),
        Shape::Boolean => "boolean".to_owned(),
        Shape::List(item) => format!("[{}", ours(item)),
        Shape::Map(value) => format!("{{{}", ours(value)),
        Shape::Ref(_) => format!("#{}", shape.target().expect("a type of the table").name),
    }
}

/// The digest's lines whose first column is `sort`, split into columns.
fn lines(sort: &str) -> impl Iterator<Item = Vec<&'static str>> {
    SERVER.lines().map(|line| line.split('\t').collect::<Vec<_>>()).filter(move |line| line[0] == sort)
}

/// The last two columns of a type's line in the digest: a hash of its descriptions, and its fields.
fn columns(name: &str) -> (String, String) {
    let field = |f: &'static Field| digest::Field {
        name: f.name,
        shape: ours(&f.shape),
        required: f.required,
        text: types::text(f.description),
    };
    let all = digest::fields_columns(
        name,
        types::table().named(name).expect(name).fields.iter().map(field).collect(),
    );
    let (texts, fields) = all.split_once('\t').unwrap_or((&all, ""));
    (texts.into(), fields.into())
}

#[test]
fn types_have_the_fields_of_a_real_server() {
    let mut same_texts = 0;
    for line in lines("type") {
        let (texts, fields) = columns(line[1]);
        let ours: BTreeSet<&str> = fields.split(' ').map(|field| field.trim_end_matches('!')).collect();
        for field in line[4..].iter().flat_map(|fields| fields.split(' ')) {
            assert!(ours.contains(field.trim_end_matches('!')), "{} lacks {field}", line[1]);
        }
        same_texts += usize::from(texts == line[3]);
    }
    assert!(same_texts > 450, "{same_texts}");
}

fn builtin_document() -> serde_json::Value {
    serde_json::from_slice(&openapi::v2_json(&api::Catalog::builtin(), &[])).unwrap_or_default()
}

#[test]
fn unchanged_definitions_are_those_of_a_real_server() {
    let is_unchanged = |line: &Vec<&str>| columns(line[1]).1 == line[4..].concat();
    let theirs: BTreeMap<&str, &str> = lines("type").filter(is_unchanged).map(|l| (l[1], l[2])).collect();
    let document = builtin_document();
    let mut compared = 0;
    for (name, definition) in digest::definitions(&document) {
        let name = digest::short(name);
        let Some(hash) = theirs.get(name) else { continue };
        assert_eq!(digest::definition_hash(name, definition), *hash, "{name}: {definition:#}");
        compared += 1;
    }
    assert!(compared > 580, "{compared}");
}

#[test]
fn paths_are_those_of_a_real_server_and_of_later_versions() {
    let ours = digest::operations(&builtin_document());
    let theirs: BTreeSet<String> = lines("operation").map(|l| l.join("\t")).collect();
    let kind = |line: &str| line.rsplit('\t').next().map(str::to_owned);
    let known: BTreeSet<_> = theirs.iter().map(|line| kind(line)).collect();
    let missing: Vec<_> = theirs.difference(&ours).take(10).collect();
    let extra: Vec<_> =
        ours.difference(&theirs).filter(|line| known.contains(&kind(line))).take(10).collect();
    assert!(missing.is_empty() && extra.is_empty(), "missing {missing:#?}\nextra {extra:#?}");
    assert!(ours.len() > 500);
}
