//! Cached objects and changes. An entry holds the stored bytes, and the labels and fields that selectors
//! need.

use super::{
    converted::{Call, Converted, ConvertedVersions},
    document::{Document, SharedParts},
    message::Message,
    pairs::Pairs,
    pool::Pool,
};
use crate::{
    pod_addresses,
    references::References,
    store::{Form, KeyValue},
};
use api::{
    Object,
    catalog::Resource,
    codec::protobuf::Encoder,
    selectable_fields::{Selectable, Selectables},
};
use bytes::{BufMut, Bytes, BytesMut};
use serde_json::{Map, Value};
use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use parking_lot::RwLock;

/// Maximum bytes that a watch event adds around its object.
const MAX_FRAME_OVERHEAD: usize = 32;

/// One object at one revision.
#[derive(Debug)]
pub(crate) struct Entry {
    /// `NAMESPACE/NAME` or `NAME`.
    pub(crate) key: Arc<str>,
    /// The object's resourceVersion.
    pub(crate) revision: u64,
    /// `metadata.labels`.
    labels: Pairs,
    /// The fields that field selectors support.
    fields: Pairs,
    /// `metadata.uid`.
    pub(crate) uid: Box<str>,
    /// The JSON in the storage version. With a conversion webhook, in the version in which the object was
    /// stored.
    document: Document,
    /// The stored value. Kept if it is unreadable, and for custom resources, whose CRD may change.
    stored: Option<Box<Bytes>>,
    /// Whether the stored value is not a readable object.
    damaged: bool,
    /// The object in other versions, if the resource has a conversion webhook.
    versions: Option<Box<ConvertedVersions<Arc<Entry>>>>,
    message: Message,
    /// A pointer keeps the entries of other kinds small.
    of_pod: OnceLock<Box<OfPod>>,
    parsed: RwLock<Parsed>,
    /// Whether the parsed form was used since the last sweep.
    used: AtomicBool,
}

/// The parts of a pod that nodes need, each computed on first use.
#[derive(Debug, Default)]
struct OfPod {
    /// The result of [`pod_addresses::reduce`], which all nodes share.
    reduced: OnceLock<Box<str>>,
    references: OnceLock<Arc<References>>,
}

/// The parsed form of an entry. It takes about ten times the memory of the JSON, and no size limit of the
/// cache accounts for it. It is therefore built on first use, and kept only while it is in use and the entry
/// is the object's latest state. It omits `managedFields`, which are often half of an object.
#[derive(Clone, Debug, Default)]
enum Parsed {
    #[default]
    Unused,
    Kept(Arc<Object>),
    Past,
}

impl Entry {
    /// Builds an entry from a stored value. A value that is not an object gives a damaged entry: one corrupt
    /// key must not make the whole resource unavailable. A custom resource is adapted to its current CRD.
    pub(crate) fn new(resource: &Resource, key: &str, kv: &KeyValue) -> Self {
        let (mut object, mut bytes) = match kv.object() {
            Ok(object) => (object, kv.value.clone()),
            Err(error) => {
                match &kv.form {
                    Form::Unreadable(why) => tracing::error!(key = kv.key, %why, "unable to transform key"),
                    _ => {
                        tracing::error!(key = kv.key, %error, "the stored value is damaged")
                    }
                }
                (Object::default(), Bytes::new())
            }
        };
        let mut stored = None;
        let damaged = bytes.is_empty();
        if damaged {
            stored = Some(Box::new(kv.value.clone()));
        } else if resource.convert(&mut object, &resource.version) {
            stored = Some(Box::new(std::mem::replace(&mut bytes, object.to_bytes())));
        }
        let document = Document::new(bytes, &object);
        Entry { stored, damaged, ..Self::of(resource, key, kv.mod_revision, &object, document) }
    }

