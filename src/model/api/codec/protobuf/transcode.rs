//! Converts JSON text to a protobuf message in one pass, without building a tree.
//!
//! Fields keep the order of the JSON. A message that JSON inlines is written once for each of its fields,
//! and protobuf readers merge those. Unknown fields and values of the wrong type are left out.

use std::fmt::{self, Formatter};

use base64::{Engine, prelude::BASE64_STANDARD};
use meta::time;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::{
    message::Message,
    special::{Special, schema_type, underlying},
};
use crate::schema::types::{Shape, Type};

/// The Unix time of Go's zero time, which is encoded as an empty message.
const ZERO_TIME: i64 = -62_135_596_800;

/// Appends the fields of a JSON object of type `t` to `out`. With `only`, all other fields are left out.
pub(super) fn fields(t: &'static Type, only: Option<&str>, json: &str, out: &mut Message) -> Option<()> {
    serde_json::Deserializer::from_str(json).deserialize_map(Fields { t, only, out }).ok()
}

/// The encoding of a value.
#[derive(Clone, Copy)]
enum Encoding {
    Message(&'static Type),
    Special(Special),
    Text,
    Base64,
    Integer,
    Float,
    List(&'static Shape),
    Map(&'static Shape),
}

impl Encoding {
    fn of(shape: &'static Shape) -> Self {
        match underlying(shape) {
            Shape::String("byte") => Self::Base64,
            Shape::String(_) => Self::Text,
            Shape::Integer(_) | Shape::Boolean => Self::Integer,
            Shape::Number => Self::Float,
            Shape::List(item) => Self::List(item),
            Shape::Map(value) => Self::Map(value),
            shape => match shape.target() {
                Some(t) => Special::of(t).map_or(Self::Message(t), Self::Special),
                None => Self::Special(Special::Json),
            },
        }
    }

    /// The encoding of a JSONSchemaProps.
    fn schema() -> Self {
        schema_type().map_or(Self::Special(Special::Empty), Self::Message)
    }
}

/// Writes the fields of an object.
struct Fields<'a> {
    t: &'static Type,
    only: Option<&'a str>,
    out: &'a mut Message,
}

impl<'j> Visitor<'j> for Fields<'_> {
    type Value = ();

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'j>>(self, mut map: A) -> Result<(), A::Error> {
        let Self { t, only, out } = self;
        // apiVersion and kind have no tag, because they are in the envelope.
        let find = |name: &str| t.field(name).filter(|f| !f.tag.is_empty() && only.is_none_or(|n| n == name));
        while let Some(field) = map.next_key_seed(Key(find))? {
            match field {
                Some(field) => inlined(field.tag, Encoding::of(&field.shape), &mut map, out)?,
                None => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

/// Writes the next value of `map` at a path of tags such as `1.3`.
fn inlined<'j, A: MapAccess<'j>>(
    path: &str,
    encoding: Encoding,
    map: &mut A,
    out: &mut Message,
) -> Result<(), A::Error> {
    let digits = path.bytes().take_while(u8::is_ascii_digit).count();
    let tag = path[..digits].parse().unwrap_or_default();
    match path.get(digits + 1..) {
        Some(rest) => out.nested(tag, |out| inlined(rest, encoding, map, out)),
        None => map.next_value_seed(Slot { tag, encoding, is_item: false, out }),
    }
}

/// Passes the key of a map to a function, without copying it.
struct Key<F>(F);

impl<'j, T, F: FnOnce(&str) -> T> DeserializeSeed<'j> for Key<F> {
    type Value = T;

    fn deserialize<D: Deserializer<'j>>(self, deserializer: D) -> Result<T, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<T, F: FnOnce(&str) -> T> Visitor<'_> for Key<F> {
    type Value = T;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E>(self, key: &str) -> Result<T, E> {
        Ok(self.0(key))
    }
}

/// Writes one value as the field `tag`.
struct Slot<'a> {
    tag: u32,
    encoding: Encoding,
    /// Whether the value is in a list or a map, where `null` is the zero value instead of no value.
    is_item: bool,
    out: &'a mut Message,
}

impl<'j> DeserializeSeed<'j> for Slot<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'j>>(self, deserializer: D) -> Result<(), D::Error> {
        let Self { tag, encoding, is_item, out } = self;
        match encoding {
            Encoding::Special(Special::Json) => {
                let json = <&RawValue>::deserialize(deserializer)?.get();
                if is_item || json != "null" {
                    out.nested(tag, |out| out.bytes(1, json.as_bytes()));
                }
                Ok(())
            }
            // A list within a map is a message with its items in field 1.
            Encoding::List(_) if is_item => out.nested(tag, |out| {
                deserializer.deserialize_any(Slot { tag: 1, encoding, is_item: false, out })
            }),
            _ => deserializer.deserialize_any(Slot { tag, encoding, is_item, out }),
        }
    }
}

impl<'j> Visitor<'j> for Slot<'_> {
    type Value = ();

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        match self.encoding {
            _ if !self.is_item => {}
            Encoding::Integer => self.out.number(self.tag, 0),
            Encoding::Float => self.out.float(self.tag, 0.0),
            _ => self.out.bytes(self.tag, &[]),
        }
        Ok(())
    }

