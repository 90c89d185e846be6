//! Refuses writes while an object that admission decides by cannot be decrypted, for example because the KMS plugin was
//! not up when the server read the store. The watch cache shows such an object as empty, which would skip its checks.

use api::{catalog::Catalog, meta::status::Status};

use crate::{flags::Config, store::keys, watchcache::WatchCache};

const GROUP: &str = "admissionregistration.k8s.io";

/// The resources whose objects restrict writes.
const RULES: &[(&str, &str)] = &[
    (GROUP, "mutatingadmissionpolicies"),
    (GROUP, "mutatingadmissionpolicybindings"),
    (GROUP, "mutatingwebhookconfigurations"),
    (GROUP, "validatingadmissionpolicies"),
    (GROUP, "validatingadmissionpolicybindings"),
    (GROUP, "validatingwebhookconfigurations"),
    ("", "limitranges"),
    ("", "namespaces"),
    ("", "resourcequotas"),
];

pub(super) fn check(
    namespace: &str,
    catalog: &Catalog,
    cache: &WatchCache,
    config: &Config,
) -> api::Result<()> {
    for resource in RULES.iter().filter_map(|(group, plural)| catalog.stored(group, plural)) {
        // Namespaces, and the objects in one, restrict only that namespace.
        let applies = |key: &String| resource.group == GROUP || key.split('/').next() == Some(namespace);
        let damaged = cache.shard(resource).map(|shard| shard.damaged()).unwrap_or_default();
        if let Some(key) = damaged.into_iter().find(applies) {
            return Err(Status::internal(format!(
                "admission cannot read {}{key}: check the KMS plugin and the keys of --encryption-provider-config",
                keys::root(config, resource)
            )));
        }
    }
    Ok(())
}
