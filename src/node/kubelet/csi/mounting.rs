//! Stages, publishes, unpublishes and unstages volumes through their drivers.
//!
//! Invariants:
//! - A volume is unstaged only when no pod on the node uses it, and never while it is being staged for another pod.
//! - Every failed call is retried, by the pod's worker or by [`Csi::unstage_unused`].

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{task::JoinSet, time::Instant};

use super::{
    Capability, Claim, Csi, Driver, Published, proto,
    record::{self, Record, StoredRecord},
};
use crate::{
    Error,
    error::Result,
    plugins::{INITIAL_BACKOFF, MAX_BACKOFF},
};

/// Interval of the search for unused staged volumes. It also runs after each pod's teardown.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

type StringMap = HashMap<String, String>;

/// A request to mount a volume for a pod.
pub(crate) struct MountRequest {
    pub(crate) pod: String,
    pub(crate) record: Record,
    /// Namespace and name of its claim, if it has one.
    pub(crate) claim: Option<Claim>,
    pub(crate) capability: proto::VolumeCapability,
    pub(crate) read_only: bool,
    /// Whether the access mode is ReadWriteOncePod.
    pub(crate) exclusive: bool,
    /// The publish context from the VolumeAttachment.
    pub(crate) publish_context: StringMap,
    /// The volume's attributes; `pod_info` has the pod fields that the driver requests.
    pub(crate) attributes: StringMap,
    pub(crate) pod_info: StringMap,
    pub(crate) stage_secrets: StringMap,
    pub(crate) publish_secrets: StringMap,
}

/// Writes a record on a blocking thread, because its sync can be slow.
async fn save(record: &Record, folder: &Path) -> Result<()> {
    let stored = StoredRecord { folder: folder.to_owned(), record: record.clone() };
    let written = tokio::task::spawn_blocking(move || stored.record.write(&stored.folder)).await;
    written.map_err(std::io::Error::other).flatten().map_err(Error::file("write a record to", folder))
}

impl Csi {
    fn pod(&self, uid: &str) -> PathBuf {
        self.root.join("pods").join(uid)
    }

    fn folder(&self, pod: &str, spec_name: &str) -> PathBuf {
        record::published_folder(&self.pod(pod), spec_name)
    }

    /// Whether the pod has a record for this volume, so that it is or may be published.
    pub(crate) fn is_known(&self, pod: &str, spec_name: Option<&str>) -> bool {
        spec_name.is_some_and(|name| record::has_record(&self.folder(pod, name)))
    }

    /// The target path of the pod's volume, if this process has published it.
    pub(crate) fn published(&self, pod: &str, spec_name: &str) -> Option<PathBuf> {
        let target = record::target(&self.folder(pod, spec_name));
        self.published.lock().contains_key(&target).then_some(target)
    }

    /// The lock that is held while a driver publishes or unpublishes this target path.
    fn publish_lock(&self, target: &Path) -> Arc<tokio::sync::Mutex<()>> {
        self.busy.lock().entry(target.to_owned()).or_default().clone()
    }

    fn staging_lock(&self, record: &Record) -> Arc<tokio::sync::Mutex<bool>> {
        self.staging_locks.lock().entry(record.unique_name()).or_default().clone()
    }

    /// Stages and publishes the volume, and returns its target path. If the caller is cancelled because its pod is
    /// deleted, the call continues, and the unmount waits for it.
    pub(crate) async fn mount(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        wanted: MountRequest,
    ) -> Result<PathBuf> {
        let (this, driver) = (self.clone(), driver.clone());
        let work = tokio::spawn(async move { this.mount_now(&driver, wanted).await });
        work.await.unwrap_or_else(|error| Err(Error::Volume(format!("the mount task failed: {error}"))))
    }

