//! Gives a volume its data, and starts that for a volume whose data are lost.
//!
//! Each pass takes one step and notes it in the volume, whose change triggers the next pass.

use std::time::Duration;

use client::EventType;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams, PostParams, Preconditions},
};
use meta::{
    quantity::Quantity,
    rules::{
        local_volume::{FILL, Location, hosts, image_bytes},
        storage::{annotation, capacity, is_bound, volume_name},
    },
};
use serde_json::{Value, json};

use super::{
    context::{Bound, Context, get},
    notes::{self, FAILOVER_AFTER, Fill, LAST_BACKUP, LAST_ERROR, LastBackup, RESTORE_IF_LOST, Source},
    plan::{self, NodeStep, Places},
    snapshots,
};
use crate::{
    Error, Result,
    backup::restic::{Repository, file_name},
    cluster::volumes::{self, Directory},
};

/// How often a node is checked while a volume depends on its state.
const NODE_INTERVAL: Duration = Duration::from_secs(5);
const CACHE_DELAY: Duration = Duration::from_millis(200);

/// Takes the next step for a volume. Returns when to look at it again.
pub(super) async fn reconcile(context: &Context, bound: &Bound) -> Result<Option<Duration>> {
    let job = Job { context, bound };
    let (fill, limit) = (Fill::of(&bound.volume)?, notes::duration(&bound.claim, FAILOVER_AFTER));
    let Some(fill) = fill else { return job.watch_node(limit?).await };
    // A step that is repeated from an old cache could delete new pods.
    let live = get(&Api::<PersistentVolume>::all(context.kube()), &bound.volume.name_any()).await?;
    if live.and_then(|live| live.resource_version()) != bound.volume.resource_version() {
        return Ok(Some(CACHE_DELAY));
    }
    if let Some(former) = fill.former.as_deref().and_then(Location::parse) {
        job.keep(&former).await?;
        return job.note(Fill { former: None, ..fill }).await;
    }
    if fill.has_former_pods {
        job.delete_pods().await?;
        return job.note(Fill { has_former_pods: false, ..fill }).await;
    }
    if let Some(since) = fill.unplaced_since {
        return job.place(fill, since).await;
    }
    // The chosen node can be lost too, also during the copy.
    let limit = limit.ok().flatten();
    tokio::select! {
        biased;
        () = job.until_lost(limit), if is_bound(&bound.claim) => job.restore_elsewhere(fill.from, None).await,
        copied = job.copy(&fill.from) => copied.map(|()| None),
    }
}

struct Job<'a> {
    context: &'a Context,
    bound: &'a Bound,
}

