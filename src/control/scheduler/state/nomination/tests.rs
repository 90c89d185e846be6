//! Tests of when nominations are set, kept, moved, cleared and respected. Kubernetes gave the expected values.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::state::{Action, Settings, State};
use crate::testing::{MakeNode, MakePod, node, pod};

/// A scheduler, and an API server on which victims never finish terminating.
struct World {
    state: State,
    pods: BTreeMap<String, MakePod>,
    /// The last message of each unschedulable pod.
    messages: BTreeMap<String, String>,
    now: Duration,
}

type Step = fn(&mut World);

impl World {
    /// A cluster of nodes with 2 CPUs.
    fn new(nodes: &[&str], pods: &[MakePod]) -> Self {
        let state = State::new(Settings::default());
        let mut world = Self { state, pods: BTreeMap::new(), messages: BTreeMap::new(), now: Duration::ZERO };
        nodes.iter().for_each(|name| world.node(node(name).cpu("2")));
        pods.iter().for_each(|pod| world.add(pod.clone()));
        world
    }

    fn node(&mut self, made: MakeNode) {
        let new = made.build();
        let old =
            self.state.snapshot.node(new.metadata.name.as_deref().unwrap()).and_then(|n| n.object().cloned());
        self.state.node(old.as_ref(), Some(&new), self.now);
        self.settle();
    }

    fn store(&mut self, pod: MakePod) {
        let info = pod.clone().info();
        let old = self.pods.insert(info.name().to_owned(), pod).map(MakePod::info);
        self.state.pod(old.as_ref(), Some(&info), self.now);
    }

    fn edit(&mut self, name: &str, pointer: &str, value: impl Into<Value>) {
        self.store(self.pods[name].clone().set(pointer, value));
    }

    fn add(&mut self, pod: MakePod) {
        self.store(pod);
        self.settle();
    }

    fn delete(&mut self, name: &str) {
        self.state.pod(Some(&self.pods.remove(name).unwrap().info()), None, self.now);
        self.settle();
    }

    /// Causes another attempt for every pod that lacks resources.
    fn poke(&mut self) {
        self.store(pod("poke").on("a"));
        self.delete("poke");
    }

    fn settle(&mut self) {
        for _ in 0..3 {
            self.now += Duration::from_secs(10);
            while let Some(action) = self.state.step(0, self.now) {
                self.perform(action);
            }
        }
        assert!(self.state.step(0, self.now + Duration::from_secs(10)).is_none(), "the attempts do not end");
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Bind { pod, node, .. } => self.edit(pod.name(), "/spec/nodeName", node),
            Action::Refuse { pod, message, plan } => {
                let nominated = self.state.snapshot.nomination(pod.uid()).map(str::to_owned);
                self.edit(pod.name(), "/status/nominatedNodeName", nominated);
                self.messages.insert(pod.name().to_owned(), message);
                let condition =
                    json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"});
                for victim in plan.iter().flat_map(|plan| &plan.victims) {
                    self.store(
                        terminating(self.pods[victim.name()].clone())
                            .set("/status/conditions", json!([condition])),
                    );
                }
            }
            other => panic!("{other:?}"),
        }
    }

    /// Compares the pods, by name: `p@a` is bound to the node a, `p>a` is nominated to it, and `p@a!` terminates.
    #[track_caller]
    fn check(&self, expect: &str) {
        let show = |(name, MakePod(pod)): (&String, &MakePod)| {
            let bound = pod["spec"]["nodeName"].as_str().map(|node| format!("@{node}"));
            let node =
                bound.or_else(|| pod["status"]["nominatedNodeName"].as_str().map(|node| format!(">{node}")));
            let end = if pod["metadata"]["deletionTimestamp"].is_string() { "!" } else { "" };
            format!("{name}{}{end}", node.unwrap_or_default())
        };
        assert_eq!(self.pods.iter().map(show).collect::<Vec<_>>().join(" "), expect, "{:#?}", self.messages);
    }
}

fn sized(name: &str, cpu: &str, priority: i32) -> MakePod {
    pod(name).cpu(cpu).priority(priority)
}

fn terminating(pod: MakePod) -> MakePod {
    pod.set("/metadata/deletionTimestamp", "2026-01-01T00:00:00Z")
}

/// Two full nodes, and the pod `p`, which has preempted on the first.
fn preempted(priority_on_b: i32) -> World {
    let pods = [sized("x", "2", 1).on("a"), sized("y", "2", priority_on_b).on("b"), sized("p", "2", 10)];
    let world = World::new(&["a", "b"], &pods);
    world.check("p>a x@a! y@b");
    world
}

/// One node with a free CPU, which is kept for the pod `p`.
fn reserved(p: MakePod) -> World {
    World::new(&["a"], &[sized("x", "1", 1).on("a"), p.priority(10)])
}

#[test]
fn a_pod_waits_for_its_victims() {
    let mut world = preempted(5);
    world.poke();
    world.check("p>a x@a! y@b");
    assert!(world.messages["p"].ends_with("not eligible due to a terminating pod on the nominated node."));
    world.delete("x");
    world.check("p@a y@b");
}

#[test]
fn a_nomination_moves_or_ends_when_its_node_cannot_take_the_pod() {
    let changes: [Step; 4] = [
        |world| world.node(node("a").cpu("2").cordoned()),
        |world| world.node(node("a").cpu("2").taint("k", "NoSchedule")),
        |world| world.node(node("a").cpu("1")),
        |world| world.state.node(Some(&node("a").build()), None, world.now),
    ];
    for change in changes {
        for (priority_on_b, expect) in [(5, "p>b x@a! y@b!"), (20, "p x@a! y@b")] {
            let mut world = preempted(priority_on_b);
            change(&mut world);
            world.settle();
            world.check(expect);
        }
    }
}

