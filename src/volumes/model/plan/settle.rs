//! The steps for a claimed volume outside a transition.
//!
//! Invariants:
//! - A former copy names its successor before a pod can use that, unless its node is down.
//! - A label of a later generation than the record's shows that the store was set back, and overrules the record.

use std::{ops::ControlFlow::Continue, time::Duration};

use meta::rules::local_volume::Location;

use super::{Progress, confirm, first, labelled, owner, standby, stopped, unkept, until, write};
use crate::{
    Former, Job, Phase, Pod, Record, Site, Source, Step, Volume, World,
    disk::{Label, Presence, Role},
    mutant::Mutant,
};

/// For how long after the store was set back any node's label counts. Later, only that of the volume's own copy does:
/// a copy that appears then is behind the one in use, and a node must not be able to draw other nodes' volumes to itself.
const SEARCH_PERIOD: Duration = Duration::from_secs(3600);

pub(super) fn plan(world: &World, volume: &Volume) -> Vec<Step> {
    settle(world, volume).break_value().unwrap_or_default()
}

fn settle(world: &World, volume: &Volume) -> Progress {
    let record = &volume.record;
    if let Some((generation, at)) = newer_copy(world, volume) {
        unkept(world, &at)?;
        let phase = Phase::Switching(None);
        return first([write(volume, Record { at, generation, phase, last_backup: None, ..record.clone() })]);
    }
    match (&record.phase, world.presence(&record.at)) {
        (Phase::Leaving, _) => {
            first([write(volume, Record { phase: Phase::Switching(None), ..record.clone() })])
        }
        (_, Some(Presence::Trashed)) => first([Step::TakeBack(record.at.clone())]),
        (Phase::Filling(source), _) => fill(world, volume, source),
        (_, None | Some(Presence::Missing)) => Continue(()),
        (Phase::Switching(former), _) => switch(world, volume, former.as_ref()),
        (Phase::Open, _) => {
            open(world, volume)?;
            standby::maintain(world, volume)
        }
    }
}

/// The generation and the place of the current copy, if the disks know better than the record.
#[must_use]
pub fn newer_copy(world: &World, volume: &Volume) -> Option<(u64, Location)> {
    let record = &volume.record;
    let testimony = |at: &Location, label: &Label| match &label.role {
        _ if label.volume != volume.name || Mutant::IgnoresLabels.is_on() => None,
        Role::Staged | Role::Standby(_) => None,
        Role::Current | Role::Closed => Some((label.generation, at.clone())),
        Role::Replaced(next) | Role::Moved(next) => Some((label.generation, next.clone())),
    };
    // Copies that were labelled only after their switch are all of generation 0.
    let own = world.label(&record.at).and_then(|label| testimony(&record.at, label));
    let own = own.filter(|(generation, at)| {
        *generation > record.generation || *generation == record.generation && *at != record.at
    });
    let is_searching = record.is_in_doubt
        || volume.is_unchecked()
        || world.set_back.is_some_and(|time| !world.has_lasted(time, SEARCH_PERIOD));
    let former = if let Phase::Switching(Some(former)) = &record.phase { Some(&former.at) } else { None };
    if !is_searching && former.is_none() {
        return own;
    }
    let others = world.folders().filter(|(at, _)| is_searching || Some(at) == former);
    let others = others.filter_map(|(at, folder)| testimony(&at, folder.label.as_ref()?));
    others.filter(|(generation, _)| *generation > record.generation).max().or(own)
}

