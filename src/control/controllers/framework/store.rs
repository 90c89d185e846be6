//! The informer stores that reconcilers read. The `client` crate implements the stores and watches.

use std::{fmt::Debug, sync::Arc};

pub(crate) use client::version;
use k8s_openapi::{
    api::{
        apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet},
        autoscaling::v2::HorizontalPodAutoscaler,
        batch::v1::{CronJob, Job},
        certificates::v1::CertificateSigningRequest,
        coordination::v1::Lease,
        core::v1::{
            ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim,
            ReplicationController, ResourceQuota, Secret, Service, ServiceAccount,
        },
        discovery::v1::EndpointSlice,
        networking::v1::ServiceCIDR,
        policy::v1::PodDisruptionBudget,
        rbac::v1::ClusterRole,
        resource::v1::{ResourceClaim, ResourceClaimTemplate, ResourceSlice},
        storage::v1::{CSIDriver, StorageClass, VolumeAttachment, VolumeAttributesClass},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use meta::kinds::{ClusterTrustBundle, DeviceTaintRule, PodCertificateRequest, StorageVersionMigration};

use crate::{
    common::{select::Labels, slim_pod::Pod},
    framework::{
        controller::{Key, Resource, controller_of},
        indexes,
    },
};
pub(crate) use indexes::{Index, SERVICE_NAME};

/// A kind with an informer.
pub(crate) trait Watched:
    k8s_openapi::Resource
    + k8s_openapi::Metadata<Ty = ObjectMeta>
    + serde::Serialize
    + client::Decode
    + Clone
    + Debug
    + Send
    + Sync
    + 'static
{
    /// Whether the kind is namespaced.
    const NAMESPACED: bool;

    /// Drops fields before an object is stored.
    const TRANSFORM: Option<fn(&mut Self)> = None;

    /// The store of this kind.
    fn store(stores: &Stores) -> &Store<Self>;

    /// Wraps a delta in the [`Change`] that controllers receive.
    fn change(delta: Delta<Self>) -> Change;

    /// The object's labels; the slim pod keeps them outside its metadata.
    fn labels(&self) -> Option<&Labels> {
        self.metadata().labels.as_ref()
    }

    /// Index entries of this object.
    fn indexes(&self) -> Vec<(Index, String)> {
        with_owner(self.metadata(), Vec::new())
    }
}

fn with_owner(meta: &ObjectMeta, mut entries: Vec<(Index, String)>) -> Vec<(Index, String)> {
    entries.push(match controller_of(meta) {
        Some(owner) => (Index::Owner, owner.uid.clone()),
        None => (Index::Orphan, meta.namespace.clone().unwrap_or_default()),
    });
    entries
}

/// An object of any kind, or the metadata of one.
pub(crate) trait HasMetadata: Send + Sync {
    /// The object's metadata.
    fn object_meta(&self) -> &ObjectMeta;
}

impl HasMetadata for ObjectMeta {
    fn object_meta(&self) -> &ObjectMeta {
        self
    }
}

/// An object before and after a change.
pub(crate) type Delta<K> = client::Change<K>;

/// All objects of a kind that a watch has delivered.
pub(crate) type Store<K> = client::Store<K, Index>;

fn empty_store<K: Watched>() -> Store<K> {
    let store = Store::<K>::new(K::indexes);
    match K::TRANSFORM {
        Some(transform) => store.with_transform(transform),
        None => store,
    }
}

/// A change of the metadata of an object of any resource, for the garbage collector.
#[derive(Clone, Debug)]
pub(crate) struct MetaDelta {
    pub(crate) resource: Arc<Resource>,
    /// The metadata before the change.
    pub(crate) old: Option<Arc<ObjectMeta>>,
    /// The metadata after the change.
    pub(crate) new: Option<Arc<ObjectMeta>>,
}

/// Returns the field selector that restricts the store of `kind`; `None` if the store holds all its objects.
pub(crate) fn field_selector(kind: &str) -> Option<&'static str> {
    match kind {
        "ConfigMap" => Some("metadata.name=kube-root-ca.crt"),
        "Secret" => Some("type=kubernetes.io/service-account-token"),
        "ClusterTrustBundle" => Some("spec.signerName=kubernetes.io/kube-apiserver-serving"),
        _ => None,
    }
}

