//! The in-memory index from keys to the revisions at which they changed. Values stay on disk.
//!
//! Invariants: a lookup at any revision from the compacted one on finds exactly the keys that existed then;
//! compaction is a pure function of the changes and the revision, so every member removes the same records.

use crate::{
    mvcc::{
        command::KeyValue,
        keys::Keys,
        revision::{KeyRange, Revision},
        usage::{Usage, record_bytes},
    },
    work::mutant,
};
use bytes::Bytes;

/// All keys with their history.
#[derive(Default)]
pub(crate) struct Index {
    keys: Keys,
    pub(crate) usage: Usage,
    /// The revision of the last compaction. A key that has not changed since has nothing to compact.
    compacted: i64,
}

/// The metadata of a key that currently exists.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Live {
    /// The revision that created it.
    pub(crate) create: i64,
    /// The revision that wrote it last.
    pub(crate) modified: Revision,
    /// Writes since it was created.
    pub(crate) version: i64,
    /// Its lease, or 0.
    pub(crate) lease: i64,
}

/// The effect of a put on a key.
pub(crate) struct Written {
    /// The metadata before the put, if the key existed.
    pub(crate) old: Option<Live>,
    /// The record of the key's value before the put's revision.
    pub(crate) before: Option<Revision>,
    /// The metadata after the put.
    pub(crate) live: Live,
}

/// A key's changes.
#[derive(Default)]
pub(crate) struct History {
    /// In order; never empty while the key is in the index.
    points: Vec<Point>,
    live: Option<Live>,
}

#[derive(Clone, Copy)]
struct Point {
    at: Revision,
    deletion: bool,
    /// The record's size, as the quota counts it.
    bytes: u32,
}

impl History {
    /// The key's metadata, if it currently exists.
    pub(crate) fn live(&self) -> Option<Live> {
        self.live
    }

    /// The revision of its newest change; 0 if it has none.
    pub(crate) fn newest(&self) -> i64 {
        self.points.last().map_or(0, |point| point.at.main)
    }

    /// The revision of the key's last change at or before `main`. `None` if there is no such change, or if it
    /// was a deletion.
    pub(crate) fn at(&self, main: i64) -> Option<Revision> {
        let seen = self.points.partition_point(|point| point.at.main <= main);
        self.points[..seen].last().filter(|point| !point.deletion).map(|point| point.at)
    }

    /// The record of the key's value before a revision, ignoring other changes within that revision.
    fn before(&self, revision: Revision) -> Option<Revision> {
        let earlier = self.points.partition_point(|point| point.at.main < revision.main);
        self.points[..earlier].last().filter(|point| !point.deletion).map(|point| point.at)
    }

    /// The bytes of the current value's record; 0 if the key does not exist.
    fn bytes(&self) -> u32 {
        self.points.last().map_or(0, |point| point.bytes)
    }

    fn push(&mut self, at: Revision, live: Option<Live>, bytes: u32, usage: &mut Usage) {
        usage.replace(at.main, self.bytes(), bytes);
        self.points.push(Point { at, deletion: live.is_none(), bytes });
        self.live = live;
    }

    /// Drops the changes that no reader at or after `main` can see. A deletion exactly at `main` stays,
    /// because a watch may still start there. Returns the bytes of the dropped records.
    fn compact(&mut self, main: i64, removed: &mut Vec<Revision>) -> u64 {
        let superseded = self.points.partition_point(|point| point.at.main <= main).saturating_sub(1);
        let bytes = self.points[..superseded].iter().map(|point| u64::from(point.bytes)).sum();
        removed.extend(self.points.drain(..superseded).map(|point| point.at));
        let main = main + i64::from(mutant!(CompactsDeletion));
        if self.points.first().is_some_and(|point| point.deletion && point.at.main < main) {
            removed.push(self.points.remove(0).at);
        }
        bytes
    }
}

impl Index {
    /// The key's metadata, if it currently exists.
    pub(crate) fn live(&self, key: &[u8]) -> Option<Live> {
        self.keys.get(key)?.live
    }

    /// The size of the key's current record, as the quota counts it; 0 if the key does not exist.
    pub(crate) fn live_bytes(&self, key: &[u8]) -> u32 {
        self.keys.get(key).map_or(0, History::bytes)
    }

    /// The record of the key's value before a revision, if the key existed and that value is not compacted.
    pub(crate) fn before(&self, key: &[u8], revision: Revision) -> Option<Revision> {
        self.keys.get(key)?.before(revision)
    }

    /// Whether the index still has this revision of a key. If not, its record on disk is garbage.
    pub(crate) fn has_revision(&self, key: &[u8], revision: Revision) -> bool {
        self.keys
            .get(key)
            .is_some_and(|history| history.points.binary_search_by_key(&revision, |p| p.at).is_ok())
    }

    /// The keys that exist at a revision, in order, each with the revision of its record.
    pub(crate) fn range(&self, range: &KeyRange, main: i64) -> impl Iterator<Item = (&Bytes, Revision)> {
        self.keys.range(range).filter_map(move |(key, history)| Some((key, history.at(main)?)))
    }

    /// How many keys are alive at a revision.
    pub(crate) fn count(&self, range: &KeyRange, main: i64) -> usize {
        self.keys.count(range, main)
    }

    /// The keys alive now, in order.
    pub(crate) fn alive(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, Live)> {
        self.keys.range(range).filter_map(|(key, history)| Some((key, history.live?)))
    }

