//! PersistentVolume and claim rules shared by the volume binder, the scheduler and the kubelet.
//!
//! A volume matches a claim only if it is large enough, has the same class and volume mode, and offers all
//! requested access modes. Binding itself is left to the controllers and the scheduler.

use std::{fmt, sync::Arc};

use crate::{quantity::Quantity, selector::LabelSelector};
use k8s_openapi::{
    api::{
        core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod},
        storage::v1::{CSIDriver, StorageClass},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use sha2::{Digest, Sha256};

/// Annotation of a claim: the node that the scheduler selected for its first pod.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Annotation of a claim or volume: the binder chose the binding, not a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Annotation of a claim: binding is complete.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The provisioner of classes without dynamic provisioning.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// Annotation of the default StorageClass, used for claims without a class.
pub const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// Annotation of a volume: its provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Built-in provisioner of local volumes.
pub const LOCAL_PROVISIONER: &str = "trireme.io/local";
/// The parent directory in the `spec.local.path` of provisioned local volumes. A kubelet with a different
/// root directory maps the path into its own.
pub const LOCAL_VOLUMES: &str = "/var/lib/kubelet/local-volumes";
/// The node label in a local volume's node affinity.
pub const HOSTNAME: &str = "kubernetes.io/hostname";

/// Annotation of claims and volumes with the name of their class; older than the field storageClassName.
pub const CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// The name of a CSI driver's volume in the status of nodes.
#[must_use]
pub fn csi_volume(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// The name of the VolumeAttachment for a volume and a node.
#[must_use]
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{}", digest(format!("{handle}{driver}{node}")))
}

/// The hex SHA-256 of the input, used as the suffix of names derived from volumes.
#[must_use]
pub fn digest(text: impl AsRef<[u8]>) -> String {
    hex::encode(Sha256::digest(text))
}

/// Whether a driver's volumes must be attached before mounting. True unless its CSIDriver says otherwise.
#[must_use]
pub fn requires_attach(driver: Option<&CSIDriver>) -> bool {
    driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
}

/// An annotation.
#[must_use]
pub fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}

/// The class that a claim names; `None` if it uses the cluster's default.
#[must_use]
pub fn named_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    annotation(&claim.metadata, CLASS)
        .or_else(|| claim.spec.as_ref().and_then(|s| s.storage_class_name.as_deref()))
}

/// The class of a claim; empty for none.
#[must_use]
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> &str {
    named_class(claim).unwrap_or_default()
}

/// The class of a volume; empty for none.
#[must_use]
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    annotation(&volume.metadata, CLASS)
        .or_else(|| volume.spec.as_ref().and_then(|s| s.storage_class_name.as_deref()))
        .unwrap_or_default()
}

/// Whether the class has the binding mode `WaitForFirstConsumer`.
#[must_use]
pub fn waits_for_consumer(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// The claim's `spec.volumeName`, if set.
#[must_use]
pub fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Whether a claim is fully bound.
#[must_use]
pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    volume_name(claim).is_some() && annotation(&claim.metadata, BIND_COMPLETED).is_some()
}

/// The volume's `spec.claimRef`.
#[must_use]
pub fn claim_of(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// Whether the volume's `claimRef` refers to this claim: by name, and by uid if set.
#[must_use]
pub fn has_claim_ref_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let meta = &claim.metadata;
    claim_of(volume).is_some_and(|wanted| {
        let uid = wanted.uid.as_deref().filter(|uid| !uid.is_empty());
        wanted.name == meta.name
            && wanted.namespace == meta.namespace
            && uid.is_none_or(|uid| meta.uid.as_deref() == Some(uid))
    })
}

/// Why a volume does not match a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// The volume is too small.
    Size,
    /// The storage class differs.
    Class,
    /// The volume lacks a requested access mode.
    AccessModes,
    /// One is a file system, the other a block device.
    VolumeMode,
    /// The volumeAttributesClassName differs.
    Attributes,
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Size => "requested PV is too small",
            Self::Class => "storageClassName does not match",
            Self::AccessModes => "incompatible accessMode",
            Self::VolumeMode => "incompatible volumeMode",
            Self::Attributes => "volumeAttributesClassName does not match",
        })
    }
}

