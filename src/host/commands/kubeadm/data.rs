//! The contents of the old cluster's etcd: which keys are imported, and the objects that describe the cluster.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use api::{Catalog, Resource};
use backup::spool::{Spool, Spooled};
use bytes::Bytes;
use encryption::{Offline, Unreadable};
use host_base::{Error, Result};
use meta::Object;
use raft::backup::EtcdSnapshot;
use tokio::runtime::Handle;

use super::report::Report;

/// The prefix of Kubernetes' keys.
const KEY_PREFIX: &str = "/registry/";
/// The records of API servers, which are not objects. Trireme's API server writes its own.
const INTERNAL_PREFIXES: [&str; 5] = ["health", "masterleases", "peerserverleases", "ranges", "trireme"];

/// A value's canonical JSON and the value to store, or the reason why it cannot be read.
pub(crate) type Converted = std::result::Result<(Bytes, Bytes), Unreadable>;

/// The readable objects of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Data {
    /// The JSON and the value to store, by key.
    objects: BTreeMap<String, (Spooled, Spooled)>,
    /// The addresses of the API servers that were running.
    pub(crate) servers: Vec<IpAddr>,
}

/// The meaning of a key.
enum KeyClass<'a> {
    Bookkeeping,
    Builtin(&'a Resource),
    /// A custom resource, as `GROUP/PLURAL`.
    Custom(&'a str),
    Unknown(&'a str),
}

fn classify_key<'a>(key: &'a str, resources: &BTreeMap<&str, &'a Resource>) -> KeyClass<'a> {
    let Some(path) = key.strip_prefix(KEY_PREFIX) else {
        let first = key.trim_start_matches('/').split('/').next().unwrap_or_default();
        return if key == "compact_rev_key" { KeyClass::Bookkeeping } else { KeyClass::Unknown(first) };
    };
    let mut prefixes = path.match_indices('/').map(|(end, _)| &path[..end]);
    let (first, both) = (prefixes.next().unwrap_or(path), prefixes.next());
    match (both.and_then(|both| resources.get(both)).or(resources.get(first)).copied(), both) {
        (Some(resource), _) => KeyClass::Builtin(resource),
        _ if INTERNAL_PREFIXES.contains(&first) => KeyClass::Bookkeeping,
        (None, Some(both)) if first.contains('.') => KeyClass::Custom(both),
        _ => KeyClass::Unknown(first),
    }
}

/// Fails unless the JSON is an object of this resource in its storage version.
fn check_kind(json: &[u8], resource: Option<&Resource>) -> std::result::Result<(), Unreadable> {
    let object = Object::from_slice(json).ok().filter(|object| !object.name().is_empty());
    let object = object.ok_or_else(|| Unreadable::Invalid("the value is not a Kubernetes object".into()))?;
    let (kind, version) = (object.kind(), object.api_version());
    if resource.is_none_or(|resource| resource.kind == kind && resource.group_version() == version) {
        Ok(())
    } else {
        Err(Unreadable::UnknownVersion { kind: kind.into(), api_version: version.into() })
    }
}

impl Data {
    /// Converts the values of a snapshot, one at a time. `encryption` is the old API server's EncryptionConfiguration.
    pub(crate) fn convert(
        snapshot: &EtcdSnapshot,
        encryption: Option<&Path>,
        spool: &Spool,
        report: &mut Report,
        handle: &Handle,
    ) -> Result<Self> {
        if !snapshot.keys.iter().any(|one| one.key == "/registry/namespaces/kube-system") {
            return Err(Error::Refused("this etcd holds no Kubernetes cluster below /registry".into()));
        }
        let refused = |why| {
            Error::Refused(format!(
                "cannot use the EncryptionConfiguration (--encryption-config names another): {why}"
            ))
        };
        let providers = handle.block_on(async { encryption.map(Offline::new).transpose() });
        let providers = providers.map_err(refused)?.unwrap_or_default();
        let converted = snapshot.keys.iter().map(|one| {
            let value = snapshot.value(one).map_err(Error::api("read the snapshot of etcd"))?;
            let imported = handle.block_on(providers.import(&one.key, value));
            Ok((one.key.as_str(), imported.map_err(refused)?))
        });
        Self::new(converted, spool, report)
    }

    /// Sorts the keys, and reports those that are lost.
    pub(crate) fn new<'a>(
        keys: impl Iterator<Item = Result<(&'a str, Converted)>>,
        spool: &Spool,
        report: &mut Report,
    ) -> Result<Self> {
        let catalog = Catalog::builtin();
        let stored = catalog.iter().filter(|resource| resource.is_stored());
        let resources = stored.map(|resource| (resource.prefix.as_str(), &**resource)).collect();
        let (mut data, mut lost) = (Self::default(), BTreeMap::<(String, Unreadable), Vec<&str>>::new());
        for found in keys {
            let (key, converted) = found?;
            let checked = |resource| converted.and_then(|both| check_kind(&both.0, resource).map(|()| both));
            let (name, outcome) = match classify_key(key, &resources) {
                KeyClass::Bookkeeping => {
                    let server = key.strip_prefix("/registry/masterleases/");
                    data.servers.extend(server.and_then(|address| address.parse::<IpAddr>().ok()));
                    continue;
                }
                KeyClass::Builtin(resource) => (resource.plural.as_str(), checked(Some(resource))),
                KeyClass::Custom(name) => (name, checked(None)),
                KeyClass::Unknown(name) => {
                    (name, Err(Unreadable::Invalid(format!("{name:?} is not a resource that Trireme knows"))))
                }
            };
            match outcome {
                Ok((json, value)) => {
                    let spooled = spool.add(&json)?;
                    let value = if value == json { spooled.clone() } else { spool.add(&value)? };
                    data.objects.insert(key.to_owned(), (spooled, value));
                }
                Err(why) => lost.entry((name.to_owned(), why)).or_default().push(key),
            }
        }
        for ((name, why), keys) in lost {
            report.unsupported(&name, &unreadable(&keys, &why));
        }
        Ok(data)
    }

    /// The number of objects.
    pub(crate) fn count(&self) -> usize {
        self.objects.len()
    }

    /// The value to store under a key; `None` if the key is not imported.
    pub(crate) fn value(&self, key: &str) -> Result<Option<Bytes>> {
        self.objects.get(key).map(|(_, value)| value.read()).transpose()
    }

    /// The object with this key below `/registry/`; an empty object if there is none.
    pub(crate) fn get(&self, path: &str) -> Object {
        let json = self.objects.get(&format!("{KEY_PREFIX}{path}"));
        json.and_then(|(json, _)| parse(json)).unwrap_or_default()
    }

    /// The objects whose keys below `/registry/` have this prefix.
    pub(crate) fn all(&self, prefix: &str) -> impl Iterator<Item = Object> + use<'_> {
        let prefix = format!("{KEY_PREFIX}{prefix}");
        let objects =
            self.objects.range(prefix.clone()..).take_while(move |(key, _)| key.starts_with(&prefix));
        objects.filter_map(|(_, (json, _))| parse(json))
    }

    /// An entry of the ConfigMap `NAMESPACE/NAME`.
    pub(crate) fn entry(&self, map: &str, key: &str) -> Option<String> {
        Some(self.get(&format!("configmaps/{map}")).map_at("data")?.get(key)?.as_str()?.to_owned())
    }
}

/// `None` if the disk fails. `Spool::check` then reports the cause.
fn parse(json: &Spooled) -> Option<Object> {
    Object::from_slice(&json.read().ok()?).ok()
}

fn unreadable(keys: &[&str], why: &Unreadable) -> String {
    let which = match keys {
        [key] => format!("The key {key:?}"),
        keys => format!("{} keys, such as {:?},", keys.len(), keys.first().unwrap_or(&"")),
    };
    let remedy = match why {
        Unreadable::Encrypted(_) => ". Give the old API server's file with --encryption-config",
        Unreadable::UnknownVersion { .. } => {
            ". Write such objects again in the old cluster (kubectl get -o json | kubectl replace -f -)"
        }
        Unreadable::Invalid(_) => "",
    };
    format!("{which} cannot be imported: {why}{remedy}")
}
