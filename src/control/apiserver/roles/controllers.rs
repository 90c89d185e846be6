//! The controllers' roles, one per controller, under upstream's names `system:controller:NAME`.
//!
//! Each role is bound to the user `system:kube-controller-manager`, which all of Trireme's controllers share,
//! and to the service account `kube-system/NAME`, which an upstream controller manager may use. The
//! controllers have only the permissions listed here.

use api::Object;

use super::policy::{
    APPS, AUTHORIZATION, AUTOSCALING, BATCH, BindingRow, CERTIFICATES, COORDINATION, CORE, DISCOVERY,
    NETWORKING, RBAC, READ, RECORD_EVENTS, RESOURCE, RoleRow, RuleRow, STORAGE, Subject, cluster_role, named,
    rule,
};

/// One controller's name, binding subjects and role.
pub(crate) struct Row {
    name: &'static str,
    subject: &'static [Subject],
    role: RoleRow,
}

macro_rules! controller {
    ($name:literal, $rules:expr) => {
        Row {
            name: concat!("system:controller:", $name),
            subject: &[Subject::Account($name), Subject::User("system:kube-controller-manager")],
            role: cluster_role(concat!("system:controller:", $name), $rules),
        }
    };
}

const POD_WRITES: RuleRow =
    rule(&["create", "delete", "get", "list", "patch", "update", "watch"], CORE, &["pods"]);
const SIGNERS: &[&str] = &[
    "kubernetes.io/kube-apiserver-client",
    "kubernetes.io/kube-apiserver-client-kubelet",
    "kubernetes.io/kubelet-serving",
    "kubernetes.io/legacy-unknown",
];

