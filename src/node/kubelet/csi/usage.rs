//! Volume usage from NodeGetVolumeStats. It is polled in the background, so a metrics request never waits for a
//! driver.

use std::{sync::Arc, time::Duration};

use super::{
    Capability, Csi,
    proto::{NodeGetVolumeStatsRequest, VolumeUsage, volume_usage::Unit},
    record::{self, Record},
};

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout of NodeGetVolumeStats.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Namespace and name of a claim.
pub(super) type Claim = (String, String);

/// A claim, the name of its driver, and the request to send.
type Query = (Claim, String, NodeGetVolumeStatsRequest);

/// A volume that is published for a pod.
pub(super) struct Published {
    pub(super) record: Record,
    pub(super) claim: Option<Claim>,
}

/// The usage of a volume, as available, total and used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// In bytes.
    pub bytes: Option<[u64; 3]>,
    /// In inodes.
    pub inodes: Option<[u64; 3]>,
}

impl Usage {
    fn new(answer: &[VolumeUsage]) -> Self {
        let of = |unit: Unit| {
            let found = answer.iter().find(|one| one.unit() == unit)?;
            Some([found.available, found.total, found.used].map(|value| u64::try_from(value).unwrap_or(0)))
        };
        Self { bytes: of(Unit::Bytes), inodes: of(Unit::Inodes) }
    }
}

impl Csi {
    /// The latest usage of each claim's volume.
    #[must_use]
    pub fn usage(&self) -> Vec<(Claim, Usage)> {
        self.usage.lock().iter().map(|(claim, usage)| (claim.clone(), *usage)).collect()
    }

    /// Polls the drivers until dropped.
    pub async fn measure(self: Arc<Self>) {
        loop {
            let asked = self.requests().into_iter().map(|request| self.ask(request));
            let found = futures::future::join_all(asked).await;
            *self.usage.lock() = found.into_iter().flatten().collect();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn ask(&self, (claim, driver, request): Query) -> Option<(Claim, Usage)> {
        let driver = self
            .registered_driver(&driver)
            .filter(|driver| driver.has_capability(Capability::GetVolumeStats))?;
        let answer = tokio::time::timeout(TIMEOUT, driver.usage(request)).await.ok()?.ok()?;
        Some((claim, Usage::new(&answer)))
    }

    fn requests(&self) -> Vec<Query> {
        let published = self.published.lock();
        let claimed = published.iter().filter_map(|(path, one)| Some((path, one, one.claim.clone()?)));
        let request = |(path, one, claim): (&std::path::PathBuf, &Published, Claim)| {
            let staging = record::staging(&record::staged_folder(&self.root, &one.record));
            let request = NodeGetVolumeStatsRequest {
                volume_id: one.record.volume_handle.clone(),
                volume_path: path.display().to_string(),
                staging_target_path: staging.display().to_string(),
            };
            (claim, one.record.driver_name.clone(), request)
        };
        claimed.map(request).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_parsed() {
        let one = |unit: Unit, total| VolumeUsage { available: 1, total, used: -1, unit: unit.into() };
        let usage = Usage::new(&[one(Unit::Inodes, 5), one(Unit::Bytes, 9)]);
        assert_eq!(usage, Usage { bytes: Some([1, 9, 0]), inodes: Some([1, 5, 0]) });
        assert_eq!(Usage::new(&[one(Unit::Unknown, 5)]), Usage::default());
    }
}
