//! The changes in a namespace after the target time of an undo.
//!
//! A comparison of two states misses an object that was created and deleted between them, a Job that finished
//! before it was deleted, and the policy that a volume had at its deletion.

use std::collections::BTreeMap;

use backup::spool::{Spool, Spooled};
use bytes::Bytes;
use host_base::Result;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{
    held::Held,
    kinds,
    object::{Id, differences, is_terminating},
    state::State,
};

/// The resolution of the archive's times.
const TICK: SignedDuration = SignedDuration::from_millis(1);

/// One content of an object, and when it had that.
#[derive(Clone, Debug)]
pub struct Version<T> {
    pub value: T,
    pub(super) from: Timestamp,
    /// The time of the next change, or at which the deletion began.
    pub(super) until: Option<Timestamp>,
}

/// The last two versions of each key of a namespace, oldest first.
type Versions = BTreeMap<String, Vec<Version<Spooled>>>;

#[derive(Debug)]
pub(super) struct Changes {
    versions: Versions,
    spool: Spool,
    /// Whether the namespace is being deleted. Writes are ignored then: they only report the deletion's effects.
    is_closing: bool,
}

impl Changes {
    pub(super) fn new(spool: Spool) -> Self {
        Self { versions: Versions::new(), spool, is_closing: false }
    }

    /// Fails if the spool has lost a version.
    pub(super) fn finish(self) -> Result<Versions> {
        self.spool.check().map(|()| self.versions)
    }

    /// Records a write, or a deletion if there is no value. A value that is encrypted counts as a change.
    pub(super) fn record(&mut self, time: Timestamp, key: &str, value: Option<&Bytes>) {
        let object = value.and_then(|value| serde_json::from_slice::<Value>(value).ok());
        if object.as_ref().is_some_and(|object| kinds::is_regenerated(object, None)) {
            return;
        }
        let is_storage = object.as_ref().is_some_and(|object| Id::of(object).is_storage());
        let is_ending = value.is_none() || object.as_ref().is_some_and(is_terminating);
        if key.starts_with("/registry/namespaces/") {
            self.is_closing = is_ending;
            let last = self.versions.values_mut().filter_map(|versions| versions.last_mut());
            last.filter(|_| is_ending).for_each(|last| last.until = last.until.or(Some(time)));
        }
        let versions = self.versions.entry(key.into()).or_default();
        let kept = value.filter(|_| is_storage || !is_ending && !self.is_closing);
        let kept = kept.and_then(|value| self.spool.add(value).ok());
        if let Some(last) = versions.last_mut().filter(|last| last.until.is_none()) {
            match kept.clone().filter(|_| object.is_some_and(|object| has_same_content(&last.value, &object)))
            {
                Some(value) => return last.value = value,
                None => last.until = Some(time),
            }
        }
        versions.extend(kept.map(|value| Version { value, from: time, until: None }));
        versions.drain(..versions.len().saturating_sub(2));
    }
}

/// Whether undo would find nothing to revert from `new` to `old`.
fn has_same_content(old: &Spooled, new: &Value) -> bool {
    let old = serde_json::from_slice::<Value>(&old.read().unwrap_or_default()).ok().filter(Value::is_object);
    old.is_some_and(|old| differences(&kinds::reverted(&old, new), new, "").is_empty())
}

/// For each object that was created since the past state: its version before its deletion or its last change.
pub fn missed<'a>(
    later: &'a BTreeMap<Id, Vec<Version<Held>>>,
    state: &State,
) -> BTreeMap<&'a Id, &'a Version<Held>> {
    let created = later.iter().filter(|(id, _)| !state.past.contains_key(id) && !id.is_storage());
    let version = |(id, versions): (&'a Id, &'a Vec<Version<Held>>)| {
        Some((id, versions.iter().rev().nth(usize::from(state.present(id).is_some()))?))
    };
    created.filter_map(version).collect()
}

/// Groups objects by a time at which all in a group had these versions, with as few times as possible. A version
/// whose end is not archived yet has only the time at which it was written.
pub fn times<'a, T>(mut versions: Vec<(&'a Id, &Version<T>)>) -> Vec<(Timestamp, Vec<&'a Id>)> {
    let end = |version: &Version<T>| {
        version.until.and_then(|until| until.checked_sub(TICK).ok()).unwrap_or_default().max(version.from)
    };
    versions.sort_by_key(|(_, version)| end(version));
    let mut groups = Vec::new();
    while let Some(time) = versions.first().map(|(_, version)| end(version)) {
        let group: Vec<_> = versions.extract_if(.., |(_, version)| version.from <= time).collect();
        let second = Timestamp::from_second(time.as_second()).ok();
        let second = second.filter(|second| group.iter().all(|(_, version)| version.from <= *second));
        groups.push((second.unwrap_or(time), group.into_iter().map(|(id, _)| id).collect()));
    }
    groups
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn at(millisecond: i64) -> Timestamp {
        Timestamp::from_millisecond(millisecond).unwrap()
    }

    /// Records `(time, kind, fields)`, where null is a deletion. Returns the versions of the last one's key.
    fn versions(writes: &[(i64, &str, Value)]) -> Vec<(i64, Option<i64>, Value)> {
        let mut changes = Changes::new(Spool::new(&std::env::temp_dir()).unwrap());
        let mut key = String::new();
        for (time, kind, fields) in writes {
            key = format!("/registry/{}s/a", kind.to_lowercase());
            let value = fields.as_object().cloned().map(|mut object| {
                object.insert("kind".into(), (*kind).into());
                Bytes::from(Value::Object(object).to_string())
            });
            changes.record(at(*time), &key, value.as_ref());
        }
        let row = |version: &Version<Spooled>| {
            let status =
                serde_json::from_slice::<Value>(&version.value.read().unwrap()).unwrap()["status"].clone();
            (version.from.as_millisecond(), version.until.map(Timestamp::as_millisecond), status)
        };
        changes.finish().unwrap()[&key].iter().map(row).collect()
    }

    #[test]
    fn a_version_lasts_until_its_content_changes_or_its_deletion_begins() {
        let pod = |time, spec: u8, status: &str| (time, "Pod", json!({"spec": spec, "status": status}));
        let ending = json!({"metadata": {"deletionTimestamp": "now"}, "status": "Killed"});
        let writes =
            [pod(1, 1, "a"), pod(2, 2, "b"), pod(3, 3, "c"), pod(4, 3, "d"), (5, "Pod", ending.clone())];
        assert_eq!(versions(&writes), [(2, Some(3), json!("b")), (3, Some(5), json!("d"))]);
        let closing =
            [pod(1, 1, "a"), (2, "Namespace", ending.clone()), pod(3, 1, "b"), (4, "Pod", Value::Null)];
        assert_eq!(versions(&closing), [(1, Some(2), json!("a"))]);
        let volume = [(1, "Namespace", ending.clone()), (2, "PersistentVolume", ending)];
        assert_eq!(versions(&volume), [(2, None, json!("Killed"))]);
    }

    #[test]
    fn objects_that_existed_together_share_a_time() {
        let ids = ["a", "b", "c", "d"].map(|name| Id::core("Secret", name));
        let spans = [(100, Some(5_500)), (2_000, Some(9_000)), (6_100, Some(6_300)), (9_500, None)];
        let versions =
            spans.map(|(from, until)| Version { value: Value::Null, from: at(from), until: until.map(at) });
        let expect =
            [(at(5_000), vec![&ids[0], &ids[1]]), (at(6_299), vec![&ids[2]]), (at(9_500), vec![&ids[3]])];
        assert_eq!(times(ids.iter().zip(&versions).collect()), expect);
    }
}
