//! One object and one change as the cache keeps them: the store's bytes, selectors' input beside them.

use super::{
    document::{Alike, Document},
    image::{Call, Image, Images},
    pairs::Pairs,
    pool::Pool,
};
use crate::store::{Form, KeyValue};
use api::{
    Object,
    catalog::Resource,
    meta::selectable_fields::{Selectable, Selectables},
};
use bytes::{BufMut, Bytes, BytesMut};
use serde_json::{Map, Value};
use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use parking_lot::RwLock;

/// Bytes that a line of a watch has beside its object, at most.
const FRAME: usize = 32;

/// One object at one revision.
#[derive(Debug)]
pub(crate) struct Entry {
    /// `NAMESPACE/NAME` or `NAME`.
    pub(crate) key: Arc<str>,
    /// Its resourceVersion.
    pub(crate) revision: u64,
    /// `metadata.labels`.
    labels: Pairs,
    /// What field selectors may ask for.
    fields: Pairs,
    /// `metadata.uid`.
    pub(crate) uid: String,
    /// Its JSON in the storage version; where a webhook converts, in the version in which it was stored.
    document: Document,
    /// The stored value, kept where it cannot be read, and for custom resources: their definition may change.
    stored: Option<Box<Bytes>>,
    /// Whether the store holds no readable object.
    damaged: bool,
    /// Its other versions, where a webhook converts.
    images: Option<Box<Images<Arc<Entry>>>>,
    parsed: RwLock<Parsed>,
    /// Whether the parsed form was asked for since the last sweep.
    used: AtomicBool,
}

/// The parsed form takes some ten times the bytes of the JSON, and counts in no limit: it is kept from its first use for
/// as long as it is in use and the object's latest state, and without `managedFields`, which are half of many an object.
#[derive(Clone, Debug, Default)]
enum Parsed {
    #[default]
    Unused,
    Kept(Arc<Object>),
    Past,
}

