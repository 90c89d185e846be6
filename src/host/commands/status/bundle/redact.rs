//! Removes secrets from what goes into a bundle.
//!
//! There are three layers: free-form fields are removed from objects and configuration; the passwords found
//! there are removed wherever else they occur; and text is searched for patterns of keys, tokens and
//! passwords.

use std::collections::BTreeSet;

use host_config::sources::set_keys;
use machine::sources;
use regex::Regex;
use serde_json::Value;

const REMOVED: &str = "[removed]";
/// Fields of pods and other objects with arbitrary user content.
const FREE_FORM: [&str; 5] = ["annotations", "args", "command", "options", "volumeAttributes"];
/// Lists of name-value pairs. The names are kept and the values removed.
const NAMED_VALUES: [&str; 2] = ["env", "httpHeaders"];
/// A regular expression for the endings of field, flag and variable names whose values are secret.
const SECRET_NAME: &str = r"(?:pass(?:word|wd|phrase)?|secret|token|credentials?|auth|authorization|(?:access|api|certificate|client|private|secret)[-_]?key(?:[-_]?(?:data|id))?)";
/// The minimum length of a password that is removed wherever it occurs. A shorter one is removed only from
/// its own field, because elsewhere it would match ordinary words.
const MIN_SECRET_LENGTH: usize = 5;

pub(crate) struct Redactor {
    secret_name: Regex,
    /// Patterns of secrets. The first group of a match is kept, and the rest is removed.
    shapes: Vec<Regex>,
    known: BTreeSet<String>,
}

impl Redactor {
    pub(crate) fn new() -> Self {
        let quoted = r#"\\"(?:[^\\]|\\[^"])*\\"|"(?:[^"\\]|\\.)*"|'[^']*'"#;
        let shapes = [
            r"(?s)()-----BEGIN [A-Z ]*PRIVATE KEY-----(?:.*?-----END [A-Z ]*PRIVATE KEY-----|.*)".to_owned(),
            // Bootstrap tokens, whose first part is public, and JSON web tokens.
            r"\b([a-z0-9]{6}\.)[a-z0-9]{16}\b".to_owned(),
            r"()\beyJ[\w-]+\.[\w-]+\.[\w-]*".to_owned(),
            r"\b((?:Basic|Bearer) )[\w+/=.~-]{8,}".to_owned(),
            r#"(://)(?:[^\s"/@]+|[^\s"/:]+:[^\s"]*)@"#.to_owned(),
            format!(r#"(?i)({SECRET_NAME}\\?["']?\s*[:=]\s*\[?)(?:{quoted})"#),
            format!(r"(?i)({SECRET_NAME}=|password: +)\S+"),
            format!(r"(?i)(--[\w-]*{SECRET_NAME} +)[^\s-]\S*"),
            // The parser's message for a line of config.yaml that lacks its colon or space.
            format!("(?i)(unknown field `{SECRET_NAME})[^`]+"),
        ];
        let compile = |pattern: &String| Regex::new(pattern).expect("the patterns are constants");
        Self {
            secret_name: compile(&format!("(?i){SECRET_NAME}$")),
            shapes: shapes.iter().map(compile).collect(),
            known: BTreeSet::new(),
        }
    }

    /// A redactor that knows the passwords of this host's options.
    pub(crate) fn of_options() -> Self {
        let mut redactor = Self::new();
        redactor.configuration(&mut Value::Object(set_keys(&sources::current_options())));
        redactor
    }

    /// Makes [`Self::text`] remove this secret.
    pub(super) fn add_secret(&mut self, secret: &str) {
        if secret.trim().len() >= MIN_SECRET_LENGTH {
            self.known.insert(secret.trim().into());
        }
    }

    pub(crate) fn text(&self, text: &str) -> String {
        // The secrets are replaced in reverse sort order, so that a secret is replaced before any shorter
        // secret that is a prefix of it.
        let text =
            self.known.iter().rev().fold(text.to_owned(), |text, secret| text.replace(secret, REMOVED));
        let replacement = format!("${{1}}{REMOVED}");
        self.shapes.iter().fold(text, |text, shape| shape.replace_all(&text, &replacement).into_owned())
    }

    /// Applies [`Self::text`] to every string, which keeps the document well-formed.
    pub(crate) fn strings(&self, value: &mut Value) {
        each_leaf(value, &mut |leaf| {
            if let Value::String(text) = leaf {
                *text = self.text(text);
            }
        });
    }

    /// Removes the secret fields of a configuration file, and learns their values.
    pub(crate) fn configuration(&mut self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.configuration(item)),
            Value::Object(fields) => {
                for (name, field) in fields {
                    if self.secret_name.is_match(name) {
                        each_leaf(field, &mut |leaf| self.take(leaf));
                    } else if name.ends_with("proxy")
                        && let Some((user, host)) = field.as_str().and_then(|url| url.rsplit_once('@'))
                    {
                        let user = user.split_once("://").map_or(user, |(_, user)| user);
                        self.add_secret(user.split_once(':').map_or(user, |(_, password)| password));
                        *field = format!("{REMOVED}@{host}").into();
                    } else {
                        self.configuration(field);
                    }
                }
            }
            _ => {}
        }
    }

    /// Removes from API objects the fields in which users put passwords.
    pub(super) fn objects(&mut self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.objects(item)),
            Value::Object(fields) => {
                fields.remove("managedFields");
                for (name, field) in fields {
                    match field {
                        _ if FREE_FORM.contains(&name.as_str()) => each_leaf(field, &mut remove),
                        Value::Array(pairs) if NAMED_VALUES.contains(&name.as_str()) => {
                            pairs.iter_mut().for_each(|pair| self.named_value(pair));
                        }
                        // A termination message is the container's own output.
                        _ if name == "terminated" => field.get_mut("message").into_iter().for_each(remove),
                        _ => self.objects(field),
                    }
                }
            }
            _ => {}
        }
    }

    fn named_value(&mut self, pair: &mut Value) {
        let is_secret = pair["name"].as_str().is_some_and(|name| self.secret_name.is_match(name));
        match pair.get_mut("value") {
            Some(value) if is_secret => self.take(value),
            Some(value) => remove(value),
            None => {}
        }
    }

    fn take(&mut self, leaf: &mut Value) {
        match &*leaf {
            Value::Null | Value::Bool(_) => return,
            Value::String(text) => self.add_secret(text),
            number => self.add_secret(&number.to_string()),
        }
        remove(leaf);
    }
}

fn remove(leaf: &mut Value) {
    *leaf = REMOVED.into();
}

fn each_leaf(value: &mut Value, change: &mut impl FnMut(&mut Value)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| each_leaf(item, change)),
        Value::Object(fields) => fields.values_mut().for_each(|field| each_leaf(field, change)),
        leaf => change(leaf),
    }
}
