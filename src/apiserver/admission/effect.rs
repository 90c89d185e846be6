//! The `Effect` plugin warns users about the parts of a write that will have no effect: fields that are dropped, and
//! additional ServiceCIDRs.

use super::review::{Plugin, Review};
use crate::user::{UserInfo, split_account};
use api::{Object, Resource};

pub(crate) struct Effect;

const ONE_RANGE: &str =
    "ServiceCIDR is stored but this version of Trireme allocates from --service-cluster-ip-range only";

impl Plugin for Effect {
    /// Runs in this phase, because the fields are dropped before the next.
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if let Some(new) = review.object.as_deref().filter(|_| !is_component(review.user)) {
            warnings(review.scope.resource, new, review.old).into_iter().for_each(|text| review.warn(text));
        }
        Ok(())
    }
}

fn warnings(resource: &Resource, new: &Object, old: Option<&Object>) -> Vec<String> {
    let mut all = strategy::dropped_field_warnings(resource, new, old);
    // The default ServiceCIDR shows the range that is really in use.
    let is_unused = resource.is_kind("networking.k8s.io", "v1", "ServiceCIDR") && new.name() != "kubernetes";
    all.extend(is_unused.then(|| ONE_RANGE.to_owned()));
    all
}

/// Whether the user is a system component. Components get no warning.
fn is_component(user: &UserInfo) -> bool {
    match split_account(&user.name) {
        Some((namespace, _)) => namespace == "kube-system",
        None => user.name.starts_with("system:"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Catalog;
    use serde_json::{Value, json};

    #[test]
    fn only_parts_without_an_effect_get_a_warning() {
        let check = |group: &str, plural: &str, object: Value, expect: &[&str]| {
            let resource = Catalog::builtin().stored(group, plural).unwrap().clone();
            assert_eq!(warnings(&resource, &Object::try_from(object).unwrap(), None), expect);
        };
        check("networking.k8s.io", "servicecidrs", json!({"metadata": {"name": "kubernetes"}}), &[]);
        check("networking.k8s.io", "servicecidrs", json!({"metadata": {"name": "more"}}), &[ONE_RANGE]);
        check("resource.k8s.io", "deviceclasses", json!({"spec": {"selectors": []}}), &[]);
        let dropped =
            "spec.extendedResourceName is dropped: Trireme does not support the feature DRAExtendedResource";
        check(
            "resource.k8s.io",
            "deviceclasses",
            json!({"spec": {"extendedResourceName": "a.io/b"}}),
            &[dropped],
        );
    }

    #[test]
    fn components_get_no_warning() {
        let is = |name: &str| is_component(&UserInfo::authenticated(name, Vec::new()));
        assert!(is("system:serviceaccount:kube-system:x") && is("system:kube-controller-manager"));
        assert!(!is("jane") && !is("system:serviceaccount:ci:deploy"));
    }
}