/// How large a volume is.
#[must_use]
pub fn capacity(volume: &PersistentVolume) -> Quantity {
    let capacity = volume.spec.as_ref().and_then(|s| s.capacity.as_ref()?.get("storage"));
    capacity.and_then(|q| q.0.parse().ok()).unwrap_or_default()
}

/// Whether a node reports a kubelet other than Trireme's, which would neither create nor delete local volumes.
#[must_use]
pub fn has_foreign_kubelet(node: &Node) -> bool {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.is_some_and(|info| !info.kubelet_version.is_empty() && !info.kubelet_version.contains("+trireme"))
}

/// The storage size that a claim requests.
#[must_use]
pub fn requested(claim: &PersistentVolumeClaim) -> Quantity {
    let resources = claim.spec.as_ref().and_then(|s| s.resources.as_ref());
    let size = resources.and_then(|r| r.requests.as_ref()?.get("storage"));
    size.and_then(|q| q.0.parse().ok()).unwrap_or_default()
}

/// Checks that a volume satisfies a claim.
pub fn check_match(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Result<(), Mismatch> {
    let (Some(has), Some(wants)) = (&volume.spec, &claim.spec) else { return Err(Mismatch::Size) };
    let mode = |mode: &Option<String>| mode.clone().unwrap_or_else(|| "Filesystem".to_owned());
    let attributes = |name: &Option<String>| name.clone().unwrap_or_default();
    let offered = has.access_modes.as_deref().unwrap_or_default();
    let all_modes = wants.access_modes.iter().flatten().all(|mode| offered.contains(mode));
    let checks = [
        (capacity(volume) >= requested(claim), Mismatch::Size),
        (class_of_volume(volume) == class_of_claim(claim), Mismatch::Class),
        (mode(&has.volume_mode) == mode(&wants.volume_mode), Mismatch::VolumeMode),
        (all_modes, Mismatch::AccessModes),
        (
            attributes(&has.volume_attributes_class_name) == attributes(&wants.volume_attributes_class_name),
            Mismatch::Attributes,
        ),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, mismatch)| Err(mismatch))
}

/// The best unbound volume for a claim: the smallest match, with ties broken by name.
pub fn best_match<'a>(
    volumes: impl Iterator<Item = &'a Arc<PersistentVolume>>,
    claim: &PersistentVolumeClaim,
) -> Option<&'a Arc<PersistentVolume>> {
    let selector = match claim.spec.as_ref().and_then(|s| s.selector.as_ref()) {
        // An invalid selector matches nothing.
        Some(selector) => LabelSelector::from_value(serde_json::to_value(selector).ok().as_ref()).ok()?,
        None => LabelSelector::everything(),
    };
    let selected = |volume: &PersistentVolume| {
        let label = |key: &str| volume.metadata.labels.as_ref()?.get(key).map(String::as_str);
        selector.requirements().iter().all(|r| r.matches(label(&r.key)))
    };
    volumes
        .filter(|v| is_available(v) && selected(v) && check_match(v, claim).is_ok())
        .min_by_key(|v| (capacity(v), v.metadata.name.clone()))
}

fn is_available(volume: &PersistentVolume) -> bool {
    let phase = volume.status.as_ref().and_then(|s| s.phase.as_deref());
    claim_of(volume).is_none() && volume.metadata.deletion_timestamp.is_none() && phase == Some("Available")
}

/// A claim that a pod uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodClaim {
    /// The claim's name; it is in the pod's namespace.
    pub name: String,
    /// Whether the claim belongs to a generic ephemeral volume, and so is created and deleted with the pod.
    pub ephemeral: bool,
}

