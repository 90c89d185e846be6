//! Maps schemas to CEL types, and objects to CEL values of those types. Rules cannot see unknown fields, even
//! preserved ones.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use cel::common::types::{CelBytes, CelDouble, CelDuration, CelMapKey, CelTimestamp};
use chrono::{DateTime, NaiveDate, NaiveTime, TimeDelta};
use serde_json::{Map, Value};

use super::{
    node::{Additional, List, Node, Range, Rules},
    validations,
};
use crate::{
    cel::{
        associative::associative,
        names::escaped,
        types::{Field, Object, Type},
        values::{self, Boxed},
    },
    format,
};

/// The maximum size in bytes of a string's or list's content: the request size limit minus two quotes or
/// brackets.
const MAX_CONTENT_BYTES: u64 = validations::MAX_REQUEST_BYTES - 2;

impl Node {
    /// The node's CEL type, if rules can see it, with the sizes that Kubernetes assumes. `resource` marks an
    /// object with `apiVersion`, `kind` and `metadata`.
    pub(super) fn cel_field(&self, name: &str, resource: bool) -> Option<Field> {
        let most = |range: fn(&Rules) -> Range| {
            let most = self.rules.as_deref().and_then(|rules| range(rules).max);
            most.and_then(|most| u64::try_from(most).ok())
        };
        let length = most(|rules| rules.length);
        Some(match self.kind {
            _ if self.int_or_string => Field::sized(Type::Dyn, MAX_CONTENT_BYTES, 1),
            "integer" => Field::sized(Type::Int, 0, 1),
            "number" => Field::sized(Type::Double, 0, 1),
            "boolean" => Field::sized(Type::Bool, 0, 4),
            "string" => match self.format() {
                "byte" => Field::sized(Type::Bytes, length.unwrap_or(MAX_CONTENT_BYTES), 2),
                "date" => Field::sized(Type::Timestamp, 12, 12),
                "date-time" => Field::sized(Type::Timestamp, 32, 21),
                "duration" => Field::sized(Type::Duration, 32, 3),
                // A character has up to four bytes.
                _ => {
                    let most =
                        length.map(|length| length.saturating_mul(4)).or_else(|| self.longest_option());
                    Field::sized(Type::String, most.unwrap_or(MAX_CONTENT_BYTES), 2)
                }
            },
            "array" => {
                let values = self.items.as_deref()?.cel_field(&format!("{name}.@idx"), false)?;
                let kind = Type::List(Box::new(values.kind.clone()));
                let most = most(|rules| rules.count).unwrap_or(MAX_CONTENT_BYTES / (values.shortest + 1));
                Field { values: Some(Arc::new(values)), ..Field::sized(kind, most, 2) }
            }
            "object" => match self.additional.as_deref() {
                Some(Additional::Values(node)) => {
                    let values = node.cel_field(&format!("{name}.@elem"), false)?;
                    let kind = Type::Map(Box::new(Type::String), Box::new(values.kind.clone()));
                    let most = most(|rules| rules.size).unwrap_or(MAX_CONTENT_BYTES / (values.shortest + 6));
                    let keys = Some(Arc::new(Field::sized(Type::String, 0, 2)));
                    Field { values: Some(Arc::new(values)), keys, ..Field::sized(kind, most, 2) }
                }
                _ => {
                    let (object, shortest) = self.object(name, resource || self.embedded);
                    Field::sized(Type::Object(Arc::new(object)), 0, shortest)
                }
            },
            _ => return None,
        })
    }

    /// The length in bytes of the longest `enum` value.
    fn longest_option(&self) -> Option<u64> {
        let options = &self.rules.as_deref()?.options;
        let longest = options.iter().map(|option| option.as_str().map_or(0, str::len)).max()?;
        u64::try_from(longest).ok()
    }

