//! An index of objects by `spec.nodeName`. Every kubelet lists its own pods, and the node authorizer reads them.

use crate::watchcache::Entry;
use platform::hash::HashMap;
use std::{collections::BTreeSet, sync::Arc};

/// The keys of the objects on each node.
#[derive(Default)]
pub(super) struct ByNode(HashMap<Box<str>, BTreeSet<Arc<str>>>);

impl ByNode {
    /// Records that an object has changed from `old` to `new`.
    pub(super) fn change(&mut self, old: Option<&Entry>, new: Option<&Entry>) {
        let (from, to) = (old.and_then(node_and_key), new.and_then(node_and_key));
        if from == to {
            return;
        }
        if let Some((node, key)) = from
            && self.0.get_mut(node).is_some_and(|keys| keys.remove(key) && keys.is_empty())
        {
            self.0.remove(node);
        }
        if let Some((node, key)) = to {
            self.0.entry(node.into()).or_default().insert(key.clone());
        }
    }

    /// The keys of a node's objects, in order.
    pub(super) fn keys(&self, node: &str) -> impl Iterator<Item = &str> {
        self.0.get(node).into_iter().flatten().map(AsRef::as_ref)
    }
}

/// The node and the key of an object that is on a node.
fn node_and_key(entry: &Entry) -> Option<(&str, &Arc<str>)> {
    Some((entry.field("spec.nodeName"), &entry.key)).filter(|(node, _)| !node.is_empty())
}

#[cfg(test)]
mod tests {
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
        assert_eq!(shard.read().by_node.0.len(), 1, "a node without pods is forgotten");
    }
}
