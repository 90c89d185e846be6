//! The space on the disk of the local volumes.
//!
//! Invariants:
//! - Images and snapshots never take the space that keeps the node from evicting pods.
//! - The trash counts as free, and is emptied only as far as a request that can succeed needs it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use jiff::Timestamp;
use meta::{quantity::Quantity, rules::local_volume::Kind};
use parking_lot::Mutex;

use super::{CREATING_DIR, FOLDER, Hold, copy::ARCHIVE, entries, image::Image, kind, purge, trash::Trash};
use crate::{
    Error,
    config::{
        Config,
        thresholds::{Signal, Threshold},
    },
    error::Result,
    node::machine,
};

/// The distance that is kept from the eviction thresholds, in percent of the disk and at most in bytes.
const MARGIN_PERCENT: u64 = 5;
const MAX_MARGIN_BYTES: u64 = 4 << 30;

/// Keeps two requests from getting the same free space.
static ALLOCATION: Mutex<()> = Mutex::new(());

/// The disk of a kubelet's local volumes.
#[derive(Clone)]
pub(crate) struct Space {
    pub(crate) root: PathBuf,
    pub(crate) pods: PathBuf,
    pub(super) thresholds: Vec<Threshold>,
}

impl Space {
    pub(crate) fn of(config: &Config) -> Self {
        Self { root: config.root.clone(), pods: config.pods(), thresholds: config.thresholds.list(false) }
    }

    fn all(&self) -> PathBuf {
        self.root.join(FOLDER)
    }

    /// The free bytes above the thresholds and the margin. The result is negative if the disk is short.
    fn spare(&self) -> i128 {
        let (free, total) = machine::disk(&self.all()).unwrap_or_default();
        i128::from(free) - i128::from(kept_free(&self.thresholds, [Signal::Nodefs, Signal::Imagefs], total))
    }

    fn lacks_inodes(&self) -> bool {
        let signals = [Signal::NodefsInodes, Signal::ImagefsInodes];
        machine::inodes(&self.all())
            .is_some_and(|(free, total)| free < kept_free(&self.thresholds, signals, total))
    }

    /// The bytes that a new image or snapshot can have. Directories in the trash are not measured.
    fn available(&self) -> u64 {
        let archive = |path: &Path| fs::metadata(path.join(ARCHIVE)).map_or(0, |found| found.len());
        let size =
            |path: PathBuf| match Kind::of(path.to_string_lossy().rsplit_once('@').unwrap_or_default().0) {
                Kind::Image => Image(&path).bytes(),
                Kind::Snapshot => archive(&path),
                Kind::Directory => 0,
            };
        let deleted: u64 = Trash::of(&self.all()).paths().map(size).sum();
        u64::try_from(self.spare() + i128::from(deleted)).unwrap_or_default()
    }

    /// The bytes that all images together can have. The result does not change when one is created or deleted.
    pub(crate) fn for_images(&self) -> u64 {
        let _turn = ALLOCATION.lock();
        let folders = entries(&self.all()).chain(entries(&self.all().join(CREATING_DIR)));
        let images =
            folders.filter(|folder| kind(folder) == Kind::Image).map(|folder| Image(&folder).bytes());
        images.sum::<u64>() + self.available()
    }

    /// Deletes the folders in the trash that have expired, and then the oldest ones while the disk is short.
    pub(crate) fn purge(&self) -> Result<()> {
        self.purge_until(0)
    }

    fn purge_until(&self, spare: u64) -> Result<()> {
        let is_short = || self.spare() < spare.into() || self.lacks_inodes();
        purge(&self.root, Timestamp::now(), is_short).map_err(Error::file("empty the trash in", &self.all()))
    }

    /// Checks that the disk can spare `bytes`.
    pub(super) fn check(&self, bytes: u64) -> Result<()> {
        let available = self.available();
        if bytes <= available {
            return Ok(());
        }
        let [needed, available] = [bytes.div_ceil(1 << 20), available >> 20]
            .map(|mebibytes| Quantity::from_bytes(mebibytes.cast_signed().saturating_mul(1 << 20)));
        Err(Error::Volume(format!(
            "the node's disk has too little space: {needed} are needed, and {available} are free above the eviction \
             thresholds. Delete volumes, snapshots or other files there, or enlarge the disk"
        )))
    }

    /// Frees `bytes` for `take`.
    pub(super) fn with<T>(&self, bytes: u64, take: impl FnOnce() -> Result<T>) -> Result<T> {
        let _turn = ALLOCATION.lock();
        self.check(bytes)?;
        self.purge_until(bytes)?;
        take()
    }

    /// Enlarges an image to `bytes`, also while pods use it. An interrupted call is completed by the next.
    pub(crate) fn grow(&self, name: &str, bytes: u64) -> Result<()> {
        if Kind::of(name) != Kind::Image {
            return Err(Error::Volume(format!("local volume {name} has no size")));
        }
        let hold = Hold::open(&self.root, name)?;
        let image = Image(&hold.0);
        self.with(bytes.saturating_sub(image.bytes()), || image.allocate(bytes))?;
        image.grow()
    }
}

/// The amount that stays free of the `total` that `signals` measure.
fn kept_free(thresholds: &[Threshold], signals: [Signal; 2], total: u64) -> u64 {
    let relevant = thresholds.iter().filter(|threshold| signals.contains(&threshold.signal));
    let highest = relevant.map(|threshold| threshold.min_available.of(total)).max().unwrap_or_default();
    highest.saturating_add((total / 100 * MARGIN_PERCENT).min(MAX_MARGIN_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::thresholds::{Settings, Thresholds};

    #[test]
    fn a_disk_is_short_before_pods_are_evicted() {
        let hard =
            [("nodefs.available", "10%"), ("imagefs.available", "15%"), ("memory.available", "90%")].into();
        let thresholds = Thresholds::new(&Settings { hard, ..Settings::default() }).unwrap().list(false);
        let check =
            |thresholds: &[Threshold], total| kept_free(thresholds, [Signal::Nodefs, Signal::Imagefs], total);
        assert_eq!([check(&thresholds, 1000), check(&[], 1000)], [200, 50]);
        assert_eq!(check(&thresholds, 1000 << 30), 154 << 30);
    }

    #[test]
    fn a_request_that_cannot_succeed_deletes_nothing() {
        let place = tempfile::tempdir().unwrap();
        let space =
            Space { root: place.path().into(), pods: place.path().join("pods"), thresholds: Vec::new() };
        super::super::tests::create(&space.root, "a").unwrap();
        super::super::remove(&space.root, &space.pods, "a", std::time::Duration::from_secs(60)).unwrap();
        let refusal = space.with(1 << 60, || Ok(())).unwrap_err().to_string();
        assert!(refusal.contains("1Ei are needed"), "{refusal}");
        assert!(super::super::is_in_trash(&space.root, "a"));
    }
}
