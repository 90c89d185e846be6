//! Loads a list from the store into a shard.

use super::{Shard, State};
use crate::{blocking, store::KeyValue, watchcache::Entry};
use std::sync::Arc;

/// An object of a list from the store.
pub(in crate::watchcache) struct Listed {
    object: Object,
    /// The revision at which the object was created.
    created: u64,
}

enum Object {
    /// The cached entry, which has the listed revision and value. After a compaction, most objects are unchanged.
    Unchanged(Arc<Entry>),
    Parsed(Box<Entry>),
}

impl Listed {
    fn entry(&self) -> &Entry {
        match &self.object {
            Object::Unchanged(entry) => entry,
            Object::Parsed(entry) => entry,
        }
    }
}

/// Whether a cached entry stands for a stored value. The revision alone does not tell after a restore.
fn is_unchanged(entry: &Entry, kv: &KeyValue) -> bool {
    entry.revision == kv.mod_revision && !entry.is_damaged() && entry.value().value == kv.value
}

impl Shard {
    /// Builds the entries for part of a list, from each key's suffix and value. Only new and changed objects are
    /// parsed. The cached objects do not change.
    pub(in crate::watchcache) fn prepare(&self, part: &[(&str, &KeyValue)]) -> Vec<Listed> {
        let resource = self.read().resource.clone();
        let mut list = blocking::map(part, |(suffix, kv)| {
            let object = match self.get(suffix).filter(|entry| is_unchanged(entry, kv)) {
                Some(entry) => Object::Unchanged(entry),
                None => Object::Parsed(Box::new(Entry::new(&resource, suffix, kv))),
            };
            Listed { object, created: kv.create_revision }
        });
        let mut state = self.write();
        for listed in &mut list {
            if let Object::Parsed(entry) = &mut listed.object {
                entry.share(&resource, &mut state.pool);
            }
        }
        list
    }

    /// Loads a complete list in key order, read at `revision`. Differences from the cached objects become events,
    /// and new watches from an older revision are rejected. If this is the first list, or the store was restored
    /// from a backup, the differences cannot be expressed as events, so all watches are ended.
    pub(in crate::watchcache) fn reset(&self, list: Vec<Listed>, revision: u64) {
        let mut state = self.write();
        if state.start == 0 || state.is_rollback(&list) {
            state.replace(list, revision);
            return self.end_watches(state);
        }
        state.catch_up(list, revision);
        let count = state.end();
        drop(state);
        self.signal.send_replace(count);
    }
}

impl State {
    /// The revision of the cached object with the key of `entry`.
    fn cached_revision(&self, entry: &Entry) -> Option<u64> {
        self.entries.get(&entry.key).map(|known| known.revision)
    }

    /// Whether `list` shows that the store was restored from a backup. It does if one of its objects is old
    /// enough that the cache must have seen it, yet the cache lacks the object or has it at another revision.
    fn is_rollback(&self, list: &[Listed]) -> bool {
        let mut entries = list.iter().map(Listed::entry);
        entries.any(|entry| {
            entry.revision <= self.version && self.cached_revision(entry) != Some(entry.revision)
        })
    }

    /// Replaces all objects with a list, without events.
    fn replace(&mut self, list: Vec<Listed>, revision: u64) {
        (self.entries, self.by_node, self.damaged) = Default::default();
        for listed in list {
            match listed.object {
                Object::Parsed(entry) => drop(self.put(*entry)),
                Object::Unchanged(entry) => {
                    self.by_node.change(None, Some(&entry));
                    self.entries.insert(entry.key.clone(), entry);
                }
            }
        }
        (self.start, self.version) = (revision, revision);
    }

    /// Applies the differences to a list as changes, in revision order.
    fn catch_up(&mut self, list: Vec<Listed>, revision: u64) {
        let gone =
            self.entries.keys().filter(|key| list.binary_search_by(|one| one.entry().key.cmp(key)).is_err());
        let mut changes: Vec<_> = gone.map(|key| (key.clone(), revision, None)).collect();
        for Listed { object, created } in list {
            let Object::Parsed(entry) = object else { continue };
            let known = self.cached_revision(&entry);
            if known.is_some_and(|known| known < created) {
                changes.push((entry.key.clone(), created - 1, None));
            }
            if known != Some(entry.revision) {
                changes.push((entry.key.clone(), entry.revision, Some(*entry)));
            }
        }
        changes.sort_by_key(|(_, revision, _)| *revision);
        for (key, revision, new) in changes {
            self.apply(&key, revision, new);
        }
        self.trim();
        self.start = revision;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_list_parses_only_what_has_changed() {
        let pods = api::Catalog::builtin().stored("", "pods").unwrap().clone();
        let shard = Shard::new(pods, 0);
        let load = |revision: u64, objects: &[(&str, u64, &str)]| -> Vec<String> {
            let stored = |(name, mod_revision, node): &(&str, u64, &str)| {
                let rest = format!(r#""metadata":{{"name":"{name}"}},"spec":{{"nodeName":"{node}"}}"#);
                let pod = format!(r#"{{"kind":"Pod","apiVersion":"v1",{rest}}}"#);
                KeyValue { value: pod.into(), mod_revision: *mod_revision, ..KeyValue::default() }
            };
            let values: Vec<KeyValue> = objects.iter().map(stored).collect();
            let list = shard.prepare(&objects.iter().map(|object| object.0).zip(&values).collect::<Vec<_>>());
            let parsed = list.iter().filter(|listed| matches!(listed.object, Object::Parsed(_)));
            let parsed = parsed.map(|listed| listed.entry().key.to_string()).collect();
            shard.reset(list, revision);
            parsed
        };
        let on = |node| -> Vec<String> {
            shard.list("", Some(node)).0.iter().map(|e| e.key.to_string()).collect()
        };
        assert_eq!(load(5, &[("a", 2, "w1"), ("b", 3, "w1"), ("c", 4, "w1")]), ["a", "b", "c"]);
        assert_eq!(load(9, &[("a", 2, "w1"), ("b", 7, "w2"), ("d", 8, "w1")]), ["b", "d"]);
        assert_eq!((on("w1"), on("w2")), (vec!["a".into(), "d".into()], vec!["b".into()]));
        // A restored store, in which `d` has the same revision and another value.
        assert_eq!(load(9, &[("a", 2, "w1"), ("b", 3, "w1"), ("d", 8, "w2")]), ["b", "d"]);
        assert_eq!((on("w1"), on("w2")), (vec!["a".into(), "b".into()], vec!["d".into()]));
    }
}
