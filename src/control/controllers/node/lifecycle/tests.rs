//! Timing tests of the node lifecycle controller, on a manual clock.

use jiff::SignedDuration;
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::Value;

use super::*;
use crate::framework::testing::{NOON, at, cluster_meta, context, merge};

fn timing() -> Timing {
    Timing {
        grace: Duration::from_secs(10),
        startup_grace: Duration::from_secs(60),
        rate: 0.1,
        secondary_rate: 0.01,
        unhealthy: 0.55,
        large: 50,
    }
}

fn node(name: &str, status: &str) -> Value {
    json!({"metadata": cluster_meta(name), "status": {"conditions": [
        {"type": "Ready", "status": status, "lastTransitionTime": "2026-01-01T11:00:00Z",
            "lastHeartbeatTime": "2026-01-01T11:59:00Z"}]}})
}

struct World {
    stores: Stores,
    controller: Lifecycle,
    now: Timestamp,
    uptime: Duration,
}

impl World {
    fn new() -> Self {
        Self {
            stores: Stores::default(),
            controller: Lifecycle::new(timing()),
            now: at(NOON),
            uptime: Duration::ZERO,
        }
    }

    fn put<K: crate::framework::store::Watched>(&self, mut value: Value) {
        value["apiVersion"] = json!(K::API_VERSION);
        let change = self.stores.put(K::decode(&value.to_string()).unwrap());
        self.controller.observe(&self.stores, &change, self.uptime);
    }

    fn renew(&self, name: &str) {
        let time = self.now.to_string();
        let meta = json!({"name": name, "namespace": "kube-node-lease", "resourceVersion": "1"});
        let renew = if time.contains('.') { time } else { time.replace('Z', ".000000Z") };
        self.put::<Lease>(json!({"metadata": meta, "spec": {"renewTime": renew}}));
    }

    fn pass(&mut self, seconds: i64) {
        self.step_clock(seconds);
        self.uptime += Duration::from_secs(seconds.unsigned_abs());
    }

    fn step_clock(&mut self, seconds: i64) {
        self.now = self.now.checked_add(SignedDuration::from_secs(seconds)).unwrap();
    }

    fn run(&self, name: &str) -> Plan {
        let answers = HashMap::new();
        let context = Context { uptime: self.uptime, ..context(&self.stores, &answers, self.now) };
        self.controller.reconcile(&context, &Key::new("", name))
    }

    /// Reconciles a node, and applies the planned changes of nodes to the store.
    fn step(&self, name: &str) -> Plan {
        let plan = self.run(name);
        for action in &plan.actions {
            match action {
                Action::Update { object, .. } if object["kind"] == "Node" => self.put::<Node>(object.clone()),
                Action::Patch { target, patch, .. } if target.resource.plural == "nodes" => {
                    let old = self.stores.nodes.get(&target.key).unwrap();
                    let mut value = crate::framework::controller::json(&*old);
                    merge(&mut value, patch);
                    self.put::<Node>(value);
                }
                _ => {}
            }
        }
        plan
    }

    fn taints(&self, name: &str) -> Vec<String> {
        let node = self.stores.nodes.named("", name).unwrap();
        let mut list: Vec<String> = taints(&node)
            .iter()
            .map(|t| format!("{}:{}", t.key.rsplit('/').next().unwrap(), t.effect))
            .collect();
        list.sort();
        list
    }

    fn ready(&self, name: &str) -> String {
        ready(&self.stores.nodes.named("", name).unwrap()).to_owned()
    }
}

#[test]
fn a_silent_node_becomes_unknown_after_the_grace_period_and_comes_back() {
    let mut world = World::new();
    world.put::<Node>(node("a", "True"));
    world.put::<Node>(node("b", "True"));
    world.renew("a");
    world.renew("b");
    for _ in 0..5 {
        world.pass(3);
        world.renew("b");
        world.step("b");
    }
    // Node a has been silent for 15 s, but has not been reconciled in that time.
    assert_eq!(world.ready("a"), "True");
    world.step("a");
    assert_eq!(world.ready("a"), "Unknown");
    world.step("a");
    assert_eq!(world.taints("a"), ["unreachable:NoExecute", "unreachable:NoSchedule"]);
    assert_eq!(world.taints("b"), [] as [&str; 0]);
    world.put::<Node>({
        let mut back = node("a", "True");
        back["metadata"]["resourceVersion"] = json!("9");
        back["status"]["conditions"][0]["lastHeartbeatTime"] = json!("2026-01-01T12:05:00Z");
        back["spec"] = json!({"taints": taints(&world.stores.nodes.named("", "a").unwrap())});
        back
    });
    world.step("a");
    assert_eq!(world.taints("a"), [] as [&str; 0]);
}

