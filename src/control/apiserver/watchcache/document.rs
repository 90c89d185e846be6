//! An object's JSON as stored: without the resourceVersion, which is inserted when the object is served.
//!
//! Invariants:
//! - The output is one line of JSON with the stored bytes in their order, even if parts are shared with other
//!   documents.
//! - Values that other writers stored in another layout are normalized to this one.

use super::pool::Pool;
use api::Object;
use bytes::{BufMut, Bytes, BytesMut};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::sync::Arc;

/// Maximum size of the resourceVersion field in bytes.
const MAX_VERSION_BYTES: usize = 42;
/// Minimum size in bytes of a part that is worth sharing.
const MIN_SHARED_BYTES: usize = 96;
const METADATA: &[u8] = b"\"metadata\":{";

/// Where the objects of a resource are likely to have identical parts.
#[derive(Clone, Copy)]
pub(super) enum SharedParts {
    /// In the field sets of `managedFields`.
    ManagedFields,
    /// Throughout the object, because the objects are created from a few templates.
    Everywhere,
}

#[derive(Clone, Debug)]
pub(super) struct Document {
    /// The JSON without the shared parts.
    pub(super) bytes: Bytes,
    /// The shared parts, each with its offset in `bytes`. No offset is before `place`.
    shared: Box<[(usize, Arc<[u8]>)]>,
    /// Offset after the opening brace of `metadata`.
    place: u32,
    /// Offset after `kind` and `apiVersion`, the first fields of the object.
    body: u32,
}

impl Document {
    /// Builds the document from a stored value and its parsed object. If `value` is empty, serializes the
    /// object.
    pub(super) fn new(value: Bytes, object: &Object) -> Self {
        let opening = object.opening();
        let unversioned = object.get("metadata.resourceVersion").is_none();
        if let Some(bytes) = as_single_line(value, &opening).filter(|_| unversioned)
            && let Some(place) = metadata_offset(&bytes)
        {
            return Self::unshared(bytes, place, opening.len());
        }
        let mut object = object.clone();
        object.set_resource_version("");
        let bytes = object.to_bytes();
        let place =
            metadata_offset(&bytes).expect("an object that had a field of its metadata set has metadata");
        Self::unshared(bytes, place, opening.len())
    }

    fn unshared(bytes: Bytes, place: usize, body: usize) -> Self {
        Self { bytes, shared: Box::default(), place: place as u32, body: body as u32 }
    }

    /// Builds the document from a stored value that has no resourceVersion. Returns `None` unless the value
    /// is one line of JSON that starts with `opening` (its `kind` and `apiVersion`) and has `metadata`.
    pub(super) fn written(value: Bytes, opening: &[u8]) -> Option<Self> {
        let bytes = as_single_line(value, opening)?;
        let body = opening.len();
        let place = if bytes[body..].starts_with(METADATA) {
            body + METADATA.len()
        } else {
            metadata_offset(&bytes)?
        };
        Some(Self::unshared(bytes, place, body))
    }

    /// Moves the parts that other objects probably have too into the pool.
    pub(super) fn share(&mut self, pool: &mut Pool, alike: SharedParts) {
        let json = self.bytes();
        let parts: Vec<&[u8]> = common_parts(&json[self.place as usize..], alike).collect();
        if parts.is_empty() {
            return;
        }
        let mut own = Vec::with_capacity(json.len() - parts.iter().map(|part| part.len()).sum::<usize>());
        let mut at = 0;
        let cut = |part: &&[u8]| {
            let start = part.as_ptr().addr() - json.as_ptr().addr();
            own.extend_from_slice(&json[at..start]);
            at = start + part.len();
            (own.len(), pool.share(part))
        };
        self.shared = parts.iter().map(cut).collect();
        own.extend_from_slice(&json[at..]);
        self.bytes = own.into();
    }

    /// The object, with the resourceVersion.
    pub(super) fn object(&self, revision: u64) -> Object {
        let mut object = Object::from_slice(&self.bytes()).unwrap_or_default();
        object.set_resource_version(&revision.to_string());
        object
    }

    /// The JSON without the resourceVersion.
    pub(super) fn bytes(&self) -> Bytes {
        if self.shared.is_empty() {
            return self.bytes.clone();
        }
        let mut out = BytesMut::with_capacity(self.len());
        self.write_from(0, &mut out);
        out.freeze()
    }

    /// Number of bytes that are not shared with another document.
    #[cfg(test)]
    pub(super) fn unshared_len(&self) -> usize {
        // The pool has one reference.
        let alone = self.shared.iter().filter(|(_, part)| Arc::strong_count(part) <= 2);
        self.bytes.len() + size_of_val(&*self.shared) + alone.map(|(_, part)| part.len()).sum::<usize>()
    }

