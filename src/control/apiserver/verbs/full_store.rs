//! Which writes may use the reserve of a full store: those that keep leaders in office, and those that lead to less
//! data. No I/O.

use crate::{
    admission::scope::Scope,
    heartbeat,
    store::reserve::Share,
    user::{MASTERS, NODES, UserInfo},
};
use api::Object;

/// A write that adds more than this to an object gets no reserve.
const MAX_GROWTH_BYTES: usize = 16 << 10;
/// A larger Lease is used as storage, not only for an election.
const MAX_LEASE_BYTES: usize = 4 << 10;

/// Fields whose change is a step of a deletion.
const DELETION: [&str; 3] =
    ["metadata.deletionTimestamp", "metadata.deletionGracePeriodSeconds", "metadata.finalizers"];
/// Fields that stop pods when they are lowered.
const COUNTS: [&str; 2] = ["spec.replicas", "spec.parallelism"];
/// Fields that stop pods, or keep new ones away, when they become true.
const SWITCHES: [&str; 2] = ["spec.suspend", "spec.unschedulable"];

/// The groups of the administrators and of the cluster's own components.
const SYSTEM_GROUPS: [&str; 4] =
    [MASTERS, "kubeadm:cluster-admins", NODES, "system:serviceaccounts:kube-system"];

/// Whether a user is an administrator or a component of the cluster.
fn is_system(user: &UserInfo) -> bool {
    heartbeat::LEADERS.contains(&user.name.as_str()) || SYSTEM_GROUPS.iter().any(|group| user.in_group(group))
}

/// The share of a new object. The server's own objects have one, because it is not ready without them.
pub(super) fn share_of_create(scope: &Scope<'_>, new: &Object) -> Option<Share> {
    match scope.user {
        None => Some(Share::Half),
        Some(user) if is_system(user) && strategy::of(scope.resource).precedes_scaling_down() => {
            Some(Share::Half)
        }
        Some(user) => heartbeat::is_heartbeat(user, new, None).then_some(Share::All),
    }
}

/// An update of an object.
pub(super) struct Update<'a> {
    pub(super) old: &'a Object,
    pub(super) new: &'a Object,
    /// The sizes of the stored values.
    pub(super) old_bytes: usize,
    pub(super) new_bytes: usize,
}

impl Update<'_> {
    /// The share of this update.
    pub(super) fn share(&self, scope: &Scope<'_>) -> Option<Share> {
        let is_component = scope.fence.is_some() || scope.user.is_none_or(|user| user.node().is_some());
        let replicas = scope.resource.scaling.as_ref().map(|paths| paths.replicas.as_str());
        let share = self.decide(is_component || scope.subresource == "status", replicas)?;
        let is_tenant = !scope.namespace.is_empty() && !scope.user.is_none_or(is_system);
        Some(if is_tenant { Share::Quarter } else { share })
    }

    /// `is_upkeep` says that it writes a status, or that a component of the cluster writes. `replicas` is the field
    /// behind the resource's subresource `scale`.
    fn decide(&self, is_upkeep: bool, replicas: Option<&str>) -> Option<Share> {
        let Self { old, new, .. } = self;
        if self.new_bytes > self.old_bytes + MAX_GROWTH_BYTES {
            return None;
        }
        let is_changed = |path: &str| old.get(path) != new.get(path);
        let is_lowered = |path: &str| new.i64_at(path).unwrap_or(0) < old.i64_at(path).unwrap_or(0);
        let is_set = |path: &str| is_changed(path) && new.get(path).is_some_and(|value| *value == true);
        let deletes =
            new.deletion_timestamp().is_some() && (is_upkeep || DELETION.into_iter().any(is_changed));
        let stops = COUNTS.into_iter().chain(replicas).any(is_lowered) || SWITCHES.into_iter().any(is_set);
        let is_lease = heartbeat::is_lease(new) && self.new_bytes <= MAX_LEASE_BYTES;
        if deletes || stops || is_lease { Some(Share::All) } else { is_upkeep.then_some(Share::Half) }
    }
}

#[cfg(test)]
mod tests {
    use super::{Share::*, *};
    use crate::user::account_groups;
    use serde_json::{Value, json};

    #[test]
    fn users_and_accounts_of_other_namespaces_are_tenants() {
        let check = |name: &str, groups: Vec<String>, expect| {
            assert_eq!(is_system(&UserInfo::authenticated(name, groups)), expect, "{name}");
        };
        check("kubernetes-admin", vec!["kubeadm:cluster-admins".into()], true);
        check("system:kube-scheduler", Vec::new(), true);
        check("a controller", account_groups("kube-system"), true);
        check("an operator", account_groups("shop"), false);
        check("ada", vec!["developers".into()], false);
    }

    #[test]
    fn only_small_updates_that_a_full_cluster_needs_get_the_reserve() {
        let check = |old: &Value, path: &str, value: Value, expect: [Option<Share>; 2]| {
            let old = Object::try_from(old.clone()).unwrap();
            let mut new = old.clone();
            new.set(path, value);
            let [old_bytes, new_bytes] = [&old, &new].map(|object| object.to_bytes().len());
            let update = Update { old: &old, new: &new, old_bytes, new_bytes };
            let found = [false, true].map(|is_upkeep| update.decide(is_upkeep, Some("spec.size")));
            assert_eq!(found, expect, "{path} of a {}, by a user and as upkeep", old.kind());
        };
        let (all, upkeep) = ([Some(All); 2], [None, Some(Half)]);
        let running = json!({"kind": "Job", "spec": {"replicas": 3, "size": 3, "suspend": true}});
        check(&running, "metadata.deletionTimestamp", json!("now"), all);
        check(&running, "spec.replicas", json!(2), all);
        check(&running, "spec.size", json!(0), all);
        check(&running, "spec.unschedulable", json!(true), all);
        check(&running, "spec.replicas", json!(10), upkeep);
        check(&running, "spec.suspend", json!(false), upkeep);
        check(&running, "metadata.finalizers", json!(["a"]), upkeep);
        check(&running, "status.text", json!("x".repeat(MAX_GROWTH_BYTES)), [None; 2]);
        let deleting = json!({"kind": "Pod", "metadata": {"deletionTimestamp": "now", "finalizers": ["a"]}});
        check(&deleting, "metadata.finalizers", json!([]), all);
        check(&deleting, "metadata.labels", json!({"a": "b"}), [None, Some(All)]);
        let lease = json!({"kind": "Lease", "apiVersion": "coordination.k8s.io/v1"});
        check(&lease, "spec.holderIdentity", json!("another"), all);
        check(&lease, "spec.holderIdentity", json!("x".repeat(MAX_LEASE_BYTES)), upkeep);
    }
}
