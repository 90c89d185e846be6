//! Table tests of the garbage collector.

use std::{collections::HashMap, sync::Arc};

use k8s_openapi::{
    api::apps::v1::{Deployment, ReplicaSet},
    apimachinery::pkg::apis::meta::v1::Time,
};
use serde_json::Value;

use super::*;
use crate::{
    common::slim_pod::Pod,
    framework::{
        controller::Resource,
        store::Watched,
        testing::{NOON, at, context},
    },
};

fn meta(name: &str, owners: &[(&str, &str)]) -> ObjectMeta {
    let reference = |(kind, name): &(&str, &str)| OwnerReference {
        api_version: "apps/v1".into(),
        kind: (*kind).into(),
        name: (*name).into(),
        uid: format!("uid-{name}"),
        controller: Some(true),
        block_owner_deletion: Some(true),
    };
    ObjectMeta {
        name: Some(name.into()),
        namespace: Some("ns".into()),
        uid: Some(format!("uid-{name}")),
        resource_version: Some("7".into()),
        owner_references: (!owners.is_empty()).then(|| owners.iter().map(reference).collect()),
        ..Default::default()
    }
}

fn going(mut meta: ObjectMeta, finalizer: &str) -> ObjectMeta {
    meta.deletion_timestamp = Some(Time(at(NOON)));
    meta.finalizers = Some(vec![finalizer.into()]);
    meta
}

#[derive(Default)]
struct World {
    graph: Graph,
    live: HashMap<Question, Answer>,
}

impl World {
    fn new() -> Self {
        let mut world = Self::default();
        world.graph.set_resources(&[
            Resource::of::<Deployment>(),
            Resource::of::<ReplicaSet>(),
            Resource::of::<Pod>(),
        ]);
        world
    }

    fn add<K: Watched>(&mut self, meta: ObjectMeta) -> Vec<String> {
        let question = Question::Get(Target { resource: Resource::of::<K>(), key: Key::of_meta(&meta) });
        self.live.insert(question, Answer::Meta(Box::new(meta.clone())));
        let mut woken = self.graph.apply(Resource::of::<K>(), None, Some(Arc::new(meta)));
        woken.sort();
        woken
    }

    fn remove<K: Watched>(&mut self, meta: &ObjectMeta) -> Vec<String> {
        let question = Question::Get(Target { resource: Resource::of::<K>(), key: Key::of_meta(meta) });
        self.live.insert(question, Answer::Absent);
        let mut woken = self.graph.apply(Resource::of::<K>(), Some(meta), None);
        woken.sort();
        woken
    }

    /// Answers questions from the live objects until there is a plan.
    fn run(&mut self, name: &str) -> Plan {
        let stores = Stores::default();
        let mut answers = HashMap::new();
        loop {
            let context = context(&stores, &answers, at(NOON));
            let discovery = self.graph.begin_discovery();
            self.graph.set_listed(discovery);
            let plan = decide(&mut self.graph, &context, &format!("uid-{name}"));
            if plan.questions.is_empty() {
                return plan;
            }
            for question in plan.questions {
                let answer = self.live.get(&question).cloned().unwrap_or(Answer::Absent);
                assert!(answers.insert(question, answer).is_none(), "asked twice");
            }
        }
    }
}

fn deleted(plan: &Plan) -> Option<(String, Option<Propagation>)> {
    match &plan.actions[..] {
        [Action::Delete { target, propagation, uid: Some(_), resource_version: Some(_), .. }] => {
            Some((target.key.name.clone(), *propagation))
        }
        _ => None,
    }
}

fn patched(plan: &Plan) -> Option<&Value> {
    match &plan.actions[..] {
        [Action::Patch { patch, .. }] => Some(&patch["metadata"]),
        _ => None,
    }
}

#[test]
fn background() {
    let mut world = World::new();
    let set = meta("rs", &[]);
    world.add::<ReplicaSet>(set.clone());
    world.add::<Pod>(meta("pod", &[("ReplicaSet", "rs")]));
    assert_eq!(world.run("pod"), Plan::none());
    assert_eq!(world.remove::<ReplicaSet>(&set), ["uid-pod"]);
    assert_eq!(deleted(&world.run("pod")), Some(("pod".into(), Some(Propagation::Background))));
}

#[test]
fn an_owner_missing_from_the_cache_is_read_from_the_api_server() {
    let mut world = World::new();
    world.add::<Pod>(meta("pod", &[("ReplicaSet", "rs")]));
    let question =
        Question::Get(Target { resource: Resource::of::<ReplicaSet>(), key: Key::new("ns", "rs") });
    world.live.insert(question.clone(), Answer::Meta(Box::new(meta("rs", &[]))));
    assert_eq!(world.run("pod"), Plan::none());
    // The same name with another uid is another object.
    let mut other = meta("rs", &[]);
    other.uid = Some("another".into());
    world.live.insert(question.clone(), Answer::Meta(Box::new(other)));
    assert!(deleted(&world.run("pod")).is_some());
    // If the live read fails, nothing is deleted.
    let mut world = World::new();
    world.add::<Pod>(meta("pod", &[("ReplicaSet", "rs")]));
    world.live.insert(question, Answer::Failed("timeout".into()));
    assert_eq!(world.run("pod"), retry_later());
}

