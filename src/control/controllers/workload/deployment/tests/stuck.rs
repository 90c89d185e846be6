//! Edits of a Deployment whose rollout is stuck on a broken template.

use super::*;

/// Four replicas of `web:1`, and a rollout of `broken:1` that has stopped.
fn stuck(seed: u64, surge: i32, unavailable: i32) -> World {
    let mut world = World::new(seed);
    let rolling = json!({"maxSurge": surge, "maxUnavailable": unavailable});
    world.apply(deployment("web:1", 4, json!({"spec": {"strategy": {"rollingUpdate": rolling}}})));
    world.run_until_idle("", |_| {});
    world.edit(&to("broken:1"));
    world.run_until_idle("broken", |_| {});
    world
}

fn time_out(world: &mut World) {
    world.now += SignedDuration::from_secs(601);
    world.run_until_idle("broken", |_| {});
    assert_eq!(world.condition("Progressing"), is("False", "ProgressDeadlineExceeded"));
}

#[test]
fn further_broken_templates_replace_only_broken_pods() {
    for seed in 0..12 {
        let (surge, unavailable) = [(1, 0), (0, 1), (2, 1)][seed as usize % 3];
        let mut world = stuck(seed, surge, unavailable);
        for image in ["broken:2", "broken:3", "broken:1"] {
            world.edit(&to(image));
            world.run_until_idle("broken", |w| assert_eq!(w.ready(), 4 - unavailable, "seed {seed}"));
            assert_eq!(world.images(), [image, "web:1"], "seed {seed}");
        }
    }
}

#[test]
fn each_template_gets_its_own_deadline() {
    let mut world = stuck(1, 1, 0);
    for (image, reason) in [("broken:2", "NewReplicaSetCreated"), ("web:1", "FoundNewReplicaSet")] {
        time_out(&mut world);
        world.edit(&to(image));
        world.deploy();
        assert_eq!(world.condition("Progressing"), is("True", reason));
        world.run_until_idle("broken", |w| assert_eq!(w.condition("Progressing").unwrap().0, "True"));
    }
}

#[test]
fn a_change_of_strategy_and_size_ends_the_rollout() {
    let mut world = stuck(1, 1, 0);
    let recreate = json!({"type": "Recreate", "rollingUpdate": null});
    world.edit(&json!({"spec": {"replicas": 2, "strategy": recreate, "template": template("web:2")}}));
    world.run_until_idle("broken", |_| {});
    assert_eq!((world.ready(), world.images()), (2, vec!["web:2".to_owned()]));
}

#[test]
fn scaling_to_the_size_of_the_only_active_set_does_not_stop_the_rollout() {
    let mut world = World::new(1);
    let rolling = json!({"maxSurge": 0, "maxUnavailable": 1});
    world.apply(deployment("web:1", 4, json!({"spec": {"strategy": {"rollingUpdate": rolling}}})));
    world.run_until_idle("", |_| {});
    world.edit(&to("web:2"));
    while world.sets().iter().map(|set| wanted(set)).sum::<i32>() == 4 {
        assert!(world.deploy());
    }
    world.edit(&json!({"spec": {"replicas": 3}}));
    world.run_until_idle("", |_| {});
    assert_eq!((world.ready(), world.images()), (3, vec!["web:2".to_owned()]));
}

#[test]
fn a_change_of_strategy_alone_leaves_the_replica_set_unchanged() {
    let mut world = World::new(1);
    world.apply(deployment("web:1", 1, json!({})));
    world.run_until_idle("", |_| {});
    world.edit(&json!({"spec": {"strategy": {"type": "Recreate", "rollingUpdate": null}}}));
    world.run_until_idle("", |_| {});
    assert_eq!(annotations::max(&world.sets()[0].metadata), Some(2));
}
