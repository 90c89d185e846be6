//! Decodes protobuf request bodies to JSON. Go encodes non-pointer fields even when they are zero, and the
//! schema removes those again.

use base64::{Engine, prelude::BASE64_STANDARD};
use jiff::Timestamp;
use meta::{Object, Result, Status, time};
use serde_json::{Map, Value};

use super::{
    message::MAGIC,
    special::{Special, schema_type, underlying},
};
use crate::schema::{
    Schema,
    types::{Field, Shape, Type},
};

/// The maximum nesting depth of messages.
const MAX_DEPTH: usize = 64;

/// Parses an object.
///
/// # Errors
/// 400 when the bytes are not an object of a built-in kind.
pub fn read(bytes: &[u8]) -> Result<Object> {
    let broken = || Status::bad_request("the body is not valid Kubernetes protobuf");
    let envelope = bytes.strip_prefix(MAGIC).ok_or_else(broken)?;
    let (mut version, mut kind, mut raw) = (String::new(), String::new(), &[][..]);
    for item in Items(envelope) {
        match item.ok_or_else(broken)? {
            (1, Wire::Bytes(meta)) => {
                for item in Items(meta) {
                    match item.ok_or_else(broken)? {
                        (1, Wire::Bytes(text)) => version = String::from_utf8_lossy(text).into_owned(),
                        (2, Wire::Bytes(text)) => kind = String::from_utf8_lossy(text).into_owned(),
                        _ => {}
                    }
                }
            }
            (2, Wire::Bytes(bytes)) => raw = bytes,
            _ => {}
        }
    }
    let (group, number) = version.split_once('/').unwrap_or(("", &version));
    let unknown =
        || Status::bad_request(format!("no kind \"{kind}\" is registered for version \"{version}\""));
    let schema = Schema::builtin(group, number, &kind).ok_or_else(unknown)?;
    let ty = schema.definition().ok_or_else(unknown)?;
    let mut object = Map::new();
    object.insert("apiVersion".into(), version.as_str().into());
    object.insert("kind".into(), kind.as_str().into());
    message(ty, "", raw, &mut object, 0).ok_or_else(broken)?;
    let mut object = Value::Object(object);
    schema.prune(&mut object);
    Object::try_from(object)
}

enum Wire<'a> {
    Varint(u64),
    Fixed64([u8; 8]),
    Bytes(&'a [u8]),
    Fixed32,
}

/// Iterates over a message's fields, and yields `None` for malformed bytes.
struct Items<'a>(&'a [u8]);

impl<'a> Iterator for Items<'a> {
    type Item = Option<(u64, Wire<'a>)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let item = self.item();
        if item.is_none() {
            self.0 = &[];
        }
        Some(item)
    }
}

