//! Encodes objects, lists and watch events as protobuf. Absent fields are omitted, and Go reads them as zero
//! values.

use serde_json::Value;

use super::{
    message::{MAGIC, Message},
    transcode,
};
use crate::schema::types::{Type, table};

/// The tag of the items in every list.
const ITEMS: u32 = 2;

/// Encodes an object, list or Status with its envelope; `None` for kinds without a protobuf message.
pub fn write(value: &Value) -> Option<Vec<u8>> {
    let encoder = Encoder::new(value["apiVersion"].as_str()?, value["kind"].as_str()?)?;
    Some(encoder.object(&encoder.message(&serde_json::to_vec(value).ok()?)?))
}

/// Encodes the objects of one kind. The message of an object is the same in a response, a watch event and a
/// list, so callers can keep it.
#[derive(Clone, Debug)]
pub struct Encoder {
    version: String,
    kind: String,
    t: &'static Type,
    /// The only field that is encoded, if the kind is PartialObjectMetadata.
    only: Option<&'static str>,
}

impl Encoder {
    /// The encoder for an apiVersion and a kind; `None` for kinds that have no message.
    pub fn new(version: &str, kind: &str) -> Option<Self> {
        let (t, only) = match (version.split_once('/').unwrap_or(("", version)), kind) {
            // The metadata is field 1 of every kind.
            (("meta.k8s.io", _), "PartialObjectMetadata") => {
                (table().kind("", "v1", "Pod")?, Some("metadata"))
            }
            // The table describes only their JSON: in protobuf, a Duration is not a string.
            (("metrics.k8s.io", _), _) => return None,
            ((group, number), _) => (table().kind(group, number, kind)?, None),
        };
        Some(Self { version: version.to_owned(), kind: kind.to_owned(), t, only })
    }

    /// Converts the JSON of an object to its message; `None` if the text is not a JSON object.
    pub fn message(&self, json: &[u8]) -> Option<Vec<u8>> {
        let mut out = Message(Vec::with_capacity(json.len()));
        transcode::fields(self.t, self.only, str::from_utf8(json).ok()?, &mut out)?;
        Some(out.0)
    }

    /// Puts a message into its envelope.
    pub fn object(&self, message: &[u8]) -> Vec<u8> {
        let mut out = self.envelope(&self.kind, message.len());
        out.0.extend_from_slice(message);
        out.0
    }

    /// The bytes before the first [`item`] of a list. The envelope starts with its length, so it needs the
    /// lengths of all messages.
    pub fn list_opening(&self, metadata: &Value, lengths: impl Iterator<Item = usize>) -> Vec<u8> {
        let mut head = Message::default();
        if let Some(t) = table().named("apimachinery.pkg.apis.meta.v1.ListMeta") {
            head.nested(1, |out| transcode::fields(t, None, &metadata.to_string(), out));
        }
        let items: usize = lengths.map(|length| Message::field_length(ITEMS, length)).sum();
        let mut out = self.envelope(&format!("{}List", self.kind), head.0.len() + items);
        out.0.extend_from_slice(&head.0);
        out.0
    }

    /// The envelope up to the first byte of a message of `length` bytes.
    fn envelope(&self, kind: &str, length: usize) -> Message {
        let mut out = Message(MAGIC.to_vec());
        out.nested(1, |types| {
            types.bytes(1, self.version.as_bytes());
            types.bytes(2, kind.as_bytes());
        });
        out.header(2, length);
        out
    }
}

/// Appends a message to `list` as an item.
pub fn item(message: &[u8], list: &mut impl bytes::BufMut) {
    let mut header = Message::default();
    header.header(ITEMS, message.len());
    list.put_slice(&header.0);
    list.put_slice(message);
}

/// A watch frame: a four-byte length, then a WatchEvent with the object as encoded by [`write()`].
pub fn event(kind: &str, object: &[u8]) -> Vec<u8> {
    let raw = Message::field_length(1, object.len());
    let length = Message::field_length(1, kind.len()) + Message::field_length(2, raw);
    let mut out = Message(Vec::with_capacity(4 + length));
    out.0.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    out.bytes(1, kind.as_bytes());
    out.header(2, raw);
    out.bytes(1, object);
    out.0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::{read, special::Special};
    use super::*;
    use crate::schema::types::Shape;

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
    fn lengths_of_any_size_and_escaped_text_are_kept() {
        for length in [0, 110, 127, 128, 16_370, 16_384, 1 << 21] {
            let text = format!("\"\n{}", "x".repeat(length));
            let map =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"labels": {"a\\b": text}}});
            assert!(read(&write(&map).unwrap()).unwrap().into_value() == map, "{length}");
        }
    }

    #[test]
    fn unknown_fields_and_wrong_types_are_left_out() {
        let encoder = Encoder::new("v1", "Pod").unwrap();
        let odd = br#"{"other": [{}], "status": null, "spec": {"priority": "a", "hostname": [1], "volumes": {"a": 1}}}"#;
        assert_eq!(encoder.message(odd).unwrap(), b"\x12\0");
        for broken in [&b"[]"[..], b"{", b"{\"spec\": \"\xff\"}"] {
            assert_eq!(encoder.message(broken), None);
        }
    }

    #[test]
    fn lists_and_events() {
        let pods = [json!({"metadata": {"name": "a"}}), json!({"metadata": {"name": "b"}})];
        let metadata = json!({"resourceVersion": "7"});
        let whole = json!({"apiVersion": "v1", "kind": "PodList", "metadata": metadata, "items": pods});
        let encoder = Encoder::new("v1", "Pod").unwrap();
        let messages = pods.map(|pod| encoder.message(pod.to_string().as_bytes()).unwrap());
        let mut bytes = encoder.list_opening(&metadata, messages.iter().map(Vec::len));
        messages.iter().for_each(|message| item(message, &mut bytes));
        assert_eq!(read(&bytes).unwrap(), read(&write(&whole).unwrap()).unwrap());
        assert_eq!(&bytes[..17], b"k8s\0\x0a\x0d\x0a\x02v1\x12\x07PodLi");
        assert!(Encoder::new("example.com/v1", "Thing").is_none());
        assert_eq!(event("ADDED", b"xy"), b"\0\0\0\x0d\x0a\x05ADDED\x12\x04\x0a\x02xy");
        let partial = json!({"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": {"name": "a"}});
        assert!(write(&partial).unwrap().ends_with(b"\x12\x05\x0a\x03\x0a\x01a"));
    }
}
