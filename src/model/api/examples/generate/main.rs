//! Generates `schema/k8s.tsv`. Types, required fields and descriptions come from the regular sources of
//! `k8s-openapi`, parsed line by line. Protobuf tags, markers and zero values come from Kubernetes' Go modules.
//!
//! Run `cargo run -p api --example generate -- [--check] [SWAGGER.json]` after a version upgrade. With the output of
//! `kubectl get --raw /openapi/v2` it makes `testdata/server.tsv` too. `--check` writes nothing, and fails if a
//! committed file differs. This is not a build script because a fresh machine lacks the sources at build time.

mod digest;
mod go;
mod proto;
mod retired;

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use proto::{MessageField, Messages, marker, message, message_field, prose};

/// The version of Kubernetes whose types are read from k8s-openapi.
const VERSION: &str = "v1_37";
const TABLE: &str = "schema/k8s.tsv";
const HEADER: &str =
    "# Made by examples/generate from k8s-openapi and Kubernetes' Go modules. Do not edit.\n";

fn main() -> io::Result<()> {
    let mut arguments = std::env::args_os().skip(1).peekable();
    let check = arguments.next_if(|argument| argument == "--check").is_some();
    let swagger = arguments.next().map(fs::read).transpose()?;
    let openapi =
        openapi_sources().ok_or_else(|| io::Error::other(format!("k8s-openapi has no {VERSION}")))?;
    let zeros = go::zeros()?;
    let new = table(&openapi, &proto::messages(&go::modules()?)?, &zeros)?;
    let all = retired::keep(&fs::read_to_string(in_crate(TABLE))?, &new);
    emit(TABLE, &format!("{HEADER}{all}"), check)?;
    let Some(swagger) = swagger else { return Ok(()) };
    emit("testdata/server.tsv", &digest::of(&serde_json::from_slice(&swagger)?), check)
}

fn in_crate(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

/// Writes a file of this crate if its text has changed; with `check`, fails instead.
fn emit(name: &str, text: &str, check: bool) -> io::Result<()> {
    if fs::read(in_crate(name)).is_ok_and(|committed| committed == text.as_bytes()) {
        println!("{name}: up to date");
        return Ok(());
    }
    if check {
        return Err(io::Error::other(format!("{name} is out of date: run the generator without --check")));
    }
    println!("{name}: writing {} lines, {} bytes", text.lines().count(), text.len());
    fs::write(in_crate(name), text)
}

/// The folder of [`VERSION`] in the sources of k8s-openapi.
fn openapi_sources() -> Option<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let arguments = ["metadata", "--format-version", "1", "--locked"];
    let output = Command::new(cargo).args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output().ok()?;
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
    let package = metadata["packages"].as_array()?.iter().find(|p| p["name"] == "k8s-openapi")?;
    let folder = Path::new(package["manifest_path"].as_str()?).parent()?.join("src").join(VERSION);
    folder.exists().then_some(folder)
}

/// The lines of all types that [`VERSION`] has.
fn table(openapi: &Path, messages: &Messages, zeros: &go::Zeros) -> io::Result<String> {
    let mut types = BTreeMap::new();
    for file in files(openapi, "rs")? {
        for t in parse_file(&fs::read_to_string(&file)?) {
            types.insert(t.name.clone(), t);
        }
    }
    let lists: Vec<_> = types.values().filter_map(|t| list_type(t, messages)).collect();
    let mut out = String::new();
    for t in types.values().chain(&lists) {
        write_type(&mut out, t, messages, zeros);
    }
    Ok(out)
}

fn files(folder: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(self::files(&path, extension)?);
        } else if path.extension().is_some_and(|e| e == extension) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// A definition as k8s-openapi has it.
struct Definition {
    name: String,
    kinds: Vec<(String, String, String)>,
    list_kind: String,
    schema: Json,
}