    /// An object's CEL type, and the size of its shortest JSON, which has only the required fields.
    fn object(&self, name: &str, resource: bool) -> (Object, u64) {
        let mut fields: BTreeMap<String, Field> = BTreeMap::new();
        let mut shortest = 2;
        let required: BTreeSet<&str> = self.required.iter().map(|field| &**field).collect();
        for (field, node) in &self.properties {
            let Some(seen) = node.cel_field(&format!("{name}.{field}"), false) else { continue };
            if required.contains(&**field) && node.default.is_none() {
                shortest += field.len() as u64 + seen.shortest + 4;
            }
            if let Some(identifier) = escaped(field) {
                fields.insert(identifier.into_owned(), seen);
            }
        }
        if resource {
            let text = || Field::sized(Type::String, MAX_CONTENT_BYTES, 2);
            let names = ["name", "generateName"].map(|name| {
                let own = self.property("metadata").and_then(|metadata| metadata.property(name));
                (name.to_owned(), own.and_then(|own| own.cel_field("", false)).unwrap_or_else(text))
            });
            let metadata = Object { name: format!("{name}.metadata"), fields: names.into() };
            fields.insert("metadata".to_owned(), Field::sized(Type::Object(Arc::new(metadata)), 0, 2));
            for name in ["apiVersion", "kind"] {
                fields.entry(name.to_owned()).or_insert_with(text);
            }
        }
        (Object { name: name.to_owned(), fields }, shortest)
    }

    fn format(&self) -> &str {
        self.rules.as_deref().map_or("", |rules| &rules.format)
    }

    /// Converts a value to CEL.
    pub(super) fn value<'a>(&self, value: &'a Value, resource: bool) -> Boxed<'a> {
        match value {
            Value::Number(number) if self.kind == "number" => {
                Box::new(CelDouble::from(number.as_f64().unwrap_or_default()))
            }
            Value::String(text) if self.kind == "string" => {
                formatted(self.format(), text).unwrap_or_else(|| values::plain(value))
            }
            Value::Array(items) => match self.items.as_deref() {
                Some(node) => self.list(items.iter().map(|item| node.value(item, false))),
                None => values::plain(value),
            },
            Value::Object(map) => match self.additional.as_deref() {
                Some(Additional::Values(node)) => values::object(
                    map.iter().map(|(key, value)| (key.as_str().into(), node.value(value, false))),
                ),
                _ => self.fields(map, resource || self.embedded),
            },
            other => values::plain(other),
        }
    }

    fn list<'a>(&self, items: impl Iterator<Item = Boxed<'a>>) -> Boxed<'a> {
        if self.list == List::Atomic {
            return values::list(items);
        }
        let keys = self.map_keys.iter().filter_map(|key| escaped(key)).map(Cow::into_owned);
        associative(items, keys.collect())
    }

    /// Converts an object's fields to CEL. Null fields count as absent.
    fn fields<'a>(&self, map: &'a Map<String, Value>, resource: bool) -> Boxed<'a> {
        let given = map.iter().filter(|(_, value)| !value.is_null());
        let fields = given.filter_map(|(name, value)| {
            let key = match escaped(name)? {
                Cow::Borrowed(name) => CelMapKey::from(name),
                Cow::Owned(name) => CelMapKey::from(name),
            };
            let value = match name.as_str() {
                "metadata" if resource => {
                    let names = value.as_object().into_iter().flatten();
                    let names = names.filter(|(name, _)| ["name", "generateName"].contains(&name.as_str()));
                    values::object(names.map(|(name, value)| (name.as_str().into(), values::plain(value))))
                }
                "apiVersion" | "kind" if resource => values::plain(value),
                name => self.property(name)?.value(value, false),
            };
            Some((key, value))
        });
        values::object(fields)
    }
}

/// Converts a string whose format has its own CEL type.
fn formatted(format: &str, text: &str) -> Option<Boxed<'static>> {
    Some(match format {
        "byte" => Box::new(CelBytes::from(format::bytes(text)?)),
        "date" => {
            let date = text.parse::<NaiveDate>().ok()?;
            Box::new(CelTimestamp::from(date.and_time(NaiveTime::MIN).and_utc().fixed_offset()))
        }
        "date-time" => Box::new(CelTimestamp::from(DateTime::parse_from_rfc3339(text).ok()?)),
        "duration" => Box::new(CelDuration::from(TimeDelta::nanoseconds(format::nanoseconds(text)?))),
        _ => return None,
    })
}
