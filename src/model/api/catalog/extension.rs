//! Resources that extend and configure the API server itself.

use super::row::{GroupRows, Row, STATUS};
use crate::columns::policy as columns;

pub(super) const SERVICES: &[GroupRows] = &[GroupRows {
    group: "apiregistration.k8s.io",
    version: "v1",
    rows: &[Row::new("APIService", "apiservices")
        .cluster_scoped()
        .in_api_extensions()
        .prefix("apiregistration.k8s.io/apiservices")
        .subresources(&[STATUS])
        .columns(columns::API_SERVICES)],
}];

pub(super) const DEFINITIONS: &[GroupRows] = &[GroupRows {
    group: "apiextensions.k8s.io",
    version: "v1",
    rows: &[Row::new("CustomResourceDefinition", "customresourcedefinitions")
        .short_names(&["crd", "crds"])
        .cluster_scoped()
        .in_api_extensions()
        .prefix("apiextensions.k8s.io/customresourcedefinitions")
        .subresources(&[STATUS])
        .columns(crate::columns::core::CREATED_AT)],
}];

pub(super) const SERVER: &[GroupRows] = &[
    GroupRows {
        group: "flowcontrol.apiserver.k8s.io",
        version: "v1",
        rows: &[
            Row::new("FlowSchema", "flowschemas")
                .cluster_scoped()
                .subresources(&[STATUS])
                .columns(columns::FLOW_SCHEMAS),
            Row::new("PriorityLevelConfiguration", "prioritylevelconfigurations")
                .cluster_scoped()
                .subresources(&[STATUS])
                .columns(columns::PRIORITY_LEVELS),
        ],
    },
    GroupRows {
        group: "internal.apiserver.k8s.io",
        version: "v1alpha1",
        rows: &[Row::new("StorageVersion", "storageversions")
            .cluster_scoped()
            .subresources(&[STATUS])
            .disabled_by_default()],
    },
];
