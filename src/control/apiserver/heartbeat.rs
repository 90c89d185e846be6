//! Heartbeats: the writes with which the scheduler and the controller manager hold their election Leases, and with
//! which a node renews its own. If they are late, the cluster stops, so they have seats of their own in flow
//! control, and wait only briefly for webhooks and policies.
//!
//! Invariant: a heartbeat changes only the spec of a Lease and the annotations of elections. Any other write gets full
//! admission.

use crate::{protocol::request::RequestInfo, user::UserInfo};
use api::{
    Object,
    meta::epoch::{EPOCH_ANNOTATION, QUIET_ANNOTATION},
};
use std::time::Duration;

/// The time that a heartbeat waits in each phase of admission. A leader has 1 s for a renewal.
pub(crate) const PATIENCE: Duration = Duration::from_millis(250);
/// The time for which heartbeats skip a webhook that has failed one of them.
pub(crate) const PAUSE: Duration = Duration::from_secs(5);

const GROUP: &str = "coordination.k8s.io";
/// The user names of the components that hold elections.
pub(crate) const LEADERS: [&str; 2] = ["system:kube-controller-manager", "system:kube-scheduler"];

enum Holder {
    Leader,
    Node,
}

fn holder(user: &UserInfo, namespace: &str, name: &str) -> Option<Holder> {
    match namespace {
        "kube-system" if LEADERS.contains(&user.name.as_str()) => Some(Holder::Leader),
        "kube-node-lease" if !name.is_empty() && user.node() == Some(name) => Some(Holder::Node),
        _ => None,
    }
}

/// Whether a leader or a node reads or writes its own Lease.
pub(crate) fn is_own_lease(user: &UserInfo, info: &RequestInfo) -> bool {
    info.resource == "leases" && info.group == GROUP && holder(user, &info.namespace, &info.name).is_some()
}

/// Whether `object` is a Lease.
pub(crate) fn is_lease(object: &Object) -> bool {
    object.kind() == "Lease" && object.api_version().split('/').next() == Some(GROUP)
}

/// Whether a write of `new` is a heartbeat. A candidate may change the whole spec, a node only `renewTime`.
pub(crate) fn is_heartbeat(user: &UserInfo, new: &Object, old: Option<&Object>) -> bool {
    if !is_lease(new) {
        return false;
    }
    let nothing = Object::default();
    let before = old.unwrap_or(&nothing);
    let is_same = |path: &str, except: &[&str]| {
        let [new, before] = [new, before].map(|lease| {
            let entries = lease.map_at(path).into_iter().flatten();
            entries.filter(|(key, _)| !except.contains(&key.as_str())).collect::<Vec<_>>()
        });
        new.len() == before.len() && new.iter().all(|entry| before.contains(entry))
    };
    let keeps_metadata = is_same("metadata.labels", &[])
        && is_same("metadata.annotations", &[EPOCH_ANNOTATION, QUIET_ANNOTATION])
        && ["metadata.finalizers", "metadata.ownerReferences"]
            .iter()
            .all(|path| new.list_at(path) == before.list_at(path));
    match holder(user, new.namespace(), new.name()) {
        Some(Holder::Leader) => keeps_metadata,
        Some(Holder::Node) => keeps_metadata && old.is_some() && is_same("spec", &["renewTime"]),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn only_plain_writes_of_the_holder_are_heartbeats() {
        let check = |user: &str, lease: &str, path: &str, value: Value, expect: [bool; 2]| {
            let user = UserInfo::authenticated(user, vec!["system:nodes".into()]);
            let (namespace, name) = lease.split_once('/').unwrap();
            let old = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                "metadata": {"namespace": namespace, "name": name}, "spec": {"holderIdentity": "a"}});
            let old = Object::try_from(old).unwrap();
            let mut new = old.clone();
            new.set(path, value);
            let found = [Some(&old), None].map(|old| is_heartbeat(&user, &new, old));
            assert_eq!(found, expect, "update and create by {} of {lease} with {path}", user.name);
        };
        let (leader, election) = ("system:kube-scheduler", "kube-system/kube-scheduler");
        check(leader, election, "spec.renewTime", json!("now"), [true, true]);
        check(leader, election, "spec.holderIdentity", json!("b"), [true, true]);
        check(leader, election, "metadata.annotations", json!({EPOCH_ANNOTATION: ""}), [true, true]);
        check(leader, election, "metadata.annotations", json!({"a": ""}), [false, false]);
        check(leader, election, "metadata.labels", json!({"a": ""}), [false, false]);
        check(leader, election, "metadata.finalizers", json!(["a"]), [false, false]);
        check(leader, election, "metadata.ownerReferences", json!([{}]), [false, false]);
        check(leader, election, "kind", json!("ConfigMap"), [false, false]);
        check(leader, election, "metadata.annotations", json!({QUIET_ANNOTATION: "me"}), [true, true]);
        check(leader, "default/kube-scheduler", "spec.renewTime", json!("now"), [false, false]);
        check("jane", election, "spec.renewTime", json!("now"), [false, false]);
        let (node, own) = ("system:node:w1", "kube-node-lease/w1");
        check(node, own, "spec.renewTime", json!("now"), [true, false]);
        check(node, own, "spec.holderIdentity", json!("b"), [false, false]);
        check(node, "kube-node-lease/w2", "spec.renewTime", json!("now"), [false, false]);
    }
}