    /// Upper bound on the bytes that [`Document::write`] writes.
    pub(super) fn len(&self) -> usize {
        self.bytes.len() + self.shared.iter().map(|(_, part)| part.len()).sum::<usize>() + MAX_VERSION_BYTES
    }

    /// Writes the JSON with the resourceVersion. Includes `kind` and `apiVersion` if `typed`.
    pub(super) fn write(&self, revision: u64, typed: bool, out: &mut BytesMut) {
        let (head, rest) = self.bytes.split_at(self.place as usize);
        // Do not look for the closing brace in `rest` if a shared part comes first. That part starts with a
        // quote, so `metadata` is not empty, and `rest` may then start in the middle of a string.
        let is_shared = self.shared.first().is_some_and(|(position, _)| *position == head.len());
        let end = if !is_shared && rest.trim_ascii_start().starts_with(b"}") { "\"" } else { "\"," };
        out.reserve(self.len());
        out.put_slice(if typed { head } else { b"{" });
        out.put_slice(if typed { b"" } else { &head[self.body as usize..] });
        for part in ["\"resourceVersion\":\"", itoa::Buffer::new().format(revision), end] {
            out.put_slice(part.as_bytes());
        }
        self.write_from(head.len(), out);
    }

    /// The JSON with the resourceVersion, as a line.
    pub(super) fn line(&self, revision: u64) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.len() + 1);
        self.write(revision, true, &mut bytes);
        bytes.put_u8(b'\n');
        bytes.freeze()
    }

    /// Extracts the JSON of `metadata` from the result of [`Document::line`].
    pub(super) fn metadata<'l>(&self, line: &'l [u8]) -> Option<&'l str> {
        let mut json = serde_json::Deserializer::from_slice(&line[self.place as usize - 1..]);
        <&RawValue>::deserialize(&mut json).ok().map(RawValue::get)
    }

    fn write_from(&self, mut at: usize, out: &mut BytesMut) {
        for (position, part) in &self.shared {
            out.put_slice(&self.bytes[at..*position]);
            out.put_slice(part);
            at = *position;
        }
        out.put_slice(&self.bytes[at..]);
    }
}

/// Inserts the resourceVersion into a value that this server wrote. Returns the line that a read would
/// return.
pub(crate) fn versioned(value: Bytes, revision: u64) -> Option<Bytes> {
    // Only strings precede the metadata, and quotes in strings are escaped.
    let body = value.windows(METADATA.len()).position(|window| window == METADATA)?;
    Some(Document::unshared(value, body + METADATA.len(), body).line(revision))
}

/// Guesses which parts of `json` other objects have too. The values that differ between objects (names, UIDs,
/// addresses and times) contain digits. So each part is a stretch without digits, trimmed to begin and end at
/// a quote. A wrong guess costs memory but does not change the output.
fn common_parts(json: &[u8], alike: SharedParts) -> impl Iterator<Item = &[u8]> {
    let opening: &[u8] = match alike {
        SharedParts::ManagedFields => b"\"f:",
        SharedParts::Everywhere => b"\"",
    };
    let mut rest = json;
    let parts = std::iter::from_fn(move || {
        let first = memchr::memchr_iter(b'"', rest).find(|at| rest[*at..].starts_with(opening))?;
        let run = rest[first..].split(u8::is_ascii_digit).next()?;
        rest = &rest[first + run.len()..];
        run.get(..=memchr::memrchr(b'"', run)?)
    });
    parts.filter(|part| part.len() >= MIN_SHARED_BYTES)
}

/// Returns the value if it is one line that starts with `opening`.
fn as_single_line(value: Bytes, opening: &[u8]) -> Option<Bytes> {
    let bytes = value.slice_ref(value.trim_ascii());
    // A raw line break can only be white space between tokens: in strings it is escaped.
    (bytes.starts_with(opening) && memchr::memchr(b'\n', &bytes).is_none()).then_some(bytes)
}

