//! `Object`: one API object as a JSON tree, with accessors for the metadata that every kind has.
//!
//! Accessors never copy and never fail: a field of the wrong type reads as absent. Validation is in `schema`.

use bytes::Bytes;
use serde::{Serialize, Serializer, ser::SerializeMap};
use serde_json::{Map, Value};

use crate::status::{Result, Status};

/// An API object as stored and sent. It is serialized with `kind`, `apiVersion` and `metadata` first.
#[derive(Clone, Debug, Default, PartialEq, serde::Deserialize)]
#[serde(transparent)]
pub struct Object(pub Map<String, Value>);

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        TypeFirst(&self.0, &[]).serialize(serializer)
    }
}

const TYPE_FIELDS: [&str; 2] = ["kind", "apiVersion"];
/// The fields with which Kubernetes' types begin.
const LEADING_FIELDS: [&str; 3] = ["kind", "apiVersion", "metadata"];

/// The fields of an object, and the names of the metadata that is left out.
struct TypeFirst<'a>(&'a Map<String, Value>, &'a [&'a str]);

impl Serialize for TypeFirst<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, value) in LEADING_FIELDS.iter().filter_map(|name| self.0.get_key_value(*name)) {
            match value {
                Value::Object(fields) if name == "metadata" => {
                    map.serialize_entry(name, &Without(fields, self.1))?
                }
                _ => map.serialize_entry(name, value)?,
            }
        }
        Without(self.0, &LEADING_FIELDS)
            .entries()
            .try_for_each(|(name, value)| map.serialize_entry(name, value))?;
        map.end()
    }
}

/// Fields, and the names of those that are left out.
#[derive(Clone, Copy)]
struct Without<'a>(&'a Map<String, Value>, &'a [&'a str]);

impl<'a> Without<'a> {
    fn entries(self) -> impl Iterator<Item = (&'a String, &'a Value)> {
        self.0.iter().filter(move |(name, _)| !self.1.contains(&name.as_str()))
    }
}

impl Serialize for Without<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.collect_map(self.entries())
    }
}

/// A value as Kubernetes sends it: a line of JSON that begins with `kind` and `apiVersion`.
pub fn line(value: &Value) -> Bytes {
    let text = match value {
        Value::Object(map) => serde_json::to_vec(&TypeFirst(map, &[])),
        other => serde_json::to_vec(other),
    };
    let mut text = text.expect("a JSON tree with string keys always serialises");
    text.push(b'\n');
    text.into()
}

impl Object {
    /// An empty object of the given type.
    pub fn new(api_version: &str, kind: &str) -> Self {
        let mut map = Map::new();
        map.insert("apiVersion".into(), api_version.into());
        map.insert("kind".into(), kind.into());
        map.insert("metadata".into(), Value::Object(Map::new()));
        Self(map)
    }

    /// Parses JSON. The last of duplicate fields wins.
    ///
    /// # Errors
    /// 400 when the bytes are not JSON or not a JSON object.
    pub fn from_slice(bytes: &[u8]) -> Result<Self> {
        serde_json::from_slice(bytes).map(Self).map_err(|e| malformed(&e))
    }

    /// The canonical JSON of this object.
    pub fn to_bytes(&self) -> Bytes {
        self.to_bytes_without(&[])
    }

    /// Like [`Object::to_bytes`], without these fields of the metadata.
    pub fn to_bytes_without(&self, metadata: &[&str]) -> Bytes {
        let json = serde_json::to_vec(&TypeFirst(&self.0, metadata));
        json.expect("a JSON tree with string keys always serialises").into()
    }

    /// The bytes with which this object's JSON starts, e.g. `{"kind":"Pod","apiVersion":"v1",`. The trailing
    /// comma assumes that more fields follow.
    pub fn opening(&self) -> Vec<u8> {
        let mut text = Vec::with_capacity(64);
        text.push(b'{');
        for (name, value) in TYPE_FIELDS.iter().filter_map(|name| Some((name, self.0.get(*name)?))) {
            for part in ["\"", name, "\":"] {
                text.extend_from_slice(part.as_bytes());
            }
            serde_json::to_writer(&mut text, value).expect("a JSON tree with string keys always serialises");
            text.push(b',');
        }
        text
    }

    /// `apiVersion`, or "" when absent.
    pub fn api_version(&self) -> &str {
        self.top("apiVersion")
    }

    /// `kind`, or "" when absent.
    pub fn kind(&self) -> &str {
        self.top("kind")
    }

    /// `metadata.name`, or "" when absent.
    pub fn name(&self) -> &str {
        self.meta_str("name")
    }

    /// `metadata.generateName`, or "" when absent.
    pub fn generate_name(&self) -> &str {
        self.meta_str("generateName")
    }

