//! YAML as Kubernetes reads it: YAML 1.1, where `0644` is octal, and a mode of files.

use api::{Object, status::Status, strict};
use bytes::Bytes;
use serde::Deserialize;
use serde_saphyr::{Spanned, options::DuplicateKeyPolicy};

/// A field's name and where it is.
#[derive(Deserialize)]
#[serde(transparent)]
struct Name(Spanned<String>);

impl From<Name> for strict::Name {
    fn from(Name(name): Name) -> Self {
        Self { line: Some(name.referenced.line()), text: name.value }
    }
}

/// An object, and what to say about its duplicate fields: `line 5: key "a" already set in map`.
pub(super) fn read(bytes: &Bytes) -> api::Result<(Object, Vec<String>)> {
    // Clients send what they apply as JSON, whose own parser is faster. Only that of YAML knows the lines of mistakes.
    if let Some(read) = strict::from_json(bytes).ok().filter(|(_, duplicates)| duplicates.is_empty()) {
        return Ok(read);
    }
    let malformed = |why: String| Status::bad_request(format!("error converting YAML to JSON: {why}"));
    let text = std::str::from_utf8(bytes).map_err(|e| malformed(e.to_string()))?;
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::PassThrough, legacy_octal_numbers: true };
    let read = serde_saphyr::with_deserializer_from_str_with_options(text, options, |from| {
        strict::value::<Name, _>(from)
    });
    // The line with the mistake may hold a secret, and errors are in the audit log.
    let (value, duplicates) = read.map_err(|e| malformed(e.without_snippet().to_string()))?;
    Ok((Object::try_from(value)?, duplicates))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn yaml_is_read_as_go_reads_it() {
        let check = |text: &'static str, expect: Value, duplicates: &[&str]| {
            let (object, found) = read(&Bytes::from_static(text.as_bytes())).unwrap();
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
