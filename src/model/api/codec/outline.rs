//! Reads selected fields of an object's JSON without building a tree, so that reading a Pod's labels does not
//! decode its containers and `managedFields`.

use std::borrow::Cow;
use std::fmt::{self, Formatter};

use serde::de::{DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, Visitor};
use serde_json::{Value, value::RawValue};
use smallvec::SmallVec;

/// The fields to read, parents before their children.
#[derive(Debug, Default)]
pub(crate) struct Outline(Vec<Field>);

#[derive(Debug)]
struct Field {
    path: &'static str,
    name: &'static str,
    /// The index of the parent field.
    parent: Option<usize>,
    /// Whether the entire value is captured, or only selected children.
    whole: bool,
}

/// The JSON of an outline's fields in one object.
pub(crate) struct Parts<'o, 'j> {
    outline: &'o Outline,
    /// Indexed like the outline's fields; `None` for fields that are not captured.
    found: SmallVec<Option<&'j str>, 16>,
}

impl Outline {
    /// An outline of these dotted paths. No path may be a prefix of another.
    pub(crate) fn of(paths: impl IntoIterator<Item = &'static str>) -> Self {
        let mut outline = Self::default();
        for path in paths {
            outline.add(path, true);
        }
        outline
    }

    fn add(&mut self, path: &'static str, whole: bool) -> usize {
        self.number(path).unwrap_or_else(|| {
            let (parent, name) = path
                .rsplit_once('.')
                .map_or((None, path), |(parent, name)| (Some(self.add(parent, false)), name));
            self.0.push(Field { path, name, parent, whole });
            self.0.len() - 1
        })
    }

    fn number(&self, path: &str) -> Option<usize> {
        self.0.iter().position(|field| field.path == path)
    }

    /// Reads the fields from an object. Returns `None` if `json` is not an object, if a selected field is
    /// duplicated, or if the parent of one is not an object.
    pub(crate) fn read<'j>(&self, json: &'j [u8]) -> Option<Parts<'_, 'j>> {
        let mut parts = Parts { outline: self, found: std::iter::repeat_n(None, self.0.len()).collect() };
        let mut deserializer = serde_json::Deserializer::from_str(str::from_utf8(json).ok()?);
        Children { parts: &mut parts, parent: None }.deserialize(&mut deserializer).ok()?;
        deserializer.end().ok().map(|()| parts)
    }
}

impl<'j> Parts<'_, 'j> {
    /// The JSON at one of the outline's paths.
    pub(crate) fn json(&self, path: &str) -> Option<&'j str> {
        self.found[self.outline.number(path)?]
    }

    /// The [`text`] at one of the outline's paths.
    pub(crate) fn text(&self, path: &str) -> Option<Cow<'j, str>> {
        let json = self.json(path)?;
        match json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
            Some(text) if !text.contains('\\') => Some(text.into()),
            _ => Some(text(&serde_json::from_str(json).ok()?)?.into_owned().into()),
        }
    }
}

/// A string's content, `None` for null, or the JSON of any other value.
pub(crate) fn text(value: &Value) -> Option<Cow<'_, str>> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.into()),
        other => Some(other.to_string().into()),
    }
}

/// Reads the children of one field.
struct Children<'p, 'o, 'j> {
    parts: &'p mut Parts<'o, 'j>,
    parent: Option<usize>,
}

impl<'j> DeserializeSeed<'j> for Children<'_, '_, 'j> {
    type Value = ();

    fn deserialize<D: Deserializer<'j>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'j> Visitor<'j> for Children<'_, '_, 'j> {
    type Value = ();

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'j>>(self, mut map: A) -> Result<(), A::Error> {
        let Children { parts, parent } = self;
        let Outline(fields) = parts.outline;
        while let Some(name) = map.next_key::<&str>()? {
            match fields.iter().position(|field| field.parent == parent && field.name == name) {
                None => _ = map.next_value::<IgnoredAny>()?,
                Some(number) if parts.found[number].is_some() => {
                    return Err(A::Error::custom("duplicate field"));
                }
                Some(number) if fields[number].whole => {
                    parts.found[number] = Some(map.next_value::<&RawValue>()?.get())
                }
                Some(number) => {
                    parts.found[number] = Some("");
                    map.next_value_seed(Children { parts, parent: Some(number) })?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const PATHS: [&str; 4] = ["metadata.labels", "metadata.name", "spec.nodeName", "status.phase"];

    #[test]
    fn only_requested_fields_are_read() {
        let outline = Outline::of(PATHS);
        let check = |json: Value, expect: [Option<&str>; 4]| {
            let json = json.to_string();
            let parts = outline.read(json.as_bytes()).unwrap();
            assert_eq!(PATHS.map(|path| parts.text(path)), expect.map(|text| text.map(Cow::from)), "{json}");
        };
        check(
            json!({"metadata": {"name": "a\n", "labels": {"a": "b"}, "managedFields": [{"name": "m"}]},
                "spec": {"nodeName": "w1", "containers": [{"name": "c"}], "phase": "x"}, "name": "n"}),
            [Some(r#"{"a":"b"}"#), Some("a\n"), Some("w1"), None],
        );
        check(json!({"metadata": {"name": null}, "status": {"phase": 3}}), [None, None, None, Some("3")]);
        check(json!({}), [None; 4]);
    }

    #[test]
    fn an_unusual_object_is_left_to_a_parser() {
        let malformed = ["", "[]", "{", "{} {}", r#"{"spec": {"containers": [}}"#];
        let unusual = [
            r#"{"spec": {}, "spec": {}}"#,
            r#"{"metadata": null}"#,
            r#"{"spec": [1]}"#,
            r#"{"sp\u0065c": {}}"#,
        ];
        for json in malformed.iter().chain(&unusual) {
            assert!(Outline::of(PATHS).read(json.as_bytes()).is_none(), "{json}");
        }
    }
}
