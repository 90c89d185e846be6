//! Runs of the model, with the product's rule and with one that knows no histories.

use super::*;
use crate::plan;

/// A rule without histories: a master also deletes all backups that are older than those it keeps.
fn rule_without_histories(local: &Local, remote: &Remote, owner: &Owner, cipher: &Cipher) -> Plan {
    let mut plan = plan::plan(local, remote, owner, cipher);
    let files = local.files_of(&owner.record.history.id);
    let oldest = owner.backups(&files).get(owner.policy.keep - 1).map(|backup| backup.created_at);
    let is_older =
        |object: &&Object| object.file.backup().is_some_and(|backup| Some(backup.created_at) < oldest);
    plan.expired.extend(remote.objects.iter().filter(is_older).map(|object| object.key.clone()));
    plan
}

#[test]
fn masters_keep_their_promises_and_nothing_else() {
    for seed in 1..=3 {
        let world =
            World::new(seed, plan::plan).run(false).unwrap_or_else(|why| panic!("seed {seed}, {why}"));
        let masters = || world.clusters[0].masters.iter().filter(|master| !master.has_left);
        let is_needed = |object: &&Object| {
            let is_recent = object.file.modified >= time(STEPS - 14) && object.history.is_some();
            masters().any(|master| {
                object.key.contains(&master.reader.member) && is_recent
                    || master.backups.contains(&object.file)
            })
        };
        let left: Vec<_> = world
            .bucket
            .objects
            .iter()
            .filter(|object| !is_needed(object))
            .map(|object| &object.key)
            .collect();
        assert!(left.is_empty(), "seed {seed}: {left:?}");
        assert!(masters().all(|master| master.backups.len() == master.policy.keep), "seed {seed}");
    }
}

#[test]
fn copies_never_touch_or_pass_for_the_original() {
    for seed in 4..=5 {
        let world = World::new(seed, plan::plan).run(true).unwrap_or_else(|why| panic!("seed {seed}, {why}"));
        assert_eq!(
            BTreeSet::from_iter(world.uploaders.values()).len(),
            5,
            "every copy has backups of its own"
        );
    }
}

#[test]
fn the_rule_without_histories_fails() {
    let why = World::new(1, rule_without_histories).run(false).err().unwrap();
    assert!(why.contains("no fixed point"), "{why}");
    let mut world = World::new(1, rule_without_histories);
    world.clusters[0].masters.truncate(1);
    world.rounds(false).unwrap();
    world.clusters[0].is_off = true;
    world.copy(&Cluster { is_off: false, ..world.clusters[0].clone() }, 0);
    let why = (1..20).try_for_each(|step| {
        world.step = step;
        world.rounds(false)
    });
    assert!(why.clone().unwrap_err().contains("changes another cluster's"), "{why:?}");
}
