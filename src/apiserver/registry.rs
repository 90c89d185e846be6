//! Objects ↔ the bytes in the store, and linearizable reads of one object. `verbs::target` writes.

use crate::{
    crd::conversion,
    server::Server,
    store::{self, Form, KeyValue, keys::key},
};
use api::{Object, catalog::Resource, meta::status::Status, patch::managed};
use bytes::Bytes;
use serde_json::Value;

/// Refuses a value that is encrypted and that no provider reads.
pub(crate) fn readable(kv: &KeyValue) -> api::Result<()> {
    match &kv.form {
        Form::Unreadable(why) => {
            Err(Status::internal(format!("unable to transform key {:?}: {why}", kv.key)))
        }
        Form::Current | Form::Outdated => Ok(()),
    }
}

/// What the store holds, as an object with its resourceVersion.
pub(crate) fn decode(kv: &KeyValue) -> api::Result<Object> {
    readable(kv)?;
    let mut object = Object::from_slice(&kv.value)
        .map_err(|error| Status::internal(format!("key {} holds no JSON object: {error}", kv.key)))?;
    object.set_resource_version(&kv.mod_revision.to_string());
    Ok(object)
}

/// An object as it is stored: without what only the answer carries.
pub(crate) fn encode(object: &Object) -> Bytes {
    let unstored = ["resourceVersion", "selfLink"];
    let metadata = object.0.get("metadata").and_then(Value::as_object);
    if metadata.is_none_or(|metadata| unstored.iter().all(|field| !metadata.contains_key(*field))) {
        return object.to_bytes();
    }
    let mut object = object.clone();
    for field in unstored {
        object.metadata_mut().remove(field);
    }
    object.to_bytes()
}

/// Whether a write would change nothing but times in managedFields.
pub(crate) fn is_same(new: &Object, current: &Object) -> bool {
    let aside = ["resourceVersion", "selfLink", "managedFields"];
    managed::is_same_but(new, current, &aside) && managed::has_same(new, current)
}

/// Reads an object, linearizably: from the cache when it has caught up, from the store otherwise. Also returns
/// its revision.
pub(crate) async fn read(
    server: &Server,
    r: &Resource,
    namespace: &str,
    name: &str,
) -> api::Result<(Object, u64)> {
    match server.cache().fresh().await {
        Ok(_) => match server.cache().get(r, namespace, name) {
            Some(entry) if entry.is_damaged() => read_store(server, r, namespace, name).await,
            Some(entry) => Ok((conversion::state(server, r, &entry).await?, entry.revision)),
            None => Err(Status::not_found(&r.group_resource(), name)),
        },
        Err(_) => read_store(server, r, namespace, name).await,
    }
}

/// Reads an object from the store.
pub(crate) async fn read_store(
    server: &Server,
    r: &Resource,
    namespace: &str,
    name: &str,
) -> api::Result<(Object, u64)> {
    let kv = fetch(server, r, namespace, name).await?;
    Ok((current(server, r, namespace, name, &kv).await?, kv.mod_revision))
}

/// What the store holds of an object.
pub(crate) async fn fetch(
    server: &Server,
    r: &Resource,
    namespace: &str,
    name: &str,
) -> api::Result<KeyValue> {
    let (found, _) = store::get(server.kv(), &key(server.config(), r, namespace, name)).await?;
    found.ok_or_else(|| Status::not_found(&r.group_resource(), name))
}

/// What the store holds, as an object in the version of `r`.
pub(crate) async fn current(
    server: &Server,
    r: &Resource,
    namespace: &str,
    name: &str,
    kv: &KeyValue,
) -> api::Result<Object> {
    let mut object = decode(kv)?;
    r.convert(&mut object, &r.version);
    if r.webhook().is_none() {
        return Ok(object);
    }
    // A state that somebody has read in this version needs no call.
    let cached = server.cache().get(r, namespace, name).filter(|entry| entry.revision == kv.mod_revision);
    match cached {
        Some(entry) => conversion::state(server, r, &entry).await,
        None => conversion::object(server, r, &r.version, object).await,
    }
}