/// The offset at which the fields of `metadata` start.
fn metadata_offset(json: &[u8]) -> Option<usize> {
    #[derive(Deserialize)]
    struct Top<'a> {
        #[serde(borrow)]
        metadata: &'a RawValue,
    }
    let top: Top<'_> = serde_json::from_slice(json).ok()?;
    let metadata = top.metadata.get();
    metadata.starts_with('{').then(|| metadata.as_ptr().addr() - json.as_ptr().addr() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(stored: &'static str, shown: &str, own: bool) {
        let value = Bytes::from_static(stored.as_bytes());
        let object = Object::from_slice(&value).unwrap_or_default();
        let document = Document::new(value.clone(), &object);
        let mut out = BytesMut::new();
        document.write(7, true, &mut out);
        assert_eq!(std::str::from_utf8(&out).unwrap(), shown, "{stored}");
        assert!(out.len() <= document.len());
        assert_eq!(Object::from_slice(&out).unwrap(), document.object(7), "{stored}");
        assert_eq!(document.bytes.as_ptr() == value.as_ptr(), own, "{stored}");
    }

    #[test]
    fn the_resource_version_is_inserted_into_stored_bytes() {
        check(r#"{"metadata":{"name":"a"}}"#, r#"{"metadata":{"resourceVersion":"7","name":"a"}}"#, true);
        check(r#"{"metadata":{}}"#, r#"{"metadata":{"resourceVersion":"7"}}"#, true);
        check(r#"{"metadata": { }}"#, r#"{"metadata": {"resourceVersion":"7" }}"#, true);
        let before = r#"{"data":{"metadata":"\"metadata\":{","x":{"metadata":{}}},"metadata":{"name":"a"}}"#;
        let after = r#"{"data":{"metadata":"\"metadata\":{","x":{"metadata":{}}},"metadata":{"resourceVersion":"7","name":"a"}}"#;
        check(before, after, true);
    }

    #[test]
    fn documents_with_shared_parts_round_trip() {
        let long = "x".repeat(MIN_SHARED_BYTES);
        for (stored, alike, parts) in [
            (r#"{"metadata":{"f:LONG":1}}"#, SharedParts::ManagedFields, 1),
            (r#"{"metadata":{"LONG":1}}"#, SharedParts::ManagedFields, 0),
            (r#"{"metadata":{"LONG":1,"a":"LONG"}}"#, SharedParts::Everywhere, 2),
            (r#"{"metadata":{"a":"LONG"}}"#, SharedParts::Everywhere, 1),
            (r#"{"metadata":{"a":"LONG {{ with \"b\" }} 1"}}"#, SharedParts::Everywhere, 1),
            (r#"{"metadata":{},"a":"1LONG2","b":"LONG"}"#, SharedParts::Everywhere, 1),
            (r#"{"metadata":{"f:LONG":{}}}"#, SharedParts::ManagedFields, 1),
            (r#"{"metadata":{},"spec":{"f:LONG":{}}}"#, SharedParts::Everywhere, 1),
            (r#"{"data":{"f:LONG":{}},"metadata":{"name":"f:"}}"#, SharedParts::Everywhere, 0),
            (
                r#"{"kind":"A","apiVersion":"v1","metadata":{"f:LONG":12,"b":"é"}}"#,
                SharedParts::ManagedFields,
                1,
            ),
        ] {
            let value = Bytes::from(stored.replace("LONG", &long));
            let unshared = Document::new(value.clone(), &Object::from_slice(&value).unwrap());
            let mut cut = unshared.clone();
            cut.share(&mut Pool::default(), alike);
            assert_eq!(
                (cut.shared.len(), cut.bytes(), cut.len()),
                (parts, value, unshared.len()),
                "{stored}"
            );
            for typed in [true, false] {
                let [expect, written] = [&unshared, &cut].map(|document| {
                    let mut out = BytesMut::new();
                    document.write(7, typed, &mut out);
                    out
                });
                assert_eq!(written, expect, "{stored}");
            }
        }
    }

    #[test]
    fn items_of_lists_need_no_type() {
        let kept = r#"{"data":{"kind":"x"},"metadata":{"resourceVersion":"7","name":"a"}}"#;
        let written = r#"{"metadata":{"resourceVersion":"7","name":"a"},"data":{"kind":"x"}}"#;
        for (stored, expect) in [
            (r#"{"kind":"A","apiVersion":"v1","data":{"kind":"x"},"metadata":{"name":"a"}}"#, kept),
            (r#"{"apiVersion":"v1","data":{"kind":"x"},"kind":"A","metadata":{"name":"a"}}"#, written),
            (r#"{"data":{"kind":"x"},"metadata":{"name":"a"}}"#, kept),
        ] {
            let value = Bytes::from_static(stored.as_bytes());
            let mut out = BytesMut::new();
            Document::new(value.clone(), &Object::from_slice(&value).unwrap()).write(7, false, &mut out);
            assert_eq!(std::str::from_utf8(&out).unwrap(), expect, "{stored}");
        }
    }

    #[test]
    fn json_from_other_writers_is_normalized_to_one_line() {
        let line = r#"{"metadata":{"resourceVersion":"7","name":"a"}}"#;
        check("{\"metadata\":{\"name\":\"a\"}}\n", line, true);
        check("{\n  \"metadata\": {\n    \"name\": \"a\"\n  }\n}\n", line, false);
        check(r#"{"metadata":{"name":"a","resourceVersion":"3"}}"#, line, false);
        check(r#"{"metadata":{"name":"a","resourceVersion":3}}"#, line, false);
        check(r#"{"metadata":{"name":"b"},"metadata":{"name":"a"}}"#, line, false);
        let empty = r#"{"metadata":{"resourceVersion":"7"}}"#;
        check(r#"{"metadata":null}"#, empty, false);
        check("{}", empty, false);
        check("no JSON", empty, false);
        check("", empty, false);
    }
}
