//! Scheduling, Leases, RuntimeClasses, and node and pod metrics.

use super::{
    row::{GroupRows, Row},
    verbs::Verbs,
};
use crate::columns::{cluster as columns, nodes};

const CANDIDATES: Row = Row::new("LeaseCandidate", "leasecandidates").disabled_by_default();

pub(super) const GROUPS: &[GroupRows] = &[
    GroupRows {
        group: "scheduling.k8s.io",
        version: "v1",
        rows: &[Row::new("PriorityClass", "priorityclasses")
            .short_names(&["pc"])
            .cluster_scoped()
            .columns(columns::PRIORITY_CLASSES)],
    },
    GroupRows {
        group: "scheduling.k8s.io",
        version: "v1alpha1",
        rows: &[Row::new("Workload", "workloads").disabled_by_default()],
    },
    GroupRows {
        group: "coordination.k8s.io",
        version: "v1",
        rows: &[Row::new("Lease", "leases").columns(nodes::LEASES)],
    },
    GroupRows { group: "coordination.k8s.io", version: "v1beta1", rows: &[CANDIDATES] },
    GroupRows {
        group: "coordination.k8s.io",
        version: "v1alpha2",
        rows: &[CANDIDATES.stored_as("coordination.k8s.io", "v1beta1")],
    },
    GroupRows {
        group: "node.k8s.io",
        version: "v1",
        rows: &[Row::new("RuntimeClass", "runtimeclasses")
            .cluster_scoped()
            .columns(columns::RUNTIME_CLASSES)],
    },
];

const READ: Verbs = Verbs::GET.or(Verbs::LIST);

const USAGE: &[Row] = &[
    Row::new("NodeMetrics", "nodes").cluster_scoped().verbs(READ).columns(nodes::USAGE),
    Row::new("PodMetrics", "pods").verbs(READ).columns(nodes::USAGE),
];

/// The group metrics.k8s.io, as metrics-server serves it. Computed from kubelet statistics, never stored.
pub(super) const METRICS: &[GroupRows] = &[
    GroupRows { group: "metrics.k8s.io", version: "v1", rows: USAGE },
    GroupRows { group: "metrics.k8s.io", version: "v1beta1", rows: USAGE },
];
