//! Device taint eviction: deletes the pods of a claim whose device has a NoExecute taint that the claim does not
//! tolerate, or no longer. A DeviceTaintRule's status counts the pods that are yet to go.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, ResourceClaim, ResourceSlice,
};
use meta::{
    kinds::DeviceTaintRule,
    rules::{
        device_claims::{allocation, consumers, results},
        device_taints::{NO_EXECUTE, grace, of_allocated, of_rule},
    },
};

use crate::{
    common::{
        conditions,
        pod_status::{disruption, set_condition},
        pods,
        slim_pod::Pod,
    },
    framework::{
        controller::{Action, Context, Controller, Key, Plan, Severity, delete, elapsed, event, update},
        store::{Change, Index, Stores},
    },
};

/// The controller. A key with a namespace is a claim, and one without is a rule.
pub(crate) struct DeviceTaints;

fn devices(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    allocation(claim).map(results).unwrap_or_default()
}

fn has_taints(slice: &ResourceSlice) -> bool {
    slice.spec.devices.iter().flatten().any(|device| device.taints.is_some())
}

impl Controller for DeviceTaints {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        [stores.resource_claims.keys(), stores.device_taint_rules.keys()].concat()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        let with_rules = |claims: Vec<Key>| [claims, stores.device_taint_rules.keys()].concat();
        match change {
            Change::ResourceClaim(d) => with_rules(vec![d.key()]),
            Change::Pod(d) if d.latest().device_claims().next().is_some() && d.differs(pods::is_active) => {
                let names = d.latest().device_claims().filter_map(|(_, named)| named.name());
                with_rules(names.map(|name| Key::new(d.key().namespace, name)).collect())
            }
            Change::DeviceTaintRule(d) if d.differs(|rule| &rule.spec) => self.keys(stores),
            Change::ResourceSlice(d) if d.both().any(|slice| has_taints(slice)) => {
                stores.resource_claims.keys()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        if let Some(rule) = context.stores.device_taint_rules.get(key) {
            return Plan::of(report(context, &rule).into_iter().collect());
        }
        let Some(claim) = context.stores.resource_claims.get(key) else { return Plan::none() };
        match time_left(context.stores, &claim, context.now) {
            None => Plan::none(),
            Some(Duration::ZERO) => {
                Plan::of(users(context.stores, &claim).flat_map(|pod| evict(&pod, context.now)).collect())
            }
            Some(left) => Plan { requeue: Some(left), ..Plan::none() },
        }
    }
}

/// The active pods for which a claim is reserved.
fn users<'a>(stores: &'a Stores, claim: &'a ResourceClaim) -> impl Iterator<Item = Arc<Pod>> + 'a {
    consumers(claim).iter().filter_map(|one| {
        let pod = stores.pods.named(claim.metadata.namespace.as_deref()?, &one.name)?;
        (pod.metadata.uid.as_ref() == Some(&one.uid) && pods::is_active(&pod)).then_some(pod)
    })
}

/// The time until a claim's pods are evicted, if they are.
fn time_left(stores: &Stores, claim: &ResourceClaim, now: Timestamp) -> Option<Duration> {
    let rules = stores.device_taint_rules.all();
    let of_device = |one: &DeviceRequestAllocationResult| {
        let slices = stores.resource_slices.by(Index::Pool, &format!("{}/{}", one.driver, one.pool));
        let taints = of_allocated(one, slices.iter().map(AsRef::as_ref), rules.iter().map(AsRef::as_ref));
        let times = taints.into_iter().filter_map(|taint| {
            let age = taint.time_added.as_ref().map_or(Duration::ZERO, |added| elapsed(added.0, now));
            Some(grace(taint, one.tolerations.as_deref().unwrap_or_default())?.saturating_sub(age))
        });
        times.min()
    };
    devices(claim).iter().filter_map(of_device).min()
}

fn evict(pod: &Pod, now: Timestamp) -> [Action; 3] {
    let condition =
        disruption("DeletionByDeviceTaintManager", "Device Taint manager: deleting due to NoExecute taint");
    let marked = event(pod, Severity::Normal, "DeviceTaintManagerEviction", "Marking for deletion".into());
    [set_condition(pod, condition, now), marked, delete(pod)]
}

/// The update of a rule's condition, if it has changed. For other effects, it counts the pods that NoExecute would evict.
fn report(context: &Context<'_>, rule: &DeviceTaintRule) -> Option<Action> {
    let evicting = DeviceTaint { effect: NO_EXECUTE.into(), ..rule.spec.taint.clone() };
    let is_hit = |one: &DeviceRequestAllocationResult| {
        of_rule(rule, [&one.driver, &one.pool, &one.device]).is_some()
            && grace(&evicting, one.tolerations.as_deref().unwrap_or_default()).is_some()
    };
    let claims = context.stores.resource_claims.all();
    let hit = claims
        .iter()
        .filter(|claim| devices(claim).iter().any(is_hit))
        .flat_map(|claim| users(context.stores, claim));
    let count = hit.map(|pod| Key::of_meta(&pod.metadata)).collect::<std::collections::BTreeSet<_>>().len();
    let (holds, reason, message) = match (rule.spec.taint == evicting, count) {
        (true, 0) => (false, "Completed", "no pods need to be evicted".into()),
        (true, _) => (true, "PodsPendingEviction", format!("pods that need to be evicted: {count}")),
        (false, _) => (false, "NoEffect", format!("pods that the effect NoExecute would evict: {count}")),
    };
    let mut condition = conditions::new("EvictionInProgress", holds, reason, message, context.now);
    condition.observed_generation = rule.metadata.generation;
    let mut new = rule.clone();
    conditions::set(new.status.get_or_insert_default().conditions.get_or_insert_default(), condition);
    (new != *rule).then(|| update(&new, "status"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use serde_json::{Value, json};

    use super::*;
    use crate::framework::testing::{NOON, at, cluster_meta, context, load, meta};

    /// The pod `p`, whose claim `c` has the device `a`, and tolerates the taint `warm` for a minute.
    fn stores() -> Stores {
        let stores = Stores::default();
        let pod: Pod =
            load(&stores, json!({"metadata": meta("p"), "spec": {"nodeName": "n", "containers": []}}));
        let result = json!({"request": "r", "driver": "d", "pool": "o", "device": "a",
            "tolerations": [{"key": "warm", "operator": "Exists", "tolerationSeconds": 60}]});
        let status = json!({"allocation": {"devices": {"results": [result]}},
            "reservedFor": [{"resource": "pods", "name": "p", "uid": pod.metadata.uid}]});
        load::<ResourceClaim>(&stores, json!({"metadata": meta("c"), "spec": {}, "status": status}));
        stores
    }

    fn taint(key: &str, effect: &str) -> Value {
        json!({"key": key, "effect": effect, "timeAdded": NOON})
    }

    fn plan(stores: &Stores, key: &Key, now: &str) -> Plan {
        DeviceTaints.reconcile(&context(stores, &HashMap::new(), at(now)), key)
    }

    #[test]
    fn a_drivers_taint_evicts_when_its_toleration_ends() {
        let stores = stores();
        let slice = |generation: i64, taints: Value| {
            let pool = json!({"name": "o", "generation": generation, "resourceSliceCount": 1});
            let spec = json!({"driver": "d", "pool": pool, "devices": [{"name": "a", "taints": taints}]});
            load::<ResourceSlice>(
                &stores,
                json!({"metadata": cluster_meta(&format!("s{generation}")), "spec": spec}),
            );
        };
        let outcome = |now: &str| {
            let plan = plan(&stores, &Key::new("ns", "c"), now);
            (
                matches!(plan.actions.last(), Some(Action::Delete { .. })),
                plan.requeue.map(|left| left.as_secs()),
            )
        };
        slice(1, json!([taint("hot", NO_EXECUTE)]));
        assert_eq!(outcome(NOON), (true, None));
        slice(2, json!([taint("hot", "NoSchedule")]));
        assert_eq!(outcome(NOON), (false, None));
        slice(3, json!([taint("warm", NO_EXECUTE)]));
        assert_eq!(outcome("2026-01-01T12:00:20Z"), (false, Some(40)));
        assert_eq!(outcome("2026-01-01T12:01:00Z"), (true, None));
    }

    #[test]
    fn a_rule_evicts_and_counts_the_pods_of_its_devices() {
        let check = |device: &str, effect: &str, evicts: bool, message: &str| {
            let stores = stores();
            let spec = json!({"deviceSelector": {"device": device}, "taint": taint("hot", effect)});
            load::<DeviceTaintRule>(&stores, json!({"metadata": cluster_meta("r"), "spec": spec}));
            assert_eq!(!plan(&stores, &Key::new("ns", "c"), NOON).actions.is_empty(), evicts);
            let actions = plan(&stores, &Key::new("", "r"), NOON).actions;
            let [Action::Update { object, .. }] = &actions[..] else { panic!("{actions:?}") };
            assert_eq!(object["status"]["conditions"][0]["message"], message);
            load::<DeviceTaintRule>(&stores, object.clone());
            assert_eq!(plan(&stores, &Key::new("", "r"), "2026-01-01T13:00:00Z"), Plan::none());
        };
        check("a", NO_EXECUTE, true, "pods that need to be evicted: 1");
        check("a", "None", false, "pods that the effect NoExecute would evict: 1");
        check("b", NO_EXECUTE, false, "no pods need to be evicted");
    }
}