impl Entry {
    /// From what the store holds. Bytes that are no JSON object become an empty object: one damaged key must
    /// not take a whole resource away. A custom resource's object is brought to what its definition says now.
    pub(crate) fn new(resource: &Resource, key: &str, kv: &KeyValue) -> Self {
        let (mut object, mut bytes) = match Object::from_slice(&kv.value) {
            Ok(object) => (object, kv.value.clone()),
            Err(error) => {
                match &kv.form {
                    Form::Unreadable(why) => tracing::error!(key = kv.key, %why, "unable to transform key"),
                    _ => {
                        tracing::error!(key = kv.key, %error, "the store holds something that is not a JSON object")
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

    /// As [`Entry::new`], from a change that an API server has just written: of an object of a built-in kind, which it
    /// brought into its one form, only the part is read that selectors ask for.
    pub(super) fn written(resource: &Resource, reader: &Selectables, key: &str, kv: &KeyValue) -> Self {
        let read = || {
            let selectable = reader.read(resource, &kv.value)?;
            let document = Document::written(kv.value.clone(), reader.opening())?;
            Some(Self::selected_by(&selectable, key, kv.mod_revision, document))
        };
        read().unwrap_or_else(|| Self::new(resource, key, kv))
    }

    fn of(resource: &Resource, key: &str, revision: u64, object: &Object, document: Document) -> Self {
        let images = resource.webhook().map(|_| Box::new(Images::new(object.api_version())));
        Entry { images, ..Self::selected_by(&Selectable::of(resource, object), key, revision, document) }
    }

    fn selected_by(selectable: &Selectable<'_>, key: &str, revision: u64, document: Document) -> Self {
        let Selectable { uid, labels, fields } = selectable;
        Entry {
            key: key.into(),
            revision,
            document,
            labels: Pairs::new(labels.iter().copied()),
            fields: Pairs::new(fields.iter().map(|(name, value)| (*name, &**value))),
            uid: uid.to_string(),
            stored: None,
            damaged: false,
            images: None,
            parsed: RwLock::default(),
            used: AtomicBool::new(false),
        }
    }

    /// Leaves to the pool what other objects of its resource are likely to have as well.
    pub(super) fn share(&mut self, resource: &Resource, pool: &mut Pool) {
        self.labels.share_names(pool);
        self.labels.share_values(pool);
        self.fields.share_names(pool);
        let is_pod = resource.group.is_empty() && resource.plural == "pods";
        self.document.share(pool, if is_pod { Alike::Everywhere } else { Alike::ManagedFields });
    }

    /// Bytes of its JSON that it shares with no other object.
    #[cfg(test)]
    pub(super) fn own(&self) -> usize {
        self.document.own()
    }

    /// The value of one of its labels.
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key)
    }

    /// `metadata.labels`.
    pub(crate) fn labels(&self) -> Map<String, Value> {
        self.labels.iter().map(|(key, value)| (key.to_owned(), value.into())).collect()
    }

    /// The value of a field that selectors may ask for; of any other "".
    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.get(name).unwrap_or_default()
    }

    /// Whether the store holds something else than an object: a read of the store says what is wrong with it.
    pub(crate) fn is_damaged(&self) -> bool {
        self.damaged
    }

    /// Its state in a version, where a webhook converts.
    pub(crate) fn image(self: &Arc<Self>, version: &str) -> Image<Arc<Self>> {
        self.images.as_ref().map_or(Image::Absent, |images| images.get(version, self))
    }

    /// Notes that a call is converting it to a version.
    pub(crate) fn expect_image(&self, version: &str, call: &Call) {
        self.images.iter().for_each(|images| images.expect(version, call));
    }

    /// Keeps its state in the version of a resource.
    pub(crate) fn keep_image(&self, resource: &Resource, mut object: Object) {
        object.set_resource_version("");
        let document = Document::new(object.to_bytes(), &object);
        let mut image = Self::of(resource, &self.key, self.revision, &object, document);
        image.parsed = RwLock::new(Parsed::Past);
        let version = resource.group_version();
        if let Some(images) = &self.images {
            images.keep(&version, Arc::new(image));
        }
    }

    /// What the store holds, but for the key.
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

    /// The object, parsed for this caller alone: for what is shown or changed once.
    pub(crate) fn parse(&self) -> Object {
        self.document.object(self.revision)
    }

    /// Lets go of a parsed form that nobody holds, or has asked for since the last call.
    pub(super) fn sweep(&self) {
        if self.used.swap(false, Ordering::Relaxed) {
            return;
        }
        let mut parsed = self.parsed.write();
        if matches!(&*parsed, Parsed::Kept(object) if Arc::strong_count(object) == 1) {
            *parsed = Parsed::Unused;
        }
    }

    /// Another state has taken its place.
    pub(super) fn retire(&self) {
        *self.parsed.write() = Parsed::Past;
    }

    /// Its JSON in the storage version, resourceVersion included, as a line.
    pub(crate) fn to_bytes(&self) -> Bytes {
        self.document.line(self.revision)
    }

    /// Writes its JSON behind what is there.
    pub(crate) fn write(&self, out: &mut BytesMut) {
        self.document.write(self.revision, true, out);
    }

    /// As [`Entry::write`], for a list that says itself what its items are.
    pub(crate) fn write_item(&self, out: &mut BytesMut) {
        self.document.write(self.revision, false, out);
    }

    /// About how many bytes it has.
    pub(crate) fn len(&self) -> usize {
        self.document.len()
    }

    /// Writes the line of a watch that tells of it, in the storage version.
    pub(crate) fn write_line(&self, kind: Kind, out: &mut BytesMut) {
        out.reserve(self.len() + FRAME);
        frame(kind.name(), out, |out| self.write(out));
    }

    /// As [`Entry::write_line`], with its `PartialObjectMetadata` in a version of meta.k8s.io; `false`, and nothing written,
    /// where its metadata are no UTF-8.
    pub(crate) fn write_partial_line(&self, kind: Kind, version: &str, out: &mut BytesMut) -> bool {
        let json = self.to_bytes();
        let Some(metadata) = self.document.metadata(&json) else { return false };
        let opening = r#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/"#;
        let parts = [opening, version, r#"","metadata":"#, metadata, "}"];
        out.reserve(parts.iter().map(|part| part.len()).sum::<usize>() + FRAME);
        frame(kind.name(), out, |out| parts.iter().for_each(|part| out.put_slice(part.as_bytes())));
        true
    }

    /// The same object with the revision at which it ended.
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
            images: None,
            parsed: RwLock::new(Parsed::Past),
            used: AtomicBool::new(false),
        }
    }
}

/// What a change is to a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It came, or came into the watcher's selection.
    Added,
    /// It changed.
    Modified,
    /// It went, or left the watcher's selection.
    Deleted,
}

impl Kind {
    /// As on the wire.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Added => "ADDED",
            Kind::Modified => "MODIFIED",
            Kind::Deleted => "DELETED",
        }
    }
}

/// One change.
#[derive(Debug)]
pub(crate) struct Event {
    /// Its revision.
    pub(crate) revision: u64,
    /// The state before, `None` when it was made.
    pub(crate) old: Option<Arc<Entry>>,
    /// The state after, `None` when it was deleted.
    pub(crate) new: Option<Arc<Entry>>,
    /// The last state with the revision of its end, for watchers that must see it go.
    last: OnceLock<Arc<Entry>>,
}

impl Event {
    pub(crate) fn new(revision: u64, old: Option<Arc<Entry>>, new: Option<Arc<Entry>>) -> Self {
        Event { revision, old, new, last: OnceLock::new() }
    }

    /// The object to show for a kind of change: for `Deleted` the last state that was seen, with the revision
    /// of its end.
    pub(crate) fn shown(&self, kind: Kind) -> Option<Arc<Entry>> {
        match (kind, &self.old) {
            (Kind::Deleted, Some(old)) => {
                Some(self.last.get_or_init(|| Arc::new(old.end(self.revision))).clone())
            }
            _ => self.new.clone(),
        }
    }
}

/// A line of a watch.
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
