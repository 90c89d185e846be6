//! The space on the disk of the local volumes.
//!
//! Invariants:
//! - Images and snapshots never take the space that keeps the node from evicting pods.
//! - The trash counts as free, and is emptied only as far as a request that can succeed needs it.
//! - A VolumeSnapshot deletes no unexpired data of another namespace.
//! - The deleted data of a claim that was created again do not count as free, and no request deletes them.

mod headroom;
mod purge;

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use meta::{
    quantity::Quantity,
    rules::local_volume::{Kind, is_name},
};
use parking_lot::Mutex;
use volume_model::disk::{Label, Role};

use self::purge::{Worth, purge, ranked};
use super::{
    CREATING_DIR, FOLDER,
    copy::ARCHIVE,
    entries,
    image::{self, Image},
    kind, labels,
    trash::{Entry, Trash},
};
use crate::{
    Error,
    error::Result,
    os::{self, blocking},
};

/// The distance that is kept from the eviction thresholds, in percent of the disk and at most in bytes.
const MARGIN_PERCENT: u64 = 5;
const MAX_MARGIN_BYTES: u64 = 4 << 30;

/// Keeps two requests from getting the same free space.
static ALLOCATION: Mutex<()> = Mutex::new(());

/// A quantity of a disk that can run out.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Resource {
    /// The space.
    Bytes,
    /// The number of files.
    Inodes,
}

/// The disk of a kubelet's local volumes.
#[derive(Clone)]
pub struct Space {
    pub(crate) root: PathBuf,
    pub(crate) pods: PathBuf,
    pub(super) threshold: Arc<dyn Fn(Resource, u64) -> u64 + Send + Sync>,
    /// Whether the space is for a VolumeSnapshot.
    is_for_snapshot: bool,
}

impl Space {
    /// The disk of the kubelet with these directories. `threshold` returns the free amount of a total below which pods
    /// are evicted.
    pub fn new(
        root: &Path,
        pods: &Path,
        threshold: impl Fn(Resource, u64) -> u64 + Send + Sync + 'static,
    ) -> Self {
        Self { root: root.into(), pods: pods.into(), threshold: Arc::new(threshold), is_for_snapshot: false }
    }

    /// Runs `work` on a thread of its own. Work with the same `purpose` on a folder takes turns. The empty name stands
    /// for all folders.
    pub async fn on_folder<T: Send + 'static>(
        self,
        name: String,
        (purpose, limit): (&'static str, Duration),
        work: impl FnOnce(&Self, &str) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let folder = self.all().join(&name);
        let done = blocking::call(&folder, purpose, limit, move |_| work(&self, &name)).await;
        done.map_err(Error::file("reach", &folder))?
    }

    /// The disk for a VolumeSnapshot. Claims may take any namespace's trash, because no quota counts that: one tenant
    /// could otherwise keep the others' pods from starting.
    pub(crate) fn for_snapshot(&self) -> Self {
        Self { is_for_snapshot: true, ..self.clone() }
    }

    /// The highest worth that a request may delete.
    fn reach(&self) -> Worth {
        if self.is_for_snapshot { Worth::Ordinary } else { Worth::Foreign }
    }

    fn all(&self) -> PathBuf {
        self.root.join(FOLDER)
    }

    /// The free bytes above the thresholds and the margin. The result is negative if the disk is short.
    fn spare(&self) -> i128 {
        let (free, total) = os::free_bytes(&self.all()).unwrap_or_default();
        i128::from(free) - i128::from(self.kept_free(Resource::Bytes, total))
    }

    /// The amount that stays free of a `total`.
    fn kept_free(&self, resource: Resource, total: u64) -> u64 {
        (self.threshold)(resource, total).saturating_add(margin(total))
    }

    /// Whether the disk's bytes or inodes have used more than `percent` of the margin.
    fn is_short(&self, percent: u64) -> bool {
        let is_below = |found: Option<(u64, u64)>, resource| {
            found.is_some_and(|(free, total)| {
                free + margin(total) * percent / 100 < self.kept_free(resource, total)
            })
        };
        is_below(os::free_bytes(&self.all()), Resource::Bytes)
            || is_below(os::free_inodes(&self.all()), Resource::Inodes)
    }

    fn images(&self) -> impl Iterator<Item = PathBuf> {
        folders(&self.root).filter(|folder| kind(folder) == Kind::Image)
    }

    /// The spare bytes without those that images have lost to holes, and will take again.
    fn unpromised(&self) -> i128 {
        let promised: u64 = self.images().map(|folder| Image(&folder).holes()).sum();
        self.spare() - i128::from(promised)
    }

    /// The bytes that a new image can have.
    pub(crate) fn available(&self) -> u64 {
        self.available_with(&ranked(&self.root, Timestamp::now(), None))
    }

    /// Directories in the trash are not measured.
    fn available_with(&self, trash: &[(Worth, Entry)]) -> u64 {
        let size = |entry: &Entry| match Kind::of(&entry.name) {
            Kind::Image => Image(&self.path_of(entry)).allocated(),
            Kind::Snapshot => image::allocated(&self.path_of(entry).join(ARCHIVE)),
            Kind::Directory => 0,
        };
        let displaceable = trash.iter().filter(|(worth, _)| *worth <= self.reach());
        let deleted: u64 = displaceable.map(|(_, entry)| size(entry)).sum();
        u64::try_from(self.unpromised() + i128::from(deleted)).unwrap_or_default()
    }

    fn path_of(&self, entry: &Entry) -> PathBuf {
        Trash::of(&self.all()).path(&entry.name, entry.expires)
    }

