//! Workloads and their autoscaling.

use super::row::{GroupRows, Row, SCALE, STATUS};
use crate::columns::workloads as columns;

pub(super) const GROUPS: &[GroupRows] = &[GroupRows {
    group: "apps",
    version: "v1",
    rows: &[
        Row::new("ControllerRevision", "controllerrevisions").columns(columns::REVISIONS),
        Row::new("DaemonSet", "daemonsets")
            .short_names(&["ds"])
            .in_all()
            .subresources(&[STATUS])
            .columns(columns::DAEMON_SETS),
        Row::new("Deployment", "deployments")
            .short_names(&["deploy"])
            .in_all()
            .subresources(&[SCALE, STATUS])
            .columns(columns::DEPLOYMENTS),
        Row::new("ReplicaSet", "replicasets")
            .short_names(&["rs"])
            .in_all()
            .subresources(&[SCALE, STATUS])
            .columns(columns::REPLICA_SETS),
        Row::new("StatefulSet", "statefulsets")
            .short_names(&["sts"])
            .in_all()
            .subresources(&[SCALE, STATUS])
            .columns(columns::STATEFUL_SETS),
    ],
}];

const AUTOSCALERS: Row = Row::new("HorizontalPodAutoscaler", "horizontalpodautoscalers")
    .short_names(&["hpa"])
    .in_all()
    .subresources(&[STATUS]);

pub(super) const AUTOSCALING: &[GroupRows] = &[
    GroupRows { group: "autoscaling", version: "v2", rows: &[AUTOSCALERS.columns(columns::AUTOSCALERS)] },
    GroupRows {
        group: "autoscaling",
        version: "v1",
        rows: &[AUTOSCALERS.stored_as("autoscaling", "v2").columns(columns::AUTOSCALERS_V1)],
    },
];
