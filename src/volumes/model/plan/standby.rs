//! The steps that give an open volume its standby, and that end former standbys.
//!
//! Invariants:
//! - Only a folder without a label and without data becomes a standby.
//! - A former standby with data stays until its successor has data, unless the pods exclude its node. It becomes a
//!   Released volume if its own is lost.

use std::{ops::ControlFlow::Continue, time::Duration};

use jiff::Timestamp;
use meta::rules::local_volume::{Kind, Location};

use super::{Progress, first, labelled, unkept, until, write};
use crate::{
    Record, Site, Standby, Step, Volume, World,
    disk::{Folder, Label, Presence, Role},
    protection::{candidates, check_host, present_drawbacks},
};

/// The time for which a standby is away or fails before it is replaced. It outlasts a reboot.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(300);
/// The same for one that works, while another node is the better place. No standby gets changes during the new copy.
const IMPROVEMENT_DELAY: Duration = Duration::from_secs(1800);
/// The longest wait for the copy that a volume has left to reach the trash.
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn maintain(world: &World, volume: &Volume) -> Progress {
    let record = &volume.record;
    let standby = choose(world, volume);
    if standby != record.standby {
        return first([write(volume, Record { standby, ..record.clone() })]);
    }
    match record.standby() {
        Some(standby) => labelled(world, &standby.at, volume.label(Role::Standby(record.at.clone()))),
        None => Continue(()),
    }
}

/// The standby that a volume should have. One volume of each pod chooses the node, and the others follow it.
fn choose(world: &World, volume: &Volume) -> Option<Standby> {
    if !volume.wants_standby() || Kind::of(&volume.record.at.folder) != Kind::Image {
        return None;
    }
    let origin = origin(world, volume);
    if let Some((spent, Presence::Present)) = origin {
        let since = inferior_since(world, spent);
        if !world.has_lasted(since, ORIGIN_TIMEOUT) {
            return Some(Standby { inferior_since: Some(since), ..spent.clone() });
        }
    }
    let group = world.standby_group(volume);
    let lead = group.iter().min_by_key(|member| (intact(world, member).is_none(), &member.name))?;
    let mut own = intact(world, volume).cloned();
    if let Some(own) = own.as_mut().filter(|_| is_complete(world, volume)) {
        own.predecessor = None;
    }
    if lead.name != volume.name {
        let host = &intact(world, lead)?.at.host;
        let is_apart = own.as_ref().is_none_or(|own| own.at.host != *host);
        let follows = is_apart && check_host(world, &[volume], host).is_ok();
        return if follows { Some(create(world, volume, host, own)) } else { own };
    }
    let candidates = candidates(world, volume).unwrap_or_default();
    let Some(own) = own else {
        let has_origin =
            |host: &str| matches!(origin, Some((spent, Presence::Trashed)) if spent.of.host == host);
        let (_, host) = candidates.iter().find(|(_, host)| has_origin(host)).or(candidates.first())?;
        return Some(create(world, volume, host, None));
    };
    let present = present_drawbacks(world, &group, &own.at.host);
    let better = candidates.iter().filter(|(drawbacks, _)| *drawbacks < present);
    // A standby that fails begins again on its own node only if no other is as good.
    let better = better.min_by_key(|(drawbacks, host)| (*drawbacks, *host == own.at.host));
    let since = inferior_since(world, &own);
    let delay = if present.is_unusable { REPLACEMENT_DELAY } else { IMPROVEMENT_DELAY };
    Some(match better {
        Some((_, host)) if world.has_lasted(since, delay) => create(world, volume, host, Some(own)),
        _ => Standby { inferior_since: better.map(|_| since), ..own },
    })
}

fn inferior_since(world: &World, standby: &Standby) -> Timestamp {
    standby.inferior_since.unwrap_or(world.now).min(world.now)
}