/// The JSON in a `json_schema!` call, with references.
#[derive(Clone, Debug)]
enum Json {
    Object(Vec<(String, Json)>),
    List(Vec<Json>),
    Text(String),
    Bool,
    /// A reference, and the description that overrides its own.
    Reference(String, String),
}

impl Json {
    fn get(&self, key: &str) -> Option<&Json> {
        match self {
            Self::Object(fields) => fields.iter().find(|(k, _)| k == key).map(|(_, v)| v),
            _ => None,
        }
    }

    fn text(&self, key: &str) -> &str {
        match self.get(key) {
            Some(Self::Text(text)) => text,
            _ => "",
        }
    }

    fn fields(&self, key: &str) -> &[(String, Json)] {
        match self.get(key) {
            Some(Self::Object(fields)) => fields,
            _ => &[],
        }
    }

    fn list(&self, key: &str) -> Vec<&str> {
        match self.get(key) {
            Some(Self::List(items)) => items
                .iter()
                .filter_map(|i| if let Self::Text(t) = i { Some(t.as_str()) } else { None })
                .collect(),
            _ => Vec::new(),
        }
    }
}

fn parse_file(text: &str) -> Vec<Definition> {
    let Some(name) = between(text, "// Generated from definition ", "\n") else { return Vec::new() };
    let Some(schema) = text.split("json_schema!(").nth(1) else { return Vec::new() };
    let (schema, _) = Parser { rest: schema }.value();
    let constant = |name: &str| between(text, &format!("const {name}: &'static str = \""), "\"");
    let mut kinds = Vec::new();
    if text.contains("impl crate::Resource for ") {
        let all = (constant("GROUP"), constant("VERSION"), constant("KIND"));
        if let (Some(group), Some(version), Some(kind)) = all {
            kinds.push((group.to_owned(), version.to_owned(), kind.to_owned()));
        }
    }
    let list_kind = constant("LIST_KIND").unwrap_or_default().to_owned();
    vec![Definition { name: name.to_owned(), kinds, list_kind, schema }]
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    let start = text.find(before)? + before.len();
    Some(&text[start..start + text[start..].find(after)?])
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn value(mut self) -> (Json, &'a str) {
        self.rest = self.rest.trim_start();
        match self.rest.as_bytes().first() {
            Some(b'{') => self.object(),
            Some(b'[') => self.list(),
            Some(b'"') => {
                let (text, rest) = string(self.rest);
                (Json::Text(text), rest)
            }
            Some(b'(') => self.parenthesis(),
            Some(b'_') => self.reference(""),
            Some(b't' | b'f') => (Json::Bool, self.rest.trim_start_matches(char::is_alphabetic)),
            _ => panic!("unexpected in json_schema!: {:.80}", self.rest),
        }
    }

    fn object(self) -> (Json, &'a str) {
        let mut fields = Vec::new();
        let mut rest = self.rest[1..].trim_start();
        while !rest.starts_with('}') {
            let (key, after) = string(rest);
            let after = after.trim_start().strip_prefix(':').expect("a colon after a key");
            let (value, after) = Parser { rest: after }.value();
            fields.push((key, value));
            let after = after.trim_start();
            rest = after.strip_prefix(',').unwrap_or(after).trim_start();
        }
        (Json::Object(fields), &rest[1..])
    }

    fn list(self) -> (Json, &'a str) {
        let mut items = Vec::new();
        let mut rest = self.rest[1..].trim_start();
        while !rest.starts_with(']') {
            let (value, after) = Parser { rest }.value();
            items.push(value);
            let after = after.trim_start();
            rest = after.strip_prefix(',').unwrap_or(after).trim_start();
        }
        (Json::List(items), &rest[1..])
    }

    /// Parses a value in parentheses: either a plain value, or a block that sets the description of a
    /// reference.
    fn parenthesis(self) -> (Json, &'a str) {
        let inner = self.rest[1..].trim_start();
        let Some(block) = inner.strip_prefix('{').filter(|b| b.trim_start().starts_with("let mut")) else {
            let (value, rest) = Parser { rest: inner }.value();
            return (value, rest.trim_start().strip_prefix(')').expect("a closing parenthesis"));
        };
        let at = block.find("__gen").expect("a reference in the block");
        let (_, after) = Parser { rest: &block[at..] }.reference("");
        let at = after.find("\"description\".into(), ").expect("a description in the block");
        let (description, after) = string(&after[at + "\"description\".into(), ".len()..]);
        let (reference, _) =
            Parser { rest: &block[block.find("__gen").expect("seen above")..] }.reference(&description);
        let end = after.find("})").expect("the end of the block");
        (reference, &after[end + 2..])
    }

    /// `__gen.subschema_for::<crate::api::core::v1::PodSpec>()`.
    fn reference(self, description: &str) -> (Json, &'a str) {
        let path = between(self.rest, "subschema_for::<", ">()").expect("a type");
        let rest = &self.rest[self.rest.find(">()").expect("seen above") + 3..];
        let name = path.trim_start_matches("crate::").replace("::", ".");
        (Json::Reference(definition_name(&name), description.to_owned()), rest)
    }
}