#[test]
fn a_node_is_requeued_when_the_grace_period_ends() {
    let mut world = World::new();
    world.put::<Node>(node("a", "True"));
    world.renew("a");
    world.pass(4);
    assert_eq!(world.run("a").requeue, Some(Duration::from_secs(6)));
    world.renew("a");
    assert_eq!(world.run("a").requeue, Some(Duration::from_secs(10)));
}

#[test]
fn wall_clock_jumps_do_not_affect_the_grace_period() {
    for step in [120, -900] {
        let mut world = World::new();
        world.put::<Node>(node("a", "True"));
        world.renew("a");
        world.pass(4);
        world.step_clock(step);
        assert_eq!(world.run("a").requeue, Some(Duration::from_secs(6)));
        // The grace period still expires on the monotonic clock.
        world.pass(6);
        world.step("a");
        assert_eq!(world.ready("a"), "Unknown");
    }
}

#[test]
fn a_new_leader_waits_the_whole_grace_period() {
    let mut world = World::new();
    world.put::<Node>(node("a", "True"));
    world.renew("a");
    world.pass(100);
    world.controller.begin(&world.stores, world.uptime);
    assert_eq!(world.run("a").requeue, Some(Duration::from_secs(10)));
    assert_eq!(world.ready("a"), "True");
}

#[test]
fn no_pods_are_evicted_when_all_nodes_are_down() {
    let mut world = World::new();
    for name in ["a", "b"] {
        world.put::<Node>(node(name, "True"));
        world.renew(name);
    }
    world.pass(11);
    world.renew("b");
    world.step("a");
    world.step("a");
    // Only node a is down so far, so it is tainted.
    assert!(world.taints("a").contains(&"unreachable:NoExecute".to_owned()));
    world.pass(11);
    world.step("b");
    world.step("a");
    world.step("b");
    assert_eq!(world.taints("a"), ["unreachable:NoSchedule"]);
    assert_eq!(world.taints("b"), ["unreachable:NoSchedule"]);
}

#[test]
fn no_execute_taints_are_rate_limited_per_zone() {
    let mut world = World::new();
    for name in ["a", "b", "c", "d"] {
        world.put::<Node>(node(name, if name < "c" { "False" } else { "True" }));
    }
    world.step("a");
    let plan = world.step("b");
    assert_eq!(world.taints("a"), ["not-ready:NoExecute", "not-ready:NoSchedule"]);
    assert_eq!(world.taints("b"), ["not-ready:NoSchedule"]);
    assert!(plan.requeue.unwrap() <= Duration::from_secs(10));
    world.pass(10);
    world.renew("c");
    world.step("b");
    // By now node b has also been silent for ten seconds.
    world.step("b");
    assert!(world.taints("b").iter().any(|t| t.ends_with(NO_EXECUTE)));
}

/// Ready nodes with these names and labels, and the grace period of new clusters.
fn cluster(names: &[&str], labels: &Value) -> World {
    let controller = Lifecycle::new(Timing { grace: Duration::from_secs(25), ..timing() });
    let world = World { controller, ..World::new() };
    for name in names {
        let mut value = node(name, "True");
        value["metadata"]["labels"] = labels.clone();
        world.put::<Node>(value);
    }
    world
}

impl World {
    /// Lets time pass while the `alive` nodes renew their Leases every 10 s, 4 s apart. Returns the second at which each
    /// node first had a NoExecute taint.
    fn live(&mut self, seconds: u64, alive: &[&str]) -> Vec<(String, u64)> {
        let mut tainted: Vec<(String, u64)> = Vec::new();
        for second in 1..=seconds {
            self.pass(1);
            for (name, _) in alive.iter().zip(0..).filter(|(_, at)| second % 10 == (1 + 4 * at) % 10) {
                self.renew(name);
            }
            for Key { name, .. } in self.stores.nodes.keys() {
                self.step(&name);
                self.step(&name);
                let is_tainted = self.taints(&name).iter().any(|taint| taint.ends_with(NO_EXECUTE));
                if is_tainted && tainted.iter().all(|(known, _)| *known != name) {
                    tainted.push((name, second));
                }
            }
        }
        tainted
    }
}

const MASTERS: [&str; 3] = ["m1", "m2", "m3"];