    /// `metadata.namespace`, or "" when absent.
    pub fn namespace(&self) -> &str {
        self.meta_str("namespace")
    }

    /// `metadata.uid`, or "" when absent.
    pub fn uid(&self) -> &str {
        self.meta_str("uid")
    }

    /// `metadata.resourceVersion`, or "" when absent.
    pub fn resource_version(&self) -> &str {
        self.meta_str("resourceVersion")
    }

    /// `metadata.generation`, or 0 when absent.
    pub fn generation(&self) -> i64 {
        self.meta("generation").and_then(Value::as_i64).unwrap_or(0)
    }

    /// `metadata.creationTimestamp`, or "" when absent.
    pub fn creation_timestamp(&self) -> &str {
        self.meta_str("creationTimestamp")
    }

    /// `metadata.deletionTimestamp` when the object is being deleted.
    pub fn deletion_timestamp(&self) -> Option<&str> {
        self.meta("deletionTimestamp").and_then(Value::as_str)
    }

    /// `metadata.deletionGracePeriodSeconds`.
    pub fn deletion_grace_period_seconds(&self) -> Option<i64> {
        self.meta("deletionGracePeriodSeconds").and_then(Value::as_i64)
    }

    /// `metadata.labels`.
    pub fn labels(&self) -> Option<&Map<String, Value>> {
        self.meta("labels").and_then(Value::as_object)
    }

    /// The value of one label.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels()?.get(key)?.as_str()
    }

    /// `metadata.annotations`.
    pub fn annotations(&self) -> Option<&Map<String, Value>> {
        self.meta("annotations").and_then(Value::as_object)
    }

    /// The value of one annotation.
    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations()?.get(key)?.as_str()
    }

    /// Sets one annotation.
    pub fn set_annotation(&mut self, key: &str, value: &str) {
        map_in(self.metadata_mut(), "annotations").insert(key.into(), value.into());
    }

    /// `metadata.finalizers`, in order.
    pub fn finalizers(&self) -> impl Iterator<Item = &str> {
        self.meta("finalizers").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
    }

    /// `metadata.ownerReferences`, in order.
    pub fn owner_references(&self) -> impl Iterator<Item = &Map<String, Value>> {
        let list = self.meta("ownerReferences").and_then(Value::as_array);
        list.into_iter().flatten().filter_map(Value::as_object)
    }

    /// The owner reference with `controller: true`.
    pub fn controller(&self) -> Option<&Map<String, Value>> {
        self.owner_references().find(|r| r.get("controller") == Some(&Value::Bool(true)))
    }

    /// Mutable access to `metadata`, which is created if absent.
    pub fn metadata_mut(&mut self) -> &mut Map<String, Value> {
        map_in(&mut self.0, "metadata")
    }

    /// Sets `metadata.FIELD`.
    pub fn set_meta(&mut self, field: &str, value: impl Into<Value>) {
        self.metadata_mut().insert(field.into(), value.into());
    }

    /// Sets `metadata.name`.
    pub fn set_name(&mut self, name: &str) {
        self.set_meta("name", name);
    }

    /// Sets `metadata.namespace`; an empty one is removed.
    pub fn set_namespace(&mut self, namespace: &str) {
        if namespace.is_empty() {
            self.metadata_mut().remove("namespace");
        } else {
            self.set_meta("namespace", namespace);
        }
    }

    /// Sets `metadata.resourceVersion`; an empty one is removed.
    pub fn set_resource_version(&mut self, version: &str) {
        if version.is_empty() {
            self.metadata_mut().remove("resourceVersion");
        } else {
            self.set_meta("resourceVersion", version);
        }
    }

    /// The value at a dotted path (`spec.nodeName`). Paths cannot index into lists.
    pub fn get(&self, path: &str) -> Option<&Value> {
        let (mut map, mut path) = (&self.0, path);
        while let Some((field, rest)) = first_field(path) {
            (map, path) = (map.get(field)?.as_object()?, rest);
        }
        map.get(path)
    }

    /// The value at a dotted path, for writing.
    pub fn get_mut(&mut self, path: &str) -> Option<&mut Value> {
        let (mut map, mut path) = (&mut self.0, path);
        while let Some((field, rest)) = first_field(path) {
            (map, path) = (map.get_mut(field)?.as_object_mut()?, rest);
        }
        map.get_mut(path)
    }

    /// The string at a dotted path, "" when absent.
    pub fn str_at(&self, path: &str) -> &str {
        self.get(path).and_then(Value::as_str).unwrap_or_default()
    }

    /// The integer at a dotted path.
    pub fn i64_at(&self, path: &str) -> Option<i64> {
        self.get(path).and_then(Value::as_i64)
    }

    /// The boolean at a dotted path, false when absent.
    pub fn bool_at(&self, path: &str) -> bool {
        self.get(path).and_then(Value::as_bool).unwrap_or_default()
    }

    /// The list at a dotted path, empty when absent.
    pub fn list_at(&self, path: &str) -> &[Value] {
        self.get(path).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    /// The object at a dotted path.
    pub fn map_at(&self, path: &str) -> Option<&Map<String, Value>> {
        self.get(path).and_then(Value::as_object)
    }

    /// Sets the value at a dotted path. Parents that are missing or are not objects become objects.
    pub fn set(&mut self, path: &str, value: impl Into<Value>) {
        let (mut map, mut path) = (&mut self.0, path);
        while let Some((field, rest)) = first_field(path) {
            (map, path) = (if field.is_empty() { map } else { map_in(map, field) }, rest);
        }
        map.insert(path.into(), value.into());
    }

    /// Appends to the list at a dotted path. A missing or non-list value is replaced by a new list.
    pub fn push(&mut self, path: &str, item: Value) {
        match self.get_mut(path) {
            Some(Value::Array(items)) => items.push(item),
            _ => self.set(path, vec![item]),
        }
    }

    /// Removes and returns the value at a dotted path.
    pub fn remove(&mut self, path: &str) -> Option<Value> {
        match path.rsplit_once('.') {
            None => self.0.remove(path),
            Some((parent, last)) => self.get_mut(parent)?.as_object_mut()?.remove(last),
        }
    }

    /// This object as a JSON value.
    pub fn into_value(self) -> Value {
        Value::Object(self.0)
    }

    fn top(&self, field: &str) -> &str {
        self.0.get(field).and_then(Value::as_str).unwrap_or_default()
    }

    fn meta(&self, field: &str) -> Option<&Value> {
        self.0.get("metadata")?.as_object()?.get(field)
    }

    fn meta_str(&self, field: &str) -> &str {
        self.meta(field).and_then(Value::as_str).unwrap_or_default()
    }
}

