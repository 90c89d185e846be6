//! Publishes the cluster's CA as the one ClusterTrustBundle of the signer `kubernetes.io/kube-apiserver-serving`.
//!
//! The name follows from the content. A bundle of an earlier CA is deleted only after the new one exists.

use k8s_openapi::{
    api::certificates::v1beta1::ClusterTrustBundleSpec, apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use meta::{kinds::ClusterTrustBundle, rules::storage::digest};

use crate::framework::{
    controller::{Action, Context, Controller, Key, Plan, Resource, delete, json, update},
    store::{Change, Stores},
};

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

/// The controller, with the bundle that it publishes.
pub(crate) struct Publisher(ClusterTrustBundle);

impl Publisher {
    pub(crate) fn new(pem: &str) -> Self {
        let name = format!("{}:{}", SIGNER.replace('/', ":"), &digest(pem)[..24]);
        Self(ClusterTrustBundle {
            metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
            spec: ClusterTrustBundleSpec { signer_name: Some(SIGNER.into()), trust_bundle: pem.into() },
            status: None,
        })
    }
}

impl Controller for Publisher {
    fn keys(&self, _: &Stores) -> Vec<Key> {
        vec![Key::of_meta(&self.0.metadata)]
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        if matches!(change, Change::ClusterTrustBundle(_)) { self.keys(stores) } else { Vec::new() }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(stored) = context.stores.trust_bundles.get(key) else {
            let (resource, object) = (Resource::of::<ClusterTrustBundle>(), json(&self.0));
            return Plan::of(vec![Action::Create {
                resource,
                object,
                outcome_events: None,
                exists_ok: true,
            }]);
        };
        if stored.spec != self.0.spec {
            return Plan::of(vec![update(
                &ClusterTrustBundle { spec: self.0.spec.clone(), ..(*stored).clone() },
                "",
            )]);
        }
        let all = context.stores.trust_bundles.all();
        let others = all.iter().filter(|one| {
            one.metadata.name != stored.metadata.name && one.metadata.deletion_timestamp.is_none()
        });
        Plan::of(others.map(|one| delete(&**one)).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::framework::testing::{NOON, at, context};

    #[test]
    fn a_new_ca_is_published_before_the_old_one_is_deleted() {
        let (stores, answers) = (Stores::default(), HashMap::new());
        let (old, new) = (Publisher::new("old"), Publisher::new("new"));
        let actions = || new.reconcile(&context(&stores, &answers, at(NOON)), &new.keys(&stores)[0]).actions;
        stores.put(old.0.clone());
        assert!(
            matches!(&actions()[..], [Action::Create { object, .. }] if object["spec"]["trustBundle"] == "new")
        );
        stores.put(ClusterTrustBundle { spec: old.0.spec.clone(), ..new.0.clone() });
        assert_eq!(actions(), [update(&new.0, "")]);
        stores.put(new.0.clone());
        assert_eq!(actions(), [delete(&old.0)]);
    }
}
