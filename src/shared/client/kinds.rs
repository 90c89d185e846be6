//! The kinds that components watch. Each kind's decoder is large, so it is compiled here and not in every crate
//! that uses it. To watch another kind, add it to the table.

use k8s_openapi::api::{
    apps, autoscaling, batch, certificates, coordination, core, discovery, networking, policy, rbac,
    resource, scheduling, storage,
};
use kube::api::{DynamicObject, PartialObjectMeta};
use meta::kinds;

/// A type that an informer can cache.
pub trait Decode: Sized {
    /// Decodes the JSON of one object.
    fn decode(json: &str) -> serde_json::Result<Self>;
}

macro_rules! decoders {
    ($($kind:ty,)*) => {$(
        impl Decode for $kind {
            // Inlining would compile the decoder again in the caller's crate.
            #[inline(never)]
            fn decode(json: &str) -> serde_json::Result<Self> {
                serde_json::from_str(json)
            }
        }
    )*};
}

decoders! {
    apps::v1::ControllerRevision,
    apps::v1::DaemonSet,
    apps::v1::Deployment,
    apps::v1::ReplicaSet,
    apps::v1::StatefulSet,
    autoscaling::v2::HorizontalPodAutoscaler,
    batch::v1::CronJob,
    batch::v1::Job,
    certificates::v1::CertificateSigningRequest,
    coordination::v1::Lease,
    core::v1::ConfigMap,
    core::v1::Endpoints,
    core::v1::Namespace,
    core::v1::Node,
    core::v1::PersistentVolume,
    core::v1::PersistentVolumeClaim,
    core::v1::Pod,
    core::v1::ReplicationController,
    core::v1::ResourceQuota,
    core::v1::Secret,
    core::v1::Service,
    core::v1::ServiceAccount,
    discovery::v1::EndpointSlice,
    networking::v1::ServiceCIDR,
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
    rbac::v1::ClusterRole,
    resource::v1::DeviceClass,
    resource::v1::ResourceClaim,
    resource::v1::ResourceClaimTemplate,
    resource::v1::ResourceSlice,
    scheduling::v1alpha1::Workload,
    storage::v1::CSIDriver,
    storage::v1::CSINode,
    storage::v1::CSIStorageCapacity,
    storage::v1::StorageClass,
    storage::v1::VolumeAttachment,
    storage::v1::VolumeAttributesClass,
    kinds::ClusterTrustBundle,
    kinds::DeviceTaintRule,
    kinds::PodCertificateRequest,
    kinds::StorageVersionMigration,
    PartialObjectMeta<DynamicObject>,
}

/// Implements the `k8s_openapi` traits for a type that caches part of a pod and has a field `metadata`.
#[macro_export]
macro_rules! impl_pod_resource {
    ($pod:ty) => {
        impl k8s_openapi::Resource for $pod {
            const API_VERSION: &'static str = "v1";
            const GROUP: &'static str = "";
            const KIND: &'static str = "Pod";
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = "pods";
            type Scope = k8s_openapi::NamespaceResourceScope;
        }

        impl k8s_openapi::Metadata for $pod {
            type Ty = k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

            fn metadata(&self) -> &Self::Ty {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut Self::Ty {
                &mut self.metadata
            }
        }
    };
}
