//! The cached form of a pod: only the fields that controllers read, under Kubernetes' names. Add fields as needed. Data
//! common to the pods of a template is shared, including labels: use [`Pod::labels`], not `metadata.labels`.
//!
//! Invariants:
//! - Finalizers, owner references and conditions are kept complete, because merge patches replace whole lists.
//! - No other field of a cached pod may be written back. New pods are built as [`v1::Pod`].

#[cfg(test)]
mod tests;

use std::ops::Deref;

use k8s_openapi::{
    api::core::v1,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use meta::{
    rules::{device_claims::Named, storage::PodClaim},
    selector::Labels,
};
use serde::{Deserialize, Serialize};

use crate::common::intern::Shared;

/// Prefixes of the annotations that controllers read.
const ANNOTATIONS: [&str; 2] = ["batch.kubernetes.io/", "controller.kubernetes.io/"];

/// Declares structs with the API's field names; missing fields get their defaults.
macro_rules! parts {
    ($($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $field:ident: $kind:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(crate) struct $name {
            $($(#[$about])* pub(crate) $field: $kind,)*
        }
    )*};
}

parts! {
    /// The serialized form of a [`Pod`].
    Received {
        metadata: ObjectMeta,
        spec: Option<PodSpec>,
        status: Option<PodStatus>,
    }
    PodSpec {
        /// Kept only until the pod is bound: before that, a DaemonSet's pod names its node in its affinity.
        affinity: Option<Shared<Affinity>>,
        containers: Shared<Vec<Container>>,
        hostname: Option<String>,
        init_containers: Option<Shared<Vec<Container>>>,
        node_name: Option<Shared<String>>,
        resource_claims: Option<Shared<Vec<v1::PodResourceClaim>>>,
        resources: Option<Shared<v1::ResourceRequirements>>,
        subdomain: Option<Shared<String>>,
        tolerations: Option<Shared<Vec<v1::Toleration>>>,
        /// Only volumes that use a claim.
        volumes: Option<Vec<Volume>>,
    }
    Affinity {
        node_affinity: Option<v1::NodeAffinity>,
    }
    Container {
        /// Rollout tests identify revisions by the image.
        image: Option<String>,
        name: String,
        ports: Option<Vec<v1::ContainerPort>>,
        resources: Option<v1::ResourceRequirements>,
        restart_policy: Option<String>,
    }
    Volume {
        ephemeral: Option<Shared<v1::EphemeralVolumeSource>>,
        name: String,
        persistent_volume_claim: Option<v1::PersistentVolumeClaimVolumeSource>,
    }
    PodStatus {
        conditions: Option<Box<[Condition]>>,
        /// Omits containers that have neither restarted nor terminated, unless the pod is terminating.
        container_statuses: Option<Vec<ContainerStatus>>,
        /// Trimmed like `container_statuses`.
        init_container_statuses: Option<Vec<ContainerStatus>>,
        phase: Option<Shared<String>>,
        #[serde(rename = "podIP")]
        pod_ip: Option<String>,
        #[serde(rename = "podIPs")]
        pod_ips: Option<Box<[v1::PodIP]>>,
        reason: Option<Shared<String>>,
        resource_claim_statuses: Option<Shared<Vec<v1::PodResourceClaimStatus>>>,
        start_time: Option<Time>,
    }
    /// The fields of a [`Condition`] except `lastTransitionTime`.
    ConditionFields {
        last_probe_time: Option<Time>,
        message: Option<String>,
        observed_generation: Option<i64>,
        reason: Option<String>,
        status: String,
        type_: String,
    }
    ContainerStatus {
        name: String,
        restart_count: i32,
        state: Option<ContainerState>,
    }
    ContainerState {
        running: Option<v1::ContainerStateRunning>,
        terminated: Option<Terminated>,
    }
    Terminated {
        exit_code: i32,
        finished_at: Option<Time>,
    }
}

/// A cached pod.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(from = "Received", into = "Received")]
pub(crate) struct Pod {
    /// Without labels (see [`Self::labels`]) and `generateName`, and with the [`ANNOTATIONS`] only.
    pub(crate) metadata: ObjectMeta,
    /// Kept outside the metadata, where even one label would cost 600 bytes per pod.
    labels: Option<Shared<Labels>>,
    pub(crate) spec: Option<PodSpec>,
    pub(crate) status: Option<PodStatus>,
}

impl From<Received> for Pod {
    fn from(Received { mut metadata, spec, status }: Received) -> Self {
        let labels = metadata.labels.take().as_ref().map(Shared::new);
        Self { metadata, labels, spec, status }
    }
}

impl From<Pod> for Received {
    fn from(Pod { metadata, labels, spec, status }: Pod) -> Self {
        Self { metadata: ObjectMeta { labels: labels.as_deref().cloned(), ..metadata }, spec, status }
    }
}

/// A pod condition with all its fields.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(from = "v1::PodCondition", into = "v1::PodCondition")]
pub(crate) struct Condition {
    pub(crate) last_transition_time: Option<Time>,
    fields: Shared<ConditionFields>,
}

impl Deref for Condition {
    type Target = ConditionFields;

    fn deref(&self) -> &ConditionFields {
        &self.fields
    }
}

impl From<v1::PodCondition> for Condition {
    fn from(whole: v1::PodCondition) -> Self {
        let fields = ConditionFields {
            last_probe_time: whole.last_probe_time,
            message: whole.message,
            observed_generation: whole.observed_generation,
            reason: whole.reason,
            status: whole.status,
            type_: whole.type_,
        };
        Self { last_transition_time: whole.last_transition_time, fields: Shared::new(&fields) }
    }
}

impl From<Condition> for v1::PodCondition {
    fn from(kept: Condition) -> Self {
        let ConditionFields { last_probe_time, message, observed_generation, reason, status, type_ } =
            ConditionFields::clone(&kept.fields);
        let last_transition_time = kept.last_transition_time;
        // Every field is listed, so that a field that Kubernetes adds causes a compile error instead of being
        // lost.
        Self { last_probe_time, last_transition_time, message, observed_generation, reason, status, type_ }
    }
}

client::impl_pod_resource!(Pod);

impl client::Decode for Pod {
    fn decode(json: &str) -> serde_json::Result<Self> {
        serde_json::from_str(json)
    }
}

impl Pod {
    /// The labels, which `metadata` does not have.
    pub(crate) fn labels(&self) -> Option<&Labels> {
        self.labels.as_deref()
    }

    /// Drops the data that no controller reads from a pod in this state.
    pub(crate) fn trim(&mut self) {
        let meta = &mut self.metadata;
        meta.generate_name = None;
        meta.annotations = meta.annotations.take().and_then(|mut all| {
            all.retain(|key, _| ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix)));
            (!all.is_empty()).then_some(all)
        });
        if let Some(spec) = &mut self.spec {
            if spec.node_name.as_ref().is_some_and(|name| !name.is_empty()) {
                spec.affinity = None;
            }
            if let Some(volumes) = &mut spec.volumes {
                volumes.retain(|one| one.persistent_volume_claim.is_some() || one.ephemeral.is_some());
            }
        }
        // Controllers read restart counts, termination states, and whether a terminating pod's containers
        // still run.
        if let Some(status) = self.status.as_mut().filter(|_| meta.deletion_timestamp.is_none()) {
            let has_ended =
                |one: &ContainerStatus| one.state.as_ref().is_some_and(|s| s.terminated.is_some());
            for all in status.container_statuses.iter_mut().chain(&mut status.init_container_statuses) {
                all.retain(|one| one.restart_count > 0 || has_ended(one));
            }
        }
    }

    /// The conditions as API types, for changing and writing back.
    pub(crate) fn conditions(&self) -> Vec<v1::PodCondition> {
        let all = self.status.iter().flat_map(|status| status.conditions.iter().flatten());
        all.cloned().map(Into::into).collect()
    }

    /// The entries of `resourceClaims`, each with its claim.
    pub(crate) fn device_claims(&self) -> impl Iterator<Item = (&v1::PodResourceClaim, Named<'_>)> {
        let statuses = self.status.as_ref().and_then(|status| status.resource_claim_statuses.as_deref());
        let entries = self.spec.as_ref().and_then(|spec| spec.resource_claims.as_deref());
        entries
            .into_iter()
            .flatten()
            .map(move |entry| (entry, Named::of(entry, statuses.map_or(&[], Vec::as_slice))))
    }

    /// The claims that the pod uses, by the same rule as in the scheduler.
    pub(crate) fn claimed(&self) -> Vec<PodClaim> {
        let whole = |volume: &Volume| v1::Volume {
            ephemeral: volume.ephemeral.as_deref().cloned(),
            name: volume.name.clone(),
            persistent_volume_claim: volume.persistent_volume_claim.clone(),
            ..Default::default()
        };
        let volumes = self.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).map(whole).collect();
        meta::rules::storage::claims_of_pod(&v1::Pod {
            metadata: ObjectMeta { name: self.metadata.name.clone(), ..Default::default() },
            spec: Some(v1::PodSpec { volumes: Some(volumes), ..Default::default() }),
            status: None,
        })
    }
}
