//! An object whose content may be on disk: a namespace can be larger than a master's memory.

use std::{collections::BTreeMap, sync::Arc};

use backup::spool::Spooled;
use bytes::Bytes;
use serde_json::{Value, json};

use super::object::{Id, set};

/// The objects of a namespace, the namespace itself, and the volumes and snapshot contents that it uses.
pub type Objects = BTreeMap<Id, Held>;

/// The fields that stay in memory, because the plans of other objects depend on them.
const HEAD_FIELDS: [&str; 7] = [
    "/apiVersion",
    "/kind",
    "/metadata/name",
    "/metadata/namespace",
    "/metadata/uid",
    "/metadata/ownerReferences",
    "/metadata/deletionTimestamp",
];

/// An object. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Held {
    head: Arc<Value>,
    json: Spooled,
}

impl Held {
    /// `json` is the text of `object`.
    pub(super) fn new(object: &Value, json: Spooled) -> Self {
        let mut head = json!({});
        HEAD_FIELDS.into_iter().for_each(|field| set(&mut head, field, object.pointer(field)));
        Self { head: Arc::new(head), json }
    }

    /// The object's identity, its owners and the time of its deletion.
    pub fn head(&self) -> &Value {
        &self.head
    }

    /// The whole object, or null if the disk fails. `Spool::check` then reports the cause.
    pub fn value(&self) -> Value {
        self.json.read().ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
    }
}

/// An object that stays in memory.
impl From<&Value> for Held {
    fn from(object: &Value) -> Self {
        Self::new(object, Bytes::from(object.to_string()).into())
    }
}

/// The objects of one kind.
pub(super) fn of_kind<'a>(
    objects: &'a Objects,
    group: &str,
    kind: &str,
) -> impl Iterator<Item = (&'a Id, &'a Held)> + use<'a> {
    let first = Id { group: group.into(), ..Id::core(kind, "") };
    objects.range(first.clone()..).take_while(move |(id, _)| id.group == first.group && id.kind == first.kind)
}