/// Whether the controllers also run with an API server that lacks a kind, or has it turned off.
fn is_optional(group: &str, kind: &str) -> bool {
    group == "resource.k8s.io"
        || matches!(
            kind,
            "ClusterTrustBundle" | "PodCertificateRequest" | "ServiceCIDR" | "StorageVersionMigration"
        )
}

/// Defines the stores. Each row has: field, type, whether namespaced, and optionally indexes, transform and
/// labels.
macro_rules! kinds {
    ($($field:ident: $kind:ident, $namespaced:literal $(, $indexes:expr)? $(=> $transform:expr, $labels:path)?;)*) => {
        /// One store per kind.
        pub(crate) struct Stores {
            $(
                #[doc = concat!("The store of kind ", stringify!($kind), ".")]
                pub(crate) $field: Store<$kind>,
            )*
            /// Secrets that are bootstrap tokens. They need their own watch, because a field selector can
            /// select only one Secret type.
            pub(crate) bootstrap_tokens: Store<Secret>,
            /// The ConfigMap `kube-public/cluster-info`. It needs its own watch, because a field selector can
            /// select only one name.
            pub(crate) cluster_info: Store<ConfigMap>,
        }

        impl Default for Stores {
            fn default() -> Self {
                Self {
                    $($field: empty_store::<$kind>(),)*
                    bootstrap_tokens: Store::<Secret>::default(),
                    cluster_info: Store::<ConfigMap>::default(),
                }
            }
        }

        /// A change in one of the stores.
        #[derive(Clone, Debug)]
        pub(crate) enum Change {
            $(
                #[doc = concat!("A change of a ", stringify!($kind), ".")]
                $kind(Delta<$kind>),
            )*
            /// A change of a bootstrap token.
            BootstrapToken(Delta<Secret>),
            /// A change of the ConfigMap `kube-public/cluster-info`.
            ClusterInfo,
            /// A change of the metadata of an object that has no store.
            Meta(MetaDelta),
        }

        impl Change {
            /// The resource and the old and new metadata, for the garbage collector.
            #[must_use]
            pub(crate) fn meta(&self) -> (Resource, Option<&ObjectMeta>, Option<&ObjectMeta>) {
                match self {
                    $(Change::$kind(d) => (
                        Resource::of::<$kind>(),
                        d.old.as_deref().map(k8s_openapi::Metadata::metadata),
                        d.new.as_deref().map(k8s_openapi::Metadata::metadata),
                    ),)*
                    // The metadata watch of all Secrets already reports this change.
                    Change::BootstrapToken(_) => (Resource::of::<Secret>(), None, None),
                    Change::ClusterInfo => (Resource::of::<ConfigMap>(), None, None),
                    Change::Meta(d) => ((*d.resource).clone(), d.old.as_deref(), d.new.as_deref()),
                }
            }

            /// The object after the change; its metadata is the new metadata of [`Self::meta`].
            #[must_use]
            pub(crate) fn object(&self) -> Option<Arc<dyn HasMetadata>> {
                match self {
                    $(Change::$kind(d) => d.new.clone().map(|new| new as Arc<dyn HasMetadata>),)*
                    Change::BootstrapToken(_) | Change::ClusterInfo => None,
                    Change::Meta(d) => d.new.clone().map(|new| new as Arc<dyn HasMetadata>),
                }
            }
        }

        impl Stores {
            /// See [`client::Store::has_seen`]. Always true for a resource without a store.
            #[must_use]
            pub(crate) fn has_seen(&self, resource: &Resource, key: &Key, written: u64) -> bool {
                let partly = field_selector(&resource.kind).is_some();
                match (&*resource.group, &*resource.plural) {
                    $((<$kind as k8s_openapi::Resource>::GROUP, <$kind as k8s_openapi::Resource>::URL_PATH_SEGMENT)
                        => (partly && self.$field.get(key).is_none()) || self.$field.has_seen(key, written),)*
                    _ => true,
                }
            }

            /// See [`client::Store::is_leaving`].
            #[must_use]
            pub(crate) fn is_leaving(&self, resource: &Resource, key: &Key, uid: &str) -> bool {
                match (&*resource.group, &*resource.plural) {
                    $((<$kind as k8s_openapi::Resource>::GROUP, <$kind as k8s_openapi::Resource>::URL_PATH_SEGMENT)
                        => self.$field.is_leaving(key, uid),)*
                    _ => true,
                }
            }

            /// Resources that have a full store here.
            #[must_use]
            pub(crate) fn resources() -> Vec<Resource> {
                vec![$(Resource::of::<$kind>()),*]
            }
        }

        /// Starts an informer for every store.
        pub(crate) fn start_all(start: &mut crate::InformerFactory<'_>) -> Vec<client::SyncState> {
            let all = [$((is_optional(<$kind as k8s_openapi::Resource>::GROUP, stringify!($kind)), start.start::<$kind>())),*];
            let all = all.into_iter().map(|(is_optional, state)| if is_optional { state.optional() } else { state });
            all.chain([start.bootstrap_tokens(), start.cluster_info()]).collect()
        }

        $(impl HasMetadata for $kind {
            fn object_meta(&self) -> &ObjectMeta {
                &self.metadata
            }
        })*

        $(impl Watched for $kind {
            const NAMESPACED: bool = $namespaced;
            $(
                const TRANSFORM: Option<fn(&mut Self)> = Some($transform);

                fn labels(&self) -> Option<&Labels> {
                    $labels(self)
                }
            )?

            fn store(stores: &Stores) -> &Store<Self> {
                &stores.$field
            }

            fn change(delta: Delta<Self>) -> Change {
                Change::$kind(delta)
            }

            $(fn indexes(&self) -> Vec<(Index, String)> {
                let indexes: fn(&$kind) -> Vec<(Index, String)> = $indexes;
                indexes(self)
            })?
        })*
    };
}

