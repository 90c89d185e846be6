//! Refuses writes while an object that admission decides by cannot be decrypted, for example because the KMS plugin was
//! not up when the server read the store. The watch cache shows such an object as empty, which would skip its checks.

use api::status::Status;

use super::{GROUP, Review};
use crate::keys;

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

pub(super) fn check(review: &Review<'_>) -> api::Result<()> {
    let (server, namespace) = (review.scope.server, review.scope.namespace);
    if server.encryption().is_none() {
        return Ok(());
    }
    let catalog = server.catalog();
    for resource in RULES.iter().filter_map(|(group, plural)| catalog.stored(group, plural)) {
        // Namespaces, and the objects in one, restrict only that namespace.
        let applies = |key: &String| resource.group == GROUP || key.split('/').next() == Some(namespace);
        let damaged = server.cache().shard(resource).map(|shard| shard.damaged()).unwrap_or_default();
        if let Some(key) = damaged.into_iter().find(applies) {
            return Err(Status::internal(format!(
                "admission cannot read {}{key}: check the KMS plugin and the keys of --encryption-provider-config",
                keys::root(server.config(), resource)
            )));
        }
    }
    Ok(())
}