/// Converts a Rust path to a definition name such as `api.core.v1.PodSpec`, restoring dashes in package
/// names.
fn definition_name(path: &str) -> String {
    path.replace("apiextensions_apiserver", "apiextensions-apiserver")
        .replace("kube_aggregator", "kube-aggregator")
}

/// A Rust string literal at the start of a text, and what follows it.
fn string(text: &str) -> (String, &str) {
    let body = text.strip_prefix('"').unwrap_or_else(|| panic!("no string: {text:.60}"));
    let mut out = String::new();
    let mut chars = body.char_indices();
    while let Some((i, c)) = chars.next() {
        match c {
            '"' => return (out, &body[i + 1..]),
            '\\' => match chars.next().map(|(_, c)| c) {
                Some('n') => out.push('\n'),
                Some('t') => out.push('\t'),
                Some('u') => {
                    let code: String =
                        chars.by_ref().map(|(_, c)| c).skip(1).take_while(|c| *c != '}').collect();
                    let code = u32::from_str_radix(&code, 16).expect("a code point");
                    out.push(char::from_u32(code).expect("a character"));
                }
                Some(c) => out.push(c),
                None => break,
            },
            c => out.push(c),
        }
    }
    panic!("unterminated string: {text:.60}")
}

/// Builds the definition of a kind's list type, such as PodList. k8s-openapi has only one generic list type.
fn list_type(item: &Definition, messages: &Messages) -> Option<Definition> {
    let (group, version, _) = item.kinds.first()?;
    let package = item.name.rsplit_once('.')?.0;
    let name = format!("{package}.{}", item.list_kind);
    let doc = message(messages, &name).filter(|_| !item.list_kind.is_empty())?;
    let text = |s: &str| Json::Text(s.to_owned());
    let field_doc =
        |field: &str| doc.fields.iter().find(|f| f.name == field).map(|f| prose(&f.doc)).unwrap_or_default();
    let typed = |key: &str| item.schema.fields("properties").iter().find(|(k, _)| k == key).cloned();
    let items = Json::Object(vec![
        ("description".into(), text(&field_doc("items"))),
        ("type".into(), text("array")),
        ("items".into(), Json::Reference(item.name.trim_start_matches("io.k8s.").into(), String::new())),
    ]);
    let meta = Json::Reference("apimachinery.pkg.apis.meta.v1.ListMeta".into(), field_doc("metadata"));
    let mut properties: Vec<_> = typed("apiVersion").into_iter().collect();
    properties.push(("items".into(), items));
    properties.extend(typed("kind"));
    properties.push(("metadata".into(), meta));
    let schema = Json::Object(vec![
        ("description".into(), text(&prose(&doc.doc))),
        ("type".into(), text("object")),
        ("properties".into(), Json::Object(properties)),
        ("required".into(), Json::List(vec![text("items")])),
    ]);
    let kinds = vec![(group.clone(), version.clone(), item.list_kind.clone())];
    Some(Definition { name, kinds, list_kind: String::new(), schema })
}

