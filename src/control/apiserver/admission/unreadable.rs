//! Rejects writes while an object that admission depends on cannot be decrypted, for example because the KMS
//! plugin was down when the server read the store. The watch cache leaves such an object out, which would
//! skip its checks.

use api::{catalog::Catalog, meta::status::Status};

use crate::{flags::Config, store::keys, watchcache::WatchCache};

const GROUP: &str = "admissionregistration.k8s.io";

/// The resources whose objects restrict writes.
const RESTRICTING_RESOURCES: &[(&str, &str)] = &[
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
    for resource in RESTRICTING_RESOURCES.iter().filter_map(|(group, plural)| catalog.stored(group, plural)) {
        // A Namespace, LimitRange or ResourceQuota affects only its own namespace.
        let applies = |key: &str| resource.group == GROUP || key.split('/').next() == Some(namespace);
        let damaged = cache.damaged(resource, "");
        if let Some(entry) = damaged.iter().find(|entry| entry.is_encrypted() && applies(&entry.key)) {
            return Err(Status::internal(format!(
                "admission cannot read {}{}: check the KMS plugin and the keys of --encryption-provider-config",
                keys::root(config, resource),
                entry.key
            )));
        }
    }
    Ok(())
}