kinds! {
    cluster_roles: ClusterRole, false, |_| Vec::new();
    config_maps: ConfigMap, true, |_| Vec::new();
    controller_revisions: ControllerRevision, true;
    cron_jobs: CronJob, true, |_| Vec::new();
    csi_drivers: CSIDriver, false, |_| Vec::new();
    csrs: CertificateSigningRequest, false, |_| Vec::new();
    daemon_sets: DaemonSet, true, |_| Vec::new();
    deployments: Deployment, true, |_| Vec::new();
    device_taint_rules: DeviceTaintRule, false, |_| Vec::new();
    endpoints: Endpoints, true, |_| Vec::new();
    hpas: HorizontalPodAutoscaler, true, |_| Vec::new();
    jobs: Job, true;
    leases: Lease, true, |_| Vec::new();
    migrations: StorageVersionMigration, false, |_| Vec::new();
    namespaces: Namespace, false, |_| Vec::new();
    nodes: Node, false, indexes::of_node;
    pod_certificate_requests: PodCertificateRequest, true, |_| Vec::new();
    pods: Pod, true, |p| with_owner(&p.metadata, indexes::of_pod(p)) => Pod::trim, Pod::labels;
    pdbs: PodDisruptionBudget, true, indexes::of_budget;
    pvcs: PersistentVolumeClaim, true, |c| with_owner(&c.metadata, indexes::of_claim(c));
    pvs: PersistentVolume, false, indexes::of_volume;
    replica_sets: ReplicaSet, true;
    replication_controllers: ReplicationController, true;
    resource_claims: ResourceClaim, true;
    resource_claim_templates: ResourceClaimTemplate, true, |_| Vec::new();
    resource_quotas: ResourceQuota, true, |_| Vec::new();
    resource_slices: ResourceSlice, false, |s| vec![(Index::Pool, format!("{}/{}", s.spec.driver, s.spec.pool.name))];
    secrets: Secret, true, |_| Vec::new();
    service_accounts: ServiceAccount, true, |_| Vec::new();
    service_cidrs: ServiceCIDR, false, indexes::of_service_cidr;
    services: Service, true, indexes::of_service;
    slices: EndpointSlice, true, indexes::of_slice;
    stateful_sets: StatefulSet, true, |_| Vec::new();
    storage_classes: StorageClass, false, |_| Vec::new();
    trust_bundles: ClusterTrustBundle, false, |_| Vec::new();
    volume_attachments: VolumeAttachment, false, indexes::of_attachment;
    volume_attributes_classes: VolumeAttributesClass, false, |_| Vec::new();
}

