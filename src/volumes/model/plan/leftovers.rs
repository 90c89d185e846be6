//! The steps for folders that are not the current copy of a claim.
//!
//! Invariant: a folder is discarded only if no pod has used it, or if its volume's current copy is present and has its data.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow::{Break, Continue},
};

use meta::rules::local_volume::{Kind, Location};

use super::{Progress, first, labelled, newer_copy, owner, standby, unkept, until};
use crate::{
    Phase, Site, Step, Volume, World,
    disk::{Folder, Label, Presence, Role},
};

/// The most Released volumes that one node's folders get, so that a node cannot fill the store.
const MAX_KEPT: usize = 1000;

pub(super) fn plan(world: &World) -> Vec<Step> {
    let (keepers, others): (Vec<_>, Vec<_>) =
        world.volumes.values().partition(|volume| volume.kept_for.is_some());
    let kept: BTreeSet<&Location> = keepers.iter().map(|volume| &volume.record.at).collect();
    let mut taken: BTreeSet<&Location> = others.iter().map(|volume| &volume.record.at).collect();
    // `trireme undo` or an administrator may have given a kept folder another volume.
    let mut steps: Vec<Step> =
        kept.intersection(&taken).filter_map(|at| unkept(world, at).break_value()).flatten().collect();
    let parts = world.transitions().flat_map(|(_, transition)| &transition.parts);
    taken.extend(parts.flat_map(|part| [&part.from, &part.to]));
    let claimed = others.iter().filter(|volume| volume.claim.is_some());
    let standbys = claimed.filter_map(|volume| Some(&volume.record.standby.as_ref()?.at));
    // A record that was set back can name a folder that has had another role since.
    taken.extend(standbys.filter(|at| world.label(at).is_some_and(Label::is_standby)));
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for at in &kept {
        *counts.entry(at.host.clone()).or_default() += 1;
    }
    for (at, folder) in world.folders() {
        if let Break(due) = end_sending(world, &at, folder) {
            steps.extend(due);
            continue;
        }
        if taken.contains(&at) || Kind::of(&at.folder) == Kind::Snapshot {
            continue;
        }
        let owner = owner(world, &at);
        let is_kept = kept.contains(&at);
        let count = counts.entry(at.host.clone()).or_default();
        match tidy(world, &at, folder, owner, is_kept) {
            Break(due) => steps.extend(due),
            Continue(()) if is_kept || *count >= MAX_KEPT => {}
            Continue(()) => {
                *count += 1;
                steps.push(Step::Keep { at, of: owner.map(|volume| volume.name.clone()) });
            }
        }
    }
    steps
}

/// Takes the standby out of the label of a folder that has lost its claim.
fn end_sending(world: &World, at: &Location, folder: &Folder) -> Progress {
    match &folder.label {
        Some(label) if folder.presence == Presence::Present && owner(world, at).is_none() => {
            labelled(world, at, Label { standby: None, ..label.clone() })
        }
        _ => Continue(()),
    }
}

/// Whether the current copy `at` is lost, or is being replaced while its node is down. The copy that it was moved from is then
/// no longer a spare one.
fn is_given_up(world: &World, volume: &Volume, at: &Location) -> bool {
    let is_gone = match world.sites.get(&at.host) {
        Some(Site::Absent(_)) => true,
        Some(Site::Silent(_)) => world.is_busy(volume),
        _ => world.presence(at) == Some(Presence::Missing),
    };
    is_gone && *at == volume.record.at && newer_copy(world, volume).is_none()
}

/// Labels or discards a folder. It is to be kept if nothing is left to do.
fn tidy(world: &World, at: &Location, folder: &Folder, owner: Option<&Volume>, is_kept: bool) -> Progress {
    if let Some(label @ Label { role: Role::Standby(of), .. }) = &folder.label {
        // A record that was set back may not know yet that this standby has taken over.
        until(owner.is_none_or(|volume| newer_copy(world, volume).is_none()))?;
        return standby::end(world, at, label, of);
    }
    let role = folder.label.as_ref().map(|label| &label.role);
    if let (Some(Role::Moved(next)), Presence::Trashed, Some(volume)) = (role, folder.presence, owner) {
        first(is_given_up(world, volume, next).then(|| Step::TakeBack(at.clone())))?;
    }
    let is_staged = role == Some(&Role::Staged);
    until(folder.presence == Presence::Present || is_staged && folder.presence == Presence::Missing)?;
    let discard = || first((!is_kept).then(|| Step::Discard(at.clone())));
    let Some(volume) = owner else { return if is_staged { discard() } else { Continue(()) } };
    let record = &volume.record;
    until(newer_copy(world, volume).is_none())?;
    if !world.is_present(&record.at) {
        // A staged copy can turn out to be the current one, when the node of the present one returns.
        let is_incomplete = folder.presence == Presence::Missing;
        let is_useless = is_incomplete || world.folder(&record.at).is_some();
        return if is_staged && is_useless { discard() } else { until(!is_staged) };
    }
    until(record.phase == Phase::Open && world.label(&record.at).is_some_and(Label::is_current))?;
    match role {
        Some(Role::Staged) => discard(),
        Some(Role::Moved(next)) if *next == record.at => discard(),
        Some(Role::Moved(_) | Role::Replaced(_) | Role::Standby(_)) => Continue(()),
        None | Some(Role::Current | Role::Closed) => {
            labelled(world, at, volume.label(Role::Replaced(record.at.clone())))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::Timestamp;

    use super::*;
    use crate::{Claim, Record, disk::Inventory};

    #[test]
    fn a_moved_copy_comes_back_when_its_successor_fails_over() {
        let [old, new] = ["w1/v", "w2/v-1"].map(|text| Location::parse(text).unwrap());
        let start = Timestamp::UNIX_EPOCH;
        let check = |failover_after| {
            let claim = Some(Claim { failover_after, ..Claim::default() });
            let record = Record::new(new.clone());
            let volume =
                Volume { name: "v".into(), created: start, capacity: 1, claim, kept_for: None, record };
            let label = Some(volume.label(Role::Moved(new.clone())));
            let folders =
                [("v".into(), Folder { presence: Presence::Trashed, label, ..Folder::default() })].into();
            let inventory = Inventory { folders, ..Inventory::default() };
            let up = Site::Up { ready_since: Some(start), is_cordoned: false, inventory };
            let sites = [("w1".into(), up), ("w2".into(), Site::Silent(start))].into();
            plan(&World { volumes: [("v".into(), volume)].into(), sites, ..World::default() })
        };
        assert_eq!([check(None), check(Some(Duration::ZERO))], [vec![], vec![Step::TakeBack(old)]]);
    }
}
