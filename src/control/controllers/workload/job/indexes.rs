//! Sets of completion indexes, and their text form in a Job's status: `1,3-5,7`.
//!
//! Ranges are sorted and never adjacent, so equal sets have equal text. Parsing skips invalid entries.

use std::fmt;

/// A set of non-negative integers, as inclusive ranges.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Indexes(Vec<(i32, i32)>);

impl Indexes {
    /// Parses the text form. Drops indexes of `below` or more, because an indexed Job may have been scaled
    /// down.
    pub(super) fn parse(text: &str, below: i32) -> Self {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last) = (first.parse().ok()?, last.parse::<i32>().ok()?.min(below - 1));
            (0 <= first && first <= last).then_some((first, last))
        };
        Self::from_ranges(text.split(',').filter_map(range).collect())
    }

    fn from_ranges(mut ranges: Vec<(i32, i32)>) -> Self {
        ranges.sort_unstable();
        let mut merged: Vec<(i32, i32)> = Vec::with_capacity(ranges.len());
        for (first, last) in ranges {
            match merged.last_mut() {
                Some(before) if first <= before.1.saturating_add(1) => before.1 = before.1.max(last),
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }

    /// This set with `more` added.
    pub(super) fn with(&self, more: impl IntoIterator<Item = i32>) -> Self {
        Self::from_ranges(self.0.iter().copied().chain(more.into_iter().map(|i| (i, i))).collect())
    }

    /// The union of both sets.
    pub(super) fn and(&self, other: &Self) -> Self {
        Self::from_ranges(self.0.iter().chain(&other.0).copied().collect())
    }

    pub(super) fn has(&self, index: i32) -> bool {
        let after = self.0.partition_point(|(first, _)| *first <= index);
        after > 0 && self.0[after - 1].1 >= index
    }

    pub(super) fn total(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// The size of the intersection of both sets.
    pub(super) fn common(&self, other: &Self) -> i32 {
        // Inclusion-exclusion: the union counts each common index only once.
        self.total() - (self.and(other).total() - other.total())
    }

    /// The indexes that are not in the set, in ascending order.
    pub(super) fn missing(&self) -> impl Iterator<Item = i32> {
        let starts = std::iter::once(0).chain(self.0.iter().map(|(_, last)| last.saturating_add(1)));
        let ends = self.0.iter().map(|(first, _)| *first).chain([i32::MAX]);
        starts.zip(ends).flat_map(|(start, end)| start..end)
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, (first, last)) in self.0.iter().enumerate() {
            let comma = if place > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts() {
        let check = |text: &str, below: i32, more: &[i32], expect: &str, total: i32| {
            let set = Indexes::parse(text, below).with(more.iter().copied());
            assert_eq!((set.to_string().as_str(), set.total()), (expect, total), "{text} {more:?}");
        };
        check("", 10, &[], "", 0);
        check("", 10, &[7, 3, 5, 1, 4], "1,3-5,7", 5);
        check("1,3-5,7", 10, &[6], "1,3-7", 6);
        check("1,3-5,7", 10, &[2, 3], "1-5,7", 6);
        check("0-9", 4, &[], "0-3", 4);
        check("0,1", 10, &[], "0,1", 2);
        check("x,5-2,-1,8-y,3", 10, &[], "3", 1);
    }

    #[test]
    fn questions() {
        let set = Indexes::parse("1,3-5", 10);
        let members: Vec<i32> = (0..8).filter(|i| set.has(*i)).collect();
        assert_eq!(members, [1, 3, 4, 5]);
        assert_eq!(set.missing().take(4).collect::<Vec<_>>(), [0, 2, 6, 7]);
        assert_eq!(Indexes::default().missing().take(2).collect::<Vec<_>>(), [0, 1]);
        assert_eq!(set.common(&Indexes::parse("0-4", 10)), 3);
    }
}
