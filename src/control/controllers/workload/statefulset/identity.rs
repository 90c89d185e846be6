//! The names of a StatefulSet's pods and claims, and the construction of its pods.
//!
//! A pod's name depends only on its set and ordinal, so the API server rejects a second pod for an ordinal.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{
        apps::v1::{ControllerRevision, StatefulSet, StatefulSetSpec},
        core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Volume},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use super::kind::spec;
use crate::{
    common::{
        history::{self, REVISION_LABEL},
        pods::{self, NewPod},
        slim_pod::Pod,
    },
    framework::controller::owned_by,
};

const NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
const INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

/// The name of a set's pod.
pub(super) fn pod_name(set: &StatefulSet, ordinal: i32) -> String {
    format!("{}-{ordinal}", set.metadata.name.as_deref().unwrap_or_default())
}

/// The volume name and claim name for each of the set's templates.
pub(super) fn claim_names(set: &StatefulSet, ordinal: i32) -> impl Iterator<Item = (&str, String)> {
    let pod = pod_name(set, ordinal);
    claim_templates(set).iter().map(move |template| {
        let volume = template.metadata.name.as_deref().unwrap_or_default();
        (volume, format!("{volume}-{pod}"))
    })
}

/// The templates of each pod's claims.
pub(super) fn claim_templates(set: &StatefulSet) -> &[PersistentVolumeClaim] {
    spec(set).volume_claim_templates.as_deref().unwrap_or_default()
}

/// The ordinal of a pod, if its name follows the set's naming scheme.
pub(super) fn ordinal(set: &StatefulSet, pod: &ObjectMeta) -> Option<i32> {
    let name = pod.name.as_deref()?;
    let ordinal = name.rsplit_once('-')?.1.parse().ok()?;
    (ordinal >= 0 && pod_name(set, ordinal) == name).then_some(ordinal)
}

/// The ordinal of the first replica.
pub(super) fn start(spec: &StatefulSetSpec) -> i32 {
    spec.ordinals.as_ref().and_then(|o| o.start).unwrap_or(0)
}

/// The name of a pod's revision.
pub(super) fn revision(pod: &Pod) -> &str {
    pod.labels().and_then(|l| l.get(REVISION_LABEL)).map(String::as_str).unwrap_or_default()
}

/// The labels that identify a single pod.
fn labels(set: &StatefulSet, ordinal: i32) -> [(String, String); 2] {
    [(NAME_LABEL.into(), pod_name(set, ordinal)), (INDEX_LABEL.into(), ordinal.to_string())]
}

/// The labels to restore if a pod lacks its name label, because that was removed or the pod was adopted.
pub(super) fn missing_labels(set: &StatefulSet, pod: &Pod, ordinal: i32) -> Option<BTreeMap<String, String>> {
    let name = pod.labels().and_then(|labels| labels.get(NAME_LABEL));
    (name != pod.metadata.name.as_ref()).then(|| labels(set, ordinal).into())
}

/// A new pod of this ordinal and revision.
pub(super) fn pod(set: &StatefulSet, revision: &ControllerRevision, ordinal: i32) -> NewPod {
    let template = history::template(revision).unwrap_or_else(|| spec(set).template.clone());
    let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
    let mut pod = pods::from_template(&template, namespace, owned_by(set));
    let name = pod_name(set, ordinal);
    let own = pod.metadata.labels.get_or_insert_default();
    own.extend(labels(set, ordinal));
    own.insert(REVISION_LABEL.into(), history::name(revision).into());
    let inner = pod.spec.get_or_insert_default();
    inner.hostname = Some(name.clone());
    inner.subdomain = spec(set).service_name.clone().filter(|s| !s.is_empty());
    let claimed: Vec<Volume> =
        claim_names(set, ordinal).map(|(volume, claim)| mount(volume, claim)).collect();
    if !claimed.is_empty() {
        let volumes = inner.volumes.get_or_insert_default();
        volumes.retain(|v| claimed.iter().all(|c| c.name != v.name));
        volumes.splice(0..0, claimed);
    }
    pod.metadata.name = Some(name);
    pod
}

fn mount(volume: &str, claim: String) -> Volume {
    let source = PersistentVolumeClaimVolumeSource { claim_name: claim, read_only: None };
    Volume { name: volume.into(), persistent_volume_claim: Some(source), ..Default::default() }
}