/// All controllers, in the order of their names.
pub(crate) const CONTROLLERS: &[Row] = &[
    controller!(
        "attachdetach-controller",
        &[
            rule(&["list", "watch"], CORE, &["persistentvolumeclaims", "persistentvolumes", "pods"]),
            rule(READ, CORE, &["nodes"]),
            rule(&["patch", "update"], CORE, &["nodes/status"]),
            rule(&["create", "delete", "get", "list", "watch"], STORAGE, &["volumeattachments"]),
            rule(READ, STORAGE, &["csidrivers", "csinodes"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "certificate-controller",
        &[
            rule(&["delete", "get", "list", "watch"], CERTIFICATES, &["certificatesigningrequests"]),
            rule(
                &["patch", "update"],
                CERTIFICATES,
                &["certificatesigningrequests/approval", "certificatesigningrequests/status"]
            ),
            named(
                &["approve"],
                CERTIFICATES,
                &["signers"],
                &["kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving"]
            ),
            named(&["sign"], CERTIFICATES, &["signers"], SIGNERS),
            rule(&["create"], AUTHORIZATION, &["subjectaccessreviews"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "clusterrole-aggregation-controller",
        &[rule(&["escalate", "get", "list", "patch", "update", "watch"], RBAC, &["clusterroles"])]
    ),
    controller!(
        "cronjob-controller",
        &[
            rule(&["get", "list", "patch", "update", "watch"], BATCH, &["cronjobs"]),
            rule(&["create", "delete", "get", "list", "patch", "update", "watch"], BATCH, &["jobs"]),
            rule(&["patch", "update"], BATCH, &["cronjobs/finalizers", "cronjobs/status"]),
            rule(&["delete", "list"], CORE, &["pods"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "daemon-set-controller",
        &[
            rule(READ, APPS, &["daemonsets"]),
            rule(&["patch", "update"], APPS, &["daemonsets/finalizers", "daemonsets/status"]),
            rule(&["list", "watch"], CORE, &["nodes"]),
            POD_WRITES,
            rule(&["create"], CORE, &["pods/binding"]),
            rule(
                &["create", "delete", "get", "list", "patch", "update", "watch"],
                APPS,
                &["controllerrevisions"]
            ),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "deployment-controller",
        &[
            rule(&["get", "list", "patch", "update", "watch"], APPS, &["deployments"]),
            rule(&["patch", "update"], APPS, &["deployments/finalizers", "deployments/status"]),
            rule(&["create", "delete", "get", "list", "patch", "update", "watch"], APPS, &["replicasets"]),
            rule(&["get", "list", "update", "watch"], CORE, &["pods"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "service-cidrs-controller",
        &[
            rule(&["get", "list", "patch", "update", "watch"], NETWORKING, &["servicecidrs"]),
            rule(&["patch", "update"], NETWORKING, &["servicecidrs/finalizers", "servicecidrs/status"]),
            rule(READ, NETWORKING, &["ipaddresses"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "device-taint-eviction-controller",
        &[
            rule(&["delete", "get", "list", "watch"], CORE, &["pods"]),
            rule(&["patch", "update"], CORE, &["pods/status"]),
            rule(READ, RESOURCE, &["devicetaintrules", "resourceclaims", "resourceslices"]),
            rule(&["patch", "update"], RESOURCE, &["devicetaintrules/status"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "disruption-controller",
        &[
            rule(READ, APPS, &["deployments", "replicasets", "statefulsets"]),
            rule(READ, CORE, &["replicationcontrollers"]),
            rule(READ, &["policy"], &["poddisruptionbudgets"]),
            rule(&["update"], &["policy"], &["poddisruptionbudgets/status"]),
            rule(&["patch", "update"], CORE, &["pods/status"]),
            rule(&["get"], &["*"], &["*/scale"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "endpoint-controller",
        &[
            rule(READ, CORE, &["pods", "services"]),
            rule(&["create", "delete", "get", "list", "patch", "update", "watch"], CORE, &["endpoints"]),
            rule(&["create"], CORE, &["endpoints/restricted"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "endpointslice-controller",
        &[
            rule(READ, CORE, &["nodes", "pods", "services"]),
            rule(&["patch", "update"], CORE, &["services/finalizers"]),
            rule(
                &["create", "delete", "get", "list", "patch", "update", "watch"],
                DISCOVERY,
                &["endpointslices"]
            ),
            rule(&["create"], DISCOVERY, &["endpointslices/restricted"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "endpointslicemirroring-controller",
        &[
            rule(READ, CORE, &["endpoints", "services"]),
            rule(&["patch", "update"], CORE, &["endpoints/finalizers", "services/finalizers"]),
            rule(
                &["create", "delete", "get", "list", "patch", "update", "watch"],
                DISCOVERY,
                &["endpointslices"]
            ),
            rule(&["create"], DISCOVERY, &["endpointslices/restricted"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "ephemeral-volume-controller",
        &[
            rule(READ, CORE, &["pods"]),
            rule(&["update"], CORE, &["pods/finalizers"]),
            rule(&["create", "get", "list", "watch"], CORE, &["persistentvolumeclaims"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "generic-garbage-collector",
        &[rule(&["delete", "get", "list", "patch", "update", "watch"], &["*"], &["*"]), RECORD_EVENTS]
    ),
    controller!(
        "horizontal-pod-autoscaler",
        &[
            rule(READ, AUTOSCALING, &["horizontalpodautoscalers"]),
            rule(&["update"], AUTOSCALING, &["horizontalpodautoscalers/status"]),
            rule(&["get", "update"], &["*"], &["*/scale"]),
            rule(READ, CORE, &["nodes", "pods"]),
            rule(&["list"], &["metrics.k8s.io"], &["pods"]),
            rule(&["get", "list"], &["custom.metrics.k8s.io", "external.metrics.k8s.io"], &["*"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "job-controller",
        &[
            rule(&["get", "list", "patch", "update", "watch"], BATCH, &["jobs"]),
            rule(&["patch", "update"], BATCH, &["jobs/finalizers", "jobs/status"]),
            POD_WRITES,
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "kube-apiserver-serving-clustertrustbundle-publisher",
        &[
            rule(
                &["create", "delete", "get", "list", "update", "watch"],
                CERTIFICATES,
                &["clustertrustbundles"]
            ),
            named(&["attest"], CERTIFICATES, &["signers"], &["kubernetes.io/kube-apiserver-serving"]),
        ]
    ),
    controller!(
        "namespace-controller",
        &[
            rule(&["delete", "get", "list", "watch"], CORE, &["namespaces"]),
            rule(&["patch", "update"], CORE, &["namespaces/finalize", "namespaces/status"]),
            rule(&["delete", "deletecollection", "get", "list"], &["*"], &["*"]),
        ]
    ),
    controller!(
        "node-controller",
        &[
            rule(&["delete", "get", "list", "patch", "update", "watch"], CORE, &["nodes"]),
            rule(&["patch", "update"], CORE, &["nodes/status", "pods/status"]),
            rule(&["delete", "get", "list", "watch"], CORE, &["pods"]),
            rule(READ, COORDINATION, &["leases"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "persistent-volume-binder",
        &[
            rule(
                &["create", "delete", "get", "list", "patch", "update", "watch"],
                CORE,
                &["persistentvolumes"]
            ),
            rule(&["patch", "update"], CORE, &["persistentvolumeclaims/status", "persistentvolumes/status"]),
            rule(&["get", "list", "patch", "update", "watch"], CORE, &["persistentvolumeclaims"]),
            rule(READ, CORE, &["nodes", "pods"]),
            // A local volume's folder is deleted and enlarged by the kubelet of its node.
            rule(&["delete", "patch"], CORE, &["nodes/proxy"]),
            rule(READ, STORAGE, &["storageclasses"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "pod-garbage-collector",
        &[
            rule(&["delete", "list", "watch"], CORE, &["pods"]),
            rule(&["get", "list"], CORE, &["nodes"]),
            rule(&["patch"], CORE, &["pods/status"]),
        ]
    ),
    controller!(
        "podcertificaterequestcleaner",
        &[rule(&["delete", "get", "list", "watch"], CERTIFICATES, &["podcertificaterequests"]),]
    ),
    controller!(
        "pv-protection-controller",
        &[rule(&["get", "list", "update", "watch"], CORE, &["persistentvolumes"]), RECORD_EVENTS]
    ),
    controller!(
        "pvc-protection-controller",
        &[
            rule(&["get", "list", "update", "watch"], CORE, &["persistentvolumeclaims"]),
            rule(READ, CORE, &["pods"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "volumeattributesclass-protection-controller",
        &[
            rule(READ, CORE, &["persistentvolumeclaims", "persistentvolumes"]),
            rule(&["get", "list", "update", "watch"], STORAGE, &["volumeattributesclasses"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "replicaset-controller",
        &[
            rule(&["get", "list", "patch", "update", "watch"], APPS, &["replicasets"]),
            rule(&["patch", "update"], APPS, &["replicasets/finalizers", "replicasets/status"]),
            POD_WRITES,
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "resource-claim-controller",
        &[
            rule(READ, CORE, &["pods"]),
            rule(&["update"], CORE, &["pods/finalizers"]),
            rule(&["create", "delete", "get", "list", "watch"], RESOURCE, &["resourceclaims"]),
            rule(&["patch", "update"], RESOURCE, &["resourceclaims", "resourceclaims/status"]),
            rule(&["patch", "update"], CORE, &["pods/status"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "resourcequota-controller",
        &[
            rule(&["list", "watch"], &["*"], &["*"]),
            rule(&["update"], CORE, &["resourcequotas/status"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "root-ca-cert-publisher",
        &[rule(&["create", "get", "list", "patch", "update", "watch"], CORE, &["configmaps"]), RECORD_EVENTS]
    ),
    controller!(
        "service-account-controller",
        &[rule(&["create", "get", "list", "watch"], CORE, &["serviceaccounts"]), RECORD_EVENTS]
    ),
    controller!(
        "service-controller",
        &[
            rule(READ, CORE, &["nodes", "pods", "services"]),
            rule(&["patch", "update"], CORE, &["services/status"]),
            rule(READ, DISCOVERY, &["endpointslices"]),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "statefulset-controller",
        &[
            rule(READ, APPS, &["statefulsets"]),
            rule(&["patch", "update"], APPS, &["statefulsets/finalizers", "statefulsets/status"]),
            POD_WRITES,
            rule(
                &["create", "delete", "get", "list", "patch", "update", "watch"],
                APPS,
                &["controllerrevisions"]
            ),
            rule(
                &["create", "delete", "get", "list", "patch", "update", "watch"],
                CORE,
                &["persistentvolumeclaims"]
            ),
            RECORD_EVENTS,
        ]
    ),
    controller!(
        "storage-version-migrator-controller",
        &[
            rule(&["list", "patch"], &["*"], &["*"]),
            rule(&["get"], &["apiextensions.k8s.io"], &["customresourcedefinitions"]),
            rule(&["update"], &["storagemigration.k8s.io"], &["storageversionmigrations/status"]),
        ]
    ),
    controller!(
        "ttl-after-finished-controller",
        &[rule(&["delete", "get", "list", "watch"], BATCH, &["jobs"]), RECORD_EVENTS]
    ),
];

impl Row {
    /// The controller's ClusterRole.
    pub(crate) fn role(&self) -> Object {
        self.role.to_object()
    }

    /// The controller's ClusterRoleBinding.
    pub(crate) fn binding(&self) -> Object {
        BindingRow { name: self.name, namespace: "", role: self.name, subjects: self.subject }.to_object()
    }
}