    async fn mount_now(&self, driver: &Driver, wanted: MountRequest) -> Result<PathBuf> {
        let folder = self.folder(&wanted.pod, &wanted.record.spec_name);
        let target = record::target(&folder);
        let found = StoredRecord { folder: folder.clone(), record: wanted.record.clone() };
        let is_new = !record::has_record(&folder);
        let published = Published { record: wanted.record.clone(), claim: wanted.claim.clone() };
        let mut staging = None;
        if wanted.record.is_ephemeral() {
            save(&wanted.record, &folder).await?;
        } else {
            let staging_lock = self.staging_lock(&wanted.record);
            let mut is_staged = staging_lock.lock().await;
            self.check_exclusive(&wanted)?;
            save(&wanted.record, &folder).await?;
            staging = match self.stage(driver, &wanted, &mut is_staged).await {
                Ok(staging) => staging,
                Err(error) => {
                    // The volume was not published. Removing the record prevents a needless NodeUnpublishVolume.
                    if is_new {
                        found.remove_record().map_err(Error::file("remove the record in", &folder))?;
                    }
                    return Err(error);
                }
            };
        }
        let request = proto::NodePublishVolumeRequest {
            volume_id: wanted.record.volume_handle,
            publish_context: wanted.publish_context,
            staging_target_path: staging.map(|path| path.display().to_string()).unwrap_or_default(),
            target_path: target.display().to_string(),
            volume_capability: Some(wanted.capability),
            readonly: wanted.read_only,
            secrets: wanted.publish_secrets,
            volume_context: wanted.attributes.into_iter().chain(wanted.pod_info).collect(),
        };
        let busy = self.publish_lock(&target);
        let _busy = busy.lock().await;
        if !record::has_record(&folder) {
            return Err(Error::Volume("the pod's volumes have been torn down".into()));
        }
        if let Err(error) = driver.publish(request).await {
            // The volume was never published, and a driver may keep refusing to unpublish it.
            if is_new && error.is_final() {
                found.remove_record().map_err(Error::file("remove the record in", &folder))?;
            }
            return Err(error);
        }
        self.published.lock().insert(target.clone(), published);
        Ok(target)
    }

    fn check_exclusive(&self, wanted: &MountRequest) -> Result<()> {
        let pods = self.root.join("pods");
        let users = record::users(&pods, &wanted.record).map_err(Error::file("read", &pods))?;
        if wanted.exclusive && users.iter().any(|uid| *uid != wanted.pod) {
            let text = "volume uses the ReadWriteOncePod access mode and is already in use by another pod";
            return Err(Error::Volume(text.into()));
        }
        Ok(())
    }

    /// Stages the volume if the driver supports staging, and returns the staging path.
    async fn stage(
        &self,
        driver: &Driver,
        wanted: &MountRequest,
        is_staged: &mut bool,
    ) -> Result<Option<PathBuf>> {
        let folder = record::staged_folder(&self.root, &wanted.record);
        let staging = record::staging(&folder);
        let stages = driver.has_capability(Capability::StageUnstageVolume);
        if !*is_staged {
            let is_new = !record::has_record(&folder);
            save(&wanted.record, &folder).await?;
            self.in_use.staged(&wanted.record);
            if stages {
                record::make_staging(&folder).map_err(Error::file("create directory", &staging))?;
                let request = proto::NodeStageVolumeRequest {
                    volume_id: wanted.record.volume_handle.clone(),
                    publish_context: wanted.publish_context.clone(),
                    staging_target_path: staging.display().to_string(),
                    volume_capability: Some(wanted.capability.clone()),
                    secrets: wanted.stage_secrets.clone(),
                    volume_context: wanted.attributes.clone(),
                };
                if let Err(error) = driver.stage(request).await {
                    let found = StoredRecord { folder, record: wanted.record.clone() };
                    if is_new && error.is_final() && found.remove_staged().is_ok() {
                        self.in_use.unstaged(&wanted.record);
                    }
                    return Err(error);
                }
            }
            *is_staged = true;
        }
        Ok(stages.then_some(staging))
    }

    /// Grows the volume's file system to `bytes`.
    pub(crate) async fn expand(
        &self,
        driver: &Driver,
        pod: &str,
        record: &Record,
        capability: proto::VolumeCapability,
        bytes: i64,
        secrets: StringMap,
    ) -> Result<()> {
        let staging = driver
            .has_capability(Capability::StageUnstageVolume)
            .then(|| record::staging(&record::staged_folder(&self.root, record)));
        let request = proto::NodeExpandVolumeRequest {
            volume_id: record.volume_handle.clone(),
            volume_path: record::target(&self.folder(pod, &record.spec_name)).display().to_string(),
            capacity_range: Some(proto::CapacityRange { required_bytes: bytes, limit_bytes: 0 }),
            staging_target_path: staging.map(|path| path.display().to_string()).unwrap_or_default(),
            volume_capability: Some(capability),
            secrets,
        };
        driver.expand(request).await
    }

