//! The messages of Kubernetes' protobuf definitions (`generated.proto`): tags, and comments with Go's markers.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use super::files;

#[derive(Default)]
pub(crate) struct Message {
    pub(crate) doc: Vec<String>,
    pub(crate) fields: Vec<MessageField>,
}

#[derive(Clone, Default)]
pub(crate) struct MessageField {
    /// Lower case, letters and digits only: comparable with a JSON name.
    pub(crate) name: String,
    /// The type of a single value, as [`key`] spells it. Empty for lists and maps.
    kind: String,
    pub(crate) tag: String,
    pub(crate) doc: Vec<String>,
}

/// Messages by [`key`].
pub(crate) type Messages = BTreeMap<String, Message>;

/// Reads the messages of all definitions in the folders of some Go modules.
pub(crate) fn messages(modules: &[PathBuf]) -> io::Result<Messages> {
    let mut messages = Messages::new();
    for module in modules {
        for file in files(module, "proto")?.iter().filter(|file| file.ends_with(Path::new("generated.proto")))
        {
            parse(&fs::read_to_string(file)?, &mut messages);
        }
    }
    Ok(messages)
}

fn parse(text: &str, messages: &mut Messages) {
    let (mut package, mut doc, mut current) = ("", Vec::new(), String::new());
    for line in text.lines().map(str::trim) {
        if let Some(comment) = line.strip_prefix("//") {
            doc.push(comment.strip_prefix(' ').unwrap_or(comment).to_owned());
            continue;
        }
        let doc = std::mem::take(&mut doc);
        match line.trim_end_matches(';').split_whitespace().collect::<Vec<_>>()[..] {
            ["package", name] => package = name,
            ["message", name, "{"] => {
                current = key(&format!("{package}.{name}"));
                messages.insert(current.clone(), Message { doc, fields: Vec::new() });
            }
            [label, kind, name, "=", tag] => {
                let kind = match (label, kind.strip_prefix('.')) {
                    ("optional", Some(absolute)) => key(absolute),
                    ("optional", None) => key(&format!("{package}.{kind}")),
                    _ => String::new(),
                };
                let field = MessageField { name: plain(name), kind, tag: tag.to_owned(), doc };
                messages.entry(current.clone()).or_default().fields.push(field);
            }
            _ => {}
        }
    }
}

/// One spelling for the name of a message and of an OpenAPI definition, such as `api.core.v1.pod`.
fn key(name: &str) -> String {
    name.trim_start_matches("k8s.io.").trim_start_matches("io.k8s.").replace('-', "_").to_lowercase()
}

fn plain(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphanumeric).collect::<String>().to_lowercase()
}

/// The message of a definition.
pub(crate) fn message<'a>(messages: &'a Messages, definition: &str) -> Option<&'a Message> {
    messages.get(&key(definition))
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
    own.fields.iter().filter(|outer| outer.kind.ends_with(&outer.name)).find_map(|outer| {
        let field = message_field(messages, &outer.kind, json)?;
        Some(MessageField { tag: format!("{}.{}", outer.tag, field.tag), ..field })
    })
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
    out.trim().to_owned()
}

pub(crate) fn marker<'a>(doc: &'a [String], name: &str) -> Vec<&'a str> {
    doc.iter().filter_map(|l| l.trim().strip_prefix('+')?.strip_prefix(name)?.strip_prefix('=')).collect()
}