#[test]
fn a_reference_must_match_the_kind_and_the_name_of_its_owner() {
    for (kind, name, is_deleted) in [
        ("ReplicaSet", "rs", false),
        ("replicaset", "rs", false),
        ("Deployment", "rs", true),
        ("ReplicaSet", "other", true),
    ] {
        let mut world = World::new();
        world.add::<ReplicaSet>(meta("rs", &[]));
        let mut pod = meta("pod", &[(kind, name)]);
        pod.owner_references.as_mut().unwrap()[0].uid = "uid-rs".into();
        world.add::<Pod>(pod);
        assert_eq!(deleted(&world.run("pod")).is_some(), is_deleted, "{kind} {name}");
    }
}

#[test]
fn a_wrong_reference_does_not_harm_the_dependents_of_an_owner_that_is_not_listed_yet() {
    let mut world = World::new();
    let owner = Target { resource: Resource::of::<ReplicaSet>(), key: Key::new("ns", "rs") };
    world.live.insert(Question::Get(owner), Answer::Meta(Box::new(meta("rs", &[]))));
    world.add::<Pod>(meta("wrong", &[("Deployment", "rs")]));
    world.add::<Pod>(meta("right", &[("ReplicaSet", "rs")]));
    assert!(deleted(&world.run("wrong")).is_some());
    assert_eq!(world.run("right"), Plan::none());
}

#[test]
fn an_unknown_kind_keeps_its_dependents() {
    let mut world = World::new();
    world.add::<Pod>(meta("pod", &[("Widget", "w")]));
    assert_eq!(world.run("pod"), retry_later());
}

#[test]
fn a_dependent_with_another_owner_only_loses_the_owner_reference() {
    let mut world = World::new();
    let gone = meta("a", &[]);
    world.add::<ReplicaSet>(gone.clone());
    world.add::<ReplicaSet>(meta("b", &[]));
    world.add::<Pod>(meta("pod", &[("ReplicaSet", "a"), ("ReplicaSet", "b")]));
    world.remove::<ReplicaSet>(&gone);
    let plan = world.run("pod");
    let references = patched(&plan).unwrap()["ownerReferences"].as_array().unwrap();
    assert_eq!(references.len(), 1);
    assert_eq!(references[0]["name"], "b");
}

#[test]
fn foreground_deletion_starts_at_the_leaves() {
    let mut world = World::new();
    world.add::<Deployment>(meta("d", &[]));
    world.add::<ReplicaSet>(meta("rs", &[("Deployment", "d")]));
    world.add::<Pod>(meta("pod", &[("ReplicaSet", "rs")]));
    let woken = world.add::<Deployment>(going(meta("d", &[]), FOREGROUND));
    assert_eq!(woken, ["uid-d", "uid-rs"]);
    assert_eq!(world.run("d"), Plan::none());
    assert_eq!(deleted(&world.run("rs")), Some(("rs".into(), Some(Propagation::Foreground))));
    let set = going(meta("rs", &[("Deployment", "d")]), FOREGROUND);
    assert_eq!(world.add::<ReplicaSet>(set.clone()), ["uid-d", "uid-pod", "uid-rs"]);
    assert_eq!(deleted(&world.run("pod")), Some(("pod".into(), Some(Propagation::Background))));
    assert_eq!(world.remove::<Pod>(&meta("pod", &[("ReplicaSet", "rs")])), ["uid-rs"]);
    assert_eq!(patched(&world.run("rs")).unwrap()["finalizers"], serde_json::json!([]));
    assert_eq!(world.remove::<ReplicaSet>(&set), ["uid-d"]);
    assert_eq!(patched(&world.run("d")).unwrap()["finalizers"], serde_json::json!([]));
}

#[test]
fn orphan_deletion_keeps_dependents() {
    let mut world = World::new();
    world.add::<ReplicaSet>(meta("rs", &[]));
    let pod = meta("pod", &[("ReplicaSet", "rs")]);
    world.add::<Pod>(pod.clone());
    world.add::<ReplicaSet>(going(meta("rs", &[]), ORPHAN));
    let plan = world.run("rs");
    let [Action::Batch(list)] = &plan.actions[..] else { panic!("{plan:?}") };
    assert_eq!(list.len(), 1);
    // The pod is orphaned, so the owner's finalizer can be removed.
    let free = meta("pod", &[]);
    assert!(
        world
            .graph
            .apply(Resource::of::<Pod>(), Some(&pod), Some(Arc::new(free)))
            .contains(&"uid-rs".to_owned())
    );
    assert_eq!(patched(&world.run("rs")).unwrap()["finalizers"], serde_json::json!([]));
    assert_eq!(world.run("pod"), Plan::none());
}

