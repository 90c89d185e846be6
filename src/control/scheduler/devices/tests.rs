//! Allocation as the scheduler's loop does it. `tests/devices` compares random claims with Kubernetes' allocator.

use std::sync::Arc;
use std::time::Duration;

use client::Change;
use k8s_openapi::api::resource::v1::ResourceClaim;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::state::{Action, State};
use crate::storage::ClaimKey;
use crate::testing::{merge, node, pod};

const NO_DEVICES: &str = "0/2 nodes are available: 2 cannot allocate all claims.";

fn added<K: DeserializeOwned>(object: Value) -> Change<K> {
    Change { old: None, new: Some(Arc::new(serde_json::from_value(object).unwrap())) }
}

fn key(name: &str) -> ClaimKey {
    ("default".into(), name.into())
}

fn exactly(more: &Value) -> Value {
    let mut request = json!({"deviceClassName": "gpu"});
    merge(&mut request, more);
    json!({"requests": [{"name": "r", "exactly": request}]})
}

fn selecting(expression: &str) -> Value {
    json!({"selectors": [{"cel": {"expression": expression}}]})
}

struct World {
    state: State,
    now: Duration,
}

impl World {
    /// The nodes w1 and w2. The first has the devices a, b and c, of which the last two share a bus.
    fn new() -> Self {
        let mut world = Self { state: State::default(), now: Duration::ZERO };
        for name in ["w1", "w2"] {
            world.state.node(None, Some(&node(name).build()), world.now);
        }
        let class = json!({"metadata": {"name": "gpu"}, "spec": selecting("device.driver == 'gpu.io'")});
        world.state.device_class(&added(class), world.now);
        world.slice("one", (1, 1), &[("a", 1), ("b", 2), ("c", 2)]);
        assert!(world.state.snapshot.devices_mut().catch_up(&[]));
        world
    }

    fn slice(&mut self, name: &str, (generation, count): (i64, i64), devices: &[(&str, i64)]) {
        let devices: Vec<_> = devices
            .iter()
            .map(|(name, bus)| json!({"name": name, "attributes": {"bus": {"int": bus}}}))
            .collect();
        let pool = json!({"name": "p", "generation": generation, "resourceSliceCount": count});
        let spec = json!({"driver": "gpu.io", "nodeName": "w1", "pool": pool, "devices": devices});
        self.state.slice(&added(json!({"metadata": {"name": name}, "spec": spec})), self.now);
    }

    fn claim(&mut self, name: &str, version: u64, devices: &Value, status: &Value) -> Arc<ResourceClaim> {
        let finalizers = [meta::rules::device_claims::FINALIZER];
        let metadata = json!({"namespace": "default", "name": name, "resourceVersion": version.to_string(), "finalizers": finalizers});
        let change = added(json!({"metadata": metadata, "spec": {"devices": devices}, "status": status}));
        self.state.resource_claim(&change, self.now);
        change.new.unwrap()
    }

    /// Creates a claim and its pod, and schedules the next pod.
    fn schedule(&mut self, name: &str, devices: &Value) -> String {
        self.claim(name, 1, devices, &Value::Null);
        let pod = pod(name).set("/spec/resourceClaims", json!([{"name": "c", "resourceClaimName": name}]));
        self.state.pod(None, Some(&pod.info()), self.now);
        self.step()
    }

    /// The requests and devices of the next pod, or why it has no node.
    fn step(&mut self) -> String {
        self.now += Duration::from_secs(20);
        match self.state.step(0, self.now) {
            Some(Action::Bind { pod, .. }) => {
                let promise = &self.state.snapshot.devices().promises[&key(pod.name())];
                let results = meta::rules::device_claims::results(&promise.allocation);
                Vec::from_iter(results.iter().map(|one| format!("{}={}", one.request, one.device))).join(" ")
            }
            Some(Action::Refuse { message, .. }) => message.split(" preemption:").next().unwrap().into(),
            other => format!("{other:?}"),
        }
    }
}

#[test]
fn requests_are_met_or_the_pod_is_told_why_not() {
    let same_bus = json!({"requests": exactly(&json!({"count": 2}))["requests"], "constraints": [{"matchAttribute": "gpu.io/bus"}]});
    let sub = |name, count| json!({"name": name, "deviceClassName": "gpu", "count": count});
    let listed = json!({"requests": [{"name": "r", "firstAvailable": [sub("three", 3), sub("one", 1)]},
        {"name": "s", "exactly": {"deviceClassName": "gpu"}}]});
    let endless = "abcdefg".chars().fold("true".to_owned(), |inner, name| {
        format!("[0, 1, 2, 3, 4, 5, 6, 7, 8, 9].all({name}, {inner})")
    });
    let cases = [
        (exactly(&json!({})), "r=a"),
        (exactly(&selecting("device.attributes['gpu.io'].bus == 2")), "r=b"),
        (exactly(&json!({"allocationMode": "All"})), "r=a r=b r=c"),
        (same_bus, "r=b r=c"),
        (listed, "r/one=a s=b"),
        (exactly(&json!({"count": 4})), NO_DEVICES),
        (exactly(&json!({"count": 33})), "asks for more than 32 devices"),
        (exactly(&json!({"deviceClassName": "nic"})), "request r: device class nic does not exist"),
        (
            exactly(&selecting("device.attributes['gpu.io'].fast")),
            "1 request r: a selector fails for device a: no such key: fast",
        ),
        (exactly(&selecting(&endless)), "2 exceeded the cost limit"),
    ];
    for (devices, expect) in cases {
        let outcome = World::new().schedule("p", &devices);
        assert!(
            outcome == expect || outcome.starts_with("0/2") && outcome.contains(expect),
            "{devices}: {outcome}"
        );
    }
}

