//! The snapshots that a volume shares with its standby. They outlast the kubelet, so that only changes are sent after a restart.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use jiff::Timestamp;
use meta::rules::local_volume::IMAGE_DATA;
use parking_lot::Mutex;

use super::{Image, MOUNT, Snapshot, delete_snapshot};
use crate::{Error, error::Result, os::program};

const PREFIX: &str = "moment-";
/// Two writes that are closer than this may give a file the same time.
const CLOCK_TICK: Duration = Duration::from_secs(2);

/// The snapshot that each image was last found to equal, with the last write to its file before that.
static UNCHANGED: Mutex<BTreeMap<PathBuf, (Timestamp, SystemTime)>> = Mutex::new(BTreeMap::new());

/// The output of `btrfs subvolume show`.
pub(super) struct Subvolume {
    uuid: String,
    /// The UUID of the subvolume that it is a snapshot of.
    pub(super) parent: Option<String>,
    /// The transactions of its creation and of its last change.
    created: u64,
    changed: u64,
}

impl Subvolume {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let shown = program::output("btrfs", &["subvolume", "show"], &[path])?;
        Self::parse(&shown)
            .ok_or_else(|| Error::Volume("the output of btrfs subvolume show has an unknown format".into()))
    }

    fn parse(shown: &str) -> Option<Self> {
        let field = |name: &str| shown.lines().find_map(|line| Some(line.trim().strip_prefix(name)?.trim()));
        Some(Self {
            uuid: field("UUID:")?.into(),
            parent: field("Parent UUID:").filter(|uuid| *uuid != "-").map(str::to_owned),
            created: field("Gen at creation:")?.parse().ok()?,
            changed: field("Generation:")?.parse().ok()?,
        })
    }
}

impl Image<'_> {
    /// The snapshot of this time, which need not exist.
    pub(crate) fn moment(&self, time: Timestamp) -> Snapshot {
        let path = self.0.join(MOUNT).join(format!("{PREFIX}{}", time.as_nanosecond()));
        Snapshot { path, is_temporary: false, is_revoked: Arc::default() }
    }

    pub(crate) fn has_moments(&self) -> bool {
        self.entries_with(PREFIX).next().is_some()
    }

    /// Deletes these snapshots, except the one to `keep`.
    pub(crate) fn remove_moments(&self, keep: Option<Timestamp>) -> Result<()> {
        let kept = keep.map(|time| self.moment(time).path.clone());
        let mut others = self.entries_with(PREFIX).filter(|path| Some(path) != kept.as_ref());
        others.try_for_each(|path| delete_snapshot(&path))
    }

    /// Whether the data still equal a snapshot. For an idle image, this writes nothing and runs no program.
    pub(crate) fn is_unchanged_since(&self, time: Timestamp) -> Result<bool> {
        let begun = SystemTime::now();
        self.sync()?;
        let state = self.modified().map(|modified| (time, modified));
        if state.is_some() && UNCHANGED.lock().get(self.0) == state.as_ref() {
            return Ok(true);
        }
        let data = Subvolume::read(&self.0.join(IMAGE_DATA))?;
        let snapshot = Subvolume::read(&self.moment(time).path)?;
        let is_unchanged = snapshot.parent == Some(data.uuid) && data.changed <= snapshot.created;
        let mut known = UNCHANGED.lock();
        known.retain(|folder, _| folder.exists());
        known.extend(
            state
                .filter(|(_, modified)| is_unchanged && *modified + CLOCK_TICK < begun)
                .map(|state| (self.0.to_owned(), state)),
        );
        Ok(is_unchanged)
    }
}
