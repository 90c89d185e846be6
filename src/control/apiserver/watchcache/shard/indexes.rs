//! Indexes of objects by a field and by label, so that a selection costs what it selects.

use crate::watchcache::Entry;
use platform::hash::{HashMap, RandomState};
use std::{collections::BTreeSet, hash::BuildHasher, sync::Arc};

/// The number of objects that are counted to compare labels.
const MAX_COUNTED: usize = 2000;

/// The fields that have an index. No built-in kind has two of them.
pub(crate) const INDEXED_FIELDS: [&str; 2] = ["spec.nodeName", "involvedObject.name"];

/// A property of all selected objects that an index finds. The selectors still have to be applied.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lookup<'a> {
    /// The name, within one namespace.
    Name(&'a str),
    /// The value of the kind's field among [`INDEXED_FIELDS`].
    Field(&'a str),
    /// One or more keys and values.
    Labels(&'a [(String, String)]),
}

#[derive(Default)]
pub(super) struct Indexes {
    by_field: HashMap<Box<str>, BTreeSet<Arc<str>>>,
    /// The hash of each label's key and value, with the key of its object.
    by_label: BTreeSet<(u64, Arc<str>)>,
    hasher: RandomState,
}

impl Indexes {
    /// Records that an object has changed from `old` to `new`.
    pub(super) fn change(&mut self, old: Option<&Entry>, new: Option<&Entry>) {
        self.change_field(old.and_then(value_and_key), new.and_then(value_and_key));
        if old.zip(new).is_some_and(|(old, new)| old.label_pairs().eq(new.label_pairs())) {
            return;
        }
        if let Some(old) = old {
            for label in old.label_pairs() {
                self.by_label.remove(&(self.hasher.hash_one(label), old.key.clone()));
            }
        }
        if let Some(new) = new {
            self.by_label
                .extend(new.label_pairs().map(|label| (self.hasher.hash_one(label), new.key.clone())));
        }
    }

    fn change_field(&mut self, from: Option<(&str, &Arc<str>)>, to: Option<(&str, &Arc<str>)>) {
        if from == to {
            return;
        }
        if let Some((value, key)) = from
            && self.by_field.get_mut(value).is_some_and(|keys| keys.remove(key) && keys.is_empty())
        {
            self.by_field.remove(value);
        }
        if let Some((value, key)) = to {
            self.by_field.entry(value.into()).or_default().insert(key.clone());
        }
    }

    /// The keys of the objects with this value in their indexed field, in order.
    pub(super) fn with_field<'a>(&'a self, value: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.by_field.get(value).into_iter().flatten().map(|key| &**key)
    }

    /// The keys below a prefix of the objects that may have a label, in order.
    pub(super) fn with_label<'a>(
        &'a self,
        prefix: &'a str,
        (key, value): &(String, String),
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let hash = self.hasher.hash_one((key.as_str(), value.as_str()));
        let from = self.by_label.range((hash, Arc::<str>::from(prefix))..);
        from.take_while(move |(of, key)| *of == hash && key.starts_with(prefix)).map(|(_, key)| &**key)
    }

    /// The label that the fewest objects below a prefix have. If all are common, the first.
    pub(super) fn rarest<'l>(
        &self,
        prefix: &str,
        labels: &'l [(String, String)],
    ) -> Option<&'l (String, String)> {
        if labels.len() < 2 {
            return labels.first();
        }
        let mut objects = Vec::from_iter(labels.iter().map(|label| self.with_label(prefix, label)));
        let mut turns = (0..labels.len()).cycle().take(MAX_COUNTED);
        labels.get(turns.find(|at| objects[*at].next().is_none()).unwrap_or(0))
    }
}

/// The value of an object's indexed field, if it has one, and its key.
fn value_and_key(entry: &Entry) -> Option<(&str, &Arc<str>)> {
    let value = INDEXED_FIELDS.iter().map(|field| entry.field(field)).find(|value| !value.is_empty())?;
    Some((value, &entry.key))
}

#[cfg(test)]
mod tests {
    use super::Lookup;
    use crate::store::{Event, KeyValue};
    use crate::watchcache::Shard;

