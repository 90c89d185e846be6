//! Encoding and decoding of stored objects, and linearizable reads of one object. Writes are in
//! `verbs::target`.

use crate::{
    conversion,
    server::Server,
    store::{self, Form, KeyValue, keys::key},
};
use api::{
    Object,
    catalog::Resource,
    meta::status::Status,
    patch::managed::{self, WritableFields, Writer},
};
use bytes::Bytes;
use serde_json::{Map, Value};

/// Fails if the value is encrypted and no configured provider can decrypt it.
pub(crate) fn check_decrypted(kv: &KeyValue) -> api::Result<()> {
    match &kv.form {
        Form::Unreadable(why) => {
            Err(Status::internal(format!("unable to transform key {:?}: {why}", kv.key)))
        }
        _ if kv.is_encrypted() => Err(Status::internal(format!(
            "unable to transform key {:?}: it is encrypted, and --encryption-provider-config is not set",
            kv.key
        ))),
        Form::Current | Form::Outdated => Ok(()),
    }
}

/// Decodes a stored value and sets its resourceVersion.
pub(crate) fn decode(kv: &KeyValue) -> api::Result<Object> {
    check_decrypted(kv)?;
    let mut object = kv.object().map_err(|why| {
        Status::internal(format!(
            "the value of key {} is damaged: {why}; delete the object to remove it",
            kv.key
        ))
    })?;
    object.set_resource_version(&kv.mod_revision.to_string());
    Ok(object)
}

/// Encodes an object for the store, without the fields that appear only in responses.
pub(crate) fn encode(object: &Object) -> Bytes {
    object.to_bytes_without(&["resourceVersion", "selfLink"])
}

/// Whether a write would change only the timestamps in managedFields.
pub(crate) fn is_same(new: &Object, current: &Object) -> bool {
    let ignored = ["resourceVersion", "selfLink", "managedFields"];
    managed::is_equal_ignoring(new, current, &ignored) && managed::has_same_managers(new, current)
}

/// The conditions that Kubernetes' API server writes with an apply: the kind, the condition and its manager.
const APPLIED_CONDITIONS: &[(&str, &str, &str)] = &[
    ("FlowSchema", "Dangling", "api-priority-and-fairness-config-consumer-v1"),
    ("ServiceCIDR", "Ready", "kubernetes-service-cidr-controller"),
];

/// Records a write by the server itself in managedFields. `current` is `None` on create. A write that changes
/// the status counts as one to the status subresource.
pub(crate) fn record_server_write(r: &Resource, new: &mut Object, current: Option<&Object>) {
    // The server changes a custom resource in its stored version, to which the schema may not apply.
    if r.custom {
        return;
    }
    let (schema, version) = (r.schema.as_deref(), r.group_version());
    let writer =
        Writer { manager: "kube-apiserver", version: &version, subresource: "", reach: WritableFields::Spec };
    let Some(current) = current.filter(|current| current.get("status") != new.get("status")) else {
        return managed::update(schema, current, new, &writer);
    };
    let writer = Writer { subresource: "status", reach: WritableFields::Status(&[]), ..writer };
    let Some(&(_, kind, manager)) = APPLIED_CONDITIONS.iter().find(|row| row.0 == r.kind) else {
        return managed::update(schema, Some(current), new, &writer);
    };
    let own = new.list_at("status.conditions").iter().filter(|condition| condition["type"] == kind);
    let fields = own.filter_map(Value::as_object).flatten().filter(|(_, value)| *value != "");
    let condition: Map<String, Value> = fields.map(|(name, value)| (name.clone(), value.clone())).collect();
    let mut config = Object::new(&version, &r.kind);
    config.set("status.conditions", vec![condition]);
    let applied = managed::apply(schema, Some(current), &config, &Writer { manager, ..writer }, true);
    if let Some(list) = applied.ok().and_then(|mut applied| applied.metadata_mut().remove("managedFields")) {
        new.set_meta("managedFields", list);
    }
}

/// Reads an object and its revision linearizably: from the watch cache if it has caught up, else from the
/// store.
pub(crate) async fn read(
    server: &Server,
    r: &Resource,
    namespace: &str,
    name: &str,
) -> api::Result<(Object, u64)> {
    let cache = server.cache_of(r);
    match cache.wait_until_fresh().await {
        Ok(_) => match cache.get(r, namespace, name) {
            Some(entry) if entry.is_damaged() => read_store(server, r, namespace, name).await,
            Some(entry) => Ok((conversion::convert_entry(server, r, &entry).await?, entry.revision)),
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

/// Reads an object's raw key-value pair from the store.
pub(crate) async fn fetch(
    server: &Server,
    r: &Resource,
    namespace: &str,
    name: &str,
) -> api::Result<KeyValue> {
    let (found, _) = store::get(server.kv_of(r), &key(server.config(), r, namespace, name)).await?;
    found.ok_or_else(|| Status::not_found(&r.group_resource(), name))
}

/// Decodes a stored value and converts it to the version of `r`.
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
    // The cache entry may already hold this conversion, which saves a webhook call.
    let cached = server.cache().get(r, namespace, name).filter(|entry| entry.revision == kv.mod_revision);
    match cached {
        Some(entry) => conversion::convert_entry(server, r, &entry).await,
        None => conversion::object(server, r, &r.version, object).await,
    }
}

/// Linearizable reads for the server's own modules.
pub(crate) trait Reads {
    /// An object, at least as new as every write acknowledged before the call.
    async fn get(&self, r: &Resource, namespace: &str, name: &str) -> api::Result<Object>;
}

impl Reads for Server {
    async fn get(&self, r: &Resource, namespace: &str, name: &str) -> api::Result<Object> {
        read(self, r, namespace, name).await.map(|(object, _)| object)
    }
}
