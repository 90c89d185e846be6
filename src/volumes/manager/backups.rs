//! The schedule of local volumes' backups, of their checks and of their expiry.
//!
//! Invariants:
//! - A volume names a backup only after restic has stored all of it.
//! - Only the copy that the disks call current is backed up.
//! - A check follows each backup, and a new backup follows one that the check finds damaged.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use backup::{lineage, shared};
use client::{EventType, WorkQueue};
use host_base::{Error, Result};
use host_config::{backup::BackupOptions, time::before};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::{
    Api, ResourceExt,
    api::{Patch, PatchParams},
};
use meta::rules::{
    local_volume::{ALL_CLAIMS, ANNOTATED_CLAIMS, BACKUP_INTERVAL, BACKUPS, Location},
    storage::annotation,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;
use volume_model::{
    BackupRef, Record,
    backups::{Backup, Health},
};

use super::{
    checks::{self, Verdict},
    context::{Bound, Context, get, list},
    kubelet,
    notes::{self, BACKUP_REQUEST, LAST_BACKUP, LAST_ERROR, UNCHANGED, Unchanged},
    restic::{Repository, series::Repositories},
    survey::readiness,
};

/// The bounds of a claim's interval, which a tenant can set.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(3650 * 24 * 3600);
/// The longest time between two checks.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after a check, as a multiple of its duration. One check then covers the backups of many volumes.
const CHECK_PAUSE: u32 = 5;
/// The timeout of a kubelet's answer about a folder.
const KUBELET_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) enum Job {
    Backup(String),
    Check,
    Expire,
}

pub(super) struct Backups {
    context: Arc<Context>,
    options: BackupOptions,
    queue: WorkQueue<Job>,
    /// The end of the pause after the last check.
    rested: Mutex<Instant>,
}

/// The time between two backups of a claim; `None` if it has none.
pub fn interval(options: &BackupOptions, claim: &PersistentVolumeClaim) -> Result<Option<Duration>> {
    let Some(default) = options.volume_interval() else { return Ok(None) };
    let interval = notes::duration(claim, BACKUP_INTERVAL)?.unwrap_or(default);
    Ok((!interval.is_zero()).then(|| interval.clamp(MIN_INTERVAL, MAX_INTERVAL)))
}

/// The claims with local data that have not opted out of backups, each with the name of its volume.
pub async fn wanted(client: &kube::Client, options: &BackupOptions) -> Result<BTreeSet<(String, String)>> {
    let volumes = list(Api::<PersistentVolume>::all(client.clone())).await?;
    let claims = list(Api::<PersistentVolumeClaim>::all(client.clone())).await?;
    let claims = BTreeMap::from_iter(claims.iter().map(|claim| (claim.uid(), claim)));
    let entry = |volume: &PersistentVolume| {
        let claim = claims.get(&volume.spec.as_ref()?.claim_ref.as_ref()?.uid)?;
        let has_data = notes::record(volume).is_some() && !notes::is_unused(volume, claim);
        (has_data && !matches!(interval(options, claim), Ok(None)))
            .then_some((notes::claim_name(volume)?, volume.name_any()))
    };
    Ok(volumes.iter().filter_map(entry).collect())
}

/// The value of the nodes' annotation [`BACKUPS`], by which the scheduler plans the space for backups.
pub(super) fn planned_claims(options: &BackupOptions) -> Option<&'static str> {
    options.volume_interval().map(|interval| if interval.is_zero() { ANNOTATED_CLAIMS } else { ALL_CLAIMS })
}

/// Sets or removes that annotation.
pub(super) async fn annotate_node(
    client: kube::Client,
    node: String,
    claims: Option<&str>,
) -> Result<Option<Duration>> {
    let patch = Patch::Merge(notes::annotations(&json!({BACKUPS: claims})));
    match Api::<Node>::all(client).patch_metadata(&node, &PatchParams::default(), &patch).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(None),
        patched => patched.map(|_| None).map_err(Error::api(format!("annotate node {node}"))),
    }
}

/// Whether a volume's last backup is of its current copy, and can be restored.
fn has_sound_backup(record: &Record, verdict: &Verdict) -> bool {
    record.last_backup.as_ref().is_some_and(|last| {
        last.generation == record.generation && verdict.health(&last.id, last.time) != Health::Damaged
    })
}

