//! Sets of completion indexes, parsed from lists such as `1,3-5`.

use std::{fmt, ops::RangeInclusive};

/// The indexes that a list names.
#[derive(Default)]
pub(super) struct IndexSet {
    /// Ascending, disjoint and not empty.
    ranges: Vec<RangeInclusive<i64>>,
    /// The first mistake in the list. The set still has the indexes of the other entries.
    pub(super) error: Option<String>,
}

impl IndexSet {
    /// Parses a list, whose indexes must ascend and be below `completions`.
    pub(super) fn parse(list: &str, completions: i64) -> Self {
        let mut set = Self::default();
        for entry in list.split(',').filter(|_| !list.is_empty()) {
            let mut bounds = entry.split('-').map(|text| match text.parse::<i64>() {
                Ok(index) if index < completions => Ok(index),
                Ok(_) => Err(Mistake::TooLarge(text)),
                Err(_) => Err(Mistake::NotDecimal(text)),
            });
            let mistake = match [bounds.next(), bounds.next(), bounds.next()] {
                [Some(Ok(only)), None, None] => set.append(only..=only),
                [Some(Ok(first)), Some(Ok(last)), None] if first < last => set.append(first..=last),
                [Some(Ok(first)), Some(Ok(last)), None] => Some(Mistake::Order(first, last)),
                [Some(Err(mistake)), _, None] | [_, Some(Err(mistake)), None] => Some(mistake),
                _ => Some(Mistake::Hyphens(entry)),
            };
            if set.error.is_none() {
                set.error = mistake.as_ref().map(Mistake::to_string);
            }
        }
        set
    }

    /// Adds the part of `range` that is above the set. It is a mistake if that is not all of it.
    fn append(&mut self, range: RangeInclusive<i64>) -> Option<Mistake<'static>> {
        let highest = self.ranges.last().map_or(-1, |last| *last.end());
        let above = (highest + 1).max(*range.start())..=*range.end();
        if !above.is_empty() {
            self.ranges.push(above);
        }
        (*range.start() <= highest).then_some(Mistake::Order(highest, *range.start()))
    }

    /// The number of indexes.
    pub(super) fn count(&self) -> i64 {
        self.ranges.iter().map(|range| range.end() - range.start() + 1).sum()
    }

    /// The lowest index that is in both sets.
    pub(super) fn first_common(&self, other: &Self) -> Option<i64> {
        other.ranges.iter().find_map(|range| self.first_from(*range.start()).filter(|i| range.contains(i)))
    }

    /// The lowest index that is at least `min`.
    fn first_from(&self, min: i64) -> Option<i64> {
        let below = self.ranges.partition_point(|range| *range.end() < min);
        self.ranges.get(below).map(|range| min.max(*range.start()))
    }
}

/// A mistake in an entry of a list. It is displayed as Kubernetes' message.
enum Mistake<'a> {
    NotDecimal(&'a str),
    TooLarge(&'a str),
    /// Two neighbouring numbers that do not ascend.
    Order(i64, i64),
    /// An entry with more than one hyphen.
    Hyphens(&'a str),
}

impl fmt::Display for Mistake<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotDecimal(text) => write!(f, "cannot convert string to integer for index: {text:?}"),
            Self::TooLarge(text) => write!(f, "too large index: {text:?}"),
            Self::Order(left, right) => write!(f, "non-increasing order, previous: {left}, current: {right}"),
            Self::Hyphens(entry) => write!(
                f,
                "the fragment {entry:?} violates the requirement that an index interval can have at most two parts separated by '-'"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_counted_and_compared() {
        let set = |list: &str| IndexSet::parse(list, 9);
        assert_eq!(["", "1,3-5"].map(set).map(|set| (set.count(), set.error)), [(0, None), (4, None)]);
        for bad in ["9", "1,1", "3-3", "1-2-3", "-1", "1,", "a", "4,2"] {
            assert!(set(bad).error.is_some(), "{bad}");
        }
        let common = |a: &str, b: &str| set(a).first_common(&set(b));
        assert_eq!([common("0,4-6", "1-3,5"), common("0,4", "1-3"), common("", "")], [Some(5), None, None]);
    }
}
