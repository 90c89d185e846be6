//! The Node's `capacity` and `allocatable`. Others may add extended resources to the capacity; the kubelet makes them
//! allocatable.

use std::collections::BTreeMap;

use k8s_openapi::{api::core::v1::NodeStatus, apimachinery::pkg::api::resource::Quantity};
use meta::rules::resources::is_extended;
use serde_json::Value;

use crate::{
    devices::Count,
    podspec::resources::{List, milli},
};

/// The one resource of the kubelet that a setting can turn off.
const EPHEMERAL_STORAGE: &str = "ephemeral-storage";

/// A list with the resources of device plugins added.
pub(crate) fn with_devices(
    own: &List,
    devices: &BTreeMap<String, Count>,
    amount: fn(&Count) -> usize,
) -> List {
    let devices = devices.iter().map(|(name, count)| (name.clone(), Quantity(amount(count).to_string())));
    own.clone().into_iter().chain(devices).collect()
}

/// The kubelet's `own` allocatable resources, and all others of the Node's capacity.
pub(super) fn allocatable(own: &List, old: Option<&NodeStatus>) -> List {
    let mut all = old.and_then(|old| old.capacity.clone()).unwrap_or_default();
    all.remove(EPHEMERAL_STORAGE);
    all.extend(own.clone());
    all
}

/// The resources that are still allocatable, but were removed from the capacity or turned off.
fn removed<'a>(old: &'a NodeStatus, new: &'a NodeStatus) -> impl Iterator<Item = &'a String> {
    let is_kept = |name: &String| new.allocatable.as_ref().is_some_and(|all| all.contains_key(name));
    old.allocatable
        .iter()
        .flat_map(List::keys)
        .filter(move |name| (is_extended(name) || *name == EPHEMERAL_STORAGE) && !is_kept(name))
}

/// Whether a patch with the resources of `new` would change the Node. The API server may spell an amount differently.
pub(super) fn differ(old: &NodeStatus, new: &NodeStatus) -> bool {
    let lacks = |old: &Option<List>, new: &Option<List>| {
        let known = |name: &String| milli(&old.as_ref()?.get(name)?.0);
        new.iter().flatten().any(|(name, amount)| known(name) != milli(&amount.0))
    };
    lacks(&old.capacity, &new.capacity)
        || lacks(&old.allocatable, &new.allocatable)
        || removed(old, new).next().is_some()
}

/// Adds the removal of allocatable resources to the patch of a status.
pub(super) fn remove(patch: &mut Value, old: &NodeStatus, new: &NodeStatus) {
    for name in removed(old, new) {
        patch["allocatable"][name] = Value::Null;
        if name == EPHEMERAL_STORAGE {
            patch["capacity"][name] = Value::Null;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn extended_resources_become_allocatable() {
        let check = |capacity: Option<&str>, was: Option<&str>, expect: Option<Value>| {
            let list = |dongles: Option<&str>| match dongles {
                Some(count) => json!({"memory": "2Mi", "example.com/dongle": count}),
                None => json!({"memory": "2Mi"}),
            };
            let old = json!({"capacity": list(capacity), "allocatable": list(was)});
            let old: NodeStatus = serde_json::from_value(old).unwrap();
            let own: List = serde_json::from_value(json!({"memory": "2048Ki"})).unwrap();
            let allocatable = Some(allocatable(&own, Some(&old)));
            let new = NodeStatus { allocatable, capacity: Some(own), ..NodeStatus::default() };
            let mut patch = json!(new);
            remove(&mut patch, &old, &new);
            let sent =
                differ(&old, &new).then(|| patch["allocatable"].get("example.com/dongle").unwrap().clone());
            assert_eq!(sent, expect, "{capacity:?} {was:?}");
        };
        check(None, None, None);
        check(Some("4"), None, Some(json!("4")));
        check(Some("4"), Some("4"), None);
        check(Some("2"), Some("4"), Some(json!("2")));
        check(None, Some("4"), Some(Value::Null));
    }
}