#[test]
fn an_owner_waits_for_the_kinds_that_existed_at_its_deletion() {
    for finalizer in [FOREGROUND, ORPHAN] {
        let (mut world, stores) = (World::new(), Stores::default());
        let earlier = world.graph.begin_discovery();
        world.add::<Deployment>(going(meta("d", &[]), finalizer));
        world.graph.set_listed(earlier);
        assert_eq!(decide(&mut world.graph, &context(&stores, &world.live, at(NOON)), "uid-d"), retry_soon());
        assert!(world.graph.needs_discovery());
        assert_eq!(patched(&world.run("d")).unwrap()["finalizers"], serde_json::json!([]));
        assert!(!world.graph.needs_discovery());
    }
}

#[test]
fn a_restored_dependent_is_kept_before_its_owner_is_listed() {
    let mut world = World::new();
    let (owner, dependent) = (meta("d", &[]), meta("rs", &[("Deployment", "d")]));
    world.add::<Deployment>(owner.clone());
    world.add::<ReplicaSet>(dependent.clone());
    let live = world.live.clone();
    world.remove::<Deployment>(&owner);
    world.remove::<ReplicaSet>(&dependent);
    world.live = live;
    world.add::<ReplicaSet>(dependent);
    assert_eq!(world.run("rs"), Plan::none());
}

#[test]
fn foreground_deletion_breaks_ownership_cycles() {
    // Each pod is owned by the one before it, the first by the last.
    let mut world = World::new();
    let owners = [("a", "c"), ("b", "a"), ("c", "b")];
    let object = |(name, owner): (&str, &str)| meta(name, &[("Pod", owner)]);
    for pair in owners {
        world.add::<Pod>(object(pair));
    }
    for (name, next) in [("a", "b"), ("b", "c")] {
        let pair = *owners.iter().find(|pair| pair.0 == name).unwrap();
        world.add::<Pod>(going(object(pair), FOREGROUND));
        assert_eq!(world.run(name), Plan::none());
        if next == "b" {
            assert_eq!(deleted(&world.run(next)), Some(("b".into(), Some(Propagation::Foreground))));
        }
    }
    let plan = world.run("c");
    let [Action::Patch { patch, .. }, Action::Delete { propagation, .. }] = &plan.actions[..] else {
        panic!("{plan:?}")
    };
    assert_eq!(patch["metadata"]["ownerReferences"][0]["blockOwnerDeletion"], false);
    assert_eq!(*propagation, Some(Propagation::Foreground));
    // Once b is no longer blocked, the other pods are not either.
    let mut free = going(object(("c", "b")), FOREGROUND);
    free.owner_references.as_mut().unwrap()[0].block_owner_deletion = Some(false);
    world.add::<Pod>(free);
    assert_eq!(patched(&world.run("b")).unwrap()["finalizers"], serde_json::json!([]));
}

#[test]
fn an_owner_in_another_namespace_is_absent() {
    let mut world = World::new();
    let mut set = meta("rs", &[]);
    set.namespace = Some("other".into());
    world.add::<ReplicaSet>(set);
    world.add::<Pod>(meta("pod", &[("ReplicaSet", "rs")]));
    assert!(world.graph.initial_keys().contains(&"uid-pod".to_owned()));
    let mut plan = world.run("pod");
    let Action::Event(event) = plan.actions.remove(0) else { panic!("{plan:?}") };
    assert_eq!((event.reason, event.about.name.as_deref()), ("OwnerRefInvalidNamespace", Some("pod")));
    let text = r#"ownerRef [apps/v1/ReplicaSet, namespace: ns, name: rs, uid: uid-rs] does not exist in namespace "ns""#;
    assert_eq!(event.message, text);
    assert_eq!(deleted(&plan), Some(("pod".into(), Some(Propagation::Background))));
    // The owner still exists for dependents in its own namespace.
    let mut near = meta("near", &[("ReplicaSet", "rs")]);
    near.namespace = Some("other".into());
    world.add::<Pod>(near);
    assert_eq!(world.run("near"), Plan::none());
}

#[test]
fn a_cluster_scoped_object_neither_blocks_nor_follows_a_namespaced_owner() {
    let mut world = World::new();
    let is_only_warned = |plan: Plan| matches!(&plan.actions[..], [Action::Event(_)]);
    let set = going(meta("rs", &[]), FOREGROUND);
    world.add::<ReplicaSet>(set.clone());
    let volume = ObjectMeta { namespace: None, ..meta("pv", &[("ReplicaSet", "rs")]) };
    world.add::<k8s_openapi::api::core::v1::PersistentVolume>(volume);
    assert!(is_only_warned(world.run("pv")));
    assert_eq!(patched(&world.run("rs")).unwrap()["finalizers"], serde_json::json!([]));
    world.remove::<ReplicaSet>(&set);
    assert!(is_only_warned(world.run("pv")));
    // The owner's kind is no longer served, as after the deletion of a CustomResourceDefinition.
    world.graph.set_resources(&[]);
    assert_eq!(world.run("pv"), retry_later());
}
