//! Adapts the objects of a shard to a changed CRD. They are parsed beforehand, while reads and changes go on.

use super::Shard;
use crate::{blocking, watchcache::Entry};
use api::catalog::Resource;
use platform::hash::HashMap;
use std::sync::Arc;

/// The entries of a shard as they were when [`Shard::adapt`] read them, by key.
#[derive(Default)]
pub(in crate::watchcache) struct Adapted(HashMap<Arc<str>, Replacement>);

struct Replacement {
    old: Arc<Entry>,
    /// `None` if the old entry stays.
    new: Option<Box<Entry>>,
}

/// The fields that entries keep for selectors.
fn selectable(resource: &Resource) -> &[String] {
    resource.shared.as_ref().map_or(&resource.selectable, |shared| &shared.selectable)
}

/// Whether two forms of a resource certainly give the same entries. An unchanged schema keeps its address.
fn has_same_entries(old: &Resource, new: &Resource) -> bool {
    let schemas = |resource: &Resource| {
        let all = resource.shared.iter().flat_map(|shared| &shared.schemas);
        let all: Vec<_> = all.map(|(version, schema)| (version.clone(), Arc::as_ptr(schema))).collect();
        (all, resource.schema.as_ref().map(Arc::as_ptr))
    };
    !new.custom
        || (old.storage == new.storage
            && old.namespaced == new.namespaced
            && old.webhook() == new.webhook()
            && selectable(old) == selectable(new)
            && schemas(old) == schemas(new))
}

impl Shard {
    /// Builds the entries for [`Shard::set_resource`]. The cached objects do not change.
    pub(in crate::watchcache) fn adapt(&self, resource: &Resource) -> Adapted {
        let before = self.read().resource.clone();
        if std::ptr::eq(&*before, resource) || has_same_entries(&before, resource) {
            return Adapted::default();
        }
        // With a webhook, an entry holds conversions that may be outdated.
        let may_keep = before.webhook().or(resource.webhook()).is_none()
            && before.namespaced == resource.namespaced
            && selectable(&before) == selectable(resource);
        let replace = |old: Arc<Entry>| {
            let new = Entry::new(resource, &old.key, &old.value());
            let is_same = may_keep && old.is_as_stored() && new.is_as_stored();
            let new = if is_same { None } else { Some(Box::new(self.write().shared(new))) };
            (old.key.clone(), Replacement { old, new })
        };
        let (entries, _) = self.list("", None);
        Adapted(blocking::run(!entries.is_empty(), || entries.into_iter().map(replace).collect()))
    }

    /// Switches to a changed CRD, without events. Only objects that have changed since `adapted` was built are
    /// parsed. Watches are ended if the storage version changes or a conversion webhook is added or removed,
    /// because they send the cached JSON unconverted.
    pub(in crate::watchcache) fn set_resource(&self, resource: Arc<Resource>, adapted: &mut Adapted) {
        let mut state = self.write();
        if Arc::ptr_eq(&state.resource, &resource) {
            return;
        }
        let moved = state.resource.storage != resource.storage
            || state.resource.webhook().is_some() != resource.webhook().is_some();
        let is_same = has_same_entries(&state.resource, &resource);
        state.resource = resource;
        if !is_same {
            for old in state.entries.values().cloned().collect::<Vec<_>>() {
                let new = match adapted.0.get_mut(&old.key).filter(|ready| Arc::ptr_eq(&ready.old, &old)) {
                    Some(ready) => ready.new.take().map(|new| *new),
                    None => Some(state.entry(&old.key, &old.value())),
                };
                if let Some(new) = new {
                    state.put(new);
                }
            }
        }
        if moved {
            self.end_watches(state);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Event, KeyValue};
    use api::{Schema, catalog::SharedByVersions};
    use serde_json::{Value, json};

    /// A custom resource whose field `size` has this schema.
    fn widgets(size: &Value) -> Resource {
        let schema = Schema::stored(&json!({"type": "object", "properties": {"size": size}}));
        let schemas = vec![("v1".to_owned(), Arc::new(schema))];
        let shared = Some(Arc::new(SharedByVersions { schemas, ..SharedByVersions::default() }));
        let maps = Resource::clone(api::Catalog::builtin().stored("", "configmaps").unwrap());
        Resource { custom: true, schema: None, shared, ..maps }
    }

    fn change(shard: &Shard, revision: u64, name: &str, more: Option<&str>) {
        let stored = |more: &str| {
            let text =
                format!(r#"{{"kind":"ConfigMap","apiVersion":"v1","metadata":{{"name":"{name}"}}{more}}}"#);
            KeyValue { value: text.into(), mod_revision: revision, ..KeyValue::default() }
        };
        shard.apply(&[(name, &Event { value: more.map(stored), key: String::new(), revision })]);
    }

    #[test]
    fn objects_that_change_meanwhile_are_adapted_too() {
        let shard = Shard::new(Arc::new(widgets(&json!({"type": "integer"}))), 1);
        change(&shard, 2, "kept", Some(r#","size":1"#));
        for (revision, name) in [(3, "defaulted"), (4, "changed"), (5, "deleted")] {
            change(&shard, revision, name, Some(""));
        }
        let kept = shard.get("kept").unwrap();
        let new = Arc::new(widgets(&json!({"type": "integer", "default": 7})));
        let mut adapted = shard.adapt(&new);
        assert_eq!(shard.get("defaulted").unwrap().parse().i64_at("size"), None);
        change(&shard, 6, "changed", Some(r#","size":2"#));
        change(&shard, 7, "deleted", None);
        change(&shard, 8, "added", Some(""));
        shard.set_resource(new, &mut adapted);
        let (entries, _) = shard.list("", None);
        let sizes: Vec<_> = entries.iter().map(|entry| (&*entry.key, entry.parse().i64_at("size"))).collect();
        assert_eq!(
            sizes,
            [("added", Some(7)), ("changed", Some(2)), ("defaulted", Some(7)), ("kept", Some(1))]
        );
        assert!(Arc::ptr_eq(&kept, &entries[3]));
    }

    #[test]
    fn objects_are_parsed_only_if_the_change_can_affect_them() {
        let old = widgets(&json!({"type": "integer"}));
        let shard = Shard::new(Arc::new(old.clone()), 1);
        change(&shard, 2, "a", Some(r#","size":1"#));
        let entry = shard.get("a").unwrap();
        let renamed = Arc::new(Resource { short_names: vec!["w".into()], ..old.clone() });
        let mut adapted = shard.adapt(&renamed);
        assert!(adapted.0.is_empty());
        shard.set_resource(renamed, &mut adapted);
        assert!(Arc::ptr_eq(&entry, &shard.get("a").unwrap()));

        let mut shared = SharedByVersions::clone(old.shared.as_ref().unwrap());
        shared.selectable.push("size".into());
        let selecting = Arc::new(Resource { shared: Some(Arc::new(shared)), ..old });
        let mut adapted = shard.adapt(&selecting);
        shard.set_resource(selecting, &mut adapted);
        assert_eq!(shard.get("a").unwrap().field("size"), "1");
    }
}
