//! The kinds of `snapshot.storage.k8s.io/v1`, with the fields that the manager uses.

use k8s_openapi::{
    ClusterResourceScope, NamespaceResourceScope, api::core::v1::ObjectReference,
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use meta::rules::local_volume::SNAPSHOT_GROUP;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Snapshot {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: SnapshotSpec,
    pub(super) status: Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotSpec {
    pub(super) source: SnapshotSource,
    pub(super) volume_snapshot_class_name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SnapshotSource {
    pub(super) persistent_volume_claim_name: Option<String>,
    pub(super) volume_snapshot_content_name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Content {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: ContentSpec,
    pub(super) status: Value,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContentSpec {
    pub(super) driver: String,
    pub(super) deletion_policy: String,
    pub(super) source: ContentSource,
    pub(super) volume_snapshot_class_name: Option<String>,
    pub(super) volume_snapshot_ref: ObjectReference,
}

/// Both handles are a folder on a node, as `HOST/FOLDER`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContentSource {
    pub(super) volume_handle: Option<String>,
    pub(super) snapshot_handle: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Class {
    pub(super) metadata: ObjectMeta,
    pub(super) driver: String,
    pub(super) deletion_policy: String,
}

macro_rules! resource {
    ($type:ty, $kind:literal, $plural:literal, $scope:ty) => {
        impl k8s_openapi::Resource for $type {
            const API_VERSION: &'static str = "snapshot.storage.k8s.io/v1";
            const GROUP: &'static str = SNAPSHOT_GROUP;
            const KIND: &'static str = $kind;
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = $scope;
        }

        impl k8s_openapi::Metadata for $type {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }

        impl client::Decode for $type {
            fn decode(json: &str) -> serde_json::Result<Self> {
                serde_json::from_str(json)
            }
        }
    };
}

resource!(Snapshot, "VolumeSnapshot", "volumesnapshots", NamespaceResourceScope);
resource!(Content, "VolumeSnapshotContent", "volumesnapshotcontents", ClusterResourceScope);
resource!(Class, "VolumeSnapshotClass", "volumesnapshotclasses", ClusterResourceScope);