/// The time until a volume's next scheduled backup; `None` if that is due.
fn time_left(
    volume: &PersistentVolume,
    interval: Duration,
    verdict: &Verdict,
    now: Timestamp,
) -> Option<Duration> {
    notes::record(volume).filter(|record| has_sound_backup(record, verdict))?;
    // A time in the future comes from a wrong clock, and must not delay the backup.
    interval.checked_sub(Duration::try_from(now.duration_since(notes::backed_up_until(volume)?)).ok()?)
}

/// The backup that has a volume's present files.
struct Saved {
    backup: BackupRef,
    unchanged: Option<Unchanged>,
    /// Why the backup counts as failed, although it has the other files.
    lack: Option<String>,
}

impl Backups {
    /// Schedules the first check and the first expiry, if backups are on.
    pub(super) fn new(context: Arc<Context>, options: BackupOptions, queue: WorkQueue<Job>) -> Self {
        let backups = Self { context, options, queue, rested: Instant::now().into() };
        if backups.options.volume_interval().is_some() {
            backups.queue.add_after(Job::Expire, backups.expiry_interval().min(Duration::from_secs(600)));
            backups.queue.add(Job::Check);
        }
        backups
    }

    /// Returns when the job is due again.
    pub(super) async fn perform(self: Arc<Self>, job: Job) -> Result<Option<Duration>> {
        match job {
            Job::Backup(name) => Box::pin(self.reconcile(&name)).await,
            Job::Check => Box::pin(self.check()).await.map(|()| Some(CHECK_INTERVAL)),
            Job::Expire => {
                let expired = Box::pin(self.expire()).await;
                let verdict = Verdict::read(&self.context.kube()).await?;
                let expiry_error = expired.as_ref().err().map(Error::with_cause);
                if expiry_error != verdict.expiry_error {
                    Verdict { expiry_error, ..verdict }.write(&self.context.kube()).await?;
                }
                expired.map(|()| Some(self.expiry_interval()))
            }
        }
    }

    /// Backs a volume up if that is due or requested.
    async fn reconcile(&self, name: &str) -> Result<Option<Duration>> {
        let client = self.context.kube();
        let Some(Bound { claim, .. }) = self.context.bound(name) else { return Ok(None) };
        // The cache may not have the note of the last backup yet.
        let Some(volume) = get(&Api::all(client.clone()), name).await? else { return Ok(None) };
        let record =
            notes::record(&volume).filter(|record| notes::has_data(&volume, &claim) && !record.is_in_doubt);
        let Some(record) = record else { return Ok(None) };
        let is_requested = annotation(&volume.metadata, BACKUP_REQUEST).is_some();
        let warn =
            |error: &Error| self.context.event(name, EventType::Warning, "BackupFailed", error.with_cause());
        let interval = interval(&self.options, &claim).inspect_err(warn).unwrap_or_default();
        let mut known = None;
        if !is_requested {
            let Some(interval) = interval else { return Ok(None) };
            let verdict = Verdict::read(&client).await?;
            if let Some(left) = time_left(&volume, interval, &verdict, Timestamp::now()) {
                return Ok(Some(left));
            }
            known = notes::unchanged(&volume).filter(|_| has_sound_backup(&record, &verdict));
        }
        let saved = self.save_if_changed(&volume, &claim, &record, known).await.inspect_err(warn);
        notes::edit(&client, name, |latest| Ok(notes::annotations(&outcome(&volume, latest, &saved))))
            .await?;
        saved?.lack.into_iter().for_each(|why| warn(&Error::Refused(why)));
        let pause = self.rested.lock().saturating_duration_since(Instant::now());
        self.queue.add_after(Job::Check, if is_requested { Duration::ZERO } else { pause });
        Ok(interval)
    }

