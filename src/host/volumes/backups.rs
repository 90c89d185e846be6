//! The schedule and the retention of local volumes' backups.
//!
//! Invariants:
//! - A volume names a backup only after restic has stored all of it.
//! - A backup that a volume names is never deleted, and neither is one of another history.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::ResourceExt;
use serde_json::json;

use super::{
    context::{Bound, Context},
    notes::{self, BACKUP_INTERVAL, Fill, LAST_BACKUP, LAST_ERROR, LastBackup, RESTORE_IF_LOST, Source},
};
use crate::{
    Result,
    backup::{
        options::BackupOptions,
        restic::{Backup, Repository, file_name},
        time::before,
    },
    cluster::volumes,
};

/// The time between two backups of a claim; `None` if it has none.
pub(crate) fn interval(options: &BackupOptions, claim: &PersistentVolumeClaim) -> Result<Option<Duration>> {
    let Some(default) = options.volume_interval() else { return Ok(None) };
    Ok(Some(notes::duration(claim, BACKUP_INTERVAL)?.unwrap_or(default))
        .filter(|interval| !interval.is_zero()))
}

/// Backs a volume up if that is due. Returns when to look at it again.
pub(super) async fn reconcile(
    context: &Context,
    options: &BackupOptions,
    bound: &Bound,
) -> Result<Option<Duration>> {
    let Bound { volume, claim, at } = bound;
    let is_settled = notes::has_data(volume, claim) && !volume.annotations().contains_key(RESTORE_IF_LOST);
    let Some(interval) = interval(options, claim)?.filter(|_| is_settled) else { return Ok(None) };
    // A time in the future comes from a wrong clock, and must not delay the backup.
    let age = LastBackup::of(volume)
        .and_then(|last| Duration::try_from(Timestamp::now().duration_since(last.time)).ok());
    if let Some(left) = age.and_then(|age| interval.checked_sub(age)) {
        return Ok(Some(left));
    }
    let repository = Repository::open().await?;
    repository.prepare().await?;
    let archive = volumes::export(&context.client, at).await?;
    let (time, file) =
        (Timestamp::now(), file_name(&claim.namespace().unwrap_or_default(), &claim.name_any()));
    let backup = LastBackup { time, id: repository.save(&file, time, archive).await? };
    context.annotate(bound, &json!({LAST_BACKUP: notes::text(&backup), LAST_ERROR: null})).await?;
    Ok(Some(interval))
}

/// Deletes the backups that are older than the retention.
pub(super) async fn expire(context: &Context, retention: Duration) -> Result<()> {
    let repository = Repository::open().await?;
    let backups = repository.list().await?;
    let named: Vec<String> = context.volumes.list().iter().flat_map(|volume| named_by(volume)).collect();
    let expired =
        expired(&backups, repository.history.as_deref(), &named, before(Timestamp::now(), retention));
    if expired.is_empty() { Ok(()) } else { repository.delete(&expired).await }
}

fn named_by(volume: &PersistentVolume) -> Vec<String> {
    let restored = match Fill::of(volume) {
        Ok(Some(Fill { from: Source::Backup(backup), .. })) => Some(backup),
        _ => None,
    };
    LastBackup::of(volume).into_iter().chain(restored).map(|backup| backup.id).collect()
}

fn expired<'a>(
    backups: &'a [Backup],
    history: Option<&str>,
    named: &[String],
    limit: Timestamp,
) -> Vec<&'a str> {
    let is_named = |backup: &Backup| named.iter().any(|id| backup.id.starts_with(id));
    let old = backups.iter().filter(|backup| Some(&*backup.history) == history && backup.time < limit);
    old.filter(|backup| !is_named(backup)).map(|backup| &*backup.id).collect()
}

/// The backup to restore for a time: the last one before it. Another history's counts only if this one has none,
/// because a copy of the cluster may have made it.
pub(crate) fn choose<'a>(
    backups: &'a [Backup],
    history: Option<&str>,
    time: Timestamp,
) -> Option<&'a Backup> {
    let earlier = backups.iter().filter(|backup| backup.time <= time);
    earlier.max_by_key(|backup| (Some(&*backup.history) == history, backup.time))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn backups() -> [Backup; 5] {
        [("a1", "parent", 1), ("b2", "own", 2), ("c3", "own", 3), ("d4", "copy", 4), ("e5", "own", 5)].map(
            |(id, history, second)| Backup {
                id: id.into(),
                time: at(second),
                history: history.into(),
                paths: Vec::new(),
            },
        )
    }

    #[test]
    fn only_old_backups_of_the_own_history_expire() {
        assert_eq!(expired(&backups(), Some("own"), &[], at(5)), ["b2", "c3"]);
        assert_eq!(expired(&backups(), Some("own"), &["c".into()], at(9)), ["b2", "e5"]);
        assert!(expired(&backups(), None, &[], at(9)).is_empty());
    }

    #[test]
    fn a_time_selects_the_last_backup_before_it() {
        let all = backups();
        let chosen =
            [0, 1, 2, 4, 9].map(|second| choose(&all, Some("own"), at(second)).map(|backup| &*backup.id));
        assert_eq!(chosen, [None, Some("a1"), Some("b2"), Some("c3"), Some("e5")]);
    }
}
