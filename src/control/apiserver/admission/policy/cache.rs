//! A cache of compiled policies. When a policy changes, only that policy is recompiled.

use super::definition::{Binding, BoundPolicy, Policy};
use crate::blocking;
use api::Object;
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use parking_lot::Mutex;

/// The policies that have bindings.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    pub(super) validating: PolicyCache,
    pub(super) mutating: PolicyCache,
}

/// The compiled policies of one kind, validating or mutating.
#[derive(Debug, Default)]
pub(super) struct PolicyCache(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Revisions of the policies and of the bindings.
    versions: (u64, u64),
    /// By uid and generation.
    compiled: HashMap<(String, i64), Arc<Policy>>,
    bound: Arc<[BoundPolicy]>,
}

impl PolicyCache {
    /// Returns the policies and their bindings as of the revisions in `versions`. Calls `read` only if the
    /// revisions have changed since the last call.
    pub(super) fn at(
        &self,
        versions: (u64, u64),
        read: impl FnOnce() -> [Vec<Arc<Object>>; 2],
    ) -> Arc<[BoundPolicy]> {
        let mut known = self.0.lock();
        if known.versions != versions {
            let [policies, bindings] = read();
            blocking::run(true, || known.update(&policies, &bindings));
            known.versions = versions;
        }
        known.bound.clone()
    }
}

impl State {
    fn update(&mut self, policies: &[Arc<Object>], bindings: &[Arc<Object>]) {
        let mut before = std::mem::take(&mut self.compiled);
        let mut by_policy: BTreeMap<String, Vec<Binding>> = BTreeMap::new();
        for binding in bindings.iter().map(|binding| Binding::new(binding)) {
            by_policy.entry(binding.policy.clone()).or_default().push(binding);
        }
        let mut bound = Vec::new();
        for object in policies {
            let Some(mut bindings) = by_policy.remove(object.name()) else { continue };
            bindings.sort_by(|a, b| a.name.cmp(&b.name));
            let key = (object.uid().to_owned(), object.generation());
            let policy = before.remove(&key).unwrap_or_else(|| Arc::new(Policy::new(object)));
            self.compiled.insert(key, policy.clone());
            bound.push(BoundPolicy { policy, bindings: bindings.into() });
        }
        bound.sort_by(|a, b| a.policy.name.cmp(&b.policy.name));
        self.bound = bound.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_what_changed_is_compiled() {
        let policy = |name: &str, generation: i64| {
            let meta = json!({"name": name, "uid": name, "generation": generation});
            Arc::new(Object::try_from(json!({"metadata": meta, "spec": {}})).unwrap())
        };
        let binding = |name: &str, policy: &str| {
            let object = json!({"metadata": {"name": name}, "spec": {"policyName": policy}});
            Arc::new(Object::try_from(object).unwrap())
        };
        let known = PolicyCache::default();
        let bindings =
            || vec![binding("y", "b"), binding("x", "b"), binding("z", "a"), binding("w", "missing")];
        let names = |bound: &[BoundPolicy]| -> Vec<String> {
            let name = |b: &BoundPolicy| {
                let bindings: Vec<&str> = b.bindings.iter().map(|binding| &*binding.name).collect();
                format!("{}:{}", b.policy.name, bindings.join(","))
            };
            bound.iter().map(name).collect()
        };
        let first = known.at((1, 1), || [vec![policy("b", 1), policy("a", 1), policy("c", 1)], bindings()]);
        assert_eq!(names(&first), ["a:z", "b:x,y"], "a policy without a binding has no effect");
        known.at((1, 1), || panic!("nothing has changed"));
        let second = known.at((2, 1), || [vec![policy("b", 2), policy("a", 1)], bindings()]);
        assert!(Arc::ptr_eq(&first[0].policy, &second[0].policy));
        assert!(!Arc::ptr_eq(&first[1].policy, &second[1].policy));
    }
}
