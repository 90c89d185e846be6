//! The annotations of local volumes and their claims.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams},
};
use meta::rules::{
    local_volume::{CREATED, FILL, PROVISIONED_FOR},
    storage::annotation,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Error, Period, Result};

/// Annotation of a claim: the interval of its backups; 0 turns them off.
pub(crate) const BACKUP_INTERVAL: &str = "trireme.io/backup-interval";
/// Annotation of a claim: the time for which its node may be Unknown before the volume is restored on another one.
pub(crate) const FAILOVER_AFTER: &str = "trireme.io/failover-after";
/// Annotation of a volume: its [`LastBackup`].
pub(crate) const LAST_BACKUP: &str = "trireme.io/last-backup";
/// Annotation of a volume: the error of its last backup or copy.
pub(crate) const LAST_ERROR: &str = "trireme.io/last-error";
/// Annotation of a volume in a restored cluster: the last backup is restored if the data are lost.
pub(crate) const RESTORE_IF_LOST: &str = "trireme.io/restore-if-lost";

/// The work that is left until a volume has its data.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Fill {
    pub(crate) from: Source,
    /// The volume's former folder as `HOST/FOLDER`, until it has a volume of its own.
    pub(crate) former: Option<String>,
    /// Whether pods may still use the former folder.
    pub(crate) has_former_pods: bool,
    /// Since when the volume waits for the scheduler to choose its node.
    pub(crate) unplaced_since: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Source {
    /// The `dataSourceRef` of the volume's claim.
    #[default]
    #[serde(rename = "dataSource")]
    Claim,
    Backup(LastBackup),
    /// The local volume with this name.
    Volume(String),
}

/// The backup with the latest known state of a volume.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct LastBackup {
    pub(crate) time: Timestamp,
    /// restic's ID of it, or the beginning of that.
    pub(crate) id: String,
}

impl Fill {
    pub(crate) fn of(volume: &PersistentVolume) -> Result<Option<Self>> {
        let parsed = annotation(&volume.metadata, FILL).map(serde_json::from_str).transpose();
        parsed.map_err(Error::api(format!("read the annotation {FILL}")))
    }
}

impl LastBackup {
    pub(crate) fn of(volume: &PersistentVolume) -> Option<Self> {
        serde_json::from_str(annotation(&volume.metadata, LAST_BACKUP)?).ok()
    }
}

/// The value of an annotation that holds JSON.
pub(crate) fn text(value: &impl Serialize) -> String {
    json!(value).to_string()
}

/// The duration in an annotation of a claim.
pub(crate) fn duration(claim: &PersistentVolumeClaim, key: &str) -> Result<Option<Duration>> {
    let parsed = annotation(&claim.metadata, key).map(|text| text.trim().parse::<Period>()).transpose();
    parsed
        .map(|period| period.map(|period| period.duration))
        .map_err(|why| Error::Refused(format!("the claim's annotation {key}: {why}")))
}

/// Whether the folder of a bound volume must exist. Otherwise it is made on its first use, or is being filled.
pub(crate) fn has_data(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let mut conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_new = annotation(&volume.metadata, PROVISIONED_FOR) == claim.metadata.uid.as_deref()
        && !conditions.any(|condition| condition.type_ == CREATED);
    !is_new && annotation(&volume.metadata, FILL).is_none()
}

/// A merge patch of annotations.
pub(crate) fn annotations(changes: &Value) -> Value {
    json!({"metadata": {"annotations": changes}})
}

/// Applies a merge patch, unless the volume has changed since it was read.
pub(crate) async fn update(
    client: &Client,
    volume: &PersistentVolume,
    mut patch: Value,
) -> Result<PersistentVolume> {
    patch["metadata"]["resourceVersion"] = json!(volume.metadata.resource_version);
    let (api, name) = (Api::all(client.clone()), volume.name_any());
    api.patch(&name, &PatchParams::default(), &Patch::Merge(patch))
        .await
        .map_err(Error::api(format!("update volume {name}")))
}
