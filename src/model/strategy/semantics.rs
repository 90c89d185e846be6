//! Tables of per-kind behaviour for the verbs: create-on-update, unconditional updates, orphaning, the
//! initial status, and the metadata that a status update may change. A kind without a row has the common
//! behaviour.

use api::{Resource, patch::managed::WritableFields};
use serde_json::{Value, json};

/// API group and kind.
pub(super) type GroupKind = (&'static str, &'static str);

/// Kinds that a PUT creates if the object does not exist.
const CREATE_ON_UPDATE: &[GroupKind] = &[
    ("", "Endpoints"),
    ("", "Event"),
    ("", "LimitRange"),
    ("", "Service"),
    ("coordination.k8s.io", "Lease"),
    ("coordination.k8s.io", "LeaseCandidate"),
    ("events.k8s.io", "Event"),
    ("node.k8s.io", "RuntimeClass"),
    ("rbac.authorization.k8s.io", "ClusterRole"),
    ("rbac.authorization.k8s.io", "ClusterRoleBinding"),
    ("rbac.authorization.k8s.io", "Role"),
    ("rbac.authorization.k8s.io", "RoleBinding"),
];

/// Kinds whose updates require a resourceVersion.
const REQUIRES_RESOURCE_VERSION: &[GroupKind] = &[
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicy"),
    ("admissionregistration.k8s.io", "MutatingAdmissionPolicyBinding"),
    ("admissionregistration.k8s.io", "MutatingWebhookConfiguration"),
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy"),
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicyBinding"),
    ("admissionregistration.k8s.io", "ValidatingWebhookConfiguration"),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
    ("apiregistration.k8s.io", "APIService"),
    ("certificates.k8s.io", "ClusterTrustBundle"),
    ("certificates.k8s.io", "PodCertificateRequest"),
    ("coordination.k8s.io", "Lease"),
    ("coordination.k8s.io", "LeaseCandidate"),
    ("node.k8s.io", "RuntimeClass"),
    ("policy", "PodDisruptionBudget"),
    ("storage.k8s.io", "CSIDriver"),
    ("storage.k8s.io", "CSINode"),
    ("storage.k8s.io", "CSIStorageCapacity"),
    ("storage.k8s.io", "VolumeAttachment"),
];

/// Kinds whose pods are orphaned by default on deletion, because the kinds predate garbage collection.
const ORPHANS_BY_DEFAULT: &[GroupKind] = &[("", "ReplicationController"), ("batch", "Job")];

/// Kinds whose deletion returns the deleted object instead of a Status.
const RETURNS_DELETED_OBJECT: &[GroupKind] = &[
    ("", "Namespace"),
    ("", "PersistentVolume"),
    ("", "PersistentVolumeClaim"),
    ("", "Pod"),
    ("", "PodTemplate"),
    ("", "ResourceQuota"),
    ("", "Service"),
    ("", "ServiceAccount"),
    ("resource.k8s.io", "DeviceClass"),
    ("resource.k8s.io", "DeviceTaintRule"),
    ("resource.k8s.io", "ResourceClaim"),
    ("resource.k8s.io", "ResourceClaimTemplate"),
    ("resource.k8s.io", "ResourceSlice"),
    ("storage.k8s.io", "CSIDriver"),
    ("storage.k8s.io", "CSINode"),
    ("storage.k8s.io", "StorageClass"),
    ("storage.k8s.io", "VolumeAttachment"),
    ("storage.k8s.io", "VolumeAttributesClass"),
];

/// Kinds whose status updates cannot change metadata.
const STATUS_KEEPS_METADATA: &[GroupKind] = &[
    ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy"),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
    ("apiregistration.k8s.io", "APIService"),
    ("certificates.k8s.io", "PodCertificateRequest"),
    ("flowcontrol.apiserver.k8s.io", "FlowSchema"),
    ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration"),
    ("networking.k8s.io", "ServiceCIDR"),
    ("resource.k8s.io", "DeviceTaintRule"),
    ("resource.k8s.io", "ResourceClaim"),
    ("storage.k8s.io", "VolumeAttachment"),
];

pub(super) fn is_listed(table: &[GroupKind], r: &Resource) -> bool {
    table.contains(&(r.group.as_str(), r.kind.as_str()))
}

/// Whether a PUT creates an object that does not exist.
pub fn allows_create_on_update(r: &Resource) -> bool {
    !r.custom && is_listed(CREATE_ON_UPDATE, r)
}

/// Whether an update without a resourceVersion is allowed (an unconditional update).
pub fn allows_unconditional_update(r: &Resource) -> bool {
    !r.custom && !is_listed(REQUIRES_RESOURCE_VERSION, r)
}