/// The claims that a pod uses, in the order of its volumes.
#[must_use]
pub fn claims_of_pod(pod: &Pod) -> Vec<PodClaim> {
    let own = pod.metadata.name.as_deref().unwrap_or_default();
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    let claimed = volumes.filter_map(|volume| {
        let named = volume.persistent_volume_claim.as_ref().map(|c| c.claim_name.clone());
        let made = volume.ephemeral.as_ref().map(|_| format!("{own}-{}", volume.name));
        let ephemeral = named.is_none();
        named.or(made).map(|name| PodClaim { name, ephemeral })
    });
    claimed.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn claim(spec: Value) -> PersistentVolumeClaim {
        let mut whole =
            json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        whole.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        serde_json::from_value(
            json!({"metadata": {"name": "c", "namespace": "ns", "uid": "1"}, "spec": whole}),
        )
        .unwrap()
    }

    fn volume(name: &str, size: &str, spec: Value) -> Arc<PersistentVolume> {
        let mut whole =
            json!({"accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "capacity": {"storage": size}});
        whole.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        let meta = json!({"name": name, "labels": {"disk": name}});
        let status = json!({"phase": "Available"});
        Arc::new(serde_json::from_value(json!({"metadata": meta, "spec": whole, "status": status})).unwrap())
    }

    #[test]
    fn volumes_are_matched_against_claims() {
        let check = |size: &str, has: Value, wants: Value, expect: Result<(), Mismatch>| {
            assert_eq!(
                check_match(&volume("v", size, has.clone()), &claim(wants.clone())),
                expect,
                "{has} {wants}"
            );
        };
        check("1Gi", json!({}), json!({}), Ok(()));
        check("1073741824", json!({}), json!({"storageClassName": ""}), Ok(()));
        check("1G", json!({}), json!({}), Err(Mismatch::Size));
        check("2Gi", json!({"storageClassName": "a"}), json!({}), Err(Mismatch::Class));
        check("2Gi", json!({"storageClassName": "a"}), json!({"storageClassName": "a"}), Ok(()));
        check("2Gi", json!({"volumeMode": "Block"}), json!({}), Err(Mismatch::VolumeMode));
        check("2Gi", json!({"volumeMode": "Filesystem"}), json!({}), Ok(()));
        check("2Gi", json!({}), json!({"accessModes": ["ReadWriteMany"]}), Err(Mismatch::AccessModes));
        check("2Gi", json!({}), json!({"volumeAttributesClassName": "gold"}), Err(Mismatch::Attributes));
    }

    #[test]
    fn the_smallest_matching_volume_is_chosen() {
        let check = |wants: Value, expect: Option<&str>| {
            let taken = json!({"claimRef": {"name": "other", "namespace": "ns"}});
            let volumes = [
                volume("large", "10Gi", json!({})),
                volume("middle", "3Gi", json!({})),
                volume("also-middle", "3Gi", json!({})),
                volume("small", "1Mi", json!({})),
                volume("taken", "1Gi", taken),
            ];
            let found = best_match(volumes.iter(), &claim(wants.clone()));
            assert_eq!(found.and_then(|v| v.metadata.name.as_deref()), expect, "{wants}");
        };
        check(json!({}), Some("also-middle"));
        check(json!({"selector": {"matchLabels": {"disk": "large"}}}), Some("large"));
        check(json!({"selector": {"matchLabels": {"disk": "small"}}}), None);
        check(json!({"selector": {"matchExpressions": [{"key": "disk", "operator": "Odd"}]}}), None);
    }

    #[test]
    fn claim_ref_matches_by_namespace_name_and_uid() {
        let check = |reference: Value, expect: bool| {
            let volume = volume("v", "1Gi", json!({"claimRef": reference.clone()}));
            assert_eq!(has_claim_ref_to(&volume, &claim(json!({}))), expect, "{reference}");
        };
        check(json!({"name": "c", "namespace": "ns"}), true);
        check(json!({"name": "c", "namespace": "ns", "uid": "1"}), true);
        check(json!({"name": "c", "namespace": "ns", "uid": "2"}), false);
        check(json!({"name": "c", "namespace": "other"}), false);
        check(json!(null), false);
    }

    #[test]
    fn claims_of_a_pod() {
        let volumes = json!([
            {"name": "a", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "b", "ephemeral": {"volumeClaimTemplate": {"spec": {}}}},
            {"name": "c", "emptyDir": {}}]);
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [], "volumes": volumes}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let found: Vec<_> = claims_of_pod(&pod).into_iter().map(|c| (c.name, c.ephemeral)).collect();
        assert_eq!(found, [("data".to_owned(), false), ("p-b".to_owned(), true)]);
    }
}