    /// Unpublishes all CSI volumes of the pod.
    ///
    /// # Errors
    /// The first failure, after all drivers have been called.
    pub(crate) async fn unmount(&self, pod: &str) -> Result<()> {
        let folder = self.pod(pod);
        let all = record::published(&folder).map_err(Error::file("read", &folder))?;
        let done = futures::future::join_all(all.iter().map(|found| self.unpublish(found))).await;
        done.into_iter().collect::<Result<()>>()?;
        self.in_use.release(pod);
        self.freed.notify_one();
        Ok(())
    }

    async fn unpublish(&self, found: &StoredRecord) -> Result<()> {
        let driver = self.driver(&found.record.driver_name).await?;
        let target = found.target();
        let busy = self.publish_lock(&target);
        let _busy = busy.lock().await;
        self.published.lock().remove(&target);
        driver.unpublish(&found.record.volume_handle, &target).await?;
        found.remove_record().map_err(Error::file("remove the record in", &found.folder))?;
        self.busy.lock().remove(&target);
        Ok(())
    }

    /// Unstages volumes that no pod uses any more, until dropped.
    pub async fn unstage_unused(self: Arc<Self>) {
        let (mut tasks, mut busy) = (JoinSet::new(), HashSet::new());
        let mut retries: BTreeMap<PathBuf, (Instant, Duration)> = BTreeMap::new();
        loop {
            for found in self.unused() {
                let waits = retries.get(&found.folder).is_some_and(|(until, _)| *until > Instant::now());
                if !waits && busy.insert(found.folder.clone()) {
                    let this = self.clone();
                    tasks.spawn(async move {
                        let result = platform::tasks::contained(this.unstage(&found)).await;
                        (
                            result.unwrap_or_else(|| Err(Error::Volume("the call ended in a panic".into()))),
                            found,
                        )
                    });
                }
            }
            // If a volume's retry is due but was not started, a pod uses the volume again, so drop the retry.
            retries.retain(|folder, (until, _)| busy.contains(folder) || *until > Instant::now());
            let next = retries
                .iter()
                .filter(|(folder, _)| !busy.contains(*folder))
                .map(|(_, (until, _))| *until)
                .min();
            let sweep = Instant::now() + SWEEP_INTERVAL;
            tokio::select! {
                () = self.freed.notified() => {}
                () = tokio::time::sleep_until(next.map_or(sweep, |next| next.min(sweep))) => {}
                Some(Ok((result, found))) = tasks.join_next() => {
                    busy.remove(&found.folder);
                    let delay = retries.remove(&found.folder).map_or(INITIAL_BACKOFF, |(_, delay)| (delay * 2).min(MAX_BACKOFF));
                    if let Err(error) = result {
                        let volume = found.record.unique_name();
                        tracing::warn!(volume, error = error.chain(), "UnmountDevice failed, trying again");
                        retries.insert(found.folder, (Instant::now() + delay, delay));
                    }
                }
            }
        }
    }

    /// Staged volumes that no pod uses. If the pods' records cannot be read, a volume counts as used.
    fn unused(&self) -> Vec<StoredRecord> {
        let mut staged = record::staged(&self.root).unwrap_or_default();
        staged.retain(|found| self.is_unused(&found.record));
        staged
    }

    fn is_unused(&self, record: &Record) -> bool {
        record::users(&self.root.join("pods"), record).is_ok_and(|users| users.is_empty())
    }

    async fn unstage(&self, found: &StoredRecord) -> Result<()> {
        let record = &found.record;
        let driver = self.driver(&record.driver_name).await?;
        let staging_lock = self.staging_lock(record);
        let mut is_staged = staging_lock.lock().await;
        if !self.is_unused(record) {
            return Ok(());
        }
        *is_staged = false;
        if driver.has_capability(Capability::StageUnstageVolume) {
            driver.unstage(&record.volume_handle, &record::staging(&found.folder)).await?;
        }
        found.remove_staged().map_err(Error::file("remove", &found.folder))?;
        self.in_use.unstaged(record);
        drop(is_staged);
        drop(staging_lock);
        self.staging_locks.lock().retain(|_, staging_lock| {
            Arc::strong_count(staging_lock) > 1 || staging_lock.try_lock().is_ok_and(|is| *is)
        });
        Ok(())
    }
}
