//! The errors of the YAML parser, in the terms of `config.yaml`. Values are not quoted, because they may be passwords.

use clap::{Arg, Args, Command};
use serde_json::Value;
use serde_saphyr::{Error, MessageFormatter, UserMessageFormatter};

use crate::options::Options;

/// The form of an option's value, by the value name of its flag.
const FORMS: [(&str, &str); 5] = [
    ("COUNT", "a whole number of at least 1"),
    ("PERCENT", "a whole number from 1 to 100, without %"),
    ("DURATION", "a duration such as 90m, 12h or 7d"),
    ("FLAG", "a flag such as --v=4, or a list of flags"),
    ("KEY=VALUE", "KEY=VALUE, or a list of them"),
];

/// The line and the message of an error in `yaml`.
pub fn describe(error: &Error, yaml: &str) -> (Option<usize>, String) {
    let line = error.location().and_then(|location| usize::try_from(location.line()).ok());
    // The parser may blame an earlier line for one that is indented with a tab.
    let is_cause = |index: &usize| line == Some(index + 1) || breaks_syntax(yaml, *index);
    let text = line.and_then(|line| yaml.lines().nth(line.saturating_sub(1))).unwrap_or_default();
    match yaml.lines().position(is_indented_by_tab).filter(is_cause) {
        Some(index) => (Some(index + 1), "the line is indented with a tab: use spaces".to_owned()),
        None if text.contains('\u{a0}') => (line, "the line has a no-break space: use a plain one".into()),
        None if yaml.trim().is_empty() => (None, "the file is empty".into()),
        None => (line, message(error.without_snippet(), &keys_above(yaml, line.unwrap_or(0)))),
    }
}

/// `keys` lead to the error's line, the innermost first.
fn message(error: &Error, keys: &[&str]) -> String {
    let option = keys.iter().find_map(|key| Some((*key, flag(key)?)));
    let form = option.as_ref().and_then(|(key, flag)| Some(format!("{key} must be {}", form(flag)?)));
    let key = keys.first().copied().unwrap_or("the file");
    match error {
        Error::MultipleDocuments { .. } => {
            "a second YAML document begins here: remove the line with --- before it".into()
        }
        Error::UnknownAnchor { .. } => "a value that begins with * needs quotes".into(),
        Error::DuplicateMappingKey { .. } => format!("duplicate key {key}: keep one, with all of its values"),
        Error::SerdeMissingField { field, .. } => format!("the key {field} is missing"),
        Error::SerdeUnknownField { field, expected, .. } => unknown_key(field, expected),
        Error::SerdeUnknownVariant { expected, .. } => {
            format!("{key} must be one of {}", expected.join(", "))
        }
        Error::InvalidScalar { ty, .. } if ty.starts_with("bool") => format!("{key} must be true or false"),
        Error::Unexpected { expected, .. } if expected.starts_with("mapping") => {
            format!("{key} must consist of lines of the form \"key: value\"")
        }
        Error::InvalidScalar { .. }
        | Error::Unexpected { .. }
        | Error::NullIntoString { .. }
        | Error::SerdeInvalidType { .. }
        | Error::SerdeInvalidValue { .. } => form.unwrap_or_else(|| {
            format!("{key} has the wrong form: see {}", host_base::manual::page("configuration.md"))
        }),
        Error::Message { msg, .. } => form.unwrap_or_else(|| format!("{key}: {msg}")),
        other => format!("this is not valid YAML: {}", UserMessageFormatter.format_message(other)),
    }
}

/// The flag of an option.
fn flag(key: &str) -> Option<Arg> {
    let id = key.replace('-', "_");
    Options::augment_args(Command::new("")).get_arguments().find(|flag| flag.get_id() == id.as_str()).cloned()
}

fn form(flag: &Arg) -> Option<&'static str> {
    let name = flag.get_value_names()?.first()?;
    FORMS.iter().find(|(known, _)| name == known).map(|(_, form)| *form)
}

fn unknown_key(key: &str, known: &[&str]) -> String {
    let letters = |key: &str| key.replace(['-', '_'], "").trim_end_matches('s').to_lowercase();
    let in_backup = key.strip_prefix("backup-").unwrap_or(key);
    let is_backup_key =
        flag(in_backup).is_some_and(|flag| flag.get_long() == Some(&format!("backup-{in_backup}")));
    let advice = match known.iter().find(|known| letters(known) == letters(key)) {
        Some(similar) => format!("use {similar}"),
        None if is_backup_key => format!("put {in_backup} below \"backup:\", indented"),
        None => format!("the keys here are {}", known.join(", ")),
    };
    format!("unknown key {key:?}: {advice}")
}

/// The key on a line, if any, and those of the blocks that contain the line.
fn keys_above(yaml: &str, line: usize) -> Vec<&str> {
    let lines: Vec<&str> = yaml.lines().take(line).collect();
    let (mut keys, mut depth) = (Vec::new(), usize::MAX);
    for line in lines.into_iter().rev() {
        let text = line.trim_start_matches([' ', '-']);
        let indent = line.len() - text.len();
        let key = text.split_once(':').filter(|(key, value)| {
            key.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
                && (value.is_empty() || value.starts_with(' '))
        });
        if let Some((key, _)) = key.filter(|_| indent < depth) {
            keys.push(key);
            depth = indent;
        }
    }
    keys
}

/// Whether `yaml` is well-formed before the line with this index, but not with that line.
fn breaks_syntax(yaml: &str, index: usize) -> bool {
    let parses = |count: usize| {
        let head: String = yaml.split_inclusive('\n').take(count).collect();
        serde_saphyr::from_str::<Option<Value>>(&head).is_ok()
    };
    parses(index) && !parses(index + 1)
}

fn is_indented_by_tab(line: &str) -> bool {
    line.trim_start_matches(' ').starts_with('\t') && !line.trim().is_empty()
}