#[test]
fn selectors_run_only_until_enough_devices_match() {
    let fails_for_b = selecting("device.attributes['gpu.io'].bus == 1 || device.attributes['gpu.io'].fast");
    assert_eq!(World::new().schedule("p", &exactly(&fails_for_b)), "r=a");

    let mut narrow = selecting("device.attributes['gpu.io'].bus == 1");
    narrow["deviceClassName"] = "gpu".into();
    let both = json!({"requests": [{"name": "any", "exactly": {"deviceClassName": "gpu"}},
        {"name": "narrow", "exactly": narrow}]});
    assert_eq!(World::new().schedule("p", &both), "any=b narrow=a");
}

#[test]
fn admin_access_neither_needs_nor_takes_a_free_device() {
    let (mut world, admin) = (World::new(), exactly(&json!({"adminAccess": true})));
    assert_eq!(world.schedule("first", &admin), "r=a");
    assert_eq!(world.schedule("user", &exactly(&json!({"count": 3}))), "r=a r=b r=c");
    assert_eq!(world.schedule("second", &admin), "r=a");
}

/// Replaces the pool with one card, which the node w1 offers whole and as a half, and w2 as the other half.
fn partitioned() -> World {
    let mut world = World::new();
    let memory = |amount: &str| json!({"memory": {"value": amount}});
    let device = |name: &str, node: &str, amount: &str| {
        json!({"name": name, "nodeName": node, "attributes": {"size": {"string": amount}},
            "consumesCounters": [{"counterSet": "card", "counters": memory(amount)}]})
    };
    let devices = [device("whole", "w1", "8Gi"), device("left", "w1", "4Gi"), device("right", "w2", "4Gi")];
    for (name, field, content) in [
        ("one", "devices", json!(devices)),
        ("two", "sharedCounters", json!([{"name": "card", "counters": memory("8Gi")}])),
    ] {
        let pool = json!({"name": "p", "generation": 2, "resourceSliceCount": 2});
        let spec = json!({"driver": "gpu.io", "perDeviceNodeSelection": true, "pool": pool, field: content});
        world.state.slice(&added(json!({"metadata": {"name": name}, "spec": spec})), world.now);
    }
    world
}

#[test]
fn overlapping_partitions_exclude_each_other() {
    let sized = |size: &str| exactly(&selecting(&format!("device.attributes['gpu.io'].size == '{size}'")));
    let mut world = partitioned();
    assert_eq!(world.schedule("p", &sized("8Gi")), "r=whole");
    let selector = &world.state.snapshot.devices().promises[&key("p")].allocation.node_selector;
    assert_eq!(json!(selector)["nodeSelectorTerms"][0]["matchFields"][0]["values"], json!(["w1"]));
    assert_eq!(
        world.schedule("admin", &exactly(&json!({"adminAccess": true, "count": 2}))),
        "r=whole r=left"
    );
    assert_eq!(world.schedule("q", &sized("4Gi")), NO_DEVICES);

    let mut world = partitioned();
    let mut halves = ["p", "q"].map(|name| world.schedule(name, &sized("4Gi")));
    halves.sort();
    assert_eq!(halves, ["r=left", "r=right"]);
    assert_eq!(world.schedule("r", &sized("8Gi")), NO_DEVICES);
    assert_eq!(partitioned().schedule("p", &exactly(&json!({"count": 2}))), NO_DEVICES);
}

#[test]
fn an_allocated_partition_that_its_driver_no_longer_lists_may_overlap_any_other() {
    let mut world = partitioned();
    let whole = selecting("device.attributes['gpu.io'].size == '8Gi'");
    assert_eq!(world.schedule("p", &exactly(&whole)), "r=whole");
    let mut slice =
        json!(world.state.snapshot.devices().pools.get("gpu.io", "p").unwrap().slices["one"].as_ref());
    slice["spec"]["devices"].as_array_mut().unwrap().remove(0);
    world.state.slice(&added(slice), world.now);
    assert_eq!(world.schedule("q", &exactly(&json!({}))), NO_DEVICES);
}

#[test]
fn a_pool_that_is_being_rewritten_is_not_used() {
    let mut world = World::new();
    world.slice("two", (2, 2), &[("d", 1)]);
    assert_eq!(world.schedule("p", &exactly(&json!({"allocationMode": "All"}))), NO_DEVICES);
    world.slice("one", (2, 2), &[("d", 1)]);
    assert_eq!(world.step(), NO_DEVICES, "a name is used twice");
    world.slice("one", (2, 2), &[("a", 1)]);
    assert_eq!(world.step(), "r=a r=d");
}

