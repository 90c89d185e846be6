//! Encodes objects, lists and watch events as protobuf. Absent fields are omitted, and Go reads them as zero
//! values.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Map, Value};

use super::{DEEPEST, MAGIC, METADATA, Message, Special, schema_type, underlying};
use crate::{
    Object,
    meta::time,
    schema::types::{Shape, Type, table},
};

/// The Unix time of Go's zero time, which is encoded as an empty message.
const NEVER: i64 = -62_135_596_800;

/// Encodes an object, list or Status with its envelope; `None` for kinds without a protobuf message.
pub fn write(value: &Value) -> Option<Vec<u8>> {
    let fields = value.as_object()?;
    let text = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default();
    let (version, kind) = (text("apiVersion"), text("kind"));
    let mut out = Message::default();
    Body::of(version, kind)?.write(fields, &mut out);
    Some(envelope(version, kind, &out))
}

/// The message of a kind: all fields of its type, or only metadata.
#[derive(Clone, Copy, Debug)]
enum Body {
    Typed(&'static Type),
    Metadata,
}

impl Body {
    fn of(version: &str, kind: &str) -> Option<Self> {
        let (group, number) = version.split_once('/').unwrap_or(("", version));
        match (group, kind) {
            ("meta.k8s.io", "PartialObjectMetadata") => Some(Self::Metadata),
            // The table describes only their JSON: in protobuf, a Duration is not a string.
            ("metrics.k8s.io", _) => None,
            _ => table().kind(group, number, kind).map(Self::Typed),
        }
    }

    fn write(self, fields: &Map<String, Value>, out: &mut Message) {
        match (self, fields.get("metadata")) {
            (Self::Typed(t), _) => message(t, fields, out, 0),
            (Self::Metadata, Some(Value::Object(metadata))) => {
                if let Some(t) = table().named(METADATA) {
                    let mut inner = Message::default();
                    message(t, metadata, &mut inner, 1);
                    out.message(1, &inner);
                }
            }
            _ => {}
        }
    }
}

/// Encodes a list item by item, so that thousands of objects are never held as JSON trees at once.
#[derive(Debug)]
pub struct List {
    version: String,
    kind: String,
    item: Body,
    out: Message,
}

impl List {
    /// A list of this type with this metadata; `None` for kinds that have no message.
    pub fn new(version: &str, kind: &str, metadata: &Value) -> Option<Self> {
        let item = Body::of(version, kind.strip_suffix("List")?)?;
        let mut out = Message::default();
        if let (Some(t), Some(metadata)) =
            (table().named("apimachinery.pkg.apis.meta.v1.ListMeta"), metadata.as_object())
        {
            let mut inner = Message::default();
            message(t, metadata, &mut inner, 1);
            out.message(1, &inner);
        }
        Some(Self { version: version.to_owned(), kind: kind.to_owned(), item, out })
    }

    /// Adds an object.
    pub fn push(&mut self, object: &Object) {
        let mut inner = Message::default();
        self.item.write(&object.0, &mut inner);
        self.out.message(2, &inner);
    }

    /// The bytes.
    pub fn finish(self) -> Vec<u8> {
        envelope(&self.version, &self.kind, &self.out)
    }
}

fn envelope(version: &str, kind: &str, body: &Message) -> Vec<u8> {
    let mut types = Message::default();
    types.bytes(1, version.as_bytes());
    types.bytes(2, kind.as_bytes());
    let mut out = Message(MAGIC.to_vec());
    out.0.reserve(body.0.len() + types.0.len() + 16);
    out.message(1, &types);
    out.message(2, body);
    out.0
}

/// A watch frame: a four-byte length, then a WatchEvent with the object as encoded by [`write()`].
pub fn event(kind: &str, object: &[u8]) -> Vec<u8> {
    let (mut raw, mut event) = (Message::default(), Message::default());
    raw.bytes(1, object);
    event.bytes(1, kind.as_bytes());
    event.message(2, &raw);
    let length = u32::try_from(event.0.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], &event.0].concat()
}

fn message(t: &Type, fields: &Map<String, Value>, out: &mut Message, depth: usize) {
    let mut inline: BTreeMap<&str, Vec<Part<'_>>> = BTreeMap::new();
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_null() && depth < DEEPEST) {
        let Some(field) = t.field(name) else { continue };
        add(Part { tag: field.tag, shape: &field.shape, value }, &mut inline, out, depth);
    }
    nest(inline, out, depth);
}

/// A field with its tag path relative to the message being written.
struct Part<'a> {
    tag: &'static str,
    shape: &'a Shape,
    value: &'a Value,
}