impl Job<'_> {
    async fn update(&self, patch: Value) -> Result<Option<Duration>> {
        notes::update(&self.context.kube(), &self.bound.volume, patch).await.map(|_| None)
    }

    async fn note(&self, fill: Fill) -> Result<Option<Duration>> {
        self.update(notes::annotations(&json!({FILL: notes::text(&fill)}))).await
    }

    /// Whether a node that is silent or absent `since` then has been so for `limit`.
    async fn has_failed(&self, since: Option<Timestamp>, limit: Option<Duration>) -> Result<bool> {
        let now = Timestamp::now();
        let Some(limit) = limit.filter(|limit| plan::has_lasted(since, *limit, now)) else {
            return Ok(false);
        };
        Ok(plan::has_witness(&self.context.nodes().await?, limit, now))
    }

    /// Whether the volume's node has failed. Without a limit, it must be absent.
    async fn is_lost(&self, limit: Option<Duration>) -> Result<bool> {
        let (node, since) = self.context.node(&self.bound.at.host).await?;
        Ok(limit.is_none() && node.is_none() || self.has_failed(since, limit).await?)
    }

    async fn until_lost(&self, limit: Option<Duration>) {
        while !self.is_lost(limit).await.unwrap_or_default() {
            tokio::time::sleep(NODE_INTERVAL).await;
        }
    }

    /// Restores the last backup if the claim asks for failover after `limit`, or if the cluster was restored.
    async fn watch_node(&self, limit: Option<Duration>) -> Result<Option<Duration>> {
        let Bound { volume, at, .. } = self.bound;
        let is_in_doubt = annotation(&volume.metadata, RESTORE_IF_LOST).is_some();
        let Some(backup) = LastBackup::of(volume).filter(|_| is_in_doubt || limit.is_some()) else {
            return Ok(None);
        };
        let (node, since) = self.context.node(&at.host).await?;
        match plan::node_step(node.as_ref(), is_in_doubt, self.has_failed(since, limit).await?) {
            NodeStep::Wait => Ok(Some(NODE_INTERVAL)),
            NodeStep::Ask => self.take_back(backup).await,
            NodeStep::Restore { keeps_former } => {
                let text = format!(
                    "node {} is lost: restoring the backup of {:.0} on another node",
                    at.host, backup.time
                );
                self.restore_elsewhere(Source::Backup(backup), keeps_former.then(|| at.to_string())).await?;
                self.context.event(self.bound, EventType::Warning, "VolumeFailover", text);
                Ok(None)
            }
        }
    }

    /// Uses the folder if its node still has it, and otherwise restores the backup on that node.
    async fn take_back(&self, backup: LastBackup) -> Result<Option<Duration>> {
        let Bound { volume, at, .. } = self.bound;
        match volumes::take_back(&self.context.kube(), at).await? {
            Directory::Present => self.update(notes::annotations(&json!({RESTORE_IF_LOST: null}))).await,
            Directory::Kept | Directory::NotMounted => Ok(Some(NODE_INTERVAL)),
            Directory::Missing => {
                let fill = Fill { from: Source::Backup(backup), ..Fill::default() };
                self.update(self.context.places().await?.moved(volume, &fill, &[&at.host])).await
            }
        }
    }

    /// Offers the volume on all nodes that can take it. The scheduler then chooses one by the needs of its pod.
    async fn restore_elsewhere(&self, from: Source, former: Option<String>) -> Result<Option<Duration>> {
        let fill = Fill { from, former, has_former_pods: true, unplaced_since: Some(Timestamp::now()) };
        let places = self.context.places().await?;
        self.update(places.moved(&self.bound.volume, &fill, &self.candidates(&places)?)).await
    }

    fn candidates<'a>(&self, places: &'a Places) -> Result<Vec<&'a str>> {
        Some(places.candidates(&self.bound.volume, false)).filter(|hosts| !hosts.is_empty()).ok_or_else(
            || {
                Error::Refused(format!(
                    "no ready node has space for {}: free space, or add a node",
                    capacity(&self.bound.volume)
                ))
            },
        )
    }

    /// Puts the volume on the node of its pod. Until there is one, keeps the offered nodes up to date.
    async fn place(&self, fill: Fill, since: Timestamp) -> Result<Option<Duration>> {
        let (volume, pods) = (&self.bound.volume, self.pods().await?);
        let places = self.context.places().await?;
        if let Some(host) = plan::chosen_host(&pods, volume) {
            return self.update(places.moved(volume, &Fill { unplaced_since: None, ..fill }, &[host])).await;
        }
        let candidates = self.candidates(&places)?;
        if candidates != hosts(volume) {
            return self.update(places.moved(volume, &fill, &candidates)).await;
        }
        let waited = Timestamp::now().duration_since(since).unsigned_abs();
        Ok(Some((waited / 10).clamp(Duration::from_millis(500), Duration::from_secs(30))))
    }

    async fn keep(&self, former: &Location) -> Result<()> {
        let kept = serde_json::from_value(plan::former_volume(&self.bound.volume, former));
        let kept: PersistentVolume = kept.map_err(Error::api("describe the former volume"))?;
        match Api::all(self.context.kube()).create(&PostParams::default(), &kept).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => {}
            created => drop(created.map_err(Error::api("create a volume for the former data"))?),
        }
        let text = format!("the former data stay on node {} as the volume {}", former.host, kept.name_any());
        self.context.event(self.bound, EventType::Normal, "FormerVolumeKept", text);
        Ok(())
    }

    fn pod_api(&self) -> Api<Pod> {
        Api::namespaced(self.context.kube(), &self.bound.claim.namespace().unwrap_or_default())
    }

    async fn pods(&self) -> Result<Vec<Pod>> {
        let pods =
            self.pod_api().list(&ListParams::default()).await.map_err(Error::api("list the claim's pods"))?;
        Ok(pods.into_iter().filter(|pod| plan::uses(pod, &self.bound.claim.name_any())).collect())
    }

    /// Deletes the claim's pods that have a node. A silent node would never confirm that.
    async fn delete_pods(&self) -> Result<()> {
        for pod in self.pods().await? {
            let Some(node) = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) else { continue };
            let is_silent = self.context.node(node).await?.1.is_some();
            let options = DeleteParams {
                grace_period_seconds: is_silent.then_some(0),
                preconditions: Some(Preconditions { uid: pod.uid(), resource_version: None }),
                ..DeleteParams::default()
            };
            match self.pod_api().delete(&pod.name_any(), &options).await {
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
                deleted => drop(deleted.map_err(Error::api(format!("delete pod {}", pod.name_any())))?),
            }
        }
        Ok(())
    }

    async fn copy(&self, from: &Source) -> Result<()> {
        let (Bound { volume, claim, at }, client) = (self.bound, &self.context.client);
        let (bytes, mut done) =
            (image_bytes(capacity(volume)), json!({FILL: null, LAST_ERROR: null, LAST_BACKUP: null}));
        let what = match from {
            Source::Claim => "the data source".into(),
            Source::Backup(backup) => format!("the backup of {:.0}", backup.time),
            Source::Volume(name) => format!("the volume {name}"),
        };
        self.context.event(
            self.bound,
            EventType::Normal,
            "Copying",
            format!("copying {what} to node {}", at.host),
        );
        match from {
            Source::Claim => volumes::copy(client, &self.data_source().await?, at, bytes).await?,
            Source::Volume(name) => volumes::copy(client, &self.folder_of(name)?, at, bytes).await?,
            Source::Backup(backup) => {
                let file = file_name(&claim.namespace().unwrap_or_default(), &claim.name_any());
                volumes::import(client, at, bytes, Repository::open().await?.load(&backup.id, &file)?)
                    .await?;
                done[LAST_BACKUP] = notes::text(backup).into();
            }
        }
        self.context.annotate(self.bound, &done).await?;
        self.context.event(
            self.bound,
            EventType::Normal,
            "Copied",
            format!("node {} has a copy of {what}", at.host),
        );
        Ok(())
    }

    /// The folder of a local volume that fits into this one.
    fn folder_of(&self, name: &str) -> Result<Location> {
        let source =
            self.context.volumes.get("", name).filter(|source| annotation(&source.metadata, FILL).is_none());
        let found = source.and_then(|source| Some((Location::of(&source)?, capacity(&source))));
        let (folder, size) = found
            .ok_or_else(|| Error::Refused(format!("the source {name} is not a local volume with data")))?;
        self.check_size(size).map(|()| folder)
    }

    fn check_size(&self, source: Quantity) -> Result<()> {
        if source <= capacity(&self.bound.volume) {
            return Ok(());
        }
        Err(Error::Refused(format!("the source has the size {source}: create a claim of at least that size")))
    }

    async fn data_source(&self) -> Result<Location> {
        let claim: &PersistentVolumeClaim = &self.bound.claim;
        let (namespace, source) = (
            claim.namespace().unwrap_or_default(),
            claim.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref()),
        );
        let source = source.ok_or_else(|| Error::Refused("the claim has no data source".into()))?;
        if source.kind == "VolumeSnapshot" {
            let (folder, size) = snapshots::folder(self.context, &namespace, &source.name).await?;
            return self.check_size(size).map(|()| folder);
        }
        let other = self.context.claims.get(&namespace, &source.name);
        let bound = other.as_deref().and_then(volume_name).and_then(|name| self.context.bound(name));
        match bound.filter(|bound| Some(&bound.claim) == other.as_ref()) {
            Some(bound) => self.folder_of(&bound.volume.name_any()),
            None => Err(Error::Refused(format!(
                "the claim {} does not exist, or has no local volume",
                source.name
            ))),
        }
    }
}
