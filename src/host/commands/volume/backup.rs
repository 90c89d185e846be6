//! `trireme volume backup`: asks the volume manager for a backup, and waits until that has been read back.

use backup::restic::Repository;
use host_base::{Error, Result, StepProgress, os::exec::shorten};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Api, Client};
use meta::rules::storage::annotation;
use serde_json::json;
use volume_manager::{
    checks::Verdict,
    context::get,
    notes::{self, BACKUP_REQUEST, LAST_ERROR},
};
use volume_model::{BackupRef, Phase, Volume, backups::Health};

use super::claim::{ClaimName, POLL_INTERVAL, poll};

/// The claim's volume, if it can be backed up.
pub(super) async fn check(client: &Client, claim: &ClaimName) -> Result<Volume> {
    Repository::open().await?;
    let (_, volume) = claim.find(client).await?;
    if volume.record.phase != Phase::Open
        || volume.record.is_in_doubt
        || volume.claim.as_ref().is_some_and(|claim| claim.is_unused)
    {
        return Err(Error::Refused(format!(
            "the claim {claim} has no data yet: trireme volume list shows its state"
        )));
    }
    Ok(volume)
}

pub(super) async fn make(client: &Client, volume: &Volume, progress: &mut StepProgress) -> Result<BackupRef> {
    let request = notes::annotations(&json!({BACKUP_REQUEST: Timestamp::now()}));
    notes::edit(client, &volume.name, |_| Ok(request.clone())).await?;
    let volumes = Api::<PersistentVolume>::all(client.clone());
    loop {
        let latest = poll(async || get(&volumes, &volume.name).await)
            .await?
            .filter(notes::is_bound)
            .unwrap_or_default();
        if annotation(&latest.metadata, BACKUP_REQUEST).is_none() {
            return match (
                annotation(&latest.metadata, LAST_ERROR),
                notes::record(&latest).and_then(|record| record.last_backup),
            ) {
                (None, Some(backup)) => Ok(backup),
                (why, _) => {
                    Err(Error::Refused(shorten(why.unwrap_or("the claim was deleted or restored meanwhile"))))
                }
            };
        }
        progress.waiting("a master backs up one volume at a time; this goes on if you interrupt the command");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn verify(client: &Client, backup: &BackupRef, progress: &mut StepProgress) -> Result<()> {
    loop {
        let verdict = poll(async || Verdict::read(client).await).await?;
        match (verdict.health(&backup.id, backup.time), &verdict.error) {
            _ if verdict.attempted < Some(backup.time) => {}
            (_, Some(why)) => {
                return Err(Error::Refused(format!(
                    "the backup was made, but not verified: {}",
                    shorten(why)
                )));
            }
            (Health::Verified, _) => return Ok(()),
            (Health::Damaged, _) => {
                return Err(Error::Refused(
                    "the backup cannot be restored, because the bucket has lost data that it shares with earlier ones. \
                     Run the command again, which uploads them anew"
                        .into(),
                ));
            }
            (Health::Unchecked, _) => {}
        }
        progress.waiting("a master reads the backup back");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
