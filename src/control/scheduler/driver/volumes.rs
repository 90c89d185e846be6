//! Volume binding for assumed pods: writes the volume or node selected for each claim, then waits until the
//! claims are bound.
//!
//! Invariants:
//! - A pod is bound only after its claims.
//! - A pod that is deleted in the meantime releases its reservations.

use std::time::Duration;

use client::{Client, reference};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::{Patch, PatchParams};
use kube::{Api, Resource as _};
use meta::rules::storage::{BOUND_BY_CONTROLLER, SELECTED_NODE};
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::{Driver, error::BindError};
use crate::pod::PendingPod;
use crate::storage::{Choice, ClaimKey, Progress, version};

/// Interval for checking that the pod still exists while no volume changes.
const POD_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Driver {
    /// Binds the pod's claims. Returns `false` if that failed and the pod was requeued, or if the pod was
    /// deleted.
    pub(super) async fn has_volumes(
        &self,
        client: &Client,
        pod: &PendingPod,
        node: &str,
        chosen: Vec<(ClaimKey, Choice)>,
    ) -> bool {
        self.report_expected_node(client, pod, node).await;
        let outcome = match self.choose(client, chosen).await {
            Ok(()) => self.volumes_bound(pod, node).await.map_err(BindError::from),
            Err(error) => Err(error),
        };
        let why = match outcome {
            Ok(bound) => return bound,
            Err(error) => self.requeue(pod, error),
        };
        let message = format!("running PreBind plugin \"VolumeBinding\": binding volumes: {why}");
        tracing::warn!(pod = pod.name(), namespace = pod.namespace(), node, why, "volumes are not bound");
        self.report_error(client, pod, &message).await;
        false
    }

    /// Writes the selected volume or node of each claim to the API server.
    async fn choose(&self, client: &Client, chosen: Vec<(ClaimKey, Choice)>) -> Result<(), BindError> {
        for (key, choice) in chosen {
            let Ok(_permit) = self.inner.requests.acquire().await else { return Ok(()) };
            let written = match &choice {
                Choice::MadeOn(node) => self.select_node(client, &key, node).await,
                Choice::Volume(volume) => self.prebind_volume(client, &key, volume).await,
            }?;
            self.state().snapshot.storage_mut().written(&key, written);
        }
        Ok(())
    }

    async fn select_node(&self, client: &Client, key: &ClaimKey, node: &str) -> kube::Result<u64> {
        let uid = self.state().snapshot.storage().claim(key).and_then(|claim| claim.metadata.uid.clone());
        let patch = json!({"metadata": {"uid": uid, "annotations": {(SELECTED_NODE): node}}});
        let api = client::raw_api(Api::<PersistentVolumeClaim>::namespaced(client.kube(), &key.0));
        let claim = api.patch(&key.1, &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(version(claim.meta()))
    }

    /// Pre-binds a volume to a claim. Fails if the volume has changed since it was selected.
    async fn prebind_volume(&self, client: &Client, key: &ClaimKey, name: &str) -> kube::Result<u64> {
        let patch = {
            let state = self.state();
            let storage = state.snapshot.storage();
            let meta = storage.volume(name).map(|volume| &volume.metadata);
            json!({
                "metadata": {
                    "uid": meta.and_then(|m| m.uid.as_ref()),
                    "resourceVersion": meta.and_then(|m| m.resource_version.as_ref()),
                    "annotations": {(BOUND_BY_CONTROLLER): "yes"},
                },
                "spec": {"claimRef": storage.claim(key).map(|claim| reference(&**claim))},
            })
        };
        let api = client::raw_api(Api::<PersistentVolume>::all(client.kube()));
        let volume = api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(version(volume.meta()))
    }

    /// Waits until all claims are bound; `false` if the pod was deleted.
    async fn volumes_bound(&self, pod: &PendingPod, node: &str) -> Result<bool, String> {
        let mut changes = self.inner.volumes.subscribe();
        let Some(profile) = self.state().profile(pod).cloned() else { return Ok(false) };
        let limit = Instant::now() + profile.args.volumes.timeout();
        loop {
            changes.borrow_and_update();
            match self.progress(pod, node) {
                None => return Ok(false),
                Some(Progress::Bound) => return Ok(true),
                Some(Progress::Failed(why)) => return Err(why),
                Some(Progress::Waiting) if Instant::now() >= limit => {
                    return Err("context deadline exceeded".to_owned());
                }
                Some(Progress::Waiting) => {}
            }
            let _ = timeout_at(limit.min(Instant::now() + POD_CHECK_INTERVAL), changes.changed()).await;
        }
    }

    /// `None` if the pod is no longer assumed.
    fn progress(&self, pod: &PendingPod, node: &str) -> Option<Progress> {
        let mut state = self.state();
        if !state.snapshot.is_assumed(pod.uid()) {
            state.snapshot.storage_mut().forget(pod);
            return None;
        }
        let Some(info) = state.snapshot.node(node) else {
            return Some(Progress::Failed(format!("node {node:?} not found")));
        };
        Some(state.snapshot.storage().progress(pod, node, info.labels()))
    }
}