/// Three masters whose last heartbeats were 9, 5 and 1 s ago.
fn masters() -> World {
    let mut world = cluster(&MASTERS, &json!({"node-role.kubernetes.io/control-plane": ""}));
    assert_eq!(world.live(30, &MASTERS), []);
    world
}

#[test]
fn unreachable_masters_are_tainted_one_at_a_time() {
    assert_eq!(masters().live(60, &["m2", "m3"]), [("m1".into(), 16)]);
    assert_eq!(masters().live(60, &["m3"]), [("m1".into(), 16), ("m2".into(), 26)]);
}

#[test]
fn masters_are_not_tainted_while_all_are_unreachable() {
    let mut world = masters();
    assert_eq!(world.live(60, &[]), []);
    assert_eq!(MASTERS.map(|name| world.ready(name)), ["Unknown"; 3]);
    world.put::<Node>(node("m3", "True"));
    assert_eq!(world.live(60, &["m3"]), [("m1".into(), 25), ("m2".into(), 35)]);
}

#[test]
fn a_new_leader_among_masters_starts_the_grace_period_again() {
    let mut world = masters();
    world.pass(100);
    world.controller.begin(&world.stores, world.uptime);
    assert_eq!(world.live(60, &["m2", "m3"]), [("m1".into(), 25)]);
}

#[test]
fn eviction_slows_or_stops_in_an_unhealthy_zone() {
    let check = |alive: &[&str], large: usize, expect: &[u64]| {
        let mut world = cluster(&["a", "b", "c", "d", "e", "f", "g"], &json!({}));
        world.controller.timing.large = large;
        // The nodes fail together, because the first few alone would not make the zone unhealthy.
        for Key { name, .. } in world.stores.nodes.keys().iter().filter(|key| !alive.contains(&&*key.name)) {
            world.put::<Node>(node(name, "Unknown"));
        }
        let seconds: Vec<u64> = world.live(110, alive).into_iter().map(|(_, second)| second).collect();
        assert_eq!(seconds, expect, "{alive:?} {large}");
    };
    check(&["a", "b", "c", "d"], 50, &[1, 11, 21]);
    check(&["a", "b", "c"], 50, &[]);
    check(&["a", "b", "c"], 6, &[1, 101]);
}

#[test]
fn excluded_nodes_do_not_hide_an_outage() {
    let mut world = cluster(&["m1"], &json!({"node.kubernetes.io/exclude-disruption": ""}));
    world.put::<Node>(node("w1", "True"));
    assert_eq!(world.live(60, &["m1"]), []);
}

#[test]
fn conditions_become_taints() {
    let check = |conditions: Value, unschedulable: bool, expect: &[&str]| {
        let world = World::new();
        let mut value = node("a", "True");
        value["status"]["conditions"].as_array_mut().unwrap().extend(conditions.as_array().unwrap().clone());
        value["spec"] = json!({"unschedulable": unschedulable});
        world.put::<Node>(value);
        world.step("a");
        assert_eq!(world.taints("a"), expect);
    };
    check(json!([]), false, &[]);
    check(json!([]), true, &["unschedulable:NoSchedule"]);
    check(json!([{"type": "MemoryPressure", "status": "True"}]), false, &["memory-pressure:NoSchedule"]);
    check(json!([{"type": "DiskPressure", "status": "True"}]), false, &["disk-pressure:NoSchedule"]);
    check(json!([{"type": "PIDPressure", "status": "False"}]), false, &[]);
    check(
        json!([{"type": "NetworkUnavailable", "status": "True"}]),
        false,
        &["network-unavailable:NoSchedule"],
    );
}

#[test]
fn taints_of_others_stay() {
    let world = World::new();
    let mut value = node("a", "True");
    value["spec"] = json!({"taints": [{"key": "dedicated", "value": "x", "effect": "NoSchedule"},
        {"key": NOT_READY, "effect": "NoSchedule"}]});
    world.put::<Node>(value);
    world.step("a");
    assert_eq!(world.taints("a"), ["dedicated:NoSchedule"]);
}

/// Timestamps in the conditions of a kubelet whose clock is behind, right, and ahead.
const CLOCKS: [&str; 3] = ["2025-12-31T12:00:00Z", NOON, "2026-01-02T12:00:00Z"];

fn pod(ready: &str, since: &str) -> Value {
    json!({"metadata": crate::framework::testing::meta("p"), "spec": {"nodeName": "a", "containers": []},
        "status": {"conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": since}]}})
}

