//! The messages of k8s-pb: protobuf tags, and comments with Go's markers.

use std::{collections::BTreeMap, fs, io, path::Path};

use super::{between, files};

/// A protobuf message as k8s-pb has it.
#[derive(Default)]
pub(crate) struct Message {
    pub(crate) doc: Vec<String>,
    pub(crate) fields: Vec<MessageField>,
}

#[derive(Clone, Default)]
pub(crate) struct MessageField {
    /// Lower case, letters and digits only: comparable with a JSON name.
    pub(crate) name: String,
    kind: String,
    pub(crate) tag: String,
    pub(crate) doc: Vec<String>,
}

pub(crate) type Messages = BTreeMap<String, Message>;

/// All messages by `module.struct`, in lower case.
pub(crate) fn messages(pb: &Path) -> io::Result<Messages> {
    let mut messages = Messages::new();
    for file in files(pb, "rs")? {
        let module = file.parent().and_then(|p| p.strip_prefix(pb).ok()).expect("below the folder").display();
        let module = module.to_string().replace('/', ".");
        parse_messages(&module, &fs::read_to_string(&file)?, &mut messages);
    }
    Ok(messages)
}

fn parse_messages(module: &str, text: &str, messages: &mut Messages) {
    let (mut doc, mut tag, mut current) = (Vec::new(), String::new(), None::<String>);
    let mut lines = text.lines().map(str::trim);
    while let Some(line) = lines.next() {
        if let Some(comment) = line.strip_prefix("///") {
            doc.push(comment.strip_prefix(' ').unwrap_or(comment).to_owned());
        } else if line.starts_with("#[prost(") {
            tag = between(line, "tag = \"", "\"").unwrap_or_default().to_owned();
        } else if let Some(name) = line.strip_prefix("pub struct ") {
            let name = name.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
            let name = format!("{module}.{name}").to_lowercase();
            let fields = Vec::new();
            messages.insert(name.clone(), Message { doc: std::mem::take(&mut doc), fields });
            current = Some(name);
        } else if let Some((name, kind)) = line.strip_prefix("pub ").and_then(|l| l.split_once(':')) {
            let Some(message) = current.as_ref().and_then(|c| messages.get_mut(c)) else { continue };
            let mut kind = kind.trim().to_owned();
            while !kind.ends_with(',') {
                kind.push_str(lines.next().expect("a field's type ends with a comma"));
            }
            let field = MessageField {
                name: plain(name.trim_start_matches("r#")),
                kind,
                tag: std::mem::take(&mut tag),
                doc: std::mem::take(&mut doc),
            };
            message.fields.push(field);
        } else if line == "}" {
            current = None;
        } else if !line.starts_with("#[") {
            doc.clear();
        }
    }
}

fn plain(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).collect::<String>().to_lowercase()
}

/// The message of a definition.
pub(crate) fn message<'a>(messages: &'a Messages, definition: &str) -> Option<&'a Message> {
    let name = definition.trim_start_matches("io.k8s.").replace('-', "_").to_lowercase();
    messages.get(&name)
}

/// Finds the protobuf field for a JSON field. A struct that is inlined in JSON is nested in protobuf, so the
/// tag of each of its fields is a path such as `1.3`.
pub(crate) fn message_field(messages: &Messages, definition: &str, json: &str) -> Option<MessageField> {
    let own = message(messages, definition)?;
    let wanted = plain(json);
    if let Some(field) = own.fields.iter().find(|f| f.name == wanted) {
        return Some(field.clone());
    }
    // An inline struct's field is named after its type (`handler` of ProbeHandler).
    let package = definition.trim_start_matches("io.k8s.").rsplit_once('.')?.0;
    own.fields.iter().find_map(|outer| {
        let inner = resolve(package, &outer.kind)?;
        let (_, kind) = inner.rsplit_once('.')?;
        let field = plain(kind).ends_with(&outer.name).then(|| message_field(messages, &inner, json))??;
        Some(MessageField { tag: format!("{}.{}", outer.tag, field.tag), ..field })
    })
}

/// Resolves `kind`, the Rust type `Option<PATH>` of a message field, to a definition name. PATH is relative
/// to `package`.
fn resolve(package: &str, kind: &str) -> Option<String> {
    let path = between(kind, "Option<", ">")?.trim_end_matches(',').trim();
    let mut package: Vec<_> = package.split('.').collect();
    for part in path.split("::") {
        if part == "super" {
            package.pop()?;
        } else {
            package.push(part);
        }
    }
    Some(package.join("."))
}

/// A comment's text without markers, joined into paragraphs as Kubernetes' generator does.
pub(crate) fn prose(doc: &[String]) -> String {
    let mut out = String::new();
    for line in doc.iter().map(|l| l.trim()).take_while(|l| *l != "---").filter(|l| !l.starts_with('+')) {
        if line.is_empty() {
            out.push_str("\n\n");
        } else {
            if !out.is_empty() && !out.ends_with('\n') {
                out.push(' ');
            }
            out.push_str(line);
        }
    }
    // prost wraps bare URLs in angle brackets.
    out.trim().replace("<http", "http").replace('>', "")
}

pub(crate) fn marker<'a>(doc: &'a [String], name: &str) -> Vec<&'a str> {
    doc.iter().filter_map(|l| l.trim().strip_prefix('+')?.strip_prefix(name)?.strip_prefix('=')).collect()
}
