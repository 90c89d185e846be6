//! The file names in one member's archive folder: bases (`backup/file.rs`) and segments (`segment.rs`).
//!
//! Invariants:
//! - A name gives the file's log indexes, so a gap is visible without reading files.
//! - A file gets its final name only once it is complete and synced.
//! - A file needed for any time within the retention is kept.

use crate::mvcc::revision::Position;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The suffix of the segment that is being written.
pub(crate) const PARTIAL_SUFFIX: &str = ".part";

/// A full snapshot.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Base {
    pub(crate) at: Position,
    pub(crate) path: PathBuf,
}

/// A file of consecutive log entries.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Segment {
    pub(crate) first: u64,
    /// `None` while the segment is being written, or if its writer crashed.
    pub(crate) last: Option<u64>,
    pub(crate) path: PathBuf,
}

/// A folder's bases and segments, ordered by log index.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Listing {
    pub(crate) bases: Vec<Base>,
    pub(crate) segments: Vec<Segment>,
}

pub(crate) fn base_name(at: Position) -> String {
    format!("base-{:020}-{:020}-{:015}.db", at.index, at.revision, at.time)
}

/// The name of a segment that is complete, or of one that is being written.
pub(crate) fn segment_name(first: u64, last: Option<u64>) -> String {
    last.map_or_else(
        || format!("log-{first:020}{PARTIAL_SUFFIX}"),
        |last| format!("log-{first:020}-{last:020}"),
    )
}

/// The folder of a member whose store was set back `generation` times.
pub(super) fn of_generation(first: &Path, generation: u64) -> PathBuf {
    let mut path = first.as_os_str().to_owned();
    if generation > 0 {
        path.push(format!("-{generation}"));
    }
    path.into()
}

/// The highest generation among a member's folders. The earlier ones may have expired.
pub(super) fn last_generation(first: &Path) -> io::Result<u64> {
    let entries = match fs::read_dir(first.parent().unwrap_or(first)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let prefix = format!("{}-", first.file_name().unwrap_or_default().to_string_lossy());
    let names = entries.iter().map(fs::DirEntry::file_name);
    Ok(names.filter_map(|name| name.to_str()?.strip_prefix(&prefix)?.parse::<u64>().ok()).max().unwrap_or(0))
}

impl Listing {
    pub(crate) fn read(folder: &Path) -> io::Result<Self> {
        let paths = fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
        Ok(Self::of(paths.collect::<io::Result<Vec<_>>>()?))
    }

    /// The bases and segments among the files of one folder.
    pub(crate) fn of(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let mut listing = Self::default();
        for path in paths {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if let Some(at) = parse_base(&name) {
                listing.bases.push(Base { at, path });
            } else if let Some((first, last)) = parse_segment(&name) {
                listing.segments.push(Segment { first, last, path });
            }
        }
        listing.bases.sort_by_key(|base| base.at.index);
        // An unfinished segment sorts after a finished one with the same first entry.
        listing.segments.sort_by_key(|segment| (segment.first, segment.last.is_none()));
        listing
    }

    /// The paths of all bases and segments.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &Path> {
        let bases = self.bases.iter().map(|base| base.path.as_path());
        bases.chain(self.segments.iter().map(|segment| segment.path.as_path()))
    }

    /// Returns the segments that follow index `after` without a gap, and the last log index that they hold
    /// according to their file names. An unfinished segment ends the chain.
    pub(crate) fn chain(&self, after: u64) -> (Vec<&Segment>, u64) {
        let (mut end, mut chain) = (after, Vec::new());
        for segment in &self.segments {
            if segment.first > end + 1 {
                break;
            }
            match segment.last {
                Some(last) if last > end => {
                    end = last;
                    chain.push(segment);
                }
                Some(_) => {}
                None => {
                    chain.push(segment);
                    break;
                }
            }
        }
        (chain, end)
    }

    /// The index after which archiving resumes. `None` if a base must be written first.
    pub(crate) fn end(&self) -> Option<u64> {
        let newest = self.bases.last()?.at.index;
        let ends = |base: &Base| self.chain(base.at.index).1;
        // The newest base may have been written while the segments still lagged behind it. In that case
        // archiving resumes where the segments after the previous base end.
        let before = self.bases.iter().rev().nth(1).map_or(newest, ends);
        let after = self.chain(newest).1;
        Some(if before < newest && after == newest { before } else { after })
    }

    /// The files that are needed only to restore to a point earlier than `time`.
    pub(crate) fn outdated(&self, time: i64) -> Vec<&Path> {
        let Some(keep) = self.bases.iter().rev().find(|base| base.at.time <= time) else { return Vec::new() };
        let bases = self.bases.iter().filter(|base| base.at.index < keep.at.index).map(|base| &base.path);
        let old = |segment: &&Segment| segment.last.is_some_and(|last| last <= keep.at.index);
        let segments = self.segments.iter().filter(old).map(|segment| &segment.path);
        bases.chain(segments).map(PathBuf::as_path).collect()
    }

    /// Returns the time of the oldest base for which that base and all later files fit into `bytes`. If there
    /// is no such base, returns the time of the newest one.
    pub(crate) fn oldest_time_within(&self, bytes: u64, size: impl Fn(&Path) -> u64) -> Option<i64> {
        let total: u64 = self.paths().map(&size).sum();
        let fits = |base: &&Base| {
            total.saturating_sub(self.outdated(base.at.time).into_iter().map(&size).sum()) <= bytes
        };
        self.bases.iter().find(fits).or(self.bases.last()).map(|base| base.at.time)
    }
}