#[test]
fn only_a_higher_priority_takes_a_nomination() {
    for (priority_on_b, priority, expect) in
        [(5, 20, "p>b q>a x@a! y@b!"), (30, 20, "p q>a x@a! y@b"), (5, 10, "p>a q>b x@a! y@b!")]
    {
        let mut world = preempted(priority_on_b);
        world.add(sized("q", "2", priority));
        world.check(expect);
    }
}

#[test]
fn a_pod_that_terminates_for_another_reason_delays_no_preemption() {
    let other = terminating(sized("other", "100m", 1).on("a"));
    let mut world = World::new(&["a"], &[sized("x", "1", 1).on("a"), other, sized("p", "1500m", 10)]);
    world.add(sized("thief", "1", 5).on("a"));
    world.delete("x");
    world.check("other@a! p>a thief@a!");
}

#[test]
fn the_room_of_a_nomination_is_released_with_it() {
    let ends: [(Step, &str); 3] = [
        (|world| world.delete("p"), "q@a x@a!"),
        (|world| world.add(terminating(world.pods["p"].clone())), "p>a! q@a x@a!"),
        (|world| world.node(node("b").cpu("2")), "p@b q@a x@a!"),
    ];
    for (end, expect) in ends {
        let mut world = reserved(pod("p").cpu("2"));
        world.add(sized("q", "1", 5));
        world.check("p>a q x@a!");
        end(&mut world);
        world.check(expect);
    }
}

#[test]
fn nominations_by_others_are_used_until_an_attempt_fails() {
    let nominated = |cpu: &str| pod("p").cpu(cpu).set("/status/nominatedNodeName", "a");
    let never = nominated("2").set("/spec/preemptionPolicy", "Never");
    for (p, on_b, expect) in [
        (nominated("1"), "0", "p@a x@a y@b"),
        (nominated("2"), "1", "p x@a y@b"),
        (never, "1", "p>a x@a y@b"),
    ] {
        World::new(&["a", "b"], &[pod("x").cpu("1").on("a"), pod("y").cpu(on_b).on("b"), p]).check(expect);
    }
    World::new(&["a"], &[nominated("1").gate("g"), pod("q").cpu("2")]).check("p>a q");
}

#[test]
fn nominated_pods_count_for_anti_affinity_but_not_for_affinity() {
    let with = |pod: MakePod, kind: &str, app: &str| {
        let term =
            json!({"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "kubernetes.io/hostname"});
        pod.set(
            &format!("/spec/affinity/{kind}/requiredDuringSchedulingIgnoredDuringExecution"),
            json!([term]),
        )
    };
    let mut world = reserved(with(pod("p").cpu("1500m").label("app", "p"), "podAntiAffinity", "enemy"));
    world.add(with(pod("avoids"), "podAntiAffinity", "p"));
    world.add(with(pod("follows"), "podAffinity", "p"));
    // Kubernetes places this pod, and then preempts it.
    world.add(pod("enemy").label("app", "enemy"));
    world.add(pod("free"));
    world.check("avoids enemy follows free@a p>a x@a!");
    world.delete("x");
    world.check("avoids enemy follows@a free@a p@a");
}

#[test]
fn nominated_pods_count_for_spreading() {
    let constraint = json!({"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}}});
    for (app_on_b, expect) in [("other", "p>a q x@a! y@b"), ("web", "p>a q@a x@a! y@b")] {
        let mut world = reserved(pod("p").cpu("1500m").label("app", "web"));
        world.node(node("b").cordoned());
        world.add(pod("y").label("app", app_on_b).on("b"));
        world.add(pod("q").label("app", "web").set("/spec/topologySpreadConstraints", json!([constraint])));
        world.check(expect);
    }
}

#[test]
fn the_end_of_a_victim_ends_the_backoff() {
    let mut world = preempted(5);
    world.state.queue.retry("p", world.now);
    assert!(matches!(world.state.step(0, world.now), Some(Action::Refuse { .. })));
    world.state.pod(Some(&world.pods["x"].clone().info()), None, world.now);
    assert!(matches!(world.state.step(0, world.now), Some(Action::Bind { .. })));
}

#[test]
fn the_room_of_a_victim_goes_to_the_highest_priority_also_during_its_backoff() {
    for (priority, expect) in [(20, "p>a q@b x@a!"), (8, "p@b q>a x@a!")] {
        let mut world = preempted(5);
        let attempt = |world: &mut World| {
            while let Some(action) = world.state.step(0, world.now) {
                world.perform(action);
            }
        };
        world.store(sized("q", "2", priority));
        attempt(&mut world);
        // The victim of the pod with the lower priority ends first.
        let victim = world.pods.remove("y").unwrap();
        world.state.pod(Some(&victim.info()), None, world.now);
        attempt(&mut world);
        world.check(expect);
    }
}

#[test]
fn a_pod_of_higher_priority_may_take_the_room() {
    let pods =
        [sized("x", "1", 1).on("a"), sized("y", "2", 5).on("b"), sized("p", "2", 10), sized("q", "1", 20)];
    let mut world = World::new(&["a", "b"], &pods);
    world.poke();
    world.check("p>a q@a x@a! y@b");
    world.delete("x");
    world.check("p>b q@a y@b!");
}