/// Makes the first copy of a clone.
fn fill(world: &World, volume: &Volume, source: &Source) -> Progress {
    let record = &volume.record;
    until(!world.rests(volume) && world.sites.get(&record.at.host) != Some(&Site::Unconfirmed))?;
    if let Err(why) = world.check_allowed(volume, &record.at.host) {
        let text = format!("the clone is not made on node {}: {why}", record.at.host);
        return first([Step::Report(volume.name.clone(), text)]);
    }
    if world.presence(&record.at) == Some(Presence::Missing) {
        labelled(world, &record.at, volume.label(Role::Staged))?;
    }
    let job = Job {
        volume: volume.name.clone(),
        generation: record.generation,
        source: source.clone(),
        to: record.at.clone(),
        is_final: true,
    };
    let filled = || write(volume, Record { phase: Phase::Open, failure: None, ..record.clone() });
    first([match world.outcomes.get(&job) {
        _ if world.is_present(&record.at) => filled(),
        Some(Ok(())) => filled(),
        Some(Err(why)) => write(volume, record.failed(world.now, why.clone())),
        None => Step::Copy(job),
    }])
}

/// Ends the use of other copies, and opens the current one.
fn switch(world: &World, volume: &Volume, former: Option<&Former>) -> Progress {
    let at = &volume.record.at;
    // A node's label has perhaps named the folder, which must not give a pod another claim's data.
    let is_of_claim =
        world.label(at).is_some_and(|label| label.claim.as_deref() == Some(volume.claim_name()));
    if !is_of_claim && owner(world, at).is_none_or(|owner| owner.name != volume.name) {
        let text =
            format!("the folder {at} is not labelled as a copy of this volume: run trireme volume restore");
        return first([Step::Report(volume.name.clone(), text)]);
    }
    if let Some(former) = former {
        retire(world, volume, former)?;
    }
    let mut users = Vec::new();
    for (place, folder) in world.folders().filter(|(place, _)| place != at) {
        let Some(label) = &folder.label else { continue };
        let is_own = label.volume == volume.name;
        if is_own && label.is_current() {
            labelled(world, &place, volume.label(Role::Replaced(at.clone())))?;
        }
        // Before the store was set back, a later volume of the claim may have taken a former copy.
        if is_own || label.claim.as_deref() == Some(volume.claim_name()) {
            users.extend(&folder.users);
        }
    }
    let is_misplaced =
        |pod: &&Pod| users.contains(&&pod.uid) || pod.host.as_ref().is_some_and(|host| *host != at.host);
    stopped(world, world.pods_of(&volume.name).filter(is_misplaced))?;
    open(world, volume)
}

/// Tells a former copy its successor. If its node is away, the copy gets its object now, and its label later.
fn retire(world: &World, volume: &Volume, former: &Former) -> Progress {
    let next = volume.record.at.clone();
    match world.sites.get(&former.at.host) {
        Some(Site::Up { .. }) if world.label(&former.at).is_none_or(Label::is_current) => {
            // A copy that was opened again may have had writes after its move.
            let is_closed = world.label(&former.at).is_some_and(|label| label.role == Role::Closed);
            let role = if former.is_moved && is_closed { Role::Moved(next) } else { Role::Replaced(next) };
            labelled(world, &former.at, volume.label(role))
        }
        Some(Site::Silent(_)) if world.volumes.values().all(|other| other.record.at != former.at) => {
            first([Step::Keep { at: former.at.clone(), of: Some(volume.name.clone()) }])
        }
        _ => Continue(()),
    }
}

/// Lets pods use the current copy, which is present.
fn open(world: &World, volume: &Volume) -> Progress {
    let record = &volume.record;
    if let Some(label) = world.label(&record.at) {
        // An administrator may have given two volumes the same folder.
        let holder = world.claimed(&label.volume).filter(|holder| holder.record.at == record.at);
        until(holder.is_none_or(|holder| holder.name == volume.name))?;
        // The label is the only reason for which the volume waits for other nodes.
        until(!(volume.is_unchecked() && confirm::has_forgotten_standby(label, volume)))?;
        // A move was given up, and its target must never count as newer than what pods write from now on.
        if label.role == Role::Closed && label.generation >= record.generation {
            let generation = world.next_generation(label.generation);
            return first([write(volume, Record { generation, ..record.clone() })]);
        }
    }
    labelled(world, &record.at, volume.label(Role::Current))?;
    let opened = Record { phase: Phase::Open, is_in_doubt: false, ..record.clone() };
    first((opened != *record).then(|| write(volume, opened)))
}
