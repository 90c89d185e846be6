//! Parsing that reports duplicate fields, for `fieldValidation=Strict`. The last duplicate wins.

use std::{
    collections::HashSet,
    fmt::{self, Formatter},
    marker::PhantomData,
};

use meta::{Object, Result, field::Path, object::malformed};
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

use crate::lazy_path::{LazyPath, MAX_REPORTED};

/// The maximum number of fields in one map.
const MAX_FIELDS: usize = 1 << 20;

/// A field's name, with its line number if the format provides one.
#[derive(Debug)]
pub struct Name {
    /// The name.
    pub text: String,
    /// The line, from 1.
    pub line: Option<u64>,
}

impl From<String> for Name {
    fn from(text: String) -> Self {
        Self { text, line: None }
    }
}

/// Parses an object, with a message for each duplicate field (`duplicate field "spec.containers[0].name"`).
///
/// # Errors
/// 400 when the bytes are not JSON or not a JSON object.
pub fn from_json(bytes: &[u8]) -> Result<(Object, Vec<String>)> {
    let (value, duplicates) = from_slice(bytes).map_err(|error| malformed(&error))?;
    Ok((Object::try_from(value)?, duplicates))
}

/// Like [`from_json`], for any JSON value.
///
/// # Errors
/// When the bytes are not JSON.
pub fn from_slice(bytes: &[u8]) -> serde_json::Result<(Value, Vec<String>)> {
    json(bytes, OnDuplicate::Replaces)
}

/// Parses an object as Go parses one into a typed struct: a repeated field that holds an object adds to the
/// earlier one.
///
/// # Errors
/// As [`from_json`].
pub fn merged(bytes: &[u8]) -> Result<Object> {
    Object::try_from(json(bytes, OnDuplicate::Merges).map_err(|error| malformed(&error))?.0)
}

/// The effect of a repeated field on the earlier one.
#[derive(Clone, Copy)]
enum OnDuplicate {
    Replaces,
    Merges,
}

impl OnDuplicate {
    fn put(self, fields: &mut Map<String, Value>, name: String, value: Value) {
        match (self, value) {
            (Self::Merges, Value::Object(more)) if let Some(Value::Object(known)) = fields.get_mut(&name) => {
                more.into_iter().for_each(|(name, value)| self.put(known, name, value));
            }
            (_, value) => drop(fields.insert(name, value)),
        }
    }
}

fn json(bytes: &[u8], repeated: OnDuplicate) -> serde_json::Result<(Value, Vec<String>)> {
    let parse = |bytes: &[u8]| {
        let mut deserializer = serde_json::Deserializer::from_slice(bytes);
        let read = read::<String, _>(&mut deserializer, repeated)?;
        deserializer.end().map(|()| read)
    };
    parse(bytes).or_else(|error| match replace_invalid_unicode(bytes) {
        text if text.as_bytes() == bytes => Err(error),
        text => parse(text.as_bytes()),
    })
}

/// Replaces invalid UTF-8 and escapes of unpaired surrogates with U+FFFD, as Go's decoder does.
fn replace_invalid_unicode(bytes: &[u8]) -> String {
    let unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    let text = String::from_utf8_lossy(bytes);
    let (mut rest, mut out) = (&*text, String::with_capacity(text.len()));
    while let Some(at) = rest.find('\\') {
        out += &rest[..at];
        rest = &rest[at..];
        let (length, replacement) = match (unit(rest), rest.get(6..).and_then(unit)) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => (12, None),
            (Some(0xd800..0xe000), _) => (6, Some("\u{fffd}")),
            _ => (if rest.starts_with("\\\\") { 2 } else { 1 }, None),
        };
        out += replacement.unwrap_or(&rest[..length]);
        rest = &rest[length..];
    }
    out + rest
}

/// Parses a value of any format whose keys deserialize as `K`, with a message for each duplicate field.
///
/// # Errors
/// Returns the deserializer's error.
pub fn value<'de, K: Deserialize<'de> + Into<Name>, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<(Value, Vec<String>), D::Error> {
    read::<K, D>(deserializer, OnDuplicate::Replaces)
}

fn read<'de, K: Deserialize<'de> + Into<Name>, D: Deserializer<'de>>(
    deserializer: D,
    repeated: OnDuplicate,
) -> std::result::Result<(Value, Vec<String>), D::Error> {
    let mut duplicates = Vec::new();
    let root = Path::root();
    let strict =
        Strict::<K> { at: LazyPath::Root(&root), duplicates: &mut duplicates, repeated, names: PhantomData };
    let value = strict.deserialize(deserializer)?;
    let mut seen = HashSet::new();
    duplicates.retain(|text| seen.insert(text.clone()));
    Ok((value, duplicates))
}

struct Strict<'a, K> {
    at: LazyPath<'a>,
    duplicates: &'a mut Vec<String>,
    repeated: OnDuplicate,
    names: PhantomData<K>,
}