/// The standby to which a volume has just moved, and the state of the copy that it has left. Once that is in the trash,
/// its node can make the next standby of it, which then needs only the changes.
fn origin<'a>(world: &World, volume: &'a Volume) -> Option<(&'a Standby, Presence)> {
    let spent = volume.record.standby.as_ref().filter(|standby| standby.at == volume.record.at)?;
    let is_moved = world.label(&spent.of)?.role == Role::Moved(spent.at.clone());
    let is_kept = world.volumes.values().any(|other| other.record.at == spent.of);
    world.presence(&spent.of).filter(|_| is_moved && !is_kept).map(|presence| (spent, presence))
}

/// Whether the standbys of a volume and of its pods' other volumes have data.
fn is_complete(world: &World, volume: &Volume) -> bool {
    world.standby_moment(&world.standby_group(volume)).is_some()
}

/// Goes back to a standby's predecessor if the volume is lost before the new copy is complete.
pub(super) fn fall_back(world: &World, volume: &Volume) -> Option<Step> {
    let record = &volume.record;
    let at = record.standby()?.predecessor.clone()?;
    let is_lost = world.is_down(&record.at.host) || world.presence(&record.at) == Some(Presence::Missing);
    let is_better = !world.folder(&at)?.replication.spans.is_empty() && !is_complete(world, volume);
    let standby = Some(Standby { at, of: record.at.clone(), inferior_since: None, predecessor: None });
    (is_lost && is_better).then(|| write(volume, Record { standby, ..record.clone() }))
}

/// The standby in a volume's record, unless its node was removed or excluded, or its folder has got another use.
fn intact<'a>(world: &World, volume: &'a Volume) -> Option<&'a Standby> {
    let standby = volume.record.standby()?;
    let is_intact = match world.folder(&standby.at) {
        None => !matches!(world.sites.get(&standby.at.host), None | Some(Site::Absent(_))),
        Some(Folder { label: Some(label), .. }) => label.follows(&volume.record.at),
        Some(folder) => folder.presence == Presence::Missing,
    };
    (is_intact && !world.must_erase(volume, &standby.at.host)).then_some(standby)
}

fn create(world: &World, volume: &Volume, host: &str, replaced: Option<Standby>) -> Standby {
    let generation = world.next_generation(volume.record.generation);
    let folder = Kind::Image.folder(&format!("{}-s{generation:x}", volume.name));
    Standby {
        at: Location { host: host.into(), folder },
        of: volume.record.at.clone(),
        inferior_since: None,
        predecessor: replaced.map(|old| old.predecessor.unwrap_or(old.at)),
    }
}

/// Ends a standby of the folder `of` that no record names.
pub(super) fn end(world: &World, at: &Location, label: &Label, of: &Location) -> Progress {
    unkept(world, at)?;
    let owner = world.claimed(&label.volume);
    let has_data = world.folder(at).is_some_and(|folder| !folder.replication.spans.is_empty());
    let was_deleted = !world.volumes.contains_key(&label.volume) && world.set_back.is_none();
    if !has_data || was_deleted && world.folder(of).is_some() {
        return first([Step::Discard(at.clone())]);
    }
    until(world.folder(of).is_some() || matches!(world.sites.get(&of.host), None | Some(Site::Absent(_))))?;
    let is_moved = world.label(of).is_some_and(|label| matches!(label.role, Role::Moved(_)));
    if !is_moved && world.presence(of).is_none_or(|presence| presence == Presence::Missing) {
        // With generation 0, the label overrules no record.
        return labelled(
            world,
            at,
            Label { role: Role::Replaced(of.clone()), generation: 0, ..label.clone() },
        );
    }
    let awaits_successor = |volume: &Volume| {
        let is_needed = volume.record.at == *of && volume.wants_standby() && !is_complete(world, volume);
        is_needed && !world.must_erase(volume, &at.host)
    };
    until(!owner.is_some_and(awaits_successor))?;
    first([Step::Discard(at.clone())])
}

#[cfg(test)]
mod tests;
