//! Makes the new copy of a volume: from a backup, a snapshot, another volume or its own folder on another node.

use std::{sync::Arc, time::Duration};

use client::EventType;
use futures::{StreamExt, stream};
use host_base::{Error, Result};
use kube::ResourceExt;
use meta::{
    quantity::Quantity,
    rules::{
        local_volume::{FILL, Location},
        storage::{annotation, capacity, volume_name},
    },
};
use tokio::time::Instant;
use volume_model::{Job, Source, Volume};

use super::{context::Context, kubelet, restic::series::Repositories, snapshots};

/// The pauses before a move's further attempts, which outlast the restart of a kubelet.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
/// A round of a move that is this short leaves few changes for the last one.
const SHORT_ROUND: Duration = Duration::from_secs(1);
/// A tar archive without files.
static EMPTY_ARCHIVE: [u8; 10240] = [0; 10240];

pub(super) async fn run(context: Arc<Context>, job: Job, volume: Volume) -> Result<()> {
    let Job { source, to, .. } = &job;
    let client = &context.client;
    let from = &volume.record.at;
    let bytes = volume.image_bytes();
    context.event(
        &volume.name,
        EventType::Normal,
        "Copying",
        format!("copying {source} to node {}", to.host),
    );
    match source {
        Source::Standby(moment) => retry(|| kubelet::promote(client, to, *moment)).await?,
        Source::Present if volume.record.is_standby(to) => {
            let moment = retry(|| kubelet::flush(client, from, job.is_final)).await?;
            if !job.is_final {
                return Ok(());
            }
            retry(|| kubelet::promote(client, to, moment)).await?;
        }
        Source::Present if job.is_final => retry(|| kubelet::send_rest(client, from, to, bytes)).await?,
        Source::Present => {
            return catch_up(|| retry(|| kubelet::send_changes(client, from, to, bytes))).await;
        }
        Source::Backup(backup) => {
            let archive = Repositories::open().await?.load(&backup.id, volume.claim_name()).await?;
            kubelet::import(client, to, bytes, archive).await?;
        }
        Source::Empty => {
            kubelet::import(client, to, bytes, stream::iter([Ok(EMPTY_ARCHIVE[..].into())]).boxed()).await?
        }
        Source::Volume(name) => context.copy(&folder_of(&context, name)?.0, to, bytes, true).await?,
        // A clone is a tenant's request, and stays within the size that the quota has counted.
        Source::Claim => context.copy(&data_source(&context, &volume).await?, to, bytes, false).await?,
        Source::Former => {}
    }
    context.event(&volume.name, EventType::Normal, "Copied", format!("node {} has {source}", to.host));
    Ok(())
}

async fn retry<T, F: Future<Output = Result<T>>>(attempt: impl Fn() -> F) -> Result<T> {
    for delay in RETRY_DELAYS {
        match Box::pin(attempt()).await {
            Err(_) => tokio::time::sleep(delay).await,
            done => return done,
        }
    }
    Box::pin(attempt()).await
}

/// Sends changes in rounds, until one is short or the pods write about as fast as the changes are sent.
async fn catch_up<F: Future<Output = Result<u64>>>(round: impl Fn() -> F) -> Result<()> {
    let mut last = u64::MAX;
    loop {
        let begun = Instant::now();
        let sent = round().await?;
        if begun.elapsed() < SHORT_ROUND || sent >= last / 4 * 3 {
            return Ok(());
        }
        last = sent;
    }
}

/// The folder and the size of a local volume.
fn folder_of(context: &Context, name: &str) -> Result<(Location, Quantity)> {
    let source = context.volumes.get("", name).filter(|source| annotation(&source.metadata, FILL).is_none());
    let found = source.and_then(|source| Some((Location::of(&source)?, capacity(&source))));
    found.ok_or_else(|| Error::Refused(format!("the source {name} is not a local volume with data")))
}

/// The folder that the `dataSourceRef` of a volume's claim names.
async fn data_source(context: &Context, volume: &Volume) -> Result<Location> {
    let (namespace, name) = volume.claim_name().split_once('/').unwrap_or_default();
    let source =
        context.claims.get(namespace, name).and_then(|claim| claim.spec.as_ref()?.data_source_ref.clone());
    let source = source.ok_or_else(|| Error::Refused("the claim has no data source".into()))?;
    let (folder, size) = if source.kind == "VolumeSnapshot" {
        snapshots::folder(context, namespace, &source.name).await?
    } else {
        let other = context.claims.get(namespace, &source.name);
        let bound = other.as_deref().and_then(volume_name).and_then(|name| context.bound(name));
        let bound = bound.filter(|bound| Some(&bound.claim) == other.as_ref()).ok_or_else(|| {
            Error::Refused(format!("the claim {} does not exist, or has no local volume", source.name))
        })?;
        folder_of(context, &bound.volume.name_any())?
    };
    if size.value().unsigned_abs() > volume.capacity {
        return Err(Error::Refused(format!(
            "the source has the size {size}: create a claim of at least that size"
        )));
    }
    Ok(folder)
}