    /// Like [`Entry::new`], for a change that an API server has just written. Objects of built-in kinds are
    /// then in canonical form, so only the part that selectors need is parsed. A listed value may be in any
    /// form.
    pub(super) fn written(resource: &Resource, reader: &Selectables, key: &str, kv: &KeyValue) -> Self {
        let read = || {
            let selectable = reader.read(resource, &kv.value)?;
            let document = Document::written(kv.value.clone(), reader.opening())?;
            Some(Self::selected_by(&selectable, key, kv.mod_revision, document))
        };
        let is_named = |entry: &Self| !entry.field("metadata.name").is_empty();
        read().filter(is_named).unwrap_or_else(|| Self::new(resource, key, kv))
    }

    fn of(resource: &Resource, key: &str, revision: u64, object: &Object, document: Document) -> Self {
        let versions = resource.webhook().map(|_| Box::new(ConvertedVersions::new(object.api_version())));
        Entry { versions, ..Self::selected_by(&Selectable::of(resource, object), key, revision, document) }
    }

    fn selected_by(selectable: &Selectable<'_>, key: &str, revision: u64, document: Document) -> Self {
        let Selectable { uid, labels, fields } = selectable;
        Entry {
            key: key.into(),
            revision,
            document,
            labels: Pairs::new(labels.iter().copied()),
            fields: Pairs::new(fields.iter().map(|(name, value)| (*name, &**value))),
            uid: uid.to_string().into(),
            stored: None,
            damaged: false,
            versions: None,
            message: Message::default(),
            of_pod: OnceLock::new(),
            parsed: RwLock::default(),
            used: AtomicBool::new(false),
        }
    }

    /// Moves the parts that other objects of the resource probably have too into the pool.
    pub(super) fn share(&mut self, resource: &Resource, pool: &mut Pool) {
        self.labels.share_names(pool);
        self.labels.share_values(pool);
        self.fields.share_names(pool);
        let is_pod = resource.group.is_empty() && resource.plural == "pods";
        self.document.share(pool, if is_pod { SharedParts::Everywhere } else { SharedParts::ManagedFields });
    }

    /// Number of JSON bytes that are not shared with another object.
    #[cfg(test)]
    pub(super) fn unshared_len(&self) -> usize {
        self.document.unshared_len()
    }

