//! Storage classes, CSI, dynamic resource allocation.

use super::row::{GroupRows, Row, STATUS};
use crate::columns::cluster as columns;

const ATTRIBUTES: Row = Row::new("VolumeAttributesClass", "volumeattributesclasses")
    .short_names(&["vac"])
    .cluster_scoped()
    .columns(columns::VOLUME_ATTRIBUTES_CLASSES);
const MIGRATIONS: Row = Row::new("StorageVersionMigration", "storageversionmigrations")
    .cluster_scoped()
    .subresources(&[STATUS])
    .stored_as("storagemigration.k8s.io", "v1beta1")
    .columns(columns::MIGRATIONS);

pub(super) const GROUPS: &[GroupRows] = &[
    GroupRows {
        group: "storage.k8s.io",
        version: "v1",
        rows: &[
            Row::new("CSIDriver", "csidrivers").cluster_scoped().columns(columns::CSI_DRIVERS),
            Row::new("CSINode", "csinodes").cluster_scoped().columns(columns::CSI_NODES),
            Row::new("CSIStorageCapacity", "csistoragecapacities").columns(crate::columns::core::CREATED_AT),
            Row::new("StorageClass", "storageclasses")
                .short_names(&["sc"])
                .cluster_scoped()
                .columns(columns::STORAGE_CLASSES),
            Row::new("VolumeAttachment", "volumeattachments")
                .cluster_scoped()
                .subresources(&[STATUS])
                .columns(columns::VOLUME_ATTACHMENTS),
            ATTRIBUTES,
        ],
    },
    GroupRows {
        group: "storage.k8s.io",
        version: "v1beta1",
        rows: &[ATTRIBUTES.stored_as("storage.k8s.io", "v1").disabled_by_default()],
    },
    GroupRows { group: "storagemigration.k8s.io", version: "v1", rows: &[MIGRATIONS] },
    GroupRows {
        group: "storagemigration.k8s.io",
        version: "v1beta1",
        rows: &[MIGRATIONS.disabled_by_default()],
    },
];

const CLASSES: Row = Row::new("DeviceClass", "deviceclasses").cluster_scoped();
const CLAIMS: Row =
    Row::new("ResourceClaim", "resourceclaims").subresources(&[STATUS]).columns(columns::DEVICE_CLAIMS);
const TEMPLATES: Row = Row::new("ResourceClaimTemplate", "resourceclaimtemplates");
const SLICES: Row =
    Row::new("ResourceSlice", "resourceslices").cluster_scoped().columns(columns::DEVICE_SLICES);
const TAINT_RULES: Row = Row::new("DeviceTaintRule", "devicetaintrules")
    .cluster_scoped()
    .subresources(&[STATUS])
    .stored_as(GROUP, "v1alpha3")
    .columns(columns::DEVICE_TAINT_RULES);
const GROUP: &str = "resource.k8s.io";

/// `v1beta1` has a different shape and no conversion, so it is stored under separate prefixes.
const OLD: [&str; 4] = [
    "resource.k8s.io/v1beta1/deviceclasses",
    "resource.k8s.io/v1beta1/resourceclaims",
    "resource.k8s.io/v1beta1/resourceclaimtemplates",
    "resource.k8s.io/v1beta1/resourceslices",
];

pub(super) const RESOURCES: &[GroupRows] = &[
    GroupRows { group: GROUP, version: "v1", rows: &[CLASSES, TAINT_RULES, CLAIMS, TEMPLATES, SLICES] },
    GroupRows {
        group: GROUP,
        version: "v1beta2",
        rows: &[
            CLASSES.stored_as(GROUP, "v1").disabled_by_default(),
            TAINT_RULES.disabled_by_default(),
            CLAIMS.stored_as(GROUP, "v1").disabled_by_default(),
            TEMPLATES.stored_as(GROUP, "v1").disabled_by_default(),
            SLICES.stored_as(GROUP, "v1").disabled_by_default(),
        ],
    },
    GroupRows {
        group: GROUP,
        version: "v1beta1",
        rows: &[
            CLASSES.prefix(OLD[0]).disabled_by_default(),
            CLAIMS.prefix(OLD[1]).disabled_by_default(),
            TEMPLATES.prefix(OLD[2]).disabled_by_default(),
            SLICES.prefix(OLD[3]).disabled_by_default(),
        ],
    },
    GroupRows { group: GROUP, version: "v1alpha3", rows: &[TAINT_RULES.disabled_by_default()] },
];
