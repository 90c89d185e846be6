//! Decides when pods may use a volume again after the store was set back.
//!
//! The store may have forgotten a switch, and a node that was down during that still calls its copy current. Only the
//! label on the other node tells, so the volume waits for the nodes that can have one.

use super::settle::newer_copy;
use crate::{Site, Step, Volume, World, disk::Label};

pub(super) fn plan(world: &World, volume: &Volume) -> Option<Step> {
    if !volume.is_unchecked() || newer_copy(world, volume).is_some() {
        return None;
    }
    let name = volume.name.clone();
    let others = || {
        let can_have_copy = |host: &String| {
            *host != volume.record.at.host && !world.nodes.get(host).is_some_and(|node| node.is_foreign)
        };
        world.sites.iter().filter(move |(host, _)| can_have_copy(host))
    };
    // Such a node reports within seconds, or becomes silent.
    if others().any(|(_, site)| *site == Site::Unconfirmed) {
        return None;
    }
    let away = others().filter(|(_, site)| matches!(site, Site::Silent(_) | Site::Unlisted(_)));
    let away = Vec::from_iter(away.map(|(host, _)| host.as_str()));
    if away.is_empty() || !may_have_left(world, volume)? {
        return Some(Step::Confirm(name));
    }
    let text = format!(
        "the cluster was restored or recovered, and new pods wait, because a newer copy of the volume may be on a node \
         that does not answer: {}. Start it, or go on without it: kubectl delete node NAME",
        away.join(", ")
    );
    Some(Step::Report(name, text))
}

/// Whether a volume can have got another copy in the forgotten time, without its own node knowing of that; `None` until
/// that node has listed its folders.
fn may_have_left(world: &World, volume: &Volume) -> Option<bool> {
    let record = &volume.record;
    let is_of_this_history = world.set_back.is_none_or(|time| {
        volume.created > time || record.generation >= time.as_millisecond().unsigned_abs()
    });
    if is_of_this_history {
        return Some(false);
    }
    let needs_no_source =
        volume.claim.as_ref().is_some_and(|claim| claim.is_unused || claim.failover_after.is_some());
    if needs_no_source || volume.wants_standby() || record.last_backup.is_some() {
        return Some(true);
    }
    Some(world.folder(&record.at)?.label.as_ref().is_some_and(|label| has_forgotten_standby(label, volume)))
}

/// Whether the label of a volume's copy shows a standby that its claim has asked for only in the forgotten time.
pub(super) fn has_forgotten_standby(label: &Label, volume: &Volume) -> bool {
    label.standby.is_some() && !volume.wants_standby()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::Timestamp;
    use meta::rules::local_volume::Location;

    use super::*;
    use crate::{
        Claim, Node, Record,
        disk::{Folder, Inventory, Presence, Role},
    };

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn up(volume: &Volume, generation: u64) -> Site {
        labelled(Label { generation, ..volume.label(Role::Current) })
    }

    fn labelled(label: Label) -> Site {
        let folder = Folder { presence: Presence::Present, label: Some(label), ..Folder::default() };
        let inventory = Inventory { folders: [("v".into(), folder)].into(), ..Inventory::default() };
        Site::Up { ready_since: None, is_cordoned: false, inventory }
    }

    /// The step for a volume on n1 that can fail over, a day after a restore, while n2 is silent.
    fn step(change: impl FnOnce(&mut World, &mut Volume)) -> &'static str {
        let claim = Claim { is_unchecked: true, failover_after: Some(Duration::ZERO), ..Claim::default() };
        let record = Record::new(Location::parse("n1/v").unwrap());
        let mut volume = Volume {
            name: "v".into(),
            created: at(0),
            capacity: 1,
            claim: Some(claim),
            kept_for: None,
            record,
        };
        let mut world = World {
            now: at(90_000),
            set_back: Some(at(1000)),
            sites: [("n1".into(), up(&volume, 0)), ("n2".into(), Site::Silent(at(1020)))].into(),
            ..World::default()
        };
        change(&mut world, &mut volume);
        let is_relabelled = |step: &Step| matches!(step, Step::Relabel(..));
        match plan(&world, &volume) {
            Some(Step::Confirm(_)) => "confirm",
            _ if super::super::settle::plan(&world, &volume).iter().any(is_relabelled) => "relabel",
            Some(Step::Report(_, text)) if text.contains("does not answer: n2.") => "wait for n2",
            None => "nothing",
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_volume_waits_for_each_node_that_can_have_a_newer_copy() {
        let with = |site: fn(&Volume) -> Site| {
            step(|world, volume| drop(world.sites.insert("n2".into(), site(volume))))
        };
        assert_eq!(step(|_, _| {}), "wait for n2");
        assert_eq!(with(|_| Site::Unlisted("no answer".into())), "wait for n2");
        assert_eq!(with(|_| Site::Unconfirmed), "nothing");
        assert_eq!(with(|volume| up(volume, 500_000)), "nothing", "the volume is switched first");
        assert_eq!(with(|volume| up(volume, 0)), "confirm");
        assert_eq!(with(|_| Site::Absent(at(2000))), "confirm");
    }

    #[test]
    fn a_volume_that_cannot_have_left_waits_for_no_node() {
        let foreign = Node { is_foreign: true, ..Node::default() };
        assert_eq!(step(|world, _| drop(world.nodes.insert("n2".into(), foreign))), "confirm");
        assert_eq!(step(|_, volume| volume.claim.as_mut().unwrap().failover_after = None), "confirm");
        assert_eq!(step(|_, volume| volume.record.generation = 2_000_000), "confirm");
        assert_eq!(step(|_, volume| volume.created = at(2000)), "confirm");
    }

    #[test]
    fn the_label_shows_a_standby_that_the_store_has_forgotten() {
        let at_home = |site: fn(&Volume) -> Site| {
            step(|world, volume| {
                volume.claim.as_mut().unwrap().failover_after = None;
                world.sites.insert("n1".into(), site(volume));
            })
        };
        let with_standby = |volume: &Volume| {
            labelled(Label { standby: Location::parse("n2/s"), ..volume.label(Role::Current) })
        };
        assert_eq!(at_home(with_standby), "wait for n2");
        assert_eq!(at_home(|_| Site::Silent(at(1020))), "nothing");
        assert_eq!(at_home(|volume| up(volume, 0)), "confirm");
    }
}
