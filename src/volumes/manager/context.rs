//! The clients, caches and requests that the manager's jobs share.

use std::{fmt::Debug, path::PathBuf, sync::Arc};

use client::{EventType, Informer, Recorder, reference};
use host_base::{Error, Result};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{ListParams, ObjectList, Patch, PatchParams},
};
use meta::rules::{
    local_volume::{Location, is_name},
    storage::{claim_of, has_claim_ref_to},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::kubelet;

pub(super) struct Context {
    pub(super) client: client::Client,
    pub(super) recorder: Recorder,
    pub(super) volumes: Informer<PersistentVolume>,
    pub(super) claims: Informer<PersistentVolumeClaim>,
    /// The file with the CAs of the kubelets' serving certificates.
    pub(super) kubelet_authority: PathBuf,
}

/// A local volume with its claim.
pub(super) struct Bound {
    pub(super) volume: PersistentVolume,
    pub(super) claim: Arc<PersistentVolumeClaim>,
    pub(super) at: Location,
}

/// A kind of the API.
pub trait Object: Resource + Clone + Debug + DeserializeOwned {}

impl<K: Resource + Clone + Debug + DeserializeOwned> Object for K {}

/// Lists objects from the API server.
pub async fn list<K: Object>(api: Api<K>) -> Result<ObjectList<K>> {
    api.list(&ListParams::default()).await.map_err(Error::api(format!("list {}", api.resource_url())))
}

/// Applies a merge patch, unless the object has changed since it was read.
pub async fn update<K: Object>(api: &Api<K>, object: &K, patch: Value) -> Result<()> {
    updated(api, object, patch).await.map(drop)
}

/// As [`update`], but returns the new version.
pub(super) async fn updated<K: Object>(api: &Api<K>, object: &K, mut patch: Value) -> Result<K> {
    patch["metadata"]["resourceVersion"] = json!(object.resource_version());
    let patched = api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await;
    patched.map_err(Error::api(format!("update {}", object.name_any())))
}

/// Whether a write has failed because its object has changed.
pub(crate) fn is_conflict(error: &Error) -> bool {
    let Error::Api { source, .. } = error else { return false };
    source.downcast_ref::<client::RequestError>().is_some_and(|error| error.code() == Some(409))
}

/// Reads an object from the API server; `None` if it does not exist.
pub async fn get<K: Object>(api: &Api<K>, name: &str) -> Result<Option<K>> {
    // A user may have written the name, and it becomes part of a URL.
    if !is_name(name) {
        return Ok(None);
    }
    api.get_opt(name).await.map_err(Error::api(format!("read {}/{name}", api.resource_url())))
}

impl Context {
    pub(super) fn kube(&self) -> Client {
        self.client.kube()
    }

    /// The cached volume with this name, if it is local and its claim exists.
    pub(super) fn bound(&self, name: &str) -> Option<Bound> {
        let volume = PersistentVolume::clone(&*self.volumes.get("", name)?);
        let named = claim_of(&volume)?;
        let claim = self.claims.get(named.namespace.as_deref()?, named.name.as_deref()?)?;
        let at = Location::of(&volume).filter(|_| has_claim_ref_to(&volume, &claim))?;
        Some(Bound { volume, claim, at })
    }

    /// As [`kubelet::copy`], but fails if the copy would lack files.
    pub(super) async fn copy(
        &self,
        from: &Location,
        to: &Location,
        bytes: u64,
        may_grow: bool,
    ) -> Result<()> {
        // The source of a complete copy may have been deleted since.
        if !kubelet::exists(&self.kube(), to).await?
            && let Some(files) = kubelet::omitted(&self.kube(), from).await?
        {
            return Err(Error::Refused(format!("a copy would lack {files}")));
        }
        kubelet::copy(&self.client, from, to, bytes, may_grow).await
    }

    /// Records an event of a volume's claim.
    pub(super) fn event(&self, volume: &str, kind: EventType, reason: &str, message: String) {
        if let Some(bound) = self.bound(volume) {
            self.recorder.event(&reference(&*bound.claim), kind, reason, message);
        }
    }
}