/// Whether dependents are orphaned when a deletion has no propagation policy.
pub fn orphans_by_default(r: &Resource) -> bool {
    !r.custom && is_listed(ORPHANS_BY_DEFAULT, r)
}

/// The warning for a deletion without a propagation policy.
pub fn default_propagation_warning(r: &Resource) -> Option<&'static str> {
    let text = "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to \
                remove them or set propagationPolicy=Orphan to suppress this warning";
    (!r.custom && is_listed(&[("batch", "Job")], r)).then_some(text)
}

/// Whether `api_version` is no longer served, but still accepted in the body of a request for `kind`.
pub fn is_legacy_api_version(kind: &str, api_version: &str) -> bool {
    // kubectl 1.20 sends these.
    (kind, api_version) == ("Eviction", "policy/v1beta1")
}

/// Whether the garbage collector tracks the dependents of the kind. If not, a propagation policy has no effect.
pub fn is_garbage_collected(r: &Resource) -> bool {
    !is_listed(&[("", "Event"), ("apiextensions.k8s.io", "CustomResourceDefinition")], r)
}

/// Whether an object without a name and a `generateName` is named with a UUID.
pub fn is_named_by_server(r: &Resource) -> bool {
    is_listed(&[("", "LimitRange")], r)
}

/// The fields that a manager can own through a subresource, or through the object if `subresource` is empty.
pub fn ownable_fields(r: &Resource, subresource: &str) -> WritableFields<'static> {
    let is_request = is_listed(&[("certificates.k8s.io", "CertificateSigningRequest")], r);
    match subresource {
        "" if is_request => WritableFields::Without(&["spec", "status"]),
        "status" if is_request => WritableFields::Without(&["spec", "status.conditions"]),
        "approval" => WritableFields::Without(&["spec", "status.certificate"]),
        "status" => WritableFields::Status(status_metadata(r)),
        "" | "scale" if crate::of(r).has_status() => WritableFields::Spec,
        _ => WritableFields::All,
    }
}

/// Whether the defaults of the status and the metadata are known not to depend on the spec.
pub fn has_independent_status(r: &Resource) -> bool {
    const KINDS: &[(&str, &str)] = &[("", "Node"), ("", "Pod"), ("batch", "CronJob")];
    !r.custom && (r.group == "apps" || is_listed(KINDS, r))
}

/// Whether a deletion returns the deleted object.
pub fn returns_deleted_object(r: &Resource) -> bool {
    !r.custom && is_listed(RETURNS_DELETED_OBJECT, r)
}

/// The metadata fields that a status update may change.
pub(super) fn status_metadata(r: &Resource) -> &'static [&'static str] {
    match (r.group.as_str(), r.kind.as_str()) {
        _ if r.custom || is_listed(STATUS_KEEPS_METADATA, r) => &[],
        ("apps", "Deployment") => &["annotations", "finalizers", "ownerReferences"],
        // Old kubelets damage owner references.
        ("", "Pod") => &["labels", "annotations", "finalizers"],
        _ => &["labels", "annotations", "finalizers", "ownerReferences"],
    }
}

/// The status of a new object: the JSON of Kubernetes' Go type when nothing is set.
pub(super) fn initial_status(r: &Resource) -> Value {
    match (r.group.as_str(), r.kind.as_str()) {
        ("", "Service") | ("networking.k8s.io", "Ingress") => json!({"loadBalancer": {}}),
        ("", "PersistentVolume") => {
            json!({"phase": "Pending", "lastPhaseTransitionTime": api::meta::time::now_text()})
        }
        ("", "PersistentVolumeClaim") => json!({"phase": "Pending"}),
        ("", "ReplicationController") | ("apps", "ReplicaSet") => json!({"replicas": 0}),
        ("apps", "StatefulSet") => json!({"replicas": 0, "availableReplicas": 0}),
        ("apps", "DaemonSet") => json!({
            "currentNumberScheduled": 0,
            "desiredNumberScheduled": 0,
            "numberMisscheduled": 0,
            "numberReady": 0,
        }),
        ("autoscaling", "HorizontalPodAutoscaler") => json!({"desiredReplicas": 0}),
        ("policy", "PodDisruptionBudget") => json!({
            "currentHealthy": 0,
            "desiredHealthy": 0,
            "disruptionsAllowed": 0,
            "expectedPods": 0,
        }),
        ("storage.k8s.io", "VolumeAttachment") => json!({"attached": false}),
        ("", "Node") => json!({
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 0}},
            "nodeInfo": {
                "architecture": "",
                "bootID": "",
                "containerRuntimeVersion": "",
                "kernelVersion": "",
                "kubeProxyVersion": "",
                "kubeletVersion": "",
                "machineID": "",
                "operatingSystem": "",
                "osImage": "",
                "systemUUID": "",
            },
        }),
        _ => json!({}),
    }
}
