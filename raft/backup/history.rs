//! Read access to an archive for other crates: which files a point in time needs, and the keys at that time.
//!
//! A restored cluster writes to new folders, so an archive may hold several histories, one after the other.

use super::{
    error::BackupError,
    file::SnapshotFile,
    flags::NewMember,
    plan::{self, Goal},
    replay::Replay,
    report, restore,
    target::Target,
};
use crate::{
    archive::folder::{Listing, PARTIAL_SUFFIX, Segment},
    mvcc::{
        command::KeyValue,
        revision::KeyRange,
        state::{State, Values},
    },
    storage::{schema, values::Disk},
};
use bytes::Bytes;
use jiff::Timestamp;
use std::path::{Path, PathBuf};
use tokio_util::sync::CancellationToken;

/// The files of one member's folder. Only their names are used, so they need not be local.
#[derive(Debug)]
pub struct Files(Listing);

impl Files {
    /// Takes the bases and segments among these paths.
    pub fn new(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        Self(Listing::of(paths))
    }

    /// Whether a file is still being appended to. All others never change.
    pub fn is_growing(path: &Path) -> bool {
        path.to_string_lossy().ends_with(PARTIAL_SUFFIX)
    }

    /// All bases and segments.
    pub fn all(&self) -> impl Iterator<Item = &Path> {
        self.0.paths()
    }

    /// The files that are needed only to restore to a point earlier than `time`.
    pub fn outdated(&self, time: Timestamp) -> Vec<&Path> {
        self.0.outdated(time.as_millisecond())
    }

    /// The files that [`locate`] and a restore must read to reach `time`; `None` means the latest state.
    pub fn needed(&self, time: Option<Timestamp>) -> Vec<&Path> {
        let bases = &self.0.bases;
        let place = bases.iter().rposition(|base| goal(time).allows(base.at)).unwrap_or(0);
        let Some(base) = bases.get(place) else { return Vec::new() };
        // If nothing was written around `time`, the mark that shows the archive to be complete up to then may
        // be in the first segment after the next base, so include that segment.
        let end = bases.get(place + 1).map_or(u64::MAX, |next| next.at.index + 1);
        let segments = self.0.chain(base.at.index).0.into_iter();
        let segments = segments.take_while(|segment: &&Segment| segment.first <= end);
        std::iter::once(base.path.as_path()).chain(segments.map(|segment| segment.path.as_path())).collect()
    }
}

/// A point in time, and the member folder that covers it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Moment {
    /// The folder.
    pub folder: PathBuf,
    /// The time.
    pub time: Timestamp,
}

/// Finds a point in time in `--archive-dir` directories; `None` means the latest.
///
/// # Errors
///
/// [`BackupError::Unreachable`] names the nearest time that the archives cover.
pub fn locate(archives: &[&Path], time: Option<Timestamp>) -> Result<Moment, BackupError> {
    let (mut ends, mut begins) = (Vec::new(), Vec::new());
    for archive in archives.iter().filter(|archive| archive.exists()) {
        for folder in plan::folders(archive, 2).map_err(|source| plan::read(archive, source))? {
            let listing = Listing::read(&folder).map_err(|source| plan::read(&folder, source))?;
            begins.extend(listing.bases.first().map(|base| base.at.time));
            ends.extend(plan::plan(&listing, goal(time))?.map(|plan| (plan.end.time, folder)));
        }
    }
    let why = match (ends.into_iter().max(), begins.into_iter().min()) {
        (Some((end, folder)), _) if time.is_none_or(|time| time.as_millisecond() <= end) => {
            let time = time.unwrap_or_else(|| Timestamp::from_millisecond(end).unwrap_or_default());
            return Ok(Moment { folder, time });
        }
        (Some((end, _)), _) => format!("the last moment before it is {}", report::time(end)),
        (None, Some(begin)) => format!("it begins at {}", report::time(begin)),
        (None, None) => "it is empty".into(),
    };
    Err(BackupError::Unreachable { goal: goal(time).to_string(), why })
}

fn goal(time: Option<Timestamp>) -> Goal {
    time.map_or(Goal::Latest, |time| Goal::Time(time.as_millisecond()))
}

impl Moment {
    /// The earliest moment from which the folder has every change until this one.
    ///
    /// # Errors
    ///
    /// When the folder cannot be read.
    pub fn earliest(&self) -> Result<Self, BackupError> {
        let listing = Listing::read(&self.folder).map_err(|source| plan::read(&self.folder, source))?;
        for time in listing.bases.iter().map(|base| base.at.time) {
            let end = plan::plan(&listing, Goal::Time(time))?.map(|plan| plan.end.time);
            if end >= Some(self.time.as_millisecond()) {
                let time = Timestamp::from_millisecond(time).unwrap_or_default().min(self.time);
                return Ok(Self { folder: self.folder.clone(), time });
            }
        }
        Ok(self.clone())
    }