    /// The value of one of its labels.
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key)
    }

    /// `metadata.labels`.
    pub(crate) fn labels(&self) -> Map<String, Value> {
        self.labels.iter().map(|(key, value)| (key.to_owned(), value.into())).collect()
    }

    /// The keys and values of its labels, sorted by key.
    pub(super) fn label_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels.iter()
    }

    fn of_pod(&self) -> &OfPod {
        self.of_pod.get_or_init(Box::default)
    }

    /// The objects that a pod refers to.
    pub(crate) fn references(&self) -> Arc<References> {
        self.of_pod().references.get_or_init(|| Arc::new(References::of(&self.parse()))).clone()
    }

    /// The value of a selectable field; empty for any other field.
    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.get(name).unwrap_or_default()
    }

    /// Whether the stored value is not a readable object. A read from the store returns the reason.
    pub(crate) fn is_damaged(&self) -> bool {
        self.damaged
    }

    /// Whether the JSON is the stored value, which no schema has changed.
    pub(super) fn is_as_stored(&self) -> bool {
        self.stored.is_none()
    }

    /// Whether the entry is damaged only because its value could not be decrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.damaged && self.value().is_encrypted()
    }

    /// Looks up the result of converting this object to `version` with the conversion webhook.
    pub(crate) fn conversion(self: &Arc<Self>, version: &str) -> Converted<Arc<Self>> {
        self.versions.as_ref().map_or(Converted::Absent, |versions| versions.get(version, self))
    }

    /// Records that a webhook call is converting the object to `version`.
    pub(crate) fn expect_conversion(&self, version: &str, call: &Call) {
        self.versions.iter().for_each(|versions| versions.expect(version, call));
    }

    /// Caches the object as converted to the version of `resource`.
    pub(crate) fn cache_conversion(&self, resource: &Resource, mut object: Object) {
        object.set_resource_version("");
        let document = Document::new(object.to_bytes(), &object);
        let mut converted = Self::of(resource, &self.key, self.revision, &object, document);
        converted.parsed = RwLock::new(Parsed::Past);
        if let Some(versions) = &mut converted.versions {
            versions.source = self.stored.as_deref().unwrap_or(&self.document.bytes).clone();
        }
        let version = resource.group_version();
        if let Some(versions) = &self.versions {
            versions.insert(&version, Arc::new(converted));
        }
    }

    /// The stored value and its revision, without the key.
    pub(super) fn value(&self) -> KeyValue {
        let value = self.stored.as_deref().cloned().unwrap_or_else(|| self.document.bytes());
        KeyValue { value, mod_revision: self.revision, ..KeyValue::default() }
    }

    /// The parsed object without its `managedFields`, shared by all callers.
    pub(crate) fn object(&self) -> Arc<Object> {
        self.used.store(true, Ordering::Relaxed);
        if let Parsed::Kept(object) = &*self.parsed.read() {
            return object.clone();
        }
        let mut object = self.document.object(self.revision);
        object.metadata_mut().remove("managedFields");
        let object = Arc::new(object);
        let mut parsed = self.parsed.write();
        if matches!(*parsed, Parsed::Unused) {
            *parsed = Parsed::Kept(object.clone());
        }
        object
    }

    /// Parses a private copy of the object, for a caller that shows or changes it once.
    pub(crate) fn parse(&self) -> Object {
        self.document.object(self.revision)
    }

    /// The protobuf message, shared by all callers. `encoder` is the one for the storage version.
    pub(crate) fn message(&self, encoder: &Encoder) -> Option<Arc<[u8]>> {
        self.message.get(|| encoder.message(&self.to_bytes()))
    }

    /// Frees the message and the parsed form if they were not used since the last sweep.
    pub(super) fn sweep(&self) {
        self.message.sweep();
        if self.used.swap(false, Ordering::Relaxed) {
            return;
        }
        let mut parsed = self.parsed.write();
        if matches!(&*parsed, Parsed::Kept(object) if Arc::strong_count(object) == 1) {
            *parsed = Parsed::Unused;
        }
    }

    /// Frees the parsed form for good, because a newer state has replaced this entry.
    pub(super) fn retire(&self) {
        *self.parsed.write() = Parsed::Past;
        self.message.clear();
    }

    /// The JSON in the storage version, with the resourceVersion and a final newline.
    pub(crate) fn to_bytes(&self) -> Bytes {
        self.document.line(self.revision)
    }

    /// Appends the JSON to `out`.
    pub(crate) fn write(&self, out: &mut BytesMut) {
        self.document.write(self.revision, true, out);
    }

    /// Like [`Entry::write`], without `kind` and `apiVersion`: for lists whose own kind implies the item
    /// type.
    pub(crate) fn write_item(&self, out: &mut BytesMut) {
        self.document.write(self.revision, false, out);
    }

    /// Approximate size of the JSON in bytes.
    pub(crate) fn len(&self) -> usize {
        self.document.len()
    }

    /// Appends a watch event for this object, in the storage version.
    pub(crate) fn write_line(&self, kind: EventType, out: &mut BytesMut) {
        out.reserve(self.len() + MAX_FRAME_OVERHEAD);
        frame(kind.name(), out, |out| self.write(out));
    }

    /// Like [`Entry::write`], but as `PartialObjectMetadata` in a version of meta.k8s.io.
    pub(crate) fn write_partial(&self, version: &str, out: &mut BytesMut) {
        let json = self.to_bytes();
        let metadata = self.document.metadata(&json).unwrap_or("{}");
        let opening = r#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/"#;
        let parts = [opening, version, r#"","metadata":"#, metadata, "}"];
        out.reserve(parts.iter().map(|part| part.len()).sum::<usize>() + MAX_FRAME_OVERHEAD);
        parts.iter().for_each(|part| out.put_slice(part.as_bytes()));
    }

    /// Like [`Entry::write_line`], but as `PartialObjectMetadata`.
    pub(crate) fn write_partial_line(&self, kind: EventType, version: &str, out: &mut BytesMut) {
        frame(kind.name(), out, |out| self.write_partial(version, out));
    }

    fn reduced(&self) -> &str {
        self.of_pod().reduced.get_or_init(|| pod_addresses::reduce(&self.to_bytes()))
    }

    /// Like [`Entry::write_item`], with only the fields of [`pod_addresses`].
    pub(crate) fn write_reduced(&self, out: &mut BytesMut) {
        let version = format!(r#""resourceVersion":"{}","#, self.revision);
        [pod_addresses::OPENING, &version, self.reduced()]
            .iter()
            .for_each(|part| out.put_slice(part.as_bytes()));
    }

    /// Like [`Entry::write_line`], with only the fields of [`pod_addresses`].
    pub(crate) fn write_reduced_line(&self, kind: EventType, out: &mut BytesMut) {
        frame(kind.name(), out, |out| self.write_reduced(out));
    }

    /// Returns a copy of the entry for a `DELETED` event. `revision` is the revision at which the object was
    /// deleted or stopped matching a watcher's selectors.
    fn end(&self, revision: u64) -> Self {
        Entry {
            key: self.key.clone(),
            revision,
            labels: self.labels.clone(),
            fields: self.fields.clone(),
            uid: self.uid.clone(),
            document: self.document.clone(),
            stored: None,
            damaged: self.damaged,
            versions: None,
            message: Message::default(),
            of_pod: OnceLock::new(),
            parsed: RwLock::new(Parsed::Past),
            used: AtomicBool::new(false),
        }
    }
}

/// The type of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventType {
    /// The object was created, or now matches the watcher's selectors.
    Added,
    /// The object changed.
    Modified,
    /// The object was deleted, or no longer matches the watcher's selectors.
    Deleted,
}