/// Whether a plan marks the only pod as not ready.
fn marks(plan: &Plan) -> bool {
    let Some(Action::Batch(list)) = plan.actions.iter().find(|a| matches!(a, Action::Batch(_))) else {
        return false;
    };
    let [Action::Patch { subresource: "status", patch, .. }] = &list[..] else { panic!("{list:?}") };
    patch["status"]["conditions"][0]["status"] == "False"
}

#[test]
fn pods_of_a_dead_node_stop_being_ready_whatever_its_clock_said() {
    for clock in CLOCKS {
        let mut world = World::new();
        world.put::<Node>(node("a", "True"));
        world.put::<Pod>(pod("False", clock));
        world.put::<Pod>(pod("True", clock));
        assert!(!marks(&world.step("a")), "{clock}");
        world.pass(11);
        assert!(marks(&world.step("a")), "{clock}");
        assert!(marks(&world.step("a")), "{clock}: again, as the patch did not arrive");
        world.controller.begin(&world.stores, world.uptime);
        assert!(marks(&world.step("a")), "{clock}: also by a new leader");
    }
}

#[test]
fn a_pod_reported_ready_again_stays_ready_for_the_grace_period() {
    for clock in CLOCKS {
        let mut world = World::new();
        world.put::<Pod>(pod("True", clock));
        world.put::<Node>(node("a", "Unknown"));
        assert!(marks(&world.step("a")), "{clock}");
        world.put::<Pod>(pod("False", NOON));
        world.pass(60);
        let change = world.stores.put(serde_json::from_value::<Pod>(pod("True", clock)).unwrap());
        world.controller.observe(&world.stores, &change, world.uptime);
        assert_eq!(world.controller.wake(&world.stores, &change), [Key::new("", "a")]);
        let plan = world.step("a");
        assert_eq!((marks(&plan), plan.requeue), (false, Some(timing().grace)), "{clock}");
        world.pass(10);
        assert!(marks(&world.step("a")), "{clock}");
    }
}

fn reasons(plan: &Plan) -> Vec<String> {
    let show = |action: &Action| match action {
        Action::Event(event) => Some(format!("{} {}", event.about.name.as_deref()?, event.reason)),
        _ => None,
    };
    plan.actions.iter().filter_map(show).collect()
}

#[test]
fn only_silence_makes_pods_not_ready() {
    for (node_status, pod_status, expect) in [
        ("True", "True", &["a NodeNotReady", "p NodeNotReady"][..]),
        ("True", "Unknown", &["a NodeNotReady", "p NodeNotReady"]),
        ("True", "False", &["a NodeNotReady"]),
        ("False", "True", &["p NodeNotReady"]),
    ] {
        let mut world = World::new();
        world.put::<Pod>(pod(pod_status, NOON));
        world.put::<Node>(node("a", node_status));
        let first = world.step("a");
        assert_eq!((marks(&first), reasons(&first)), (false, vec!["a RegisteredNode".to_owned()]));
        world.pass(11);
        assert_eq!(reasons(&world.step("a")), expect, "{node_status} {pod_status}");
        world.stores.nodes.remove(&world.stores.nodes.all()[0]);
        assert_eq!([reasons(&world.step("a")), reasons(&world.step("a"))].concat(), ["a RemovingNode"]);
    }
}

#[test]
fn a_node_without_conditions_has_no_taints_and_beta_labels_follow_their_successors() {
    let world = World::new();
    let mut value = json!({"metadata": cluster_meta("a"), "spec": {"taints": [{"key": NOT_READY, "effect": NO_SCHEDULE}]}});
    value["metadata"]["labels"] =
        json!({"kubernetes.io/os": "linux", "beta.kubernetes.io/os": "x", "beta.kubernetes.io/arch": "arm"});
    world.put::<Node>(value);
    world.step("a");
    let node = world.stores.nodes.named("", "a").unwrap();
    assert_eq!(BETA_LABELS.map(|(beta, _)| label(&node, beta)), [Some("linux"), Some("arm")]);
    assert_eq!(world.taints("a"), [] as [&str; 0]);
}

#[test]
fn each_leader_registers_the_nodes_that_it_finds() {
    let world = World::new();
    world.put::<Node>(node("a", "True"));
    for _ in 0..2 {
        world.controller.begin(&world.stores, Duration::ZERO);
        assert_eq!([reasons(&world.step("a")), reasons(&world.step("a"))].concat(), ["a RegisteredNode"]);
    }
}