fn write_type(out: &mut String, t: &Definition, messages: &Messages, zeros: &go::Zeros) {
    let name = t.name.trim_start_matches("io.k8s.");
    let kinds: Vec<_> = t.kinds.iter().map(|(g, v, k)| format!("{g}/{v}/{k}")).collect();
    let doc = message(messages, &t.name).map(|m| m.doc.as_slice()).unwrap_or_default();
    let atomic = if marker(doc, "structType") == ["atomic"] { "atomic" } else { "" };
    let underlying = if t.schema.fields("properties").is_empty() { shape(&t.schema) } else { String::new() };
    let description = escape(t.schema.text("description"));
    writeln!(out, "T\t{name}\t{}\t{atomic}\t{underlying}\t{description}", kinds.join(","))
        .expect("to a string");
    let required = t.schema.list("required");
    for (json, schema) in t.schema.fields("properties") {
        // apiVersion and kind are in the envelope, not in the message.
        let typed = !t.kinds.is_empty() && matches!(json.as_str(), "apiVersion" | "kind");
        let field = if typed { None } else { message_field(messages, &t.name, json) }.unwrap_or_default();
        // k8s-openapi makes these required for its own convenience.
        let implied = json == "metadata" && !t.kinds.is_empty() && name != "api.core.v1.Event";
        let defaulted = !marker(&field.doc, "default").is_empty();
        let required = required.contains(&json.as_str()) && !implied && !defaulted;
        let zero = zeros.get(&(name.to_owned(), json.clone())).map_or("", String::as_str);
        write_field(out, json, schema, &field, required, zero);
    }
}

fn write_field(
    out: &mut String,
    json: &str,
    schema: &Json,
    field: &MessageField,
    required: bool,
    zero: &str,
) {
    let description = match schema {
        Json::Reference(_, description) => description,
        other => other.text("description"),
    };
    let one = |name: &str| marker(&field.doc, name).first().copied().unwrap_or_default().to_owned();
    let list_type = ["listType", "mapType", "structType"].map(one).into_iter().find(|t| !t.is_empty());
    let columns = [
        "F".to_owned(),
        json.to_owned(),
        shape(schema),
        field.tag.clone(),
        if required { "required" } else { "" }.to_owned(),
        list_type.unwrap_or_default(),
        marker(&field.doc, "listMapKey").join(","),
        marker(&field.doc, "patchStrategy").join(","),
        one("patchMergeKey"),
        default_value(&one("default")),
        zero.to_owned(),
        escape(description),
    ];
    writeln!(out, "{}", columns.join("\t")).expect("to a string");
}

/// A default as JSON; two refer to Go constants.
fn default_value(marker: &str) -> String {
    match marker {
        "ref(AzureDataDiskCachingReadWrite)" => "\"ReadWrite\"".to_owned(),
        "ref(AzureSharedBlobDisk)" => "\"Shared\"".to_owned(),
        other => other.to_owned(),
    }
}

/// A type in the table's notation: `string:FORMAT`, `[ITEM`, `{VALUE`, `#DEFINITION`, `any`.
fn shape(schema: &Json) -> String {
    if let Json::Reference(name, _) = schema {
        return format!("#{name}");
    }
    let format = schema.text("format");
    match schema.text("type") {
        "array" => format!("[{}", schema.get("items").map_or_else(|| "any".into(), shape)),
        "object" => match schema.get("additionalProperties") {
            Some(values) => format!("{{{}", shape(values)),
            None => "object".to_owned(),
        },
        "" => "any".to_owned(),
        simple if format.is_empty() => simple.to_owned(),
        simple => format!("{simple}:{format}"),
    }
}

fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n").replace('\t', "\\t")
}
