//! The paths and definitions of a document. Each is encoded as soon as it is made, because a tree of values
//! is many times as large as its encoding.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// Encoded values in the order of their names, which is also the order in a `Value`.
pub(super) struct Entries {
    encode: fn(&Value) -> Vec<u8>,
    all: BTreeMap<String, Box<[u8]>>,
}

impl Entries {
    pub(super) fn new(encode: fn(&Value) -> Vec<u8>) -> Self {
        Self { encode, all: BTreeMap::new() }
    }

    pub(super) fn json() -> Self {
        Self::new(|value| value.to_string().into_bytes())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.all.contains_key(name)
    }

    /// Adds or replaces an entry.
    pub(super) fn insert(&mut self, name: String, value: &Value) {
        // The copy has none of the encoder's spare capacity.
        self.all.insert(name, Box::from((self.encode)(value).as_slice()));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.all.iter().map(|(name, bytes)| (name.as_str(), &**bytes))
    }
}

/// The two large sections of a document.
pub(super) struct Sections {
    pub(super) paths: Entries,
    pub(super) definitions: Entries,
}

impl Sections {
    /// An empty buffer that the whole document fits in.
    pub(super) fn buffer(&self) -> Vec<u8> {
        const FRAME: usize = 1024;
        const AROUND_ENTRY: usize = 16;
        let entries = self.paths.iter().chain(self.definitions.iter());
        let size: usize = entries.map(|(name, bytes)| name.len() + bytes.len() + AROUND_ENTRY).sum();
        Vec::with_capacity(FRAME + size)
    }

    /// The JSON of `frame`, with the sections as the values of `paths` and of `definitions` or `schemas`.
    pub(super) fn json(&self, frame: &Value) -> Vec<u8> {
        let mut out = self.buffer();
        self.write_field(&mut out, "", frame);
        out
    }

    fn write_field(&self, out: &mut Vec<u8>, name: &str, value: &Value) {
        match (name, value) {
            ("paths", _) => write_entries(out, &self.paths),
            ("definitions" | "schemas", _) => write_entries(out, &self.definitions),
            (_, Value::Object(fields)) => self.write_fields(out, fields),
            _ => out.extend_from_slice(value.to_string().as_bytes()),
        }
    }

    fn write_fields(&self, out: &mut Vec<u8>, fields: &Map<String, Value>) {
        out.push(b'{');
        for (i, (name, value)) in fields.iter().enumerate() {
            write_name(out, i, name);
            self.write_field(out, name, value);
        }
        out.push(b'}');
    }
}

fn write_entries(out: &mut Vec<u8>, entries: &Entries) {
    out.push(b'{');
    for (i, (name, bytes)) in entries.iter().enumerate() {
        write_name(out, i, name);
        out.extend_from_slice(bytes);
    }
    out.push(b'}');
}

/// Starts the field at index `i` of a JSON object.
fn write_name(out: &mut Vec<u8>, i: usize, name: &str) {
    if i > 0 {
        out.push(b',');
    }
    out.extend_from_slice(Value::from(name).to_string().as_bytes());
    out.push(b':');
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_is_that_of_the_whole_tree() {
        let mut sections = Sections { paths: Entries::json(), definitions: Entries::json() };
        for (name, value) in [("b", Value::Null), ("a\"\n", json!([1.5])), ("b", json!({"paths": 1}))] {
            sections.definitions.insert(name.to_owned(), &value);
        }
        let frame = json!({"z": [{}], "paths": null, "components": {"schemas": null, "y": "x"}});
        let schemas = json!({"a\"\n": [1.5], "b": {"paths": 1}});
        let tree = json!({"z": [{}], "paths": {}, "components": {"schemas": schemas, "y": "x"}});
        assert_eq!(String::from_utf8(sections.json(&frame)).unwrap(), tree.to_string());
    }
}
