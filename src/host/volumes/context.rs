//! The clients and caches that the manager's jobs share.

use std::{collections::HashMap, fmt::Debug, sync::Arc};

use client::{EventType, Informer, Recorder, reference};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::{Api, Client, Resource, ResourceExt, api::ListParams};
use meta::rules::{
    local_volume::{Location, is_name},
    storage::{annotation, claim_of, has_claim_ref_to},
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    notes::{self, LAST_ERROR},
    plan::{self, Places},
};
use crate::{Error, Result};

pub(super) struct Context {
    pub(super) client: client::Client,
    pub(super) recorder: Recorder,
    pub(super) volumes: Informer<PersistentVolume>,
    pub(super) claims: Informer<PersistentVolumeClaim>,
    /// Since when the hosts of volumes have had no Node.
    pub(super) absent: Mutex<HashMap<String, Timestamp>>,
}

/// A local volume with its claim.
pub(super) struct Bound {
    pub(super) volume: PersistentVolume,
    pub(super) claim: Arc<PersistentVolumeClaim>,
    pub(super) at: Location,
}

/// Reads an object from the API server; `None` if it does not exist.
pub(super) async fn get<K: Resource + Clone + Debug + DeserializeOwned>(
    api: &Api<K>,
    name: &str,
) -> Result<Option<K>> {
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

    /// The Node of a host, and since when it has been silent or absent. A kubelet that runs registers again.
    pub(super) async fn node(&self, host: &str) -> Result<(Option<Node>, Option<Timestamp>)> {
        let node = get(&Api::<Node>::all(self.kube()), host).await?;
        let mut absent = self.absent.lock();
        let since = match &node {
            None => Some(*absent.entry(host.into()).or_insert_with(Timestamp::now)),
            Some(node) => {
                absent.remove(host);
                plan::since(node, "Unknown")
            }
        };
        Ok((node, since))
    }

    pub(super) async fn nodes(&self) -> Result<Vec<Node>> {
        let listed = Api::all(self.kube()).list(&ListParams::default()).await;
        Ok(listed.map_err(Error::api("list the nodes"))?.items)
    }

    pub(super) async fn places(&self) -> Result<Places> {
        Ok(Places { nodes: self.nodes().await?, volumes: self.volumes.list() })
    }

    /// Changes annotations after a long copy, unless the volume has got another folder meanwhile.
    pub(super) async fn annotate(&self, bound: &Bound, changes: &Value) -> Result<()> {
        match get(&Api::all(self.kube()), &bound.volume.name_any()).await? {
            Some(volume) if Location::of(&volume).as_ref() == Some(&bound.at) => {
                notes::update(&self.kube(), &volume, notes::annotations(changes)).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn event(&self, bound: &Bound, kind: EventType, reason: &str, message: String) {
        self.recorder.event(&reference(&*bound.claim), kind, reason, message);
    }

    /// Shows a failure in an event of the claim, and in the volume for `trireme doctor`.
    pub(super) async fn report(&self, bound: &Bound, reason: &str, error: &Error) {
        let text = error.with_cause();
        if annotation(&bound.volume.metadata, LAST_ERROR) != Some(&text) {
            let _ = self.annotate(bound, &json!({LAST_ERROR: text})).await;
        }
        self.event(bound, EventType::Warning, reason, text);
    }
}
