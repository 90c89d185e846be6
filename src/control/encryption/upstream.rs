//! Converts the values that Kubernetes' own API server stored into Trireme's canonical JSON. No I/O.
//!
//! Kubernetes stores protobuf, or JSON with a final newline, in the storage version of the release that last wrote
//! the object, and applies defaults when it reads. Trireme's values are JSON without a final newline, so
//! they are recognized without parsing.

mod old_versions;
#[cfg(test)]
mod tests;

use crate::Unreadable;
use api::{Catalog, GroupVersionKind, Object, Resource, catalog::convert::convert, codec::protobuf};
use bytes::Bytes;
use prost::Message;

/// The first bytes of a value in protobuf.
const MAGIC: &[u8] = b"k8s\0";

/// The defaults that Kubernetes 1.34 lacks, by kind. They are left to the next update, so that an object reads the
/// same before and after a takeover.
const NEWER_DEFAULTS: [(&str, &str); 1] =
    [("StatefulSet", "spec.updateStrategy.rollingUpdate.maxUnavailable")];

/// The envelope of a value in protobuf (`runtime.Unknown`).
#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(message, required, tag = "1")]
    type_meta: TypeMeta,
    #[prost(bytes = "bytes", tag = "2")]
    message: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// The canonical JSON of a decrypted value; `None` if Kubernetes did not write the value.
///
/// # Errors
/// If the value is damaged, or of a kind or version that is unknown here.
pub(crate) fn canonical(value: &Bytes) -> Result<Option<Bytes>, Unreadable> {
    let mut object = match value.as_ref() {
        [b'{', .., b'\n'] => Object::from_slice(value).map_err(|_| invalid("the value is not valid JSON"))?,
        bytes if bytes.starts_with(MAGIC) => from_protobuf(value)?,
        _ => return Ok(None),
    };
    old_versions::upgrade(&mut object);
    let (catalog, kind) = (Catalog::builtin(), kind_of(object.api_version(), object.kind()));
    if let Some(stored) = catalog.by_kind(&kind).and_then(|resource| catalog.by_kind(&resource.storage)) {
        if stored.gvk() != kind {
            object = convert(&object, &kind, &stored.gvk()).map_err(|status| invalid(status.message()))?;
        }
        object = apply_defaults(stored, object)?;
    }
    for unstored in ["resourceVersion", "selfLink"] {
        object.metadata_mut().remove(unstored);
    }
    Ok(Some(object.to_bytes()))
}

fn invalid(why: &str) -> Unreadable {
    Unreadable::Invalid(why.to_owned())
}

fn kind_of(api_version: &str, kind: &str) -> GroupVersionKind {
    GroupVersionKind::from_api_version(api_version, kind)
}

/// Decodes a value in protobuf. A version without a schema is decoded with that of its successor.
fn from_protobuf(value: &Bytes) -> Result<Object, Unreadable> {
    let damaged = || invalid("the value is not valid protobuf");
    let mut envelope = Envelope::decode(value.slice(MAGIC.len()..)).map_err(|_| damaged())?;
    let TypeMeta { api_version, kind } = envelope.type_meta.clone();
    if Catalog::builtin().by_kind(&kind_of(&api_version, &kind)).is_some() {
        return protobuf::read(value).map_err(|_| damaged());
    }
    let successor = old_versions::successor(&api_version, &kind);
    envelope.type_meta.api_version = successor
        .ok_or_else(|| Unreadable::UnknownVersion { kind, api_version: api_version.clone() })?
        .into();
    let mut object = protobuf::read(&[MAGIC, &envelope.encode_to_vec()].concat()).map_err(|_| damaged())?;
    object.set("apiVersion", api_version);
    Ok(object)
}

/// A built-in object without unknown fields, and with the defaults that were added since it was written.
fn apply_defaults(resource: &Resource, object: Object) -> Result<Object, Unreadable> {
    let Some(schema) = &resource.schema else { return Ok(object) };
    let mut value = object.into_value();
    schema.decode(&value).map_err(|_| invalid("a field has a value of the wrong type"))?;
    schema.prune(&mut value);
    schema.default(&mut value);
    let mut object = Object::try_from(value).unwrap_or_default();
    let is_unset = |(kind, field): &(&str, &str)| *kind == resource.kind && object.get(field).is_none();
    let unset: Vec<_> = NEWER_DEFAULTS.into_iter().filter(is_unset).collect();
    strategy::of(resource).default(&mut object);
    for (_, field) in unset {
        object.remove(field);
    }
    schema.canonicalize(&mut object);
    Ok(object)
}
