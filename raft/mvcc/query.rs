//! Range reads and transaction comparisons. Pure, except that values are read through [`Values`].
//!
//! Invariant: the result is etcd's for every combination of options. The count covers the whole range,
//! ignoring filters. The limit applies after filtering and sorting, except for [`Sort::after_limit`].

use crate::{
    mvcc::{
        command::{Compare, Comparison, Fault, KeyValue, Range, RangeResult, Sort, SortBy, Target},
        index::{Index, Live},
        record::Record,
        revision::{KeyRange, Revision},
        state::{State, Values},
    },
    work::mutant,
};
use bytes::Bytes;
use std::{cmp::Ordering, io, num::NonZeroU64};

/// The number of values that are read at once, where not all of them are kept.
const READ_STEP: usize = 16;

/// Whether reads at this revision (0 for now) can be answered.
pub(crate) fn check_revision(state: &State, revision: i64) -> Result<(), Fault> {
    if revision > state.revision {
        return Err(Fault::FutureRevision);
    }
    if revision > 0 && revision < state.compacted && !mutant!(ReadsCompacted) {
        return Err(Fault::Compacted);
    }
    Ok(())
}

/// As `check_revision`, for a read within a transaction, where etcd does not treat a negative revision as the
/// latest.
pub(crate) fn check_revision_in_txn(state: &State, revision: i64) -> Result<(), Fault> {
    if revision < 0 && revision < state.compacted {
        return Err(Fault::Compacted);
    }
    check_revision(state, revision)
}

