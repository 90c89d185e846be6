//! `componentstatuses`: the health of the store, the scheduler and the controller manager, computed per
//! request.
//!
//! The scheduler and the controller manager may run on any master, so their health is read from the election
//! Lease that the active instance renews.

use std::sync::Arc;

use api::Object;
use api::catalog::Resource;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use crate::{server::Server, store::KeyValue, watchcache::Entry};

/// For each component, its name in `componentstatuses` and the name of its Lease in `kube-system`.
const ELECTED: [(&str, &str); 2] =
    [("controller-manager", "kube-controller-manager"), ("scheduler", "kube-scheduler")];
/// How long after its last renewal a Lease counts as held: clocks of two masters may differ a little.
const MAX_LEASE_AGE: SignedDuration = SignedDuration::from_secs(15);

/// Whether the resource is `componentstatuses`, which is not stored.
pub(crate) fn is(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.plural == "componentstatuses"
}

/// The status of every component, in the order of their names.
pub(crate) fn entries(server: &Server, resource: &Resource) -> Vec<Arc<Entry>> {
    let leases = server.resource("coordination.k8s.io", "leases");
    let now = Timestamp::now();
    let elected = ELECTED.map(|(name, lease)| {
        let lease = server.cached_get(&leases, "kube-system", lease);
        (name, check_held(lease.as_deref(), now))
    });
    let [manager, scheduler] = elected;
    let store = ("etcd-0", super::store(server));
    [manager, store, scheduler].into_iter().map(|(name, health)| entry(resource, name, health)).collect()
}

/// Checks that an election Lease has a current holder.
fn check_held(lease: Option<&Object>, now: Timestamp) -> Result<(), String> {
    let holder = lease.map_or("", |lease| lease.str_at("spec.holderIdentity"));
    let renewed = lease.and_then(|lease| lease.str_at("spec.renewTime").parse::<Timestamp>().ok());
    match renewed {
        Some(renewed) if !holder.is_empty() && now.duration_since(renewed) <= MAX_LEASE_AGE => Ok(()),
        Some(renewed) => Err(format!("no leader: the Lease was last renewed at {renewed}")),
        None => Err("no leader: the Lease has not been renewed yet".into()),
    }
}

fn entry(resource: &Resource, name: &str, health: Result<(), String>) -> Arc<Entry> {
    let condition = match health {
        Ok(()) => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Err(why) => json!({"type": "Healthy", "status": "False", "message": "", "error": why}),
    };
    let object = json!({
        "kind": "ComponentStatus",
        "apiVersion": "v1",
        "metadata": {"name": name},
        "conditions": [condition],
    });
    let kv = KeyValue { value: object.to_string().into(), ..KeyValue::default() };
    Arc::new(Entry::new(resource, name, &kv))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewed_lease_is_healthy() {
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let check = |lease: Option<serde_json::Value>, expect: Result<(), &str>| {
            let lease = lease.map(|spec| Object::try_from(json!({"spec": spec})).unwrap());
            assert_eq!(check_held(lease.as_ref(), now), expect.map_err(str::to_owned));
        };
        check(Some(json!({"holderIdentity": "m1", "renewTime": "2026-01-01T00:00:50.000000Z"})), Ok(()));
        check(
            Some(json!({"holderIdentity": "m1", "renewTime": "2026-01-01T00:00:00Z"})),
            Err("no leader: the Lease was last renewed at 2026-01-01T00:00:00Z"),
        );
        check(
            Some(json!({"holderIdentity": "", "renewTime": "2026-01-01T00:00:59Z"})),
            Err("no leader: the Lease was last renewed at 2026-01-01T00:00:59Z"),
        );
        check(None, Err("no leader: the Lease has not been renewed yet"));
    }
}
