//! Decides how large an image must be, so that its pods can keep files of their claim's size.
//!
//! Files are overwritten in place, except once after each snapshot, even a deleted one. Btrfs frees an extent only when all
//! of it is overwritten. An image therefore gets headroom for a second copy of its data, before a pod needs it.
//!
//! Invariants:
//! - Headroom is for files within the limit. Ballast takes it from a pod whose files exceed the limit.
//! - No decision makes an image larger than `MAX_FACTOR` times its limit.

use serde::{Deserialize, Serialize};

pub(crate) const MIB: u64 = 1 << 20;
/// The claim, partly overwritten extents, two snapshots, and their metadata.
pub(crate) const MAX_FACTOR: u64 = 5;
/// The overhead that fits into the bytes that an image has beyond its claim.
const INCLUDED_BYTES: u64 = 16 * MIB;
/// The free space with which Btrfs can take a snapshot.
const WORKING_BYTES: u64 = 16 * MIB;
/// The growth of a full image, in which not even a truncation would succeed. A full image shows up to this much as free.
pub(super) const RELIEF_BYTES: u64 = 4 * MIB;
/// The kernel neither grows nor shrinks a file system to less.
pub(crate) const MIN_RESIZED_BYTES: u64 = 256 * MIB;
/// Snapshots wait while an image shrinks, so it does in steps.
const MAX_SHRINK_BYTES: u64 = 1024 * MIB;

/// The facts about an image that its file system does not show.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Record {
    /// The size that the scheduler counts for its volume; zero until that is known.
    pub(crate) claimed: u64,
    /// The size without headroom. It exceeds `claimed` if a copy brought more files than the claim holds.
    pub(crate) limit: u64,
    /// The bytes in use at the last snapshot. Their next overwrite needs new blocks.
    pub(crate) shared: u64,
    /// Whether it has files that were made without `nodatacow`. Each overwrite of those needs new blocks.
    pub(crate) always_copies: bool,
    /// Whether no pod has used it since it was filled.
    pub(crate) is_new: bool,
}

/// The space of a mounted image.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Level {
    /// The size of the file system without its ballast.
    pub(crate) size: u64,
    pub(crate) free: u64,
    pub(crate) ballast: u64,
}

/// The two parts of an image's used space.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Content {
    pub(crate) files: u64,
    /// Metadata, snapshots, and the overwritten parts of extents.
    pub(crate) overhead: u64,
}

/// The input of the decisions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    pub(crate) record: Record,
    pub(crate) level: Level,
    pub(crate) content: Content,
}

/// The steps that an image's recent past permits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permits {
    /// Relief for files beyond the limit.
    pub(crate) relief: bool,
    pub(crate) defragment: bool,
    pub(crate) shrink: bool,
}

/// A change of an image.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Step {
    GrowTo(u64),
    AddBallast(u64),
    Defragment,
    ShrinkTo(u64),
}

impl Level {
    pub(crate) fn used(self) -> u64 {
        self.size.saturating_sub(self.free)
    }

    /// The size at which `bytes` more can be written; `None` if they can now.
    pub(crate) fn size_for(self, bytes: u64) -> Option<u64> {
        let missing = with_metadata(bytes).saturating_add(RELIEF_BYTES).checked_sub(self.free)?;
        Some(self.size.saturating_add(missing).saturating_add(WORKING_BYTES))
    }
}

impl Record {
    /// The size at which the claim fits beside `overhead`. It is rounded up, so that an image grows seldom.
    fn size_with(self, overhead: u64) -> u64 {
        if overhead <= INCLUDED_BYTES {
            return self.limit;
        }
        let step = (self.limit / 32).max(INCLUDED_BYTES).next_multiple_of(MIB);
        self.limit.saturating_add(with_metadata(overhead).next_multiple_of(step))
    }

    fn max_size(self) -> u64 {
        self.limit.saturating_mul(MAX_FACTOR)
    }

    /// The size at which pods can overwrite all their data and fill their claim, without the kubelet's help.
    pub(crate) fn size_for_overwrites(self, used: u64) -> u64 {
        let copied = if self.always_copies { used } else { self.shared.min(used) };
        self.size_with(copied).min(self.max_size())
    }
}

impl Facts {
    pub(crate) fn exceeds_limit(self) -> bool {
        self.content.files > self.record.limit
    }

    /// Whether overhead takes a part of the claim at this moment.
    pub(crate) fn is_claim_reduced(self) -> bool {
        self.level.size + INCLUDED_BYTES < self.record.limit + self.content.overhead
    }