    /// Writes a key. With `lease` `None`, the key keeps its lease.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], at: Revision, lease: Option<i64>) -> Written {
        self.keys.change(key, at.main, |history| {
            let (old, before) = (history.live, history.before(at));
            let lease = lease.unwrap_or(old.map_or(0, |old| old.lease));
            let live = match old {
                Some(old) => Live { modified: at, version: old.version + 1, lease, ..old },
                None => Live { create: at.main, modified: at, version: 1, lease },
            };
            history.push(at, Some(live), record_bytes(key, value), &mut self.usage);
            Written { old, before, live }
        })
    }

    /// Deletes an indexed key. Returns the record of its previous value.
    pub(crate) fn delete(&mut self, key: &[u8], at: Revision) -> Option<Revision> {
        self.keys.change(key, at.main, |history| {
            let before = history.before(at);
            history.push(at, None, 0, &mut self.usage);
            before
        })
    }

    /// Indexes a record loaded from disk. Records must come in revision order.
    pub(crate) fn restore(&mut self, at: Revision, record: &KeyValue) {
        let live = (!record.is_deletion()).then_some(Live {
            create: record.create,
            modified: at,
            version: record.version,
            lease: record.lease,
        });
        let bytes = if live.is_some() { record_bytes(&record.key, &record.value) } else { 0 };
        self.keys.change(&record.key, at.main, |history| history.push(at, live, bytes, &mut self.usage));
    }

    /// Forgets what no reader at or after `main` can see; returns the revisions to remove from disk, in
    /// order.
    pub(crate) fn compact(&mut self, main: i64) -> Vec<Revision> {
        let mut removed = Vec::new();
        let mut bytes = 0;
        self.keys.retain_changed(self.compacted, |history| {
            bytes += history.compact(main, &mut removed);
            !history.points.is_empty()
        });
        self.compacted = main;
        self.usage.compact(main, bytes);
        removed.sort_unstable();
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(main: i64) -> Revision {
        Revision { main, sub: 0 }
    }

    fn sample() -> Index {
        let mut index = Index::default();
        let (a, b) = (Bytes::from_static(b"a"), Bytes::from_static(b"b"));
        index.put(&a, b"v", at(2), None);
        index.put(&b, b"v", at(3), None);
        index.put(&a, b"v", at(4), None);
        index.delete(b"a", at(5));
        index.put(&a, b"v", at(6), Some(9));
        index
    }

    fn keys(index: &Index, main: i64) -> Vec<(Bytes, i64)> {
        index.range(&KeyRange::all(), main).map(|(key, at)| (key.clone(), at.main)).collect()
    }

    #[test]
    fn history_is_seen_as_of_a_revision() {
        let index = sample();
        let check = |main: i64, expect: &[(&'static str, i64)]| {
            let expect: Vec<_> = expect.iter().map(|&(key, at)| (Bytes::from(key), at)).collect();
            assert_eq!(keys(&index, main), expect, "at {main}");
        };
        check(1, &[]);
        check(2, &[("a", 2)]);
        check(4, &[("a", 4), ("b", 3)]);
        check(5, &[("b", 3)]);
        check(6, &[("a", 6), ("b", 3)]);
        assert_eq!(index.live(b"a"), Some(Live { create: 6, modified: at(6), version: 1, lease: 9 }));
        assert_eq!(index.before(b"a", at(6)), None);
        assert_eq!(index.before(b"a", at(5)), Some(at(4)));
    }

    #[test]
    fn compaction_preserves_reads_at_and_after_the_compact_revision() {
        let check = |main: i64, expect: &[i64]| {
            let mut index = sample();
            let before = keys(&index, main);
            let removed: Vec<_> = index.compact(main).into_iter().map(|r| r.main).collect();
            assert_eq!(removed, expect, "at {main}");
            assert_eq!(keys(&index, main), before);
            let left: Vec<_> = (2..=main).filter(|at| !expect.contains(at)).collect();
            let knows =
                |main: &i64| index.has_revision(b"a", at(*main)) || index.has_revision(b"b", at(*main));
            assert_eq!((2..=main).filter(knows).collect::<Vec<_>>(), left);
            assert_eq!(keys(&index, 6), [("a".into(), 6), ("b".into(), 3)]);
        };
        check(3, &[]);
        check(4, &[2]);
        check(5, &[2, 4]);
        check(6, &[2, 4, 5]);
    }

    /// `count` must agree with counting the keys one by one, after ordered and random inserts, deletions,
    /// rewrites and compactions.
    #[test]
    fn a_count_is_exact_at_every_revision() {
        let mut index = Index::default();
        let mut random = 1u64;
        let mut draw = |below: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % below
        };
        let key = |number: u64| Bytes::from(format!("{number:05}"));
        let mut compacted = 0;
        for main in 2..6000 {
            match draw(8) {
                0 | 1 => _ = index.put(&key(10_000 + u64::try_from(main).unwrap()), b"v", at(main), None),
                2..=5 => _ = index.put(&key(draw(2000)), b"v", at(main), None),
                _ => {
                    let key = key(draw(2000));
                    if index.live(&key).is_some() {
                        index.delete(&key, at(main));
                    }
                }
            }
            if main % 1500 == 0 {
                compacted = main - 700;
                index.compact(compacted);
                // A pass over all keys finds nothing that the compaction has skipped.
                index.compacted = 0;
                assert_eq!(index.compact(compacted), []);
            }
            if main % 50 == 0 {
                let (start, end) = (key(draw(20_000)), key(draw(20_000)));
                let reader = compacted.max(2)
                    + i64::try_from(draw(1 + u64::try_from(main - compacted).unwrap())).unwrap();
                for range in [KeyRange::new(&start, &end), KeyRange::new(&start, &Bytes::from_static(&[0]))] {
                    for reader in [main, reader] {
                        let expect = index.range(&range, reader).count();
                        assert_eq!(index.count(&range, reader), expect, "{range:?} at {reader} of {main}");
                    }
                }
            }
        }
        assert!(keys(&index, 6000).is_sorted());
        assert!(keys(&index, 6000).len() > 2000);
    }
}