#[cfg(test)]
impl Stores {
    /// Puts an object of any kind into its store, as an informer does.
    pub(crate) fn put<K: Watched>(&self, object: K) -> Change {
        let new = K::store(self).compact(object);
        let old = K::store(self).put(new.clone());
        K::change(Delta { old, new: Some(new) })
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

    use super::*;
    use crate::common::{
        intern::Shared,
        slim_pod::{PodSpec, Received},
    };

    fn pod(name: &str, version: &str, node: Option<&str>, owner: Option<&str>) -> Pod {
        Pod::from(Received {
            metadata: ObjectMeta {
                name: Some(name.into()),
                namespace: Some("ns".into()),
                resource_version: Some(version.into()),
                owner_references: owner.map(|uid| {
                    vec![OwnerReference { uid: uid.into(), controller: Some(true), ..Default::default() }]
                }),
                ..Default::default()
            },
            spec: Some(PodSpec { node_name: node.map(|n| Shared::new(&n.to_owned())), ..Default::default() }),
            status: None,
        })
    }

    #[test]
    fn indexes_follow_changes() {
        let stores = Stores::default();
        stores.put(pod("a", "1", None, None));
        stores.put(pod("b", "2", Some("n1"), Some("u1")));
        assert_eq!(stores.pods.by(Index::Orphan, "ns").len(), 1);
        stores.put(pod("a", "3", Some("n1"), Some("u1")));
        assert_eq!(stores.pods.by(Index::Orphan, "ns").len(), 0);
        assert_eq!(stores.pods.by(Index::Owner, "u1").len(), 2);
        assert_eq!(stores.pods.by(Index::Node, "n1").len(), 2);
        stores.pods.remove(&pod("b", "4", None, None));
        assert_eq!(stores.pods.by(Index::Node, "n1").len(), 1);
        assert_eq!(stores.pods.within("ns").len(), 1);
        assert_eq!(stores.pods.within("n").len(), 0);
    }

    #[test]
    fn claims_and_balanced_services_are_indexed() {
        use crate::framework::testing::{load, meta};
        use serde_json::json;
        let stores = Stores::default();
        for (name, volume, kind) in [("a", "", "ClusterIP"), ("b", "v", "LoadBalancer")] {
            let claim = json!({"metadata": meta(name), "spec": {"volumeName": volume}});
            load::<PersistentVolumeClaim>(&stores, claim);
            load::<Service>(&stores, json!({"metadata": meta(name), "spec": {"type": kind}}));
        }
        assert_eq!(["", "v", "w"].map(|volume| stores.pvcs.by(Index::Volume, volume).len()), [1, 1, 0]);
        assert_eq!(stores.services.by(Index::Balanced, "").len(), 1);
    }

    #[test]
    fn own_writes_are_seen_when_the_watch_has_passed_them() {
        let stores = Stores::default();
        let key = Key::new("ns", "a");
        assert!(!stores.pods.has_seen(&key, 5));
        stores.put(pod("a", "5", None, None));
        assert!(stores.pods.has_seen(&key, 5));
        assert!(!stores.pods.has_seen(&key, 7));
        stores.pods.remove(&pod("a", "9", None, None));
        assert!(stores.pods.has_seen(&key, 7));
        assert!(stores.pods.is_leaving(&key, "x"));
    }
}