    /// The bytes that the claims of all images together can have. The result does not change when one is created.
    pub(crate) fn for_images(&self) -> u64 {
        let _turn = ALLOCATION.lock();
        let claimed = |folder: PathBuf| {
            let image = Image(&folder);
            let recorded = image.record().unwrap_or_default().claimed;
            scheduled_bytes(image.bytes(), recorded, label(&self.root, name_of(&folder)).as_ref())
        };
        self.images().map(claimed).sum::<u64>() + self.available()
    }

    /// As `Self::for_images`; the error says why the node cannot hold images.
    pub fn offer(&self) -> std::result::Result<u64, &'static str> {
        image::obstacle(&self.all()).map_or_else(|| Ok(self.for_images()), Err)
    }

    /// Deletes the folders in the trash that have expired, and then others while the disk is short. Requests can take
    /// all space up to the margin, so a namespace's data stay until half of that is used too.
    pub(super) fn purge(&self) -> Result<()> {
        self.purge_while(None, |worth| self.is_short(if worth >= Worth::Foreign { 50 } else { 0 }))
    }

    fn purge_while(&self, owner: Option<&Label>, is_needed: impl Fn(Worth) -> bool) -> Result<()> {
        purge(&self.root, Timestamp::now(), owner, is_needed)
            .map_err(Error::file("empty the trash in", &self.all()))
    }

    /// Checks that the disk can spare `bytes` for the volume with the label `owner`.
    pub(super) fn check(&self, bytes: u64, owner: Option<&Label>) -> Result<()> {
        let trash = ranked(&self.root, Timestamp::now(), owner);
        let available = self.available_with(&trash);
        if bytes <= available {
            return Ok(());
        }
        let [needed, available] = [bytes.div_ceil(1 << 20), available >> 20]
            .map(|mebibytes| Quantity::from_bytes(mebibytes.cast_signed().saturating_mul(1 << 20)));
        let kept = trash.iter().filter(|(worth, _)| *worth == Worth::Predecessor);
        let kept: Vec<String> = kept.map(|(_, entry)| self.path_of(entry).display().to_string()).collect();
        let advice = if trash.iter().any(|(worth, _)| *worth == Worth::Foreign) && self.is_for_snapshot {
            format!(
                "Deleted data of other namespaces are kept for trireme undo. Wait until they expire, or delete them in {} \
                 on the node",
                Trash::of(&self.all()).directory().display()
            )
        } else if kept.is_empty() {
            "Delete volumes, snapshots or other files there, or enlarge the disk".to_owned()
        } else {
            format!(
                "A claim was deleted and created again, and its former data are kept in {}. Run trireme undo to get them \
                 back, or delete that folder on the node",
                kept.join(" and ")
            )
        };
        Err(Error::Volume(format!(
            "the node's disk has too little space: {needed} are needed, and {available} are free above the eviction \
             thresholds. {advice}"
        )))
    }

    /// Frees `bytes` for `take`. `owner` is the label of the volume that gets them.
    pub(crate) fn with<T>(
        &self,
        bytes: u64,
        owner: Option<&Label>,
        take: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let _turn = ALLOCATION.lock();
        self.check(bytes, owner)?;
        let is_short = || self.unpromised() < bytes.into() || self.is_short(0);
        self.purge_while(owner, |worth| worth <= self.reach() && is_short())?;
        take()
    }
}

/// The folders outside the trash, with those that are being created.
fn folders(root: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let all = root.join(FOLDER);
    entries(&all).chain(entries(&all.join(CREATING_DIR))).filter(|folder| is_name(name_of(folder)))
}

fn name_of(folder: &Path) -> &str {
    folder.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

/// An unreadable label must not keep a full disk from being purged.
fn label(root: &Path, name: &str) -> Option<Label> {
    labels::read(root, name).ok().flatten()
}

/// The part of an image of `bytes` that the scheduler subtracts for a PersistentVolume.
fn scheduled_bytes(bytes: u64, recorded: u64, label: Option<&Label>) -> u64 {
    match label {
        Some(Label { role: Role::Staged | Role::Standby(_) | Role::Moved(_), .. }) => 0,
        _ if recorded > 0 => bytes.min(recorded),
        Some(label) => bytes.min(label.image_bytes()),
        None => bytes,
    }
}

fn margin(total: u64) -> u64 {
    (total / 100 * MARGIN_PERCENT).min(MAX_MARGIN_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_short_before_pods_are_evicted() {
        let space = Space::new(Path::new(""), Path::new(""), |_, total| total / 100 * 15);
        assert_eq!([1000, 1000 << 30].map(|total| space.kept_free(Resource::Bytes, total)), [200, 154 << 30]);
    }

    #[test]
    fn only_the_claimed_part_of_an_image_is_published() {
        for (recorded, role, expect) in [
            (232, Some(Role::Current), 232),
            (0, Some(Role::Current), 132),
            (0, Some(Role::Staged), 0),
            (600, None, 500),
            (0, None, 500),
        ] {
            let label = role.map(|role| Label {
                volume: "a".into(),
                claim: None,
                capacity: 100 << 20,
                generation: 0,
                role,
                standby: None,
            });
            assert_eq!(scheduled_bytes(500 << 20, recorded << 20, label.as_ref()), expect << 20, "{label:?}");
        }
    }

    #[test]
    fn a_request_that_cannot_succeed_deletes_nothing() {
        let place = tempfile::tempdir().unwrap();
        let space = super::super::tests::space(place.path());
        super::super::tests::create(&space.root, "a").unwrap();
        super::super::lifecycle::remove(&space.root, &space.pods, "a", Duration::from_secs(60)).unwrap();
        let refusal = space.with(1 << 60, None, || Ok(())).unwrap_err().to_string();
        assert!(refusal.contains("1Ei are needed"), "{refusal}");
        assert!(super::super::is_in_trash(&space.root, "a"));
    }
}