    /// Reads only the files' metadata if they are as `known`.
    async fn save_if_changed(
        &self,
        volume: &PersistentVolume,
        claim: &PersistentVolumeClaim,
        record: &Record,
        known: Option<Unchanged>,
    ) -> Result<Saved> {
        let client = self.context.kube();
        let at = &record.at;
        // The other volumes' backups would wait for a timeout.
        let node = get(&Api::all(client.clone()), &at.host).await?;
        if node.as_ref().and_then(readiness).is_none_or(|ready| ready.status == "Unknown") {
            return Err(Error::Refused(format!("node {} does not answer", at.host)));
        }
        // Another master may just have changed the bucket. This one's agent reports a failure.
        let _ = shared::refresh().await;
        let repositories = Repositories::open().await?;
        let repository = repositories.newest();
        repository.prepare().await?;
        let until = Timestamp::now();
        // Without a digest, all files are read.
        let digest = tokio::time::timeout(KUBELET_TIMEOUT, kubelet::digest(&client, at)).await;
        let digest = digest.ok().and_then(Result::ok).flatten();
        let is_same = known.is_some_and(|known| Some(known.digest) == digest);
        let omitted = kubelet::omitted(&client, at).await?;
        let backup = match record.last_backup.clone() {
            Some(last) if is_same && self.is_stored(&last, omitted.is_some()).await? => last,
            _ => self.save(repository, volume, claim, record, omitted.is_some()).await?,
        };
        Ok(Saved {
            lack: omitted.map(|files| format!("the backup lacks {files}")),
            unchanged: digest.map(|digest| Unchanged { backup: backup.id.clone(), digest, until }),
            backup,
        })
    }

    /// Whether the repository has a backup in this history. The original of a restored cluster may expire any other.
    async fn is_stored(&self, backup: &BackupRef, is_partial: bool) -> Result<bool> {
        let catalog = checks::catalog(&self.context.kube()).await?;
        Ok(catalog
            .find(&backup.id)
            .is_some_and(|found| found.history == catalog.lineage.own && found.is_partial == is_partial))
    }

    async fn save(
        &self,
        repository: &Repository,
        volume: &PersistentVolume,
        claim: &PersistentVolumeClaim,
        record: &Record,
        is_partial: bool,
    ) -> Result<BackupRef> {
        let client = self.context.kube();
        let at = &record.at;
        let listed = tokio::time::timeout(KUBELET_TIMEOUT, kubelet::inventory(&client, &at.host)).await;
        let inventory = listed.map_err(Error::api(format!("reach node {}", at.host)))??;
        let label = inventory.folders.get(&at.folder).and_then(|folder| folder.label.as_ref());
        if label.is_some_and(|label| !label.is_current()) {
            return Err(Error::Refused(format!("the folder {at} is not the volume's current copy yet")));
        }
        let usage = tokio::time::timeout(KUBELET_TIMEOUT, kubelet::usage(&client, at)).await;
        let history = lineage::read().await?.own;
        let (archive, is_live) = kubelet::export(&self.context.client, at, true).await?;
        let mut backup = Backup {
            time: Timestamp::now(),
            history,
            claim: notes::claim_name(volume).unwrap_or_default(),
            volume: Some(volume.name_any()),
            generation: record.generation,
            bytes: usage.ok().and_then(Result::ok).map(|usage| usage.used),
            is_live,
            is_partial,
            is_ephemeral: notes::is_ephemeral(claim),
            ..Backup::default()
        };
        backup.id = repository.save(&backup, archive).await?;
        Ok(BackupRef::from(&backup))
    }

    async fn check(&self) -> Result<()> {
        let begun = Instant::now();
        let volumes = self.context.volumes.list();
        let last = |volume: &PersistentVolume| {
            Some((notes::claim_name(volume)?, notes::record(volume)?.last_backup?.id))
        };
        let named: Vec<_> = volumes
            .iter()
            .filter(|volume| notes::is_bound(volume))
            .filter_map(|volume| last(volume))
            .collect();
        let verdict = checks::run(&self.context.kube(), &named).await?;
        *self.rested.lock() = Instant::now() + begun.elapsed() * CHECK_PAUSE;
        for volume in &volumes {
            if notes::claim_name(volume).is_some_and(|claim| verdict.damaged.contains_key(&claim)) {
                let text =
                    "a backup cannot be restored, because the bucket has lost or changed its data".into();
                self.context.event(&volume.name_any(), EventType::Warning, "BackupDamaged", text);
                self.queue.add(Job::Backup(volume.name_any()));
            }
        }
        Ok(())
    }