    /// The keys at this time.
    ///
    /// # Errors
    ///
    /// When a file of the archive is damaged, or `scratch` cannot be written.
    pub fn keys(&self, scratch: &Path) -> Result<Keys, BackupError> {
        let (goal, never) = (goal(Some(self.time)), CancellationToken::new());
        let plan = plan::find(&self.folder, goal)?;
        let target = rebuild(&plan.base.path, scratch)?;
        Replay::new(target.engine(), &plan)?.run(goal, &plan, &never)?;
        Keys::new(target, scratch)
    }

    /// Calls `visit` for each change after this time, in order, with its time, its key, and its value unless
    /// it is a deletion. Returns the time at which the folder ends or has its next gap.
    ///
    /// # Errors
    ///
    /// As [`Self::keys`].
    pub fn later_changes(
        &self,
        scratch: &Path,
        mut visit: impl FnMut(Timestamp, &str, Option<&Bytes>),
    ) -> Result<Timestamp, BackupError> {
        let (plan, never) = (plan::find(&self.folder, goal(Some(self.time)))?, CancellationToken::new());
        let target = rebuild(&plan.base.path, scratch)?;
        let timestamp = |time| Timestamp::from_millisecond(time).unwrap_or_default();
        let mut observer = |time: i64, kv: &KeyValue| {
            if let Some(key) = std::str::from_utf8(&kv.key).ok().filter(|_| time > self.time.as_millisecond())
            {
                visit(timestamp(time), key, (!kv.is_deletion()).then_some(&kv.value));
            }
        };
        Replay::new(target.engine(), &plan)?.observed_by(&mut observer).run(Goal::Latest, &plan, &never)?;
        Ok(timestamp(plan.end.time))
    }
}

/// The keys of a store. They are rebuilt in a scratch folder, and removed from it when this is dropped.
pub struct Keys {
    target: Target,
    state: State,
    all: KeyRange,
    scratch: PathBuf,
}

impl Keys {
    /// The keys in a snapshot file.
    ///
    /// # Errors
    ///
    /// When the file is damaged, or `scratch` cannot be written.
    pub fn of_snapshot(file: &Path, scratch: &Path) -> Result<Self, BackupError> {
        Self::new(rebuild(file, scratch)?, scratch)
    }

    fn new(target: Target, scratch: &Path) -> Result<Self, BackupError> {
        let (state, _) = schema::load(target.engine()).map_err(|source| plan::read(scratch, source))?;
        Ok(Self { target, state, all: KeyRange::all(), scratch: scratch.into() })
    }

    /// The `wanted` keys in order, with their values, which are read one at a time.
    pub fn values(
        &self,
        wanted: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = Result<(String, Bytes), BackupError>> {
        self.state.index.alive(&self.all).filter_map(move |(key, live)| {
            let key = std::str::from_utf8(key).ok().filter(|key| wanted(key))?;
            let loaded = Disk(self.target.engine()).load(live.modified).transpose()?;
            let loaded = loaded.map_err(|source| plan::read(&self.scratch, source));
            Some(loaded.map(|kv| (key.to_owned(), kv.value.clone())))
        })
    }
}

/// The state of a snapshot file, under `scratch`.
fn rebuild(file: &Path, scratch: &Path) -> Result<Target, BackupError> {
    let file = SnapshotFile::open(file, false)?;
    let target = Target::begin(NewMember::alone(scratch.join("state")))?;
    restore::fill(&target, &file, &CancellationToken::new())?;
    Ok(target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        archive::folder::{base_name, segment_name},
        mvcc::revision::Position,
    };

    #[test]
    fn a_point_in_time_needs_one_base_and_the_segments_up_to_the_next_base() {
        let bases =
            [(0, 100), (10, 200)].map(|(index, time)| base_name(Position { index, revision: 1, time }));
        let log = [(1, Some(10)), (11, Some(20)), (21, None)].map(|(first, last)| segment_name(first, last));
        let files = Files::new(bases.iter().chain(&log).map(PathBuf::from));
        let check = |time: Option<i64>, expect: [&String; 3]| {
            let time = time.map(|time| Timestamp::from_millisecond(time).unwrap());
            assert_eq!(files.needed(time), expect.map(Path::new), "{time:?}");
        };
        check(Some(50), [&bases[0], &log[0], &log[1]]);
        check(Some(199), [&bases[0], &log[0], &log[1]]);
        check(Some(200), [&bases[1], &log[1], &log[2]]);
        check(None, [&bases[1], &log[1], &log[2]]);
    }
}