impl TryFrom<Value> for Object {
    type Error = Status;

    fn try_from(value: Value) -> Result<Self> {
        match value {
            Value::Object(map) => Ok(Self(map)),
            other => Err(Status::bad_request(format!("expected a JSON object, got {}", type_name(&other)))),
        }
    }
}

impl From<Object> for Value {
    fn from(object: Object) -> Self {
        Self::Object(object.0)
    }
}

/// The JSON type of a value, as named in error messages.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(n) if n.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// The response to a body that is not valid JSON.
pub fn malformed(error: &serde_json::Error) -> Status {
    let why = if error.is_eof() { "unexpected end of JSON input".to_owned() } else { error.to_string() };
    Status::bad_request(format!("couldn't get version/kind; json parse error: {why}"))
}

/// Splits a dotted path at its first dot; `None` for a single field. `split_once` is several times slower on
/// such short strings, and one write follows hundreds of paths.
pub fn first_field(path: &str) -> Option<(&str, &str)> {
    let dot = path.bytes().position(|byte| byte == b'.')?;
    Some((&path[..dot], &path[dot + 1..]))
}

/// The map in a field. A missing or non-map value is replaced by an empty map.
fn map_in<'m>(map: &'m mut Map<String, Value>, field: &str) -> &'m mut Map<String, Value> {
    if !map.get(field).is_some_and(Value::is_object) {
        map.insert(field.into(), Map::new().into());
    }
    map.get_mut(field).and_then(Value::as_object_mut).expect("it was made an object above")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths() {
        let mut o = Object::try_from(json!({"spec": {"nodeName": "w1", "n": 3, "l": [1]}})).unwrap();
        assert_eq!(o.str_at("spec.nodeName"), "w1");
        assert_eq!(o.i64_at("spec.n"), Some(3));
        assert_eq!(o.list_at("spec.l").len(), 1);
        assert_eq!(o.get("spec.nodeName.x"), None);
        o.set("status.a.b", 1);
        assert_eq!(o.i64_at("status.a.b"), Some(1));
        assert_eq!(o.remove("status.a.b"), Some(json!(1)));
        assert_eq!(o.get("status.a"), Some(&json!({})));
        o.set_name("x");
        assert_eq!(o.name(), "x");
    }

    #[test]
    fn kind_and_api_version_are_serialized_first() {
        let text =
            r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{},"data":{"apiVersion":"a","kind":"b"}}"#;
        let object = Object::from_slice(text.as_bytes()).unwrap();
        assert_eq!(object.to_bytes(), text);
        assert_eq!(object.opening(), br#"{"kind":"ConfigMap","apiVersion":"v1","#);
        assert_eq!(Object::default().opening(), b"{");
    }
}
