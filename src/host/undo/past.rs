//! The objects of a namespace at a past time, and their later versions, from this master's archive.

use std::collections::BTreeMap;

use backup::{archive::Archive, spool::Spool};
use host_base::Result;
use jiff::Timestamp;
use serde_json::Value;
use tokio::runtime::Handle;

use super::{
    held::{Held, Objects},
    later::{Changes, Version},
    object::{Id, SNAPSHOT_CONTENT, VOLUME, text},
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
    pub later: BTreeMap<Id, Vec<Version<Held>>>,
    /// The reason why `later` is incomplete.
    pub gap: Option<String>,
}

pub fn read(
    archive: &Archive,
    namespace: &str,
    time: Timestamp,
    spool: &Spool,
    handle: &Handle,
) -> Result<Past> {
    let moment = archive.moment(Some(time))?;
    let decryptor = archive.decryptor(&moment, handle)?;
    let mut past = Past::default();
    for found in archive.keys(&moment)?.values(|key| may_belong(key, namespace)) {
        let (key, stored) = found?;
        past.add(&key, &decryptor.decrypt(&key, stored), namespace, spool)?;
    }
    let mut changes = Changes::new(spool.clone());
    past.gap = archive.changes(&moment, |time, key, value| {
        if may_belong(key, namespace) && !key.starts_with("/registry/events/") {
            changes.record(time, key, value);
        }
    });
    for (key, versions) in changes.finish()? {
        for Version { value, from, until } in versions {
            let plain = decryptor.decrypt(&key, value.read()?);
            let Ok(object) = serde_json::from_slice::<Value>(&plain) else { continue };
            let id = Id::of(&object);
            if home(&object) == namespace || id.is_storage() && past.objects.contains_key(&id) {
                let value = Held::new(&object, spool.add(&plain)?);
                past.later.entry(id).or_default().push(Version { value, from, until });
            }
        }
    }
    Ok(past)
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

impl Past {
    fn add(&mut self, key: &str, value: &[u8], namespace: &str, spool: &Spool) -> Result<()> {
        match serde_json::from_slice::<Value>(value) {
            Ok(object) if home(&object) == namespace => {
                self.objects.insert(Id::of(&object), Held::new(&object, spool.add(value)?));
            }
            Err(_) if value.starts_with(b"k8s") => self.unreadable.push(key.into()),
            // Objects of other namespaces, and the API server's own records, such as the epochs of leaders.
            _ => {}
        }
        Ok(())
    }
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
        let spool = Spool::new(&std::env::temp_dir()).unwrap();
        let mut past = Past::default();
        for (key, value) in stored.into_iter().filter(|(key, _)| may_belong(key, "minions")) {
            past.add(key, value.as_bytes(), "minions", &spool).unwrap();
        }
        assert_eq!(
            past.objects.keys().map(Id::to_string).collect::<Vec<_>>(),
            ["namespace/minions", "pod/a"]
        );
        assert_eq!(past.unreadable, ["/registry/secrets/minions/a"]);
    }
}