    /// Deletes the backups that are older than the retention.
    async fn expire(&self) -> Result<()> {
        let catalog = checks::catalog(&self.context.kube()).await?;
        let volumes = list(Api::all(self.context.kube())).await?;
        let named: Vec<String> =
            volumes.iter().filter_map(notes::record).flat_map(|record| record.backups()).collect();
        let expired = catalog.expired(&named, before(Timestamp::now(), self.options.volume_retention()));
        let ids: Vec<&str> = expired.iter().map(|backup| &*backup.id).collect();
        if ids.is_empty() { Ok(()) } else { Repositories::open().await?.delete(&ids).await }
    }

    fn expiry_interval(&self) -> Duration {
        (self.options.volume_retention() / 4).clamp(Duration::from_secs(10), Duration::from_secs(24 * 3600))
    }
}

/// The annotations with the outcome of a backup of `volume`, which has become `latest` meanwhile.
fn outcome(volume: &PersistentVolume, latest: &PersistentVolume, saved: &Result<Saved>) -> Value {
    let mut changes = match saved {
        _ if Location::of(latest) != Location::of(volume) => return json!({}),
        Ok(Saved { backup, unchanged, lack }) => {
            json!({LAST_BACKUP: notes::text(backup), UNCHANGED: unchanged.as_ref().map(notes::text), LAST_ERROR: lack})
        }
        Err(error) => json!({LAST_ERROR: error.with_cause()}),
    };
    // A later request wants later data.
    if annotation(&latest.metadata, BACKUP_REQUEST) == annotation(&volume.metadata, BACKUP_REQUEST) {
        changes[BACKUP_REQUEST] = Value::Null;
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::volume;

    #[test]
    fn an_extreme_interval_is_bounded() {
        let options = serde_saphyr::from_str("s3-bucket: b").unwrap();
        for (text, expect) in
            [("0", None), ("1ms", Some(MIN_INTERVAL)), ("9223372036854775807s", Some(MAX_INTERVAL))]
        {
            let claim = serde_json::from_value(json!({"metadata": {"annotations": {BACKUP_INTERVAL: text}}}))
                .unwrap();
            assert_eq!(interval(&options, &claim).unwrap(), expect);
        }
    }

    #[test]
    fn a_backup_is_due_early_after_a_switch_or_damage() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let verdict =
            Verdict { damaged: [("shop/db".into(), vec!["bad".into()])].into(), ..Verdict::default() };
        let check = |id: &str, generation, now| {
            let last = notes::text(&BackupRef { time: at(100), id: id.into(), generation, chosen_in: None });
            let unchanged =
                notes::text(&Unchanged { backup: "idle".into(), digest: "1".into(), until: at(500) });
            let volume = volume(json!({LAST_BACKUP: last, UNCHANGED: unchanged}));
            time_left(&volume, Duration::from_secs(60), &verdict, at(now)).map(|left| left.as_secs())
        };
        assert_eq!(check("good", 0, 110), Some(50));
        assert_eq!(check("idle", 0, 520), Some(40));
        assert_eq!(
            [check("good", 0, 161), check("good", 0, 99), check("good", 1, 110), check("bad", 0, 110)],
            [None; 4]
        );
    }

    #[test]
    fn a_backup_without_subvolumes_is_kept_and_counts_as_failed() {
        let backup = BackupRef::from(&Backup::default());
        let saved = Ok(Saved { backup, unchanged: None, lack: Some("x".into()) });
        let changes = outcome(&volume(json!({})), &volume(json!({})), &saved);
        assert!(changes[LAST_BACKUP].is_string() && changes[LAST_ERROR] == "x", "{changes}");
    }

    #[test]
    fn a_request_is_answered_only_by_a_backup_that_began_after_it() {
        let [plain, requested] = [json!({}), json!({BACKUP_REQUEST: "1"})].map(volume);
        let failed = Err(Error::Refused("x".into()));
        assert_eq!(outcome(&plain, &requested, &failed), json!({LAST_ERROR: "x"}));
        assert_eq!(outcome(&requested, &requested, &failed), json!({LAST_ERROR: "x", BACKUP_REQUEST: null}));
    }
}
