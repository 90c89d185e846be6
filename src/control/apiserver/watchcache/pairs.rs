//! A compact map of labels or fields for selectors, in two allocations. A map of strings takes ten times
//! their size.
//!
//! Names are sorted, so that a long selector on an object with very many labels stays cheap.

use super::pool::Pool;
use smallvec::SmallVec;
use std::sync::{Arc, LazyLock};

/// Size of an offset in bytes.
const OFFSET_BYTES: usize = size_of::<u32>();

#[derive(Clone, Debug)]
pub(super) struct Pairs {
    names: PackedStrings,
    values: PackedStrings,
}

/// Packed strings: the start offset of each string, the end offset of the last, then the strings.
#[derive(Clone, Debug)]
struct PackedStrings(Arc<[u8]>);

static NONE: LazyLock<PackedStrings> = LazyLock::new(|| PackedStrings::new(std::iter::empty()));

impl Pairs {
    pub(super) fn new<'t>(pairs: impl Iterator<Item = (&'t str, &'t str)>) -> Self {
        let mut pairs: SmallVec<_, 16> = pairs.collect();
        if pairs.is_empty() {
            return Self { names: NONE.clone(), values: NONE.clone() };
        }
        pairs.sort_by_key(|(name, _)| *name);
        pairs.dedup_by_key(|(name, _)| *name);
        Self {
            names: PackedStrings::new(pairs.iter().map(|(name, _)| *name)),
            values: PackedStrings::new(pairs.iter().map(|(_, value)| *value)),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let (mut low, mut high) = (0, self.names.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.names.bytes(middle).cmp(name.as_bytes()) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Some(self.values.text(middle)),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        None
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        (0..self.names.len()).map(|number| (self.names.text(number), self.values.text(number)))
    }

    pub(super) fn share_names(&mut self, pool: &mut Pool) {
        self.names.share(pool);
    }

    pub(super) fn share_values(&mut self, pool: &mut Pool) {
        self.values.share(pool);
    }
}

impl PackedStrings {
    fn new<'t>(texts: impl ExactSizeIterator<Item = &'t str> + Clone) -> Self {
        let mut at = (texts.len() + 1) * OFFSET_BYTES;
        let mut packed = SmallVec::<u8, 256>::new();
        for text in texts.clone().chain([""]) {
            packed.extend((at as u32).to_le_bytes());
            at += text.len();
        }
        texts.for_each(|text| packed.extend(text.as_bytes()));
        Self(packed[..].into())
    }

    fn share(&mut self, pool: &mut Pool) {
        if self.len() > 0 {
            self.0 = pool.share(&self.0);
        }
    }

    fn position(&self, number: usize) -> usize {
        u32::from_le_bytes(self.0.as_chunks().0[number]) as usize
    }

    fn len(&self) -> usize {
        self.position(0) / OFFSET_BYTES - 1
    }

    fn bytes(&self, number: usize) -> &[u8] {
        &self.0[self.position(number)..self.position(number + 1)]
    }

    fn text(&self, number: usize) -> &str {
        str::from_utf8(self.bytes(number)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn pairs_are_a_map(map in proptest::collection::btree_map("[aé]{0,3}", ".{0,9}", 0..9), other in "[aé]{0,3}") {
            let given = || map.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            let pairs = Pairs::new(given().rev());
            assert!(pairs.iter().eq(given()));
            assert!(given().all(|(name, value)| pairs.get(name) == Some(value)));
            assert_eq!(pairs.get(&other), map.get(&other).map(String::as_str));
        }
    }
}