/// Whether every key in a comparison's range satisfies it. A missing key has version, revisions and lease 0,
/// and fails every comparison of its value.
pub(crate) fn holds(index: &Index, values: &dyn Values, compare: &Compare) -> io::Result<bool> {
    let range = KeyRange::new(&compare.key, &compare.end);
    let mut found = index.alive(&range).peekable();
    if found.peek().is_none() {
        let absent = Live::default();
        return Ok(match &compare.target {
            Target::Value(_) => false,
            target => satisfies(absent_or(absent, target), compare.comparison),
        });
    }
    for (_, live) in found {
        let order = match &compare.target {
            Target::Value(value) => match values.load(live.modified)? {
                Some(kv) => kv.value.cmp(value),
                None => return Ok(false),
            },
            target => absent_or(live, target),
        };
        if !satisfies(order, compare.comparison) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn absent_or(live: Live, target: &Target) -> Ordering {
    match target {
        Target::Version(version) => live.version.cmp(version),
        Target::Create(revision) => live.create.cmp(revision),
        Target::Modified(revision) => live.modified.main.cmp(revision),
        Target::Lease(lease) => live.lease.cmp(lease),
        Target::Value(_) => Ordering::Less,
    }
}

fn satisfies(order: Ordering, comparison: Comparison) -> bool {
    match comparison {
        Comparison::Equal => order.is_eq(),
        Comparison::Greater => order.is_gt(),
        Comparison::Less => order.is_lt(),
        Comparison::NotEqual => order.is_ne(),
    }
}

/// The records that a read needs. They are found under the state's lock and may be read after releasing it.
pub(crate) struct Found {
    places: Vec<Revision>,
    count: i64,
    more: bool,
}

impl Found {
    /// How many values are to be read.
    pub(crate) fn len(&self) -> usize {
        self.places.len()
    }

    /// The records, of which `step` are read at a time.
    fn records(&self, step: usize, values: &dyn Values) -> impl Iterator<Item = io::Result<Record>> {
        let missing = || io::Error::new(io::ErrorKind::InvalidData, "an indexed value is missing on disk");
        self.places.chunks(step).flat_map(move |places| {
            let (records, error) = match values.records(places) {
                Ok(records) => (records, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            records.into_iter().map(move |record| record.ok_or_else(missing)).chain(error)
        })
    }

    /// The records up to that with which they reach `max_bytes`.
    fn page(&self, max_bytes: Option<NonZeroU64>, values: &dyn Values) -> io::Result<RangeResult> {
        let step = if max_bytes.is_some() { READ_STEP } else { usize::MAX };
        let mut kvs = Vec::with_capacity(self.places.len());
        let mut bytes = 0;
        for record in self.records(step, values) {
            let record = record?;
            bytes += record.len() as u64;
            kvs.push(record);
            if max_bytes.is_some_and(|max| bytes >= max.get()) {
                break;
            }
        }
        Ok(RangeResult { more: self.more || kvs.len() < self.places.len(), kvs, count: self.count })
    }

    /// Reads the values and puts them in order. `max_bytes` limits only a query without sorting and filters.
    pub(crate) fn read(
        self,
        query: &Range,
        max_bytes: Option<NonZeroU64>,
        values: &dyn Values,
    ) -> io::Result<RangeResult> {
        if query.sort.is_none() && !query.keys_only && !filtered(query) {
            return self.page(max_bytes, values);
        }
        let mut kvs = Vec::with_capacity(self.places.len());
        for record in self.records(READ_STEP, values) {
            let mut kv = record?.open()?;
            if !matches(query, &kv) {
                continue;
            }
            if query.keys_only && query.sort.is_none_or(|sort| sort.by != SortBy::Value) {
                kv.value = Bytes::new();
            }
            kvs.push(kv);
        }
        let mut more = self.more;
        if let Some(sort) = query.sort {
            order(&mut kvs, sort);
        }
        if let Some(limit) = limit(query).filter(|limit| kvs.len() > *limit) {
            kvs.truncate(limit);
            more = true;
        }
        if query.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        Ok(RangeResult { kvs: kvs.iter().map(Record::from).collect(), more, count: self.count })
    }
}

/// Finds the records for a query at a revision. Without sorting and filters it stops at the limit, but counts
/// all keys.
pub(crate) fn find(index: &Index, query: &Range, at: i64) -> Found {
    let range = KeyRange::new(&query.key, &query.end);
    let collect = match limit(query) {
        _ if query.count_only => 0,
        Some(limit) if query.sort.is_none() && !filtered(query) => limit,
        // One more than the limit: etcd sorts these and then truncates.
        Some(limit) if query.sort.is_some_and(|sort| sort.after_limit) && !filtered(query) => {
            limit.saturating_add(1)
        }
        _ => usize::MAX,
    };
    let places: Vec<Revision> = index.range(&range, at).map(|(_, place)| place).take(collect).collect();
    // If the limit was not reached, all keys have been collected.
    let count = if places.len() < collect { places.len() } else { index.count(&range, at) };
    let more = !query.count_only && places.len() < count;
    Found { places, count: i64::try_from(count).unwrap_or(i64::MAX), more }
}

/// An upper bound on the number of values that `query` reads. `None` if there is no known bound, and also for
/// a range at a past revision, because its keys must be counted one by one.
pub(crate) fn max_values(query: &Range) -> Option<usize> {
    match limit(query) {
        _ if query.end.is_empty() => Some(1),
        limit if query.revision <= 0 && query.sort.is_none() && !filtered(query) => limit,
        _ => None,
    }
}

fn limit(query: &Range) -> Option<usize> {
    usize::try_from(query.limit).ok().filter(|limit| *limit > 0)
}

fn filtered(query: &Range) -> bool {
    [query.min_mod, query.max_mod, query.min_create, query.max_create].iter().any(|bound| *bound != 0)
}

fn matches(query: &Range, kv: &KeyValue) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(kv.modified, query.min_mod, query.max_mod) && within(kv.create, query.min_create, query.max_create)
}

fn order(kvs: &mut [KeyValue], sort: Sort) {
    let ascending = |a: &KeyValue, b: &KeyValue| match sort.by {
        SortBy::Key => a.key.cmp(&b.key),
        SortBy::Version => a.version.cmp(&b.version),
        SortBy::Create => a.create.cmp(&b.create),
        SortBy::Modified => a.modified.cmp(&b.modified),
        SortBy::Value => a.value.cmp(&b.value),
    };
    if sort.descending {
        kvs.sort_by(|a, b| ascending(b, a));
    } else {
        kvs.sort_by(ascending);
    }
}
