//! `trireme volume backup`, and the volumes' part of `trireme backup`: asks the volume manager for a backup, and waits
//! until that has been read back.

use host_base::{Error, Result, StepProgress, Steps, printable, shorten};
use host_config::backup::BackupOptions;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Api, Client};
use meta::rules::{local_volume::FILL, storage::annotation};
use serde_json::json;
use tokio::runtime::Handle;
use volume_manager::{
    backups,
    checks::Verdict,
    context::get,
    notes::{self, BACKUP_REQUEST, LAST_ERROR},
    restic::series::Repositories,
};
use volume_model::{BackupRef, Phase, Volume, backups::Health};

use super::claim::{ClaimName, POLL_INTERVAL, poll};

/// The claim's volume, if it can be backed up.
pub(super) async fn check(client: &Client, claim: &ClaimName) -> Result<Volume> {
    Repositories::open().await?;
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

/// Backs up each claim with local data that has not opted out. Fails with the names of those that then lack a backup.
pub(crate) fn of_all_claims(
    client: &Client,
    options: &BackupOptions,
    steps: &Steps,
    handle: &Handle,
) -> Result<String> {
    let wanted = handle.block_on(backups::wanted(client, options)).map_err(|error| {
        Error::Refused(format!("the backup lacks the data of any local volumes: {}", error.with_cause()))
    })?;
    if wanted.is_empty() {
        return Ok(String::new());
    }
    let lacking = |claims: String| {
        Error::Refused(format!("the backup lacks the volumes of these claims:\n{}", claims.trim_end()))
    };
    if let Err(why) = handle.block_on(Repositories::open()).map_err(|error| error.with_cause()) {
        return Err(lacking(wanted.iter().map(|(claim, _)| format!("  {claim}\n")).chain([why]).collect()));
    }
    let back_up = |volume: &str, progress: &mut StepProgress| {
        let backup = handle.block_on(make(client, volume, progress))?;
        handle.block_on(verify(client, &backup, progress)).map(|()| backup)
    };
    let mut saved = String::new();
    let mut failed = String::new();
    for entry @ (claim, volume) in &wanted {
        match steps.step(&format!("back up {claim}"), |progress| back_up(volume, progress)) {
            Ok(backup) => saved += &format!("saved   the claim {claim}, as {:.8}\n", backup.id),
            // A claim that was deleted meanwhile lacks nothing.
            Err(_)
                if handle
                    .block_on(backups::wanted(client, options))
                    .is_ok_and(|now| !now.contains(entry)) => {}
            Err(error) => failed += &format!("  {claim}: {}\n", printable(&error.with_cause())),
        }
    }
    if failed.is_empty() { Ok(saved) } else { Err(lacking(failed)) }
}

pub(super) async fn make(client: &Client, volume: &str, progress: &mut StepProgress) -> Result<BackupRef> {
    let request = notes::annotations(&json!({BACKUP_REQUEST: Timestamp::now()}));
    notes::edit(client, volume, |_| Ok(request.clone())).await?;
    let volumes = Api::<PersistentVolume>::all(client.clone());
    loop {
        let latest =
            poll(async || get(&volumes, volume).await).await?.filter(notes::is_bound).unwrap_or_default();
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
        if annotation(&latest.metadata, FILL).is_some()
            || notes::record(&latest).is_none_or(|record| record.is_in_doubt)
        {
            return Err(Error::Refused(
                "its volume is waiting for its data or its node: trireme doctor says why".into(),
            ));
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
