//! Lookups between pods and selectors that do not scan a namespace.
//!
//! A selector is represented by one label that it requires, its anchor. The lookups return candidates, sorted by
//! name, which the caller still has to match.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    label_keys::{anchor, entry, indexed, namespace},
    select::Labels,
    slim_pod::Pod,
};
use crate::framework::{
    controller::Key,
    store::{Delta, Index, Store, Stores, Watched},
};

/// The pods of a namespace that may have the required labels.
pub(crate) fn pods(stores: &Stores, namespace: &str, required: Option<&Labels>) -> Vec<Arc<Pod>> {
    match anchor(required) {
        None => stores.pods.within(namespace),
        label => stores.pods.by(Index::Label, &entry(namespace, label)),
    }
}

/// The objects that may select a pod, before or after its change.
pub(crate) fn selecting<K: Watched + kube::Resource>(store: &Store<K>, delta: &Delta<Pod>) -> Vec<Arc<K>> {
    let namespace = namespace(&delta.latest().metadata);
    let mut labels: Vec<_> = delta.both().flat_map(|pod| indexed(pod.labels())).map(Some).collect();
    labels.push(None);
    labels.sort_unstable();
    labels.dedup();
    let found = labels.into_iter().flat_map(|label| store.by(Index::Selector, &entry(namespace, label)));
    let sorted: BTreeMap<Key, Arc<K>> = found.map(|one| (Key::of_meta(one.metadata()), one)).collect();
    sorted.into_values().collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::{core::v1::Service, policy::v1::PodDisruptionBudget};
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::testing::{load, meta};

    fn labels(app: &str) -> Value {
        json!({"a": "shared", "app": app})
    }

    fn names<K: Watched>(objects: &[Arc<K>]) -> Vec<String> {
        objects.iter().map(|one| Key::of_meta(one.metadata()).name).collect()
    }

    #[test]
    fn other_applications_are_not_candidates() {
        let stores = Stores::default();
        for app in ["x", "y", "z"] {
            let mut pod = json!({"metadata": meta(app)});
            pod["metadata"]["labels"] = labels(app);
            load::<Pod>(&stores, pod);
            load::<Service>(&stores, json!({"metadata": meta(app), "spec": {"selector": labels(app)}}));
            let spec = json!({"selector": {"matchLabels": labels(app)}});
            load::<PodDisruptionBudget>(&stores, json!({"metadata": meta(app), "spec": spec}));
        }
        load::<PodDisruptionBudget>(&stores, json!({"metadata": meta("all"), "spec": {"selector": {}}}));
        let required: Labels = serde_json::from_value(labels("y")).unwrap();
        assert_eq!(names(&pods(&stores, "ns", Some(&required))), ["y"]);
        assert_eq!(names(&pods(&stores, "ns", None)), ["x", "y", "z"]);
        assert!(pods(&stores, "other", Some(&required)).is_empty());
        let relabelled = Delta { old: stores.pods.named("ns", "z"), new: stores.pods.named("ns", "x") };
        assert_eq!(names(&selecting(&stores.services, &relabelled)), ["x", "z"]);
        assert_eq!(names(&selecting(&stores.pdbs, &relabelled)), ["all", "x", "z"]);
    }
}
