//! Reads the first objects of a list without collecting the others.

use super::{Head, Lookup, Shard, State};
use std::ops::Bound;

impl Shard {
    /// Like [`Shard::list`], but may stop after `count` objects. `prefix` is empty or ends with a slash.
    pub(in crate::watchcache) fn head(&self, prefix: &str, lookup: Option<Lookup<'_>>, count: usize) -> Head {
        let state = self.read();
        let mut entries = state.below(prefix, lookup, count.saturating_add(1));
        let has_more = entries.len() > count;
        entries.truncate(count);
        let left =
            if has_more && lookup.is_none() { state.count(prefix) - count } else { usize::from(has_more) };
        Head { entries, revision: state.version, left }
    }
}

impl State {
    /// Number of readable objects below a prefix.
    fn count(&self, prefix: &str) -> usize {
        let damaged = self.damaged.iter().filter(|key| key.starts_with(prefix)).count();
        // `0` follows `/` in ASCII.
        let Some(end) = prefix.strip_suffix('/').map(|namespace| format!("{namespace}0")) else {
            return self.entries.len() - damaged;
        };
        self.entries.range::<str, _>((Bound::Included(prefix), Bound::Excluded(&*end))).count() - damaged
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::KeyValue;

    #[test]
    fn a_head_is_the_beginning_of_the_list() {
        let shard = Shard::new(api::Catalog::builtin().stored("", "configmaps").unwrap().clone(), 1);
        let map = r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"name":"n"}}"#;
        for key in ["a-b/x", "a/damaged", "a/x", "a/y", "a/z", "a0/x", "b/damaged", "b/x"] {
            let value = if key.ends_with("damaged") { "{" } else { map };
            shard.seed(key, &KeyValue { value: value.into(), mod_revision: 2, ..KeyValue::default() });
        }
        for prefix in ["", "a/", "b/", "c/"] {
            let (all, revision) = shard.list(prefix, None);
            for count in 1..10 {
                let head = shard.head(prefix, None, count);
                let expect = all.iter().take(count).map(|entry| &entry.key);
                assert!(head.entries.iter().map(|entry| &entry.key).eq(expect), "{count} of {prefix}");
                assert_eq!((head.left, head.revision), (all.len().saturating_sub(count), revision));
            }
        }
    }
}