#[test]
fn an_allocation_that_was_sent_keeps_its_devices_until_its_outcome_is_known() {
    let (mut world, all) = (World::new(), exactly(&json!({"count": 3})));
    assert_eq!(world.schedule("unsent", &all), "r=a r=b r=c");
    assert_eq!(world.schedule("sent", &all), NO_DEVICES);
    world.state.pod(Some(&pod("unsent").info()), None, world.now);
    assert_eq!(world.step(), "r=a r=b r=c");
    assert!(world.state.snapshot.devices_mut().send(&key("sent"), "sent", 2).is_some());
    world.state.pod(Some(&pod("sent").info()), None, world.now);
    world.claim("sent", 2, &all, &Value::Null);
    assert_eq!(world.schedule("last", &all), NO_DEVICES);
    world.claim("sent", 3, &all, &Value::Null);
    assert_eq!(world.step(), "r=a r=b r=c");
}

#[test]
fn a_new_leader_waits_for_the_allocations_of_the_last_one() {
    let (mut world, one) = (World::new(), exactly(&json!({})));
    let results = [json!({"request": "r", "driver": "gpu.io", "pool": "p", "device": "a"})];
    let status = json!({"allocation": {"devices": {"results": results}}});
    let live = [ResourceClaim::clone(&World::new().claim("old", 2, &one, &status))];
    world.claim("old", 1, &one, &Value::Null);
    world.state.recover(world.now);
    assert!(!world.state.snapshot.devices_mut().catch_up(&live));
    assert!(world.schedule("new", &one).contains("still reading"));
    world.claim("old", 2, &one, &status);
    assert!(world.state.snapshot.devices_mut().catch_up(&live));
    world.state.on_devices_freed(world.now);
    assert_eq!(world.step(), "r=b");
}

#[test]
fn only_a_claim_without_other_consumers_is_stranded() {
    let mut world = World::new();
    let pod =
        pod("p").set("/spec/resourceClaims", json!([{"name": "c", "resourceClaimName": "c"}])).pending();
    for (users, expect) in [(&["p"][..], 1), (&["p", "other"], 0)] {
        let users: Vec<_> =
            users.iter().map(|name| meta::rules::device_claims::consumer(name, name)).collect();
        let status = json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": []}}, "reservedFor": users});
        world.claim("c", 1, &json!({}), &status);
        assert_eq!(world.state.snapshot.devices().stranded(&pod).len(), expect);
    }
    let claim = world.claim("c", 2, &json!({}), &json!({"allocation": {}}));
    assert!(world.state.begin_deallocation(&pod, &claim));
    assert!(
        world.state.snapshot.devices().needs(&pod).is_err(),
        "no pod is bound with a claim that is being freed"
    );
    world.claim("c", 3, &json!({}), &Value::Null);
    assert!(
        world.state.snapshot.devices().needs(&pod).is_ok() && !world.state.begin_deallocation(&pod, &claim)
    );
}

#[test]
fn a_tainted_device_goes_only_to_a_request_that_tolerates_it() {
    let mut world = World::new();
    let spec = json!({"deviceSelector": {"device": "a"}, "taint": {"key": "hot", "effect": "NoSchedule"}});
    world.state.taint_rule(&added(json!({"metadata": {"name": "hot"}, "spec": spec})), world.now);
    assert_eq!(world.schedule("all", &exactly(&json!({"allocationMode": "All"}))), NO_DEVICES);
    assert_eq!(world.schedule("plain", &exactly(&json!({}))), "r=b");
    let tolerations = json!([{"key": "hot", "operator": "Exists"}]);
    assert_eq!(world.schedule("tolerant", &exactly(&json!({"tolerations": tolerations}))), "r=a");
    let allocation = json!(world.state.snapshot.devices().promises[&key("tolerant")].allocation);
    assert_eq!(allocation["devices"]["results"][0]["tolerations"], tolerations);
}

#[test]
fn no_pod_joins_a_claim_whose_pods_are_being_evicted() {
    let mut world = World::new();
    let pod =
        pod("p").set("/spec/resourceClaims", json!([{"name": "c", "resourceClaimName": "c"}])).pending();
    let results = json!([{"request": "r", "driver": "gpu.io", "pool": "p", "device": "a"}]);
    world.claim("c", 1, &json!({}), &json!({"allocation": {"devices": {"results": results}}}));
    for (device, effect, is_refused) in
        [("a", "NoSchedule", false), ("b", "NoExecute", false), ("a", "NoExecute", true)]
    {
        let spec = json!({"deviceSelector": {"device": device}, "taint": {"key": "hot", "effect": effect}});
        world.state.taint_rule(&added(json!({"metadata": {"name": "hot"}, "spec": spec})), world.now);
        assert_eq!(world.state.snapshot.devices().needs(&pod).is_err(), is_refused, "{device} {effect}");
    }
}