impl<'a> Items<'a> {
    fn item(&mut self) -> Option<(u64, Wire<'a>)> {
        let key = varint(&mut self.0)?;
        let wire = match key & 7 {
            0 => Wire::Varint(varint(&mut self.0)?),
            1 => Wire::Fixed64(self.take(8)?.try_into().ok()?),
            2 => {
                let length = varint(&mut self.0)?;
                Wire::Bytes(self.take(usize::try_from(length).ok()?)?)
            }
            5 => {
                self.take(4)?;
                Wire::Fixed32
            }
            _ => return None,
        };
        Some((key >> 3, wire))
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (head, tail) = self.0.split_at_checked(length)?;
        self.0 = tail;
        Some(head)
    }
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let (first, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Reads a message's fields into `out`. If JSON inlines the message into its parent, `prefix` is the
/// message's own tag path: with prefix `1`, its field 3 has the tag `1.3` in the type table.
fn message(ty: &Type, prefix: &str, bytes: &[u8], out: &mut Map<String, Value>, depth: usize) -> Option<()> {
    if depth > MAX_DEPTH {
        return None;
    }
    for item in Items(bytes) {
        let (number, wire) = item?;
        let tag = if prefix.is_empty() { number.to_string() } else { format!("{prefix}.{number}") };
        if let Some(field) = ty.fields.iter().find(|f| f.tag == tag) {
            put(field, wire, out, depth)?;
        } else if let Wire::Bytes(inner) = wire
            && ty.fields.iter().any(|f| f.tag.starts_with(&format!("{tag}.")))
        {
            message(ty, &tag, inner, out, depth + 1)?;
        }
    }
    Some(())
}

fn put(field: &Field, wire: Wire<'_>, out: &mut Map<String, Value>, depth: usize) -> Option<()> {
    match underlying(&field.shape) {
        Shape::List(item) => {
            let list = out.entry(field.name).or_insert_with(|| Value::Array(Vec::new())).as_array_mut()?;
            list.push(value(item, wire, depth)?);
        }
        Shape::Map(item) => {
            let Wire::Bytes(entry) = wire else { return None };
            let (mut key, mut found) = (String::new(), None);
            for item_of_entry in Items(entry) {
                match item_of_entry? {
                    (1, Wire::Bytes(text)) => key = std::str::from_utf8(text).ok()?.to_string(),
                    (2, wire) => found = Some(value(item, wire, depth)?),
                    _ => {}
                }
            }
            let map = out.entry(field.name).or_insert_with(|| Value::Object(Map::new())).as_object_mut()?;
            map.insert(key, found.unwrap_or_default());
        }
        shape => {
            out.insert(field.name.into(), value(shape, wire, depth)?);
        }
    }
    Some(())
}

fn value(shape: &Shape, wire: Wire<'_>, depth: usize) -> Option<Value> {
    if let Some(ty) = shape.target() {
        let Wire::Bytes(bytes) = wire else { return None };
        return special(ty, bytes, depth);
    }
    match (shape, wire) {
        (Shape::String("byte"), Wire::Bytes(bytes)) => Some(BASE64_STANDARD.encode(bytes).into()),
        (Shape::String(_), Wire::Bytes(bytes)) => Some(std::str::from_utf8(bytes).ok()?.into()),
        (Shape::Integer("int32"), Wire::Varint(n)) => Some((n as i32).into()),
        (Shape::Integer(_), Wire::Varint(n)) => Some((n as i64).into()),
        (Shape::Boolean, Wire::Varint(n)) => Some((n != 0).into()),
        (Shape::Number, Wire::Fixed64(bytes)) => Some(f64::from_le_bytes(bytes).into()),
        (Shape::List(item), Wire::Bytes(bytes)) => {
            // A named list is a message with its items under tag 1.
            let items = Items(bytes).map(|i| value(item, i?.1, depth + 1));
            items.collect::<Option<Vec<_>>>().map(Value::Array)
        }
        (Shape::Any | Shape::Object, Wire::Bytes(bytes)) => raw(bytes),
        _ => None,
    }
}

/// Decodes a message, including the types with a custom encoding.
fn special(ty: &Type, bytes: &[u8], depth: usize) -> Option<Value> {
    let schema = |bytes| special(schema_type()?, bytes, depth + 1);
    let Some(special) = Special::of(ty) else {
        if let Some(inner) = ty.underlying.as_ref().filter(|_| ty.fields.is_empty()) {
            return value(inner, Wire::Bytes(bytes), depth + 1);
        }
        let mut out = Map::new();
        message(ty, "", bytes, &mut out, depth + 1)?;
        return Some(Value::Object(out));
    };
    match special {
        Special::Time { micro } => time(micro, bytes),
        Special::Quantity => Some(text_at(bytes, 1)?.into()),
        Special::IntOrString => match number_at(bytes, 1)? {
            0 => Some((number_at(bytes, 2)? as i32).into()),
            _ => Some(text_at(bytes, 3)?.into()),
        },
        Special::Json => raw(bytes),
        Special::SchemaOrArray => match all_at(bytes, 1)?.first() {
            Some(one) => schema(one),
            None => all_at(bytes, 2)?.into_iter().map(schema).collect::<Option<Vec<_>>>().map(Value::Array),
        },
        Special::SchemaOrBool => match all_at(bytes, 2)?.first() {
            Some(one) => schema(one),
            None => Some((number_at(bytes, 1)? != 0).into()),
        },
        Special::SchemaOrTexts => match all_at(bytes, 1)?.first() {
            Some(one) => schema(one),
            None => {
                let text = |bytes| Some(Value::from(std::str::from_utf8(bytes).ok()?));
                all_at(bytes, 2)?.into_iter().map(text).collect::<Option<Vec<_>>>().map(Value::Array)
            }
        },
        Special::Empty => Some(Value::Object(Map::new())),
    }
}

/// Decodes a time. The zero time becomes null.
fn time(micro: bool, bytes: &[u8]) -> Option<Value> {
    if bytes.is_empty() {
        return Some(Value::Null);
    }
    let (seconds, nanos) = (number_at(bytes, 1)? as i64, number_at(bytes, 2)? as i32);
    let at = Timestamp::new(seconds, nanos).ok()?;
    Some(if micro { time::format_micro(at) } else { time::format(at) }.into())
}

fn raw(bytes: &[u8]) -> Option<Value> {
    let json = bytes_at(bytes, 1)?;
    if json.is_empty() { Some(Value::Null) } else { serde_json::from_slice(json).ok() }
}

/// All strings, bytes or messages with the tag `wanted`.
fn all_at(bytes: &[u8], wanted: u64) -> Option<Vec<&[u8]>> {
    let mut found = Vec::new();
    for item in Items(bytes) {
        if let (number, Wire::Bytes(bytes)) = item?
            && number == wanted
        {
            found.push(bytes);
        }
    }
    Some(found)
}

fn bytes_at(bytes: &[u8], wanted: u64) -> Option<&[u8]> {
    Some(all_at(bytes, wanted)?.first().copied().unwrap_or_default())
}

fn text_at(bytes: &[u8], wanted: u64) -> Option<&str> {
    std::str::from_utf8(bytes_at(bytes, wanted)?).ok()
}

fn number_at(bytes: &[u8], wanted: u64) -> Option<u64> {
    for item in Items(bytes) {
        if let (number, Wire::Varint(found)) = item?
            && number == wanted
        {
            return Some(found);
        }
    }
    Some(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The bodies come from client-go's serializer. The expected objects are Go's JSON, with empty lists for
    /// null.
    #[test]
    fn a_zero_behind_a_pointer_is_a_value() {
        let check = |body: &str, expect: Value| {
            let mut object = read(&BASE64_STANDARD.decode(body).unwrap()).unwrap();
            let (group, version) = object.api_version().split_once('/').unwrap_or(("", object.api_version()));
            Schema::builtin(group, version, object.kind()).unwrap().canonicalize(&mut object);
            assert_eq!(object.into_value(), expect);
        };
        let metadata = json!({"name": "a", "labels": {"empty": ""}});
        check(
            "azhzAAogCglwb2xpY3kvdjESE1BvZERpc3J1cHRpb25CdWRnZXQSNAocCgFhEgAaACIAKgAyADgAQgBaCQoFZW1wdHkSABIIGgYIABAAGgAaCggAGAAgACgAMAAaACIA",
            json!({"kind": "PodDisruptionBudget", "apiVersion": "policy/v1", "metadata": metadata, "spec": {"maxUnavailable": 0},
                "status": {"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0}}),
        );
        check(
            "azhzAAobCgJ2MRIVUGVyc2lzdGVudFZvbHVtZUNsYWltEioKHAoBYRIAGgAiACoAMgA4AEIAWgkKBWVtcHR5EgASBhIAGgAqABoCCgAaACIA",
            json!({"kind": "PersistentVolumeClaim", "apiVersion": "v1", "metadata": metadata,
                "spec": {"resources": {}, "storageClassName": ""}, "status": {}}),
        );
        check(
            "azhzAAokChNkaXNjb3ZlcnkuazhzLmlvL3YxEg1FbmRwb2ludFNsaWNlEjQKHAoBYRIAGgAiACoAMgA4AEIAWgkKBWVtcHR5EgASDgoIMTAuMC4wLjESAggAIgRJUHY0GgAiAA==",
            json!({"kind": "EndpointSlice", "apiVersion": "discovery.k8s.io/v1", "metadata": metadata, "addressType": "IPv4",
                "endpoints": [{"addresses": ["10.0.0.1"], "conditions": {"ready": false}}], "ports": null}),
        );
        check(
            "azhzAAoVCgdhcHBzL3YxEgpEZXBsb3ltZW50EnQKHAoBYRIAGgAiACoAMgA4AEIAWgkKBWVtcHR5EgASRggAGjAKEAoAEgAaACIAKgAyADgAQgASHBoAMgBCAEoAUgBYAGAAaACCAQCKAQCaAQDCAQAiDAoAEggKBggAEAAaACgAOAAaDAgAEAAYACAAKAA4ABoAIgA=",
            json!({"kind": "Deployment", "apiVersion": "apps/v1", "metadata": metadata, "status": {},
                "spec": {"replicas": 0, "selector": null, "strategy": {"rollingUpdate": {"maxUnavailable": 0}},
                    "template": {"metadata": {}, "spec": {"containers": null}}}}),
        );
    }

    #[test]
    fn broken_bytes_are_a_bad_request() {
        for body in [&b""[..], b"k8s\0\xff", b"k8s\0\x12\xff\xff\xff\xff\x0f", b"{}"] {
            assert_eq!(read(body).unwrap_err().code(), 400);
        }
    }
}
