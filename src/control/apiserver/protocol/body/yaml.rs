//! Parses YAML as Kubernetes does: YAML 1.1, in which a file mode such as `0644` is octal.

use api::{Object, codec::strict, meta::status::Status};
use bytes::Bytes;
use serde::Deserialize;
use serde_saphyr::{Error, Spanned, budget::BudgetBreach, options::DuplicateKeyPolicy};

/// Maximum number of values in a document after alias expansion.
const MAX_VALUES: usize = 250_000;
/// The parser keeps a copy of the text of each nested YAML anchor. All copies together may be at most this
/// many times the size limit.
const MAX_ANCHOR_COPIES: usize = 4;

/// A field name with its position in the document.
#[derive(Deserialize)]
#[serde(transparent)]
struct Name(Spanned<String>);

impl From<Name> for strict::Name {
    fn from(Name(name): Name) -> Self {
        Self { line: Some(name.referenced.line()), text: name.value }
    }
}

/// Why a body is not a YAML object.
#[derive(Debug)]
pub(super) enum ReadError {
    /// The parser's message.
    Malformed(String),
    /// The document is valid YAML, but not an object.
    NotAnObject(Status),
}

impl From<ReadError> for Status {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Malformed(why) => Status::bad_request(format!("error converting YAML to JSON: {why}")),
            ReadError::NotAnObject(status) => status,
        }
    }
}

/// Parses an object and reports its duplicate fields (`line 5: key "a" already set in map`). After alias
/// expansion the document may have at most `limit` bytes of text.
pub(super) fn read(bytes: &Bytes, limit: usize) -> Result<(Object, Vec<String>), ReadError> {
    // Clients usually send apply patches as JSON, which the JSON parser reads faster. On errors or
    // duplicates, fall back to the YAML parser, which reports line numbers.
    if let Some(read) = strict::from_json(bytes).ok().filter(|(_, duplicates)| duplicates.is_empty()) {
        return Ok(read);
    }
    let text = std::str::from_utf8(bytes).map_err(|e| ReadError::Malformed(e.to_string()))?;
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        legacy_octal_numbers: true,
        // The parser charges each alias expansion to the budget before copying, so the number of aliases
        // needs no limit.
        budget: serde_saphyr::budget! {
            max_total_scalar_bytes: limit,
            max_nodes: MAX_VALUES,
            max_recorded_anchor_bytes: MAX_ANCHOR_COPIES * limit,
            enforce_alias_anchor_ratio: false,
        },
    };
    let read = serde_saphyr::with_deserializer_from_str_with_options(first_document(text), options, |from| {
        strict::value::<Name, _>(from)
    });
    let (value, duplicates) = read.map_err(|error| {
        ReadError::Malformed(match exceeded_limit(&error, limit) {
            Some(limit) => format!(
                "yaml: document contains excessive aliasing or is too large: with its aliases expanded it exceeds \
                 the limit of {limit}"
            ),
            // Omit the snippet: it may contain a secret, and errors appear in the audit log.
            None => error.without_snippet().to_string(),
        })
    })?;
    Ok((Object::try_from(value).map_err(ReadError::NotAnObject)?, duplicates))
}

/// The first document of a stream. Kubernetes ignores the others.
fn first_document(text: &str) -> &str {
    let (mut end, mut begun) = (0, false);
    for line in text.split_inclusive('\n') {
        let rest =
            line.strip_prefix("---").filter(|rest| rest.chars().next().is_none_or(char::is_whitespace));
        if begun && rest.is_some() {
            break;
        }
        begun |= !line.starts_with('%') && line.trim_start().starts_with(|c| c != '#');
        end += line.len();
    }
    &text[..end]
}

/// The size limit that a parse error reports as exceeded, if any.
fn exceeded_limit(error: &Error, limit: usize) -> Option<String> {
    match error.without_snippet() {
        Error::AliasError { error, .. } => exceeded_limit(error, limit),
        Error::Budget { breach: BudgetBreach::ScalarBytes { .. }, .. } => Some(format!("{limit} bytes")),
        Error::Budget { breach: BudgetBreach::Nodes { .. }, .. } => Some(format!("{MAX_VALUES} values")),
        Error::Budget {
            breach: BudgetBreach::RecordedAnchorBytes { .. } | BudgetBreach::RecordedAnchorEvents { .. },
            ..
        } => Some("what anchors may hold".to_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const LIMIT: usize = 3 << 20;

    #[test]
    fn aliases_expand_up_to_a_limit() {
        let large = "x".repeat(LIMIT / 3 - 100);
        let levels = |first: &str| {
            let next = |i: usize| format!("a{i}: &a{i} [{}]\n", format!("*a{},", i - 1).repeat(9));
            format!("a0: &a0 {first}\n{}", (1..12).map(next).collect::<String>())
        };
        for text in [format!("a: &a {large}\nb: [*a, *a]"), format!("a: &a x\nb: [{}]", "*a,".repeat(1000))] {
            let object = read(&text.into(), LIMIT).unwrap().0.into_value();
            assert_eq!(object["b"][1], object["a"]);
        }
        for (text, limit) in [
            (format!("a: &a {large}\nb: [*a, *a, *a]"), "3145728 bytes"),
            (format!("a: &a {large}\nb: [{}]", "{*a : 1},".repeat(3)), "3145728 bytes"),
            (format!("a: &a {{k: {large}}}\nb: [{}]", "{<<: *a},".repeat(3)), "3145728 bytes"),
            (levels(&"x".repeat(1000)), "3145728 bytes"),
            (levels("[]"), "250000 values"),
            (format!("a: {}\"\\n{large}\"{}", "&a [".repeat(20), "]".repeat(20)), "what anchors may hold"),
        ] {
            let status = Status::from(read(&text.into(), LIMIT).unwrap_err());
            let why = status.message();
            assert!(
                status.code() == 400 && why.contains("excessive aliasing") && why.ends_with(limit),
                "{why:.300}"
            );
        }
    }

    #[test]
    fn yaml_is_read_as_go_reads_it() {
        let check = |text: &'static str, expect: Value, duplicates: &[&str]| {
            let (object, found) = read(&Bytes::from_static(text.as_bytes()), LIMIT).unwrap();
            assert_eq!(
                (object.into_value(), found),
                (expect, duplicates.iter().map(ToString::to_string).collect())
            );
        };
        check(
            "a: 0644\nb: 10\nc: 0x10\nd: 0\ne: '010'\n",
            json!({"a": 420, "b": 10, "c": 16, "d": 0, "e": "010"}),
            &[],
        );
        check("# a\n\n---\na: 1\n---b: 2\n--- # b\na: [", json!({"a": 1, "---b": 2}), &[]);
        check(
            "spec:\n  a: v\n  a: w\n  l:\n  - {x: 1, x: 2}\n  a: z\n",
            json!({"spec": {"a": "z", "l": [{"x": 2}]}}),
            &[
                "line 3: key \"a\" already set in map",
                "line 5: key \"x\" already set in map",
                "line 6: key \"a\" already set in map",
            ],
        );
    }
}
