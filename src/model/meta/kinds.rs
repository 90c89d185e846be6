//! The stable kinds that are newer than the types of `k8s-openapi` with which components are compiled.
//!
//! Those types stay at Kubernetes 1.35, because later ones lack a pod's `workloadRef`, which controllers must copy from
//! templates. The API server drops the newer fields of pods, so no field is lost on the way through a component.

use std::collections::BTreeMap;

use k8s_openapi::{
    ByteString, ClusterResourceScope, Metadata, NamespaceResourceScope, Resource,
    api::{
        certificates::v1beta1::{ClusterTrustBundleSpec, PodCertificateRequestStatus},
        resource::{
            v1::DeviceTaint,
            v1alpha3::{DeviceTaintRuleStatus, DeviceTaintSelector},
        },
        storagemigration::v1beta1::{StorageVersionMigrationSpec, StorageVersionMigrationStatus},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::{Deserialize, Serialize, Serializer, ser::SerializeMap};

/// Defines kinds of version `v1`. Each row has: name, spec, status, group, plural and scope.
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident($spec:ty, $status:ty): $group:literal, $plural:literal, $scope:ty;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Deserialize, PartialEq)]
        pub struct $kind {
            /// The object's metadata.
            pub metadata: ObjectMeta,
            /// The desired state.
            pub spec: $spec,
            /// The observed state.
            pub status: Option<$status>,
        }

        impl Resource for $kind {
            const API_VERSION: &'static str = concat!($group, "/v1");
            const GROUP: &'static str = $group;
            const KIND: &'static str = stringify!($kind);
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = $scope;
        }

        impl Metadata for $kind {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }

        impl Serialize for $kind {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let mut map = serializer.serialize_map(None)?;
                map.serialize_entry("apiVersion", Self::API_VERSION)?;
                map.serialize_entry("kind", Self::KIND)?;
                map.serialize_entry("metadata", &self.metadata)?;
                map.serialize_entry("spec", &self.spec)?;
                self.status.iter().try_for_each(|status| map.serialize_entry("status", status))?;
                map.end()
            }
        }
    )*};
}

kinds! {
    /// Trust anchors that pods can mount.
    ClusterTrustBundle(ClusterTrustBundleSpec, ()): "certificates.k8s.io", "clustertrustbundles", ClusterResourceScope;
    /// A taint for all devices that a selector matches.
    DeviceTaintRule(DeviceTaintRuleSpec, DeviceTaintRuleStatus): "resource.k8s.io", "devicetaintrules", ClusterResourceScope;
    /// A kubelet's request for the certificate of a pod.
    PodCertificateRequest(PodCertificateRequestSpec, PodCertificateRequestStatus):
        "certificates.k8s.io", "podcertificaterequests", NamespaceResourceScope;
    /// A request to write all objects of a resource again.
    StorageVersionMigration(StorageVersionMigrationSpec, StorageVersionMigrationStatus):
        "storagemigration.k8s.io", "storageversionmigrations", ClusterResourceScope;
}

/// The spec of a [`DeviceTaintRule`].
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceTaintRuleSpec {
    /// The devices. Without a selector, there are none.
    pub device_selector: Option<DeviceTaintSelector>,
    /// Their taint.
    pub taint: DeviceTaint,
}

/// The spec of a [`PodCertificateRequest`].
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
#[allow(missing_docs)] // The API reference describes the fields.
pub struct PodCertificateRequestSpec {
    pub signer_name: String,
    pub pod_name: String,
    #[serde(rename = "podUID")]
    pub pod_uid: String,
    pub service_account_name: String,
    #[serde(rename = "serviceAccountUID")]
    pub service_account_uid: String,
    pub node_name: String,
    #[serde(rename = "nodeUID")]
    pub node_uid: String,
    pub max_expiration_seconds: Option<i32>,
    #[serde(rename = "stubPKCS10Request")]
    pub stub_pkcs10_request: Option<ByteString>,
    pub unverified_user_annotations: Option<BTreeMap<String, String>>,
}
