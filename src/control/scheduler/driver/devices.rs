//! The writes to ResourceClaims: their allocation and reservation before a pod is bound, and the deallocation of those
//! that keep a pod from being scheduled.
//!
//! Each write has the claim's resourceVersion as its precondition.

use std::time::Duration;

use client::{Client, RequestError, SyncState};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use kube::Api;
use kube::api::{ListParams, Patch, PatchParams};
use meta::rules::device_claims::{FINALIZER, allocation, consumer, consumers, is_protected, is_reserved_for};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Driver, error::BindError};
use crate::pod::PendingPod;
use crate::state::State;
use crate::storage::{key, version};

/// The delay before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Driver {
    /// Returns when the cache has the allocations of earlier leaders.
    pub(super) async fn catch_up_on_claims(self, client: Client) {
        let informers: Vec<SyncState> = self.inner.device_informers.lock().clone();
        for informer in informers {
            informer.wait().await;
        }
        loop {
            match Api::<ResourceClaim>::all(client.kube()).list(&ListParams::default()).await {
                Ok(live) if self.state().snapshot.devices_mut().catch_up(&live.items) => break,
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(error = %RequestError::from(error), "cannot list the ResourceClaims")
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        self.change(State::on_devices_freed);
    }

    /// Allocates the pod's claims and reserves them for it. Returns `false` if that failed and the pod was requeued.
    pub(super) async fn has_devices(&self, client: &Client, pod: &PendingPod, node: &str) -> bool {
        let Err(error) = self.reserve_claims(client, pod, node).await else { return true };
        let why = self.requeue(pod, error);
        tracing::warn!(pod = pod.name(), namespace = pod.namespace(), node, why, "devices are not allocated");
        self.report_error(client, pod, &format!("running PreBind plugin \"DynamicResources\": {why}")).await;
        false
    }

    async fn reserve_claims(&self, client: &Client, pod: &PendingPod, node: &str) -> Result<(), BindError> {
        let _permit = self.inner.requests.acquire().await;
        let api = Api::<ResourceClaim>::namespaced(client.kube(), pod.namespace());
        let claims = self
            .state()
            .snapshot
            .devices()
            .claims_of(pod)
            .map(|all| Vec::from_iter(all.into_values().cloned()))?;
        for cached in claims {
            let (_, name) = key(&cached.metadata);
            // Pods that share a claim are bound at the same time, and each adds itself.
            loop {
                let claim = api.get(&name).await?;
                if claim.metadata.uid != cached.metadata.uid {
                    return Err(format!("resourceclaim {name:?} was replaced").into());
                }
                if allocation(&claim).is_none() {
                    break self.allocate(&api, claim, pod).await?;
                }
                self.check_reach(&claim, node)?;
                match reserve(&api, &claim, pod).await {
                    Err(kube::Error::Api(status)) if status.code == 409 => {}
                    reserved => break reserved?,
                }
            }
        }
        Ok(())
    }

    /// Checks that the node can use a claim, which may have been allocated again since the decision.
    fn check_reach(&self, claim: &ResourceClaim, node: &str) -> Result<(), String> {
        let Some(selector) = allocation(claim).and_then(|one| one.node_selector.as_ref()) else {
            return Ok(());
        };
        let state = self.state();
        let reaches = state
            .snapshot
            .node(node)
            .is_some_and(|info| meta::rules::placement::matches_selector(selector, node, info.labels()));
        reaches
            .then_some(())
            .ok_or_else(|| format!("resourceclaim {:?} is not available on the node", key(&claim.metadata).1))
    }

    async fn allocate(
        &self,
        api: &Api<ResourceClaim>,
        mut claim: ResourceClaim,
        pod: &PendingPod,
    ) -> Result<(), BindError> {
        let (key, parameters) = (key(&claim.metadata), PatchParams::default());
        if !is_protected(&claim) {
            let finalizers: Vec<&str> =
                claim.metadata.finalizers.iter().flatten().map(String::as_str).chain([FINALIZER]).collect();
            let patch = json!({"metadata": {"resourceVersion": claim.metadata.resource_version, "finalizers": finalizers}});
            claim = api.patch(&key.1, &parameters, &Patch::Merge(patch)).await?;
        }
        let allocation = self.state().snapshot.devices_mut().send(&key, pod.uid(), version(&claim.metadata));
        let allocation = allocation.ok_or_else(|| format!("resourceclaim {:?} has changed", key.1))?;
        let status = json!({"allocation": allocation, "reservedFor": [consumer(pod.name(), pod.uid())]});
        Ok(self.write_promised(api, &claim, &status).await?)
    }

    /// Writes the status of a claim whose promise is marked as sent. A write without an answer may still happen, so it is
    /// repeated until it has happened or no longer can.
    async fn write_promised(
        &self,
        api: &Api<ResourceClaim>,
        claim: &ResourceClaim,
        status: &Value,
    ) -> kube::Result<()> {
        let mut is_in_doubt = false;
        loop {
            let Err(error) = patch_status(api, claim, status).await else { return Ok(()) };
            let code = if let kube::Error::Api(status) = &error { status.code } else { 0 };
            is_in_doubt |= !(400..500).contains(&code);
            if !is_in_doubt {
                self.change(|state, now| state.on_claim_unchanged(&key(&claim.metadata), now));
            }
            if !is_in_doubt || matches!(code, 404 | 409) {
                return Err(error);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Deallocates the claims that an earlier attempt has allocated for a pod that now fits on no node.
    pub(super) async fn free_stranded_claims(&self, client: &Client, pod: &PendingPod) {
        let claims = self.state().snapshot.devices().stranded(pod);
        let free = async |claim: &ResourceClaim| {
            // The binding of that attempt may have succeeded without an answer.
            let live = Api::<Pod>::namespaced(client.kube(), pod.namespace()).get(pod.name()).await?;
            if live.spec.is_some_and(|spec| spec.node_name.is_some())
                || !self.state().begin_deallocation(pod, claim)
            {
                return Ok(());
            }
            let api = Api::namespaced(client.kube(), pod.namespace());
            self.write_promised(&api, claim, &json!({"allocation": null, "reservedFor": null})).await
        };
        for claim in claims {
            if let Err(error) = free(&claim).await.map_err(RequestError::from) {
                tracing::warn!(pod = pod.name(), namespace = pod.namespace(), %error, "cannot deallocate the pod's claim");
                self.change(|state, now| state.queue.retry(pod.uid(), now));
            }
        }
    }
}

async fn reserve(api: &Api<ResourceClaim>, claim: &ResourceClaim, pod: &PendingPod) -> kube::Result<()> {
    if is_reserved_for(claim, pod.uid()) {
        return Ok(());
    }
    let all = [consumers(claim), &[consumer(pod.name(), pod.uid())]].concat();
    patch_status(api, claim, &json!({"reservedFor": all})).await
}

async fn patch_status(api: &Api<ResourceClaim>, claim: &ResourceClaim, status: &Value) -> kube::Result<()> {
    let patch = json!({"metadata": {"resourceVersion": claim.metadata.resource_version}, "status": status});
    api.patch_status(&key(&claim.metadata).1, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
}