impl<K> Strict<'_, K> {
    /// Records a duplicate field. The message is worded like that of Go's YAML library if `line` is known,
    /// and otherwise like that of Go's JSON library.
    fn record_duplicate(&mut self, name: &str, line: Option<u64>) {
        if self.duplicates.len() >= MAX_REPORTED {
            return;
        }
        self.duplicates.push(match line {
            Some(line) => format!("line {line}: key {name:?} already set in map"),
            None => format!("duplicate field \"{}\"", LazyPath::Field(&self.at, name).path().as_str()),
        });
    }
}

impl<'de, K: Deserialize<'de> + Into<Name>> DeserializeSeed<'de> for Strict<'_, K> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> std::result::Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, K: Deserialize<'de> + Into<Name>> Visitor<'de> for Strict<'_, K> {
    type Value = Value;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> std::result::Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, v: bool) -> std::result::Result<Value, E> {
        Ok(v.into())
    }

    fn visit_i64<E>(self, v: i64) -> std::result::Result<Value, E> {
        Ok(v.into())
    }

    fn visit_u64<E>(self, v: u64) -> std::result::Result<Value, E> {
        Ok(v.into())
    }

    fn visit_f64<E: serde::de::Error>(self, v: f64) -> std::result::Result<Value, E> {
        Number::from_f64(v).map(Value::Number).ok_or_else(|| E::custom("number out of range"))
    }

    fn visit_str<E>(self, v: &str) -> std::result::Result<Value, E> {
        Ok(v.into())
    }

    fn visit_string<E>(self, v: String) -> std::result::Result<Value, E> {
        Ok(v.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> std::result::Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element_seed(Strict::<K> {
            at: LazyPath::Index(&self.at, items.len()),
            duplicates: &mut *self.duplicates,
            repeated: self.repeated,
            names: PhantomData,
        })? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> std::result::Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = map.next_key::<K>()? {
            let Name { text: name, line } = name.into();
            // serde_json treats these names specially, and would misread the object when parsing it again.
            if name.starts_with("$serde_json::private::") {
                return Err(A::Error::custom(format!("invalid field name {name:?}")));
            }
            if fields.contains_key(&name) {
                self.record_duplicate(&name, line);
            }
            let at = LazyPath::Field(&self.at, &name);
            let below = Strict::<K> {
                at,
                duplicates: &mut *self.duplicates,
                repeated: self.repeated,
                names: PhantomData,
            };
            let value = map.next_value_seed(below)?;
            self.repeated.put(&mut fields, name, value);
            if fields.len() > MAX_FIELDS {
                return Err(A::Error::custom("too many fields"));
            }
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn duplicates_are_reported_with_their_paths() {
        let text = br#"{"a":1,"a":3,"a":2,"s":{"c":[{"n":1},{"n":1,"n":2.5}]}}"#;
        let (object, duplicates) = from_json(text).unwrap();
        assert_eq!(duplicates, ["duplicate field \"a\"", "duplicate field \"s.c[1].n\""]);
        assert_eq!(object.into_value(), json!({"a": 2, "s": {"c": [{"n": 1}, {"n": 2.5}]}}));
        let reserved = r#"{"a":{"$serde_json::private::RawValue":"x"}}"#;
        for wrong in ["[]", "{", "{} {}", reserved] {
            assert_eq!(from_json(wrong.as_bytes()).unwrap_err().code(), 400, "{wrong}");
        }
    }

    #[test]
    fn repeated_objects_merge_in_typed_structs() {
        let text = br#"{"a":{"x":1,"m":{"k":1}},"a":{"x":2,"m":{"l":1}},"l":[1],"l":[2]}"#;
        assert_eq!(
            merged(text).unwrap().into_value(),
            json!({"a": {"x": 2, "m": {"k": 1, "l": 1}}, "l": [2]})
        );
    }

    #[test]
    fn broken_unicode_is_replaced() {
        let check = |text: &[u8], expect: &str| assert_eq!(from_slice(text).unwrap().0, expect);
        check(br#""\ud800 \udc00\ud83d\ude00 \\ud800\n""#, "\u{fffd} \u{fffd}\u{1f600} \\ud800\n");
        check(b"\"a\xffb\"", "a\u{fffd}b");
    }

    #[test]
    fn only_the_first_duplicates_are_reported() {
        let fields: Vec<String> = (0..1000).map(|number| format!("\"{}\":0", number / 2)).collect();
        let (object, duplicates) = from_json(format!("{{{}}}", fields.join(",")).as_bytes()).unwrap();
        assert_eq!((object.0.len(), duplicates.len()), (500, MAX_REPORTED));
        let below_a_long_name =
            format!(r#"{{"{}":{{{}"a":0}}}}"#, "k".repeat(1 << 20), r#""a":0,"#.repeat(300_000));
        let (_, duplicates) = from_json(below_a_long_name.as_bytes()).unwrap();
        assert_eq!(duplicates, [format!("duplicate field \"{}....a\"", "k".repeat(320))]);
    }
}
