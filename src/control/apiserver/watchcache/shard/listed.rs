//! Loads a list from the store into a shard.

use super::Shard;
use crate::{blocking, store::KeyValue, watchcache::Entry};
use std::sync::Arc;

/// An object of a list from the store.
pub(in crate::watchcache) enum Listed {
    /// The cached entry, which has the listed revision and value. After a compaction, most objects are unchanged.
    Unchanged(Arc<Entry>),
    Parsed(Box<Entry>),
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
            match self.get(suffix).filter(|entry| is_unchanged(entry, kv)) {
                Some(entry) => Listed::Unchanged(entry),
                None => Listed::Parsed(Box::new(Entry::new(&resource, suffix, kv))),
            }
        });
        let mut state = self.write();
        for listed in &mut list {
            if let Listed::Parsed(entry) = listed {
                entry.share(&resource, &mut state.pool);
            }
        }
        list
    }

    /// Loads a complete list, read at `revision`. It ends all watches and rejects new ones from an older revision,
    /// because the changes since the cached state are unknown.
    pub(in crate::watchcache) fn reset(&self, list: Vec<Listed>, revision: u64) {
        let mut state = self.write();
        (state.entries, state.indexes, state.damaged) = Default::default();
        for listed in list {
            match listed {
                Listed::Parsed(entry) => drop(state.put(*entry)),
                Listed::Unchanged(entry) => {
                    state.indexes.change(None, Some(&entry));
                    state.entries.insert(entry.key.clone(), entry);
                }
            }
        }
        state.version = revision;
        if state.start == 0 || !platform::planted::Bug::OvertakenWatch.is_planted() {
            state.start = revision;
            self.end_watches(state);
        }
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
            let key = |listed: &Listed| {
                if let Listed::Parsed(entry) = listed { Some(entry.key.to_string()) } else { None }
            };
            let parsed = list.iter().filter_map(key).collect();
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
