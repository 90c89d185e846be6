//! Measures a mounted image. Btrfs does not tell files from overhead, so the files are walked.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use meta::rules::local_volume::{IMAGE_DATA, Kind};
use parking_lot::Mutex;
use volume_model::disk::Usage;

use super::{
    FILE, Image, MOUNT,
    sizing::{Content, Facts, Level},
};
use crate::{Error, error::Result, folders::kind, os::tree};

/// A walk that takes longer is followed by a pause of `PAUSE_FACTOR` times its duration.
const SHORT_WALK: Duration = Duration::from_millis(50);
const PAUSE_FACTOR: u32 = 30;
/// The least that a file counts for, so that empty files cannot make an image grow.
const INODE_BYTES: u64 = 512;

/// The last walk of each image, by folder.
static WALKS: Mutex<BTreeMap<PathBuf, Walk>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy)]
struct Walk {
    /// The image's used bytes when it began.
    used: u64,
    /// The last write to the image before it. Shortening a file need not change the used bytes.
    modified: Option<SystemTime>,
    content: Content,
    pause_ends: Instant,
}

impl Image<'_> {
    /// The image's space. A change shows only after a sync, or after Btrfs' own commit every 30 s.
    pub(crate) fn level(&self) -> Result<Level> {
        let point = self.0.join(MOUNT);
        let read = || {
            let top = File::open(&point)?;
            if top.metadata()?.dev() == fs::metadata(self.0)?.dev() {
                return Err(io::Error::other("the image is not mounted"));
            }
            Ok(rustix::fs::fstatvfs(top)?)
        };
        let found = read().map_err(Error::file("measure", &point))?;
        let ballast = self.ballast().map(|(bytes, _)| bytes).sum();
        let size = (found.f_blocks * found.f_frsize).saturating_sub(ballast);
        Ok(Level { size, free: found.f_bavail * found.f_frsize, ballast })
    }

    /// The facts without a walk: all used space counts as files.
    pub(crate) fn estimate(&self) -> Result<Facts> {
        let level = self.level()?;
        Ok(Facts { record: self.record()?, level, content: Content { files: level.used(), overhead: 0 } })
    }

    /// The facts with the content of a recent walk. An idle image is not walked again.
    pub(crate) fn facts(&self) -> Result<Facts> {
        let facts = self.estimate()?;
        let Facts { record, level, .. } = facts;
        if level.size <= record.limit && level.used() < record.limit / 2 {
            return Ok(facts);
        }
        let last = WALKS.lock().get(self.0).copied();
        let is_unchanged = |walk: Walk| walk.used == level.used() && walk.modified == self.modified();
        match last {
            Some(walk) if is_unchanged(walk) || Instant::now() < walk.pause_ends => {
                Ok(Facts { content: walk.content, ..facts })
            }
            _ => self.walk(),
        }
    }

    /// The facts of this moment. Without the sync, deleted files would count as overhead.
    pub(crate) fn exact_facts(&self) -> Result<Facts> {
        self.sync()?;
        self.walk()
    }

    /// The time of the last write to the image's file.
    pub(super) fn modified(&self) -> Option<SystemTime> {
        fs::metadata(self.0.join(FILE)).ok()?.modified().ok()
    }

    fn walk(&self) -> Result<Facts> {
        let begun = Instant::now();
        let modified = self.modified();
        let before = self.level()?.used();
        let data = self.0.join(IMAGE_DATA);
        let (bytes, inodes) = tree::size(&data).map_err(Error::file("measure", &data))?;
        let facts = self.estimate()?;
        let used = before.min(facts.level.used());
        // Files that share blocks take less than their sum.
        let files = bytes.max(inodes * INODE_BYTES).min(used);
        let content = Content { files, overhead: used - files };
        let pause =
            if begun.elapsed() > SHORT_WALK { begun.elapsed() * PAUSE_FACTOR } else { Duration::ZERO };
        let mut walks = WALKS.lock();
        walks.retain(|folder, _| folder.exists());
        walks.insert(
            self.0.to_owned(),
            Walk { used: before, modified, content, pause_ends: Instant::now() + pause },
        );
        Ok(Facts { content, ..facts })
    }

    /// The use of the claim. Headroom and overhead count as neither used nor free.
    pub(crate) fn usage(&self) -> Result<Usage> {
        self.sync()?;
        self.facts().map(usage)
    }
}

fn usage(facts: Facts) -> Usage {
    let used = facts.content.files;
    Usage { used, free: facts.record.limit.saturating_sub(used).min(facts.level.free) }
}

/// The capacity and use of the claim whose pods get `path`; `None` if it is not in an image.
pub fn of_claim(path: &Path) -> Option<(u64, Usage)> {
    let folder = path.ancestors().nth(2)?;
    if !path.ends_with(IMAGE_DATA) || kind(folder) != Kind::Image {
        return None;
    }
    let mut facts = Image(folder).estimate().ok()?;
    // A request for metrics must not wait for a walk.
    if facts.level.size > facts.record.limit
        && let Some(walk) = WALKS.lock().get(folder)
    {
        facts.content = walk.content;
    }
    Some((facts.record.limit, usage(facts)))
}