    /// The size that a snapshot needs. The error says why there can be none.
    pub(crate) fn size_for_snapshot(self) -> Result<u64, &'static str> {
        let Self { record, level, content } = self;
        let size =
            if self.exceeds_limit() { level.used() + WORKING_BYTES } else { record.size_with(level.used()) };
        if size <= level.size {
            Ok(size)
        } else if content.files > record.size_with(record.limit) + 2 * WORKING_BYTES {
            Err("the volume's files take more than twice its size: expand its claim, or delete files")
        } else if size > record.max_size() {
            Err(
                "the volume keeps too many overwritten data: wait for its other copies to end, or expand its claim",
            )
        } else {
            Ok(size)
        }
    }

    /// The size that the image should have at least. Overhead that was not foreseen is expected to rise further.
    fn wanted_size(self) -> u64 {
        let Self { record, level, content } = self;
        if self.exceeds_limit() {
            return record.limit;
        }
        let rise = if content.overhead > INCLUDED_BYTES { content.overhead.min(record.limit / 4) } else { 0 };
        let for_overhead = record.size_with(content.overhead + rise).min(record.max_size());
        for_overhead.max(record.size_for_overwrites(level.used()))
    }

    /// The next change of the image, if it needs one.
    pub(crate) fn next_step(self, permits: Permits) -> Option<Step> {
        let growth = self.growth(permits.relief).map(Step::GrowTo);
        if growth.is_some() {
            growth
        } else if permits.defragment && self.needs_defragmenting() {
            Some(Step::Defragment)
        } else if let Some(bytes) = self.missing_ballast() {
            Some(Step::AddBallast(bytes))
        } else if permits.shrink {
            self.shrunk_size().map(Step::ShrinkTo)
        } else {
            None
        }
    }

    fn growth(self, permits_relief: bool) -> Option<u64> {
        let mut size = self.wanted_size();
        if self.level.free < RELIEF_BYTES && (permits_relief || !self.exceeds_limit()) {
            size = size.max(self.level.size + RELIEF_BYTES).min(self.record.max_size());
        }
        (size > self.level.size).then_some(size)
    }

    /// Defragmenting writes all files again, so it must free more than their size, and have the space for them.
    pub(crate) fn needs_defragmenting(self) -> bool {
        let Content { files, overhead } = self.content;
        overhead > (files + files / 4).max(self.record.limit / 2)
            && self.level.free > with_metadata(files) + WORKING_BYTES
    }

    fn missing_ballast(self) -> Option<u64> {
        if self.wanted_size() > self.record.limit {
            return None;
        }
        let excess = self.level.size.saturating_sub(self.record.limit);
        let bytes = excess.min(self.level.free.saturating_sub(WORKING_BYTES)) / MIB * MIB;
        (bytes >= RELIEF_BYTES).then_some(bytes)
    }

    /// Shrinking moves data, which are then copied on write as after a snapshot.
    fn shrunk_size(self) -> Option<u64> {
        let total = self.level.size + self.level.ballast;
        let needed = self.record.size_with(self.level.used()).max(self.wanted_size()).max(MIN_RESIZED_BYTES);
        let is_worthwhile = !self.exceeds_limit() && total > needed + self.record.limit / 4;
        is_worthwhile.then(|| needed.max(total.saturating_sub(MAX_SHRINK_BYTES)))
    }
}

/// The limit of an image that a copy has filled with `files`. An application needs some free space to start.
pub(crate) fn first_limit(claimed: u64, files: u64) -> u64 {
    if files + WORKING_BYTES <= claimed {
        claimed
    } else {
        (with_metadata(files) + 2 * WORKING_BYTES).next_multiple_of(MIB)
    }
}

pub(crate) fn with_metadata(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 16)
}

#[cfg(test)]
mod tests {
    use super::{Step::*, *};

    const ALL: Permits = Permits { relief: true, defragment: true, shrink: true };
    const NONE: Permits = Permits { relief: false, defragment: false, shrink: false };

    /// An image with a limit of 512 MiB.
    fn facts(mebibytes: [u64; 4]) -> Facts {
        let [size, files, overhead, shared] = mebibytes.map(|amount| amount * MIB);
        Facts {
            record: Record { limit: 512 * MIB, shared, ..Record::default() },
            level: Level { size, free: size - files - overhead, ballast: 0 },
            content: Content { files, overhead },
        }
    }

    #[test]
    fn an_image_follows_its_overhead_and_not_its_files() {
        for (case, image, permits, expect) in [
            ("nearly full", [512, 480, 9, 0], ALL, None),
            ("full", [512, 501, 9, 0], NONE, Some(GrowTo(516 * MIB))),
            ("full beyond the limit", [524, 515, 9, 0], NONE, None),
            ("the same for the first time", [524, 515, 9, 0], ALL, Some(GrowTo(528 * MIB))),
            ("emptied after relief", [524, 0, 9, 0], ALL, Some(AddBallast(12 * MIB))),
            ("small files", [512, 400, 60, 0], ALL, Some(GrowTo(640 * MIB))),
            ("after a snapshot", [992, 440, 9, 449], ALL, None),
            ("overwritten after it", [992, 440, 400, 449], ALL, Some(GrowTo(1088 * MIB))),
            ("files in the headroom", [992, 600, 9, 449], ALL, Some(AddBallast(367 * MIB))),
            ("files deleted", [992, 50, 9, 449], ALL, Some(ShrinkTo(576 * MIB))),
            ("the same between backups", [992, 50, 9, 449], NONE, None),
            ("mostly holes", [1088, 100, 400, 0], ALL, Some(Defragment)),
            ("at the bound", [2560, 10, 2550, 0], ALL, None),
        ] {
            assert_eq!(facts(image).next_step(permits), expect, "{case}");
        }
    }

    #[test]
    fn an_image_that_always_copies_has_headroom_without_a_snapshot() {
        let mut image = facts([512, 300, 9, 0]);
        image.record.always_copies = true;
        assert_eq!(image.next_step(ALL), Some(GrowTo(848 * MIB)));
    }

    #[test]
    fn a_snapshot_needs_space_for_a_second_copy() {
        for (case, image, expect) in [
            ("empty", [512, 0, 9, 0], Some(512)),
            ("at 90 %", [512, 440, 9, 0], Some(992)),
            ("full", [512, 503, 9, 0], Some(1056)),
            ("files fill the headroom", [1056, 1047, 9, 512], Some(1072)),
            ("and the space of later snapshots", [1104, 1095, 9, 512], None),
            ("too many snapshots", [2400, 440, 1800, 512], None),
        ] {
            assert_eq!(facts(image).size_for_snapshot().ok().map(|size| size / MIB), expect, "{case}");
        }
    }

    #[test]
    fn a_copy_raises_the_limit_only_if_its_files_exceed_the_claim() {
        assert_eq!([100, 128, 160].map(|files| first_limit(132 * MIB, files * MIB) / MIB), [132, 168, 202]);
    }
}