    #[test]
    fn the_index_finds_what_a_scan_finds() {
        let shard = Shard::new(api::Catalog::builtin().stored("", "pods").unwrap().clone(), 1);
        let changes = [
            ("a/x", Some("")),
            ("b/x", Some("w1")),
            ("a/x", Some("w1")),
            ("a/x", Some("w1")),
            ("a/y", Some("w2")),
            ("b/x", Some("w2")),
            ("a/x", None),
        ];
        for ((key, node), revision) in changes.into_iter().zip(2..) {
            let pod = |node| serde_json::json!({"metadata": {"name": key}, "spec": {"nodeName": node}});
            let stored = |node| KeyValue {
                value: pod(node).to_string().into(),
                mod_revision: revision,
                ..KeyValue::default()
            };
            shard.apply(&[(key, &Event { value: node.map(stored), key: String::new(), revision })]);
            for (prefix, node) in [("", "w1"), ("", "w2"), ("a/", "w1"), ("b/", "w2")] {
                let scanned = shard.list(prefix, None).0.into_iter();
                let scanned =
                    scanned.filter(|pod| pod.field("spec.nodeName") == node).map(|pod| pod.revision);
                assert!(shard.list(prefix, Some(node)).0.iter().map(|pod| pod.revision).eq(scanned));
            }
        }
        assert_eq!(shard.read().indexes.by_field.len(), 1, "a node without pods is forgotten");
    }

    #[test]
    fn events_are_found_by_their_object() {
        let shard = Shard::new(api::Catalog::builtin().stored("", "events").unwrap().clone(), 1);
        for (key, object, revision) in [("a/1", "web", 2), ("a/2", "db", 3), ("b/3", "web", 4)] {
            let event = serde_json::json!({"metadata": {"name": key}, "involvedObject": {"name": object}});
            let kv =
                KeyValue { value: event.to_string().into(), mod_revision: revision, ..KeyValue::default() };
            shard.apply(&[(key, &Event { value: Some(kv), key: String::new(), revision })]);
        }
        let found = shard.head("a/", Some(Lookup::Field("web")), 9).entries;
        assert_eq!(Vec::from_iter(found.iter().map(|event| &*event.key)), ["a/1"]);
    }

    #[test]
    fn a_lookup_visits_only_the_objects_with_its_rarest_label_or_its_name() {
        let shard = Shard::new(api::Catalog::builtin().stored("", "configmaps").unwrap().clone(), 1);
        let put = |key: &str, own: Option<&str>| {
            let revision = shard.version().max(1) + 1;
            let stored = |own| {
                let map =
                    serde_json::json!({"metadata": {"name": key, "labels": {"app": "all", "own": own}}});
                KeyValue { value: map.to_string().into(), mod_revision: revision, ..KeyValue::default() }
            };
            shard.apply(&[(key, &Event { value: own.map(stored), key: String::new(), revision })]);
        };
        let check = |prefix: &str, lookup: Lookup<'_>, count: usize, expect: &[&str], left: usize| {
            let head = shard.head(prefix, Some(lookup), count);
            assert_eq!(
                (Vec::from_iter(head.entries.iter().map(|one| &*one.key)), head.left),
                (expect.to_vec(), left)
            );
        };
        let labels = |own: &str| [("app".to_owned(), "all".to_owned()), ("own".to_owned(), own.to_owned())];
        for (key, own) in [("a/w", "1"), ("a/x", "1"), ("a/y", "2"), ("a/z", "3"), ("b/x", "1")] {
            put(key, Some(own));
        }
        check("", Lookup::Labels(&labels("1")), 9, &["a/w", "a/x", "b/x"], 0);
        check("a/", Lookup::Labels(&labels("1")), 1, &["a/w"], 1);
        check("a/", Lookup::Name("y"), 9, &["a/y"], 0);
        put("a/w", Some("2"));
        put("a/x", None);
        check("a/", Lookup::Labels(&labels("1")), 9, &[], 0);
        check("a/", Lookup::Labels(&labels("2")), 9, &["a/w", "a/y"], 0);
        assert_eq!(shard.read().indexes.by_label.len(), 8, "two labels of four objects");
    }
}
