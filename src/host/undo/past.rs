//! The objects of a namespace at a past time, and their later versions, from this master's archive.

use std::collections::BTreeMap;

use backup::archive::{Archive, Stored};
use host_base::Result;
use jiff::Timestamp;
use serde_json::Value;
use tokio::runtime::Handle;

use super::{
    later::{Changes, Version},
    object::{Id, Objects, SNAPSHOT_CONTENT, VOLUME, text},
};

/// The prefixes of the keys of volumes and snapshot contents.
const STORAGE_PREFIXES: [&str; 2] =
    ["/registry/persistentvolumes/", "/registry/snapshot.storage.k8s.io/volumesnapshotcontents/"];

/// The past state of a namespace.
#[derive(Debug, Default)]
pub struct Past {
    pub objects: Objects,
    /// The keys whose values cannot be decrypted.
    pub unreadable: Vec<String>,
    /// The last two versions of each object that was written since, oldest first.
    pub later: BTreeMap<Id, Vec<Version<Value>>>,
    /// The reason why `later` is incomplete.
    pub gap: Option<String>,
}

pub fn read(archive: &Archive, namespace: &str, time: Timestamp, handle: &Handle) -> Result<Past> {
    let moment = archive.moment(Some(time))?;
    let stored = archive.keys(&moment, |key| may_belong(key, namespace))?;
    let mut past = sorted(archive.decrypt(&moment, stored, handle)?, namespace);
    let mut changes = Changes::default();
    let gap = archive.changes(&moment, |time, key, value| {
        if may_belong(key, namespace) && !key.starts_with("/registry/events/") {
            changes.record(time, key, value);
        }
    });
    let versions = || changes.versions.iter().flat_map(|(key, all)| all.iter().map(move |one| (key, one)));
    let stored = versions().map(|(key, version)| (key.clone(), version.value.clone())).collect();
    for ((_, version), (_, plain)) in versions().zip(archive.decrypt(&moment, stored, handle)?) {
        let Ok(value) = serde_json::from_slice::<Value>(&plain) else { continue };
        let id = Id::of(&value);
        if home(&value) == namespace || id.is_storage() && past.objects.contains_key(&id) {
            past.later.entry(id).or_default().push(Version {
                value,
                from: version.from,
                until: version.until,
            });
        }
    }
    Ok(Past { gap, ..past })
}

/// Whether the store key `key` may be that of `namespace` itself, of an object in it, or of its storage. Only the
/// stored value can tell for certain.
fn may_belong(key: &str, namespace: &str) -> bool {
    match key.strip_prefix("/registry/namespaces/") {
        Some(name) => name == namespace,
        None => {
            key.rsplit('/').nth(1) == Some(namespace)
                || STORAGE_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
        }
    }
}

/// The namespace to which an object belongs.
fn home(object: &Value) -> &str {
    let pointer = match Id::of(object).builtin() {
        "Namespace" => "/metadata/name",
        VOLUME => "/spec/claimRef/namespace",
        SNAPSHOT_CONTENT => "/spec/volumeSnapshotRef/namespace",
        _ => "/metadata/namespace",
    };
    text(object, pointer)
}

fn sorted(stored: Stored, namespace: &str) -> Past {
    let mut past = Past::default();
    for (key, value) in stored {
        match serde_json::from_slice::<Value>(&value) {
            Ok(object) if home(&object) == namespace => drop(past.objects.insert(Id::of(&object), object)),
            Err(_) if value.starts_with(b"k8s") => past.unreadable.push(key),
            // Objects of other namespaces, and the API server's own records, such as the epochs of leaders.
            _ => {}
        }
    }
    past
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_may_be_named_like_a_resource() {
        let stored = [
            ("/registry/namespaces/minions", r#"{"kind":"Namespace","metadata":{"name":"minions"}}"#),
            ("/registry/minions/w1", r#"{"kind":"Node","metadata":{"name":"w1"}}"#),
            ("/registry/pods/minions/a", r#"{"kind":"Pod","metadata":{"name":"a","namespace":"minions"}}"#),
            (
                "/registry/persistentvolumes/v",
                r#"{"kind":"PersistentVolume","spec":{"claimRef":{"namespace":"b"}}}"#,
            ),
            ("/registry/secrets/minions/a", "k8s:enc:secretbox:v1:lost:"),
            ("/registry/secrets/other/minions", "k8s:enc:secretbox:v1:lost:"),
        ];
        let stored = stored.into_iter().filter(|(key, _)| may_belong(key, "minions"));
        let past = sorted(stored.map(|(key, value)| (key.into(), value.into())).collect(), "minions");
        assert_eq!(
            past.objects.keys().map(Id::to_string).collect::<Vec<_>>(),
            ["namespace/minions", "pod/a"]
        );
        assert_eq!(past.unreadable, ["/registry/secrets/minions/a"]);
    }
}