fn parse_base(name: &str) -> Option<Position> {
    let mut parts = name.strip_prefix("base-")?.strip_suffix(".db")?.split('-');
    let at = Position {
        index: parts.next()?.parse().ok()?,
        revision: parts.next()?.parse().ok()?,
        time: parts.next()?.parse().ok()?,
    };
    parts.next().is_none().then_some(at)
}

fn parse_segment(name: &str) -> Option<(u64, Option<u64>)> {
    let name = name.strip_prefix("log-")?;
    if let Some(first) = name.strip_suffix(PARTIAL_SUFFIX) {
        return Some((first.parse().ok()?, None));
    }
    let (first, last) = name.split_once('-')?;
    Some((first.parse().ok()?, Some(last.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(bases: &[(u64, i64)], segments: &[(u64, Option<u64>)]) -> Listing {
        let folder = tempfile::tempdir().unwrap();
        let touch = |name: String| fs::write(folder.path().join(name), "").unwrap();
        for (index, time) in bases {
            touch(base_name(Position { index: *index, revision: 1, time: *time }));
        }
        segments.iter().for_each(|(first, last)| touch(segment_name(*first, *last)));
        ["base.part", "lock", "log-x", "log-1-2-3"].iter().for_each(|name| touch((*name).to_owned()));
        Listing::read(folder.path()).unwrap()
    }

    #[test]
    fn a_segment_chain_ends_at_a_gap() {
        let check = |after: u64, segments: &[(u64, Option<u64>)], expect: (usize, u64)| {
            let listing = listing(&[], segments);
            let (chain, end) = listing.chain(after);
            assert_eq!((chain.len(), end), expect, "{segments:?} after {after}");
        };
        check(0, &[], (0, 0));
        check(0, &[(1, Some(5)), (6, Some(9))], (2, 9));
        check(7, &[(1, Some(5)), (6, Some(9))], (1, 9));
        check(0, &[(1, Some(5)), (7, Some(9))], (1, 5));
        check(0, &[(2, Some(5))], (0, 0));
        check(3, &[(1, Some(5)), (6, None)], (2, 5));
        check(0, &[(1, Some(5)), (1, None), (6, Some(9))], (2, 5));
        check(9, &[(1, Some(5)), (6, Some(9)), (10, None)], (1, 9));
    }

    #[test]
    fn files_within_the_retention_period_are_kept() {
        let listing = listing(
            &[(0, 100), (10, 200), (20, 300)],
            &[(1, Some(8)), (9, Some(12)), (13, Some(20)), (21, None)],
        );
        let check = |time: i64, expect: usize| {
            let outdated = listing.outdated(time);
            assert_eq!(outdated.len(), expect, "{outdated:?} before {time}");
        };
        check(50, 0);
        check(150, 0);
        check(250, 2);
        check(300, 5);
        check(900, 5);
        for (files, from) in [(7, 100), (6, 200), (5, 200), (4, 300), (1, 300)] {
            assert_eq!(listing.oldest_time_within(files, |_| 1), Some(from), "space for {files} files");
        }
    }
}