fn add<'a>(
    part: Part<'a>,
    inline: &mut BTreeMap<&'static str, Vec<Part<'a>>>,
    out: &mut Message,
    depth: usize,
) {
    match part.tag.split_once('.') {
        Some((first, tag)) => inline.entry(first).or_default().push(Part { tag, ..part }),
        // apiVersion and kind have no tag, because they are in the envelope.
        None => {
            if let Ok(tag) = part.tag.parse() {
                put(tag, part.shape, part.value, out, depth);
            }
        }
    }
}

/// Writes the nested messages that are inlined in JSON.
fn nest(messages: BTreeMap<&str, Vec<Part<'_>>>, out: &mut Message, depth: usize) {
    for (tag, parts) in messages {
        let (mut inner, mut below) = (Message::default(), BTreeMap::new());
        parts.into_iter().for_each(|part| add(part, &mut below, &mut inner, depth));
        nest(below, &mut inner, depth);
        out.message(tag.parse().unwrap_or_default(), &inner);
    }
}

fn put(tag: u32, shape: &Shape, value: &Value, out: &mut Message, depth: usize) {
    match (underlying(shape), value) {
        (Shape::List(item), Value::Array(items)) => {
            items.iter().for_each(|value| single(tag, item, value, out, depth));
        }
        (Shape::Map(item), Value::Object(entries)) => {
            for (key, value) in entries {
                let mut entry = Message::default();
                entry.bytes(1, key.as_bytes());
                single(2, item, value, &mut entry, depth);
                out.message(tag, &entry);
            }
        }
        (shape, value) => single(tag, shape, value, out, depth),
    }
}

fn single(tag: u32, shape: &Shape, value: &Value, out: &mut Message, depth: usize) {
    if let Some(t) = shape.target() {
        let mut inner = Message::default();
        special(t, value, &mut inner, depth + 1);
        return out.message(tag, &inner);
    }
    match (shape, value) {
        (Shape::String("byte"), Value::String(text)) => {
            out.bytes(tag, &BASE64_STANDARD.decode(text).unwrap_or_default());
        }
        (Shape::String(_), Value::String(text)) => out.bytes(tag, text.as_bytes()),
        (Shape::Integer(_), Value::Number(n)) => {
            out.number(tag, n.as_i64().unwrap_or_default().cast_unsigned());
        }
        (Shape::Boolean, Value::Bool(flag)) => out.number(tag, u64::from(*flag)),
        (Shape::Number, Value::Number(n)) => out.float(tag, n.as_f64().unwrap_or_default()),
        // A list within a map is a message with its items in field 1.
        (Shape::List(_), Value::Array(_)) => {
            let mut inner = Message::default();
            put(1, shape, value, &mut inner, depth);
            out.message(tag, &inner);
        }
        (Shape::Any | Shape::Object, value) => {
            let mut inner = Message::default();
            inner.bytes(1, value.to_string().as_bytes());
            out.message(tag, &inner);
        }
        // A null item or map value is encoded as the zero value of its type.
        _ => out.bytes(tag, &[]),
    }
}

