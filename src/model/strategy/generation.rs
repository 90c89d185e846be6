//! `metadata.generation`: the counter of changes that controllers compare with `status.observedGeneration`.
//!
//! A kind that counts starts at 1, and every change outside metadata and status adds 1. The tables list the
//! exceptions. Other kinds keep the value with which they were created. A deletion adds 1 in `verbs::delete`.

use super::{
    interface::Strategy,
    semantics::{GroupKind, is_listed},
    values::same,
};
use api::{Object, Resource};

/// Kinds that also count changes of a metadata field.
const COUNTED_METADATA: &[(GroupKind, &str)] = &[
    // The controller copies the annotations to the newest ReplicaSet.
    (("apps", "Deployment"), "metadata.annotations"),
    // A label names the slice's Service.
    (("discovery.k8s.io", "EndpointSlice"), "metadata.labels"),
];
/// Kinds that stay at 1.
const CONSTANT: &[GroupKind] = &[("scheduling.k8s.io", "PriorityClass")];
/// Kinds that are created without a generation, and count from their first change.
const STARTS_UNSET: &[GroupKind] = &[("storage.k8s.io", "CSIDriver")];

/// Sets the generation of a new object.
pub(super) fn initialize(resource: &Resource, strategy: &dyn Strategy, object: &mut Object) {
    if strategy.counts_generation() && !is_listed(STARTS_UNSET, resource) {
        object.set_meta("generation", 1);
    }
}

/// Sets the generation of an updated object.
pub(super) fn update(resource: &Resource, strategy: &dyn Strategy, new: &mut Object, old: &Object) {
    match old.generation().saturating_add(is_incremented(resource, strategy, new, old).into()) {
        0 => drop(new.metadata_mut().remove("generation")),
        generation => new.set_meta("generation", generation),
    }
}

fn is_incremented(resource: &Resource, strategy: &dyn Strategy, new: &Object, old: &Object) -> bool {
    if !(strategy.counts_generation() || is_listed(STARTS_UNSET, resource)) || is_listed(CONSTANT, resource) {
        return false;
    }
    // Without the subresource, the status of a custom resource is a field like any other.
    let counts = |field: &&String| *field != "metadata" && (*field != "status" || !strategy.has_status());
    let differs = |field: &String| match (new.0.get(field), old.0.get(field)) {
        (new, old) if resource.custom => new != old,
        (new, old) => !same(new, old),
    };
    let metadata =
        |(kind, path): &(GroupKind, &str)| is_listed(&[*kind], resource) && new.get(path) != old.get(path);
    let fields = new.0.keys().chain(old.0.keys().filter(|field| !new.0.contains_key(*field)));
    fields.filter(counts).any(differs) || COUNTED_METADATA.iter().any(metadata)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Catalog;
    use serde_json::json;

    #[test]
    fn generations_after_a_create_and_a_change() {
        let catalog = Catalog::builtin();
        for (group, plural, changed, expect) in [
            ("apps", "deployments", "spec.x", [1, 2]),
            ("apps", "deployments", "metadata.annotations.x", [1, 2]),
            ("apps", "deployments", "metadata.labels.x", [1, 1]),
            ("apps", "deployments", "status.x", [1, 1]),
            ("apps", "statefulsets", "metadata.annotations.x", [1, 1]),
            ("discovery.k8s.io", "endpointslices", "metadata.labels.x", [1, 2]),
            ("discovery.k8s.io", "endpointslices", "ports", [1, 2]),
            ("scheduling.k8s.io", "priorityclasses", "description", [1, 1]),
            ("storage.k8s.io", "csidrivers", "spec.x", [7, 8]),
            ("", "configmaps", "data.x", [7, 7]),
        ] {
            let resource = catalog.preferred(group, plural).unwrap();
            let mut old = Object::try_from(json!({"metadata": {"generation": 7}})).unwrap();
            let strategy = crate::of(resource);
            initialize(resource, strategy, &mut old);
            let mut new = old.clone();
            new.set(changed, "x");
            new.set_meta("generation", 99);
            update(resource, strategy, &mut new, &old);
            assert_eq!([old.generation(), new.generation()], expect, "{plural} {changed}");
        }
    }
}