    fn visit_bool<E>(self, flag: bool) -> Result<(), E> {
        let Self { tag, out, .. } = self;
        match self.encoding {
            Encoding::Integer => out.number(tag, flag.into()),
            Encoding::Special(Special::SchemaOrBool) => out.nested(tag, |out| out.number(1, flag.into())),
            _ => {}
        }
        Ok(())
    }

    fn visit_i64<E>(self, n: i64) -> Result<(), E> {
        let Self { tag, out, .. } = self;
        match self.encoding {
            Encoding::Integer => out.number(tag, n.cast_unsigned()),
            Encoding::Float => out.float(tag, n as f64),
            Encoding::Special(Special::Quantity) => quantity(tag, &n.to_string(), out),
            Encoding::Special(Special::IntOrString) => out.nested(tag, |out| {
                out.number(1, 0);
                out.number(2, n.cast_unsigned());
            }),
            _ => {}
        }
        Ok(())
    }

    fn visit_u64<E: serde::de::Error>(self, n: u64) -> Result<(), E> {
        match i64::try_from(n) {
            Ok(n) => self.visit_i64(n),
            Err(_) => self.visit_f64(n as f64),
        }
    }

    fn visit_f64<E>(self, n: f64) -> Result<(), E> {
        match self.encoding {
            Encoding::Float => self.out.float(self.tag, n),
            Encoding::Special(Special::Quantity) => quantity(self.tag, &n.to_string(), self.out),
            _ => {}
        }
        Ok(())
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        let Self { tag, out, .. } = self;
        match self.encoding {
            Encoding::Text => out.bytes(tag, text.as_bytes()),
            Encoding::Base64 => out.bytes(tag, &BASE64_STANDARD.decode(text).unwrap_or_default()),
            Encoding::Special(Special::Quantity) => quantity(tag, text, out),
            Encoding::Special(Special::Time { micro }) => out.nested(tag, |out| timestamp(text, micro, out)),
            Encoding::Special(Special::IntOrString) => out.nested(tag, |out| {
                out.number(1, 1);
                out.bytes(3, text.as_bytes());
            }),
            _ => {}
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'j>>(self, list: A) -> Result<(), A::Error> {
        let Self { tag, out, .. } = self;
        let item = match self.encoding {
            Encoding::List(item) => return items(tag, Encoding::of(item), list, out),
            Encoding::Special(Special::SchemaOrArray) => Encoding::schema(),
            Encoding::Special(Special::SchemaOrTexts) => Encoding::Text,
            _ => return IgnoredAny.visit_seq(list).map(drop),
        };
        out.nested(tag, |out| items(2, item, list, out))
    }

    fn visit_map<A: MapAccess<'j>>(self, map: A) -> Result<(), A::Error> {
        let Self { tag, out, .. } = self;
        let schema = |tag: u32, map: A, out: &mut Message| {
            Slot { tag, encoding: Encoding::schema(), is_item: false, out }.visit_map(map)
        };
        match self.encoding {
            Encoding::Message(t) => out.nested(tag, |out| Fields { t, only: None, out }.visit_map(map)),
            Encoding::Map(value) => entries(tag, Encoding::of(value), map, out),
            Encoding::Special(Special::SchemaOrArray | Special::SchemaOrTexts) => {
                out.nested(tag, |out| schema(1, map, out))
            }
            Encoding::Special(Special::SchemaOrBool) => out.nested(tag, |out| {
                out.number(1, 1);
                schema(2, map, out)
            }),
            Encoding::Special(Special::Empty) => out.nested(tag, |_| IgnoredAny.visit_map(map).map(drop)),
            _ => IgnoredAny.visit_map(map).map(drop),
        }
    }
}

fn items<'j, A: SeqAccess<'j>>(
    tag: u32,
    encoding: Encoding,
    mut list: A,
    out: &mut Message,
) -> Result<(), A::Error> {
    while list.next_element_seed(Slot { tag, encoding, is_item: true, out })?.is_some() {}
    Ok(())
}

/// Writes a map: one message per entry, with the key in field 1 and the value in field 2.
fn entries<'j, A: MapAccess<'j>>(
    tag: u32,
    encoding: Encoding,
    mut map: A,
    out: &mut Message,
) -> Result<(), A::Error> {
    loop {
        let begin = |key: &str| {
            let start = out.open(tag);
            out.bytes(1, key.as_bytes());
            start
        };
        let Some(start) = map.next_key_seed(Key(begin))? else { return Ok(()) };
        map.next_value_seed(Slot { tag: 2, encoding, is_item: true, out })?;
        out.close(start);
    }
}

fn quantity(tag: u32, text: &str, out: &mut Message) {
    out.nested(tag, |out| out.bytes(1, text.as_bytes()));
}

fn timestamp(text: &str, micro: bool, out: &mut Message) {
    if let Some(at) = time::parse(text).filter(|at| at.as_second() != ZERO_TIME) {
        let nanos = if micro { at.subsec_nanosecond() / 1000 * 1000 } else { 0 };
        out.number(1, at.as_second().cast_unsigned());
        out.number(2, i64::from(nanos).cast_unsigned());
    }
}