fn special(t: &Type, value: &Value, out: &mut Message, depth: usize) {
    let schema = |tag, value: &Value, out: &mut Message| {
        let mut inner = Message::default();
        if let (Some(t), Some(fields)) = (schema_type(), value.as_object()) {
            message(t, fields, &mut inner, depth + 1);
        }
        out.message(tag, &inner);
    };
    let Some(special) = Special::of(t) else {
        return value.as_object().into_iter().for_each(|fields| message(t, fields, out, depth));
    };
    match (special, value) {
        (Special::Time { micro }, Value::String(text)) => {
            if let Some(at) = time::parse(text).filter(|at| at.as_second() != NEVER) {
                let nanos = if micro { at.subsec_nanosecond() / 1000 * 1000 } else { 0 };
                out.number(1, at.as_second().cast_unsigned());
                out.number(2, i64::from(nanos).cast_unsigned());
            }
        }
        (Special::Quantity, Value::String(text)) => out.bytes(1, text.as_bytes()),
        (Special::Quantity, Value::Number(n)) => out.bytes(1, n.to_string().as_bytes()),
        (Special::IntOrString, Value::Number(n)) => {
            out.number(1, 0);
            out.number(2, n.as_i64().unwrap_or_default().cast_unsigned());
        }
        (Special::IntOrString, Value::String(text)) => {
            out.number(1, 1);
            out.bytes(3, text.as_bytes());
        }
        (Special::Json, value) => out.bytes(1, value.to_string().as_bytes()),
        (Special::SchemaOrArray, Value::Array(schemas)) => {
            schemas.iter().for_each(|value| schema(2, value, out));
        }
        (Special::SchemaOrTexts, Value::Array(texts)) => {
            texts.iter().filter_map(Value::as_str).for_each(|text| out.bytes(2, text.as_bytes()));
        }
        (Special::SchemaOrBool, Value::Bool(flag)) => out.number(1, u64::from(*flag)),
        (Special::SchemaOrBool, value) => {
            out.number(1, 1);
            schema(2, value, out);
        }
        (Special::SchemaOrArray | Special::SchemaOrTexts, value) => schema(1, value, out),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::read;
    use super::*;

    /// A sample value with every field of a type set.
    fn full(shape: &Shape, name: &str, depth: usize) -> Value {
        if let Some(t) = shape.target() {
            return match Special::of(t) {
                Some(Special::Time { micro: false }) => "2026-12-24T01:02:03Z".into(),
                Some(Special::Time { micro: true }) => "2026-12-24T01:02:03.000004Z".into(),
                Some(Special::Quantity) => "1500m".into(),
                Some(Special::IntOrString) if name.len().is_multiple_of(2) => (-7).into(),
                Some(Special::IntOrString) => "25%".into(),
                Some(Special::Json) => json!({"f:any": [1, "x"]}),
                Some(Special::SchemaOrArray) => json!([{"type": "string"}, {"type": "integer"}]),
                Some(Special::SchemaOrBool) => json!({"maximum": 1.5, "minLength": 0}),
                Some(Special::SchemaOrTexts) => json!(["a", "b"]),
                Some(Special::Empty) => json!({}),
                None if depth > 6 => json!({}),
                None => {
                    let fields = t.fields.iter().filter(|f| !f.tag.is_empty());
                    fields.map(|f| (f.name.to_owned(), full(&f.shape, f.name, depth + 1))).collect()
                }
            };
        }
        match shape {
            Shape::String("byte") => "AAH/".into(),
            Shape::String(_) => "text".into(),
            Shape::Integer(_) => (-3).into(),
            Shape::Number => 2.5.into(),
            Shape::Boolean => true.into(),
            Shape::List(item) => vec![full(item, name, depth + 1); 2].into(),
            Shape::Map(value) => {
                json!({"a": full(value, name, depth + 1), "b/c": full(value, name, depth + 1)})
            }
            Shape::Any | Shape::Object | Shape::Ref(_) => json!({"any": true}),
        }
    }

    #[test]
    fn every_kind_is_read_as_it_was_written() {
        let mut checked = 0;
        for r in crate::Catalog::builtin().iter().filter(|r| r.group != "metrics.k8s.io") {
            let Some(t) = r.schema.as_ref().and_then(|schema| schema.definition()) else { continue };
            let position =
                (0..).find(|i| Shape::Ref(*i).target().is_some_and(|found| std::ptr::eq(found, t)));
            let mut value = full(&Shape::Ref(position.unwrap()), "", 0);
            value["apiVersion"] = r.group_version().into();
            value["kind"] = r.kind.as_str().into();
            let mut expect = value.clone();
            r.schema.as_ref().unwrap().prune(&mut expect);
            let found = read(&write(&value).unwrap()).unwrap().into_value();
            assert_eq!(found, expect, "{}", r.gvk());
            checked += 1;
        }
        assert!(checked > 60, "{checked}");
    }

    #[test]
    fn lists_and_events() {
        let pods = [json!({"metadata": {"name": "a"}}), json!({"metadata": {"name": "b"}})];
        let metadata = json!({"resourceVersion": "7"});
        let whole = json!({"apiVersion": "v1", "kind": "PodList", "metadata": metadata, "items": pods});
        let mut list = List::new("v1", "PodList", &metadata).unwrap();
        pods.iter().for_each(|pod| list.push(&Object::try_from(pod.clone()).unwrap()));
        let bytes = list.finish();
        assert_eq!(read(&bytes).unwrap(), read(&write(&whole).unwrap()).unwrap());
        assert_eq!(&bytes[..17], b"k8s\0\x0a\x0d\x0a\x02v1\x12\x07PodLi");
        assert!(List::new("example.com/v1", "ThingList", &metadata).is_none());
        assert_eq!(event("ADDED", b"xy"), b"\0\0\0\x0d\x0a\x05ADDED\x12\x04\x0a\x02xy");
        let partial = json!({"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": {"name": "a"}});
        assert!(write(&partial).unwrap().ends_with(b"\x12\x05\x0a\x03\x0a\x01a"));
    }
}
