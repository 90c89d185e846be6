//! The core group, and the same Events in `events.k8s.io`.

use super::{
    row::{ANY_METHOD, GET_POST, GroupRows, Row, SCALE, STATUS, SubresourceRow},
    verbs::Verbs,
};
use crate::columns::{cluster, core as columns, events, nodes, pods};

const CREATE: Verbs = Verbs::CREATE;

pub(super) const GROUPS: &[GroupRows] = &[GroupRows {
    group: "",
    version: "v1",
    rows: &[
        Row::new("Binding", "bindings").verbs(CREATE),
        Row::new("ComponentStatus", "componentstatuses")
            .short_names(&["cs"])
            .cluster_scoped()
            .verbs(Verbs::GET.or(Verbs::LIST))
            .columns(columns::COMPONENT_STATUSES),
        Row::new("ConfigMap", "configmaps").short_names(&["cm"]).columns(columns::CONFIG_MAPS),
        Row::new("Endpoints", "endpoints")
            .short_names(&["ep"])
            .prefix("services/endpoints")
            .columns(columns::ENDPOINTS),
        Row::new("Event", "events").short_names(&["ev"]).columns(events::EVENTS),
        Row::new("LimitRange", "limitranges").short_names(&["limits"]).columns(columns::CREATED_AT),
        Row::new("Namespace", "namespaces")
            .short_names(&["ns"])
            .cluster_scoped()
            .verbs(Verbs::ALL.without(Verbs::DELETE_COLLECTION))
            .subresources(&[SubresourceRow::of("finalize", Verbs::UPDATE, ("", "", "")), STATUS])
            .columns(columns::NAMESPACES),
        Row::new("Node", "nodes")
            .short_names(&["no"])
            .cluster_scoped()
            .prefix("minions")
            .subresources(&[SubresourceRow::connect("proxy", ANY_METHOD, "NodeProxyOptions"), STATUS])
            .columns(nodes::NODES),
        Row::new("PersistentVolumeClaim", "persistentvolumeclaims")
            .short_names(&["pvc"])
            .subresources(&[STATUS])
            .columns(cluster::CLAIMS),
        Row::new("PersistentVolume", "persistentvolumes")
            .short_names(&["pv"])
            .cluster_scoped()
            .subresources(&[STATUS])
            .columns(cluster::VOLUMES),
        Row::new("Pod", "pods")
            .short_names(&["po"])
            .in_all()
            .subresources(&[
                SubresourceRow::connect("attach", GET_POST, "PodAttachOptions"),
                SubresourceRow::of("binding", CREATE, ("", "v1", "Binding")),
                SubresourceRow::own("ephemeralcontainers"),
                SubresourceRow::of("eviction", CREATE, ("policy", "v1", "Eviction")),
                SubresourceRow::connect("exec", GET_POST, "PodExecOptions"),
                SubresourceRow::of("log", Verbs::GET, ("", "", "")),
                SubresourceRow::connect("portforward", GET_POST, "PodPortForwardOptions"),
                SubresourceRow::connect("proxy", ANY_METHOD, "PodProxyOptions"),
                SubresourceRow::own("resize"),
                STATUS,
            ])
            .columns(pods::PODS),
        Row::new("PodTemplate", "podtemplates").columns(columns::POD_TEMPLATES),
        Row::new("ReplicationController", "replicationcontrollers")
            .short_names(&["rc"])
            .in_all()
            .prefix("controllers")
            .subresources(&[SCALE, STATUS])
            .columns(columns::REPLICATION_CONTROLLERS),
        Row::new("ResourceQuota", "resourcequotas")
            .short_names(&["quota"])
            .subresources(&[STATUS])
            .columns(columns::QUOTAS),
        Row::new("Secret", "secrets").columns(columns::SECRETS),
        Row::new("ServiceAccount", "serviceaccounts")
            .short_names(&["sa"])
            .subresources(&[SubresourceRow::of(
                "token",
                CREATE,
                ("authentication.k8s.io", "v1", "TokenRequest"),
            )])
            .columns(columns::SERVICE_ACCOUNTS),
        Row::new("Service", "services")
            .short_names(&["svc"])
            .in_all()
            .prefix("services/specs")
            .subresources(&[SubresourceRow::connect("proxy", ANY_METHOD, "ServiceProxyOptions"), STATUS])
            .columns(columns::SERVICES),
    ],
}];

pub(super) const EVENTS: &[GroupRows] = &[GroupRows {
    group: "events.k8s.io",
    version: "v1",
    rows: &[Row::new("Event", "events").short_names(&["ev"]).stored_as("", "v1").columns(events::EVENTS_V1)],
}];