impl EventType {
    /// The `type` field of the watch event.
    pub(crate) fn name(self) -> &'static str {
        match self {
            EventType::Added => "ADDED",
            EventType::Modified => "MODIFIED",
            EventType::Deleted => "DELETED",
        }
    }
}

/// One change of an object.
#[derive(Debug)]
pub(crate) struct Event {
    /// The revision of the change.
    pub(crate) revision: u64,
    /// The previous state; `None` for a creation.
    pub(crate) old: Option<Arc<Entry>>,
    /// The new state; `None` for a deletion.
    pub(crate) new: Option<Arc<Entry>>,
    /// The previous state with the revision of this change, for `DELETED` events.
    last: OnceLock<Arc<Entry>>,
}

impl Event {
    pub(crate) fn new(revision: u64, old: Option<Arc<Entry>>, new: Option<Arc<Entry>>) -> Self {
        Event { revision, old, new, last: OnceLock::new() }
    }

    /// Whether the change is visible in [`pod_addresses`]. Most changes of a pod are not.
    pub(crate) fn changes_reduced_form(&self) -> bool {
        self.old.as_deref().map(Entry::reduced) != self.new.as_deref().map(Entry::reduced)
    }

    /// The object to send with an event type. For `Deleted`, the previous state with the revision of this
    /// change.
    pub(crate) fn object_for(&self, kind: EventType) -> Option<Arc<Entry>> {
        match (kind, &self.old) {
            (EventType::Deleted, Some(old)) => {
                Some(self.last.get_or_init(|| Arc::new(old.end(self.revision))).clone())
            }
            _ => self.new.clone(),
        }
    }
}

/// Formats a watch event as one line of JSON.
pub(crate) fn line(kind: &str, object: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    frame(kind, &mut out, |out| out.put_slice(object));
    out.freeze()
}

fn frame(kind: &str, out: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    out.put_slice(b"{\"type\":\"");
    out.put_slice(kind.as_bytes());
    out.put_slice(b"\",\"object\":");
    write(out);
    out.put_slice(b"}\n");
}
