//! The transitions to a standby: with every write when a node is drained, and with the data of one moment when it dies.
//!
//! Invariants:
//! - A standby that may lack writes takes over only at a person's request, or by a setting that a user has made.
//! - A lag that a user has set counts until the old pods are known to have stopped.

use std::time::Duration;

use jiff::Timestamp;

use super::{Member, is_switching, listed, place, request};
use crate::{Site, Source, Transition, Volume, World, mutant::Mutant};

/// The time for which a standby's node is down before a backup is restored instead.
const RETURN_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for the watchdog of self-fencing to be scheduled, and for the killed processes to exit.
const FENCING_MARGIN: Duration = Duration::from_secs(5);

/// The move of a volume whose pods were evicted, and cannot return to its node; `None` if it stays.
pub(crate) fn drain(world: &World, volume: &Volume) -> Result<Option<Transition>, String> {
    let home = &volume.record.at.host;
    if !volume.wants_standby() || !world.is_closed(home) {
        return Ok(None);
    }
    let group = world.group(volume);
    let is_free = |member: &&Volume| {
        let is_unused = world.folder(&member.record.at).is_some_and(|folder| folder.users.is_empty());
        is_unused && !world.rests(member) && !is_switching(world, member)
    };
    let is_needed =
        world.pods_of(&volume.name).any(|pod| pod.host.is_none() && pod.obstacles.contains_key(home));
    if !is_needed || !group.iter().all(is_free) {
        return Ok(None);
    }
    Ok(Some(Transition { is_for_drain: true, ..request(world, volume, Source::Present, None)? }))
}

/// The transition with which a person gives a volume and its pods' other volumes the data of their standbys.
pub fn failover(world: &World, volume: &Volume) -> Result<Transition, String> {
    if world.is_present(&volume.record.at) {
        return Err("the volume's node has its data: run trireme volume move, which loses no write".into());
    }
    let (host, group) = leaving(world, volume)?;
    let (covered, others): (Vec<&Volume>, Vec<&Volume>) = group
        .iter()
        .partition(|member| !world.is_present(&member.record.at) && moment_on(world, member, host).is_ok());
    let common = world.standby_moment(&covered);
    let leading = Source::Standby(moment_on(world, volume, host)?);
    let mut members = Vec::new();
    for member in covered {
        members.push((member, Source::Standby(common.unwrap_or(moment_on(world, member, host)?))));
    }
    for member in others {
        members.push((member, super::companion_data(world, member, &leading)?));
    }
    take_over(world, &members, host)
}

/// The failover of a volume whose node is down, without a person's request.
pub(super) fn recovery(world: &World, volume: &Volume) -> Result<Transition, String> {
    let (host, group) = leaving(world, volume)?;
    for member in &group {
        moment_on(world, member, host)?;
    }
    let moment =
        world.standby_moment(&group).ok_or("the standbys of its pod's claims are of different moments")?;
    for member in group.iter().filter(|member| !replaces_backup(world, member, moment)) {
        check_loss(world, member, moment)?;
    }
    world.pods_of(&volume.name).next().ok_or("no pod needs the volume yet")?;
    let members: Vec<Member<'_>> =
        group.into_iter().map(|member| (member, Source::Standby(moment))).collect();
    take_over(world, &members, host)
}

/// Whether a volume's standby may be back soon, with newer data than any backup.
pub(super) fn is_expected(world: &World, volume: &Volume) -> bool {
    match volume.record.standby_host().and_then(|host| world.sites.get(host)) {
        Some(Site::Unlisted(_) | Site::Up { ready_since: None, .. }) => true,
        Some(Site::Silent(since)) => !world.has_lasted(*since, RETURN_TIMEOUT),
        _ => false,
    }
}

/// The host of a volume's standby, and the volumes that would have to go there.
fn leaving<'a>(world: &'a World, volume: &'a Volume) -> Result<(&'a str, Vec<&'a Volume>), String> {
    let host = volume.record.standby_host().ok_or("the claim has no standby")?;
    listed(world, host).map_err(|why| format!("the standby is on node {host}, and {why}"))?;
    let mut group = world.group(volume);
    group.retain(|member| member.record.at.host != host);
    Ok((host, group))
}

fn moment_on(world: &World, volume: &Volume, host: &str) -> Result<Timestamp, String> {
    let moment = world.standby_moment(&[volume]).filter(|_| volume.record.standby_host() == Some(host));
    moment.ok_or_else(|| format!("the claim {} has no complete standby on node {host}", volume.claim_name()))
}

fn take_over(world: &World, members: &[Member<'_>], host: &str) -> Result<Transition, String> {
    place(world, members, host, None).map_err(|why| format!("the standby is on node {host}, and {why}"))
}

/// Whether a volume would otherwise get a backup, which is older than its standby.
fn replaces_backup(world: &World, volume: &Volume, moment: Timestamp) -> bool {
    let newest = || super::catalog(world).ok()?.newest(&volume.subject());
    world.is_lost(volume) && newest().is_some_and(|backup| backup.time <= moment)
}

/// Checks that a volume's machine is silent, and that its pods have stopped no longer after `moment` than a user has accepted.
fn check_loss(world: &World, volume: &Volume, moment: Timestamp) -> Result<(), String> {
    let home = &volume.record.at.host;
    let claim = volume.claim_name();
    if !world.is_abandoned(volume) {
        return Err(format!("the claim {claim} does not fail over yet"));
    }
    let ((Some(silent_since), _) | (None, Some(&Site::Absent(silent_since)))) =
        (world.silent_since(volume), world.sites.get(home))
    else {
        return Err(format!("the machine {home} still answers, so its pods may be running"));
    };
    let max_lag =
        volume.accepted_lag().ok_or_else(|| format!("the claim {claim} accepts no loss of writes"))?;
    let answered = world.last_answer(volume, silent_since);
    let last_write = match stopped_by(world, volume) {
        Some(stopped) if !Mutant::IgnoresLateWrites.is_on() => stopped.max(answered),
        None if !Mutant::TrustsSilence.is_on() => {
            return Err(format!(
                "the pods on node {home} may still be writing, because neither self-fencing nor the taint \
                 node.kubernetes.io/out-of-service shows that they have stopped"
            ));
        }
        _ => answered,
    };
    let lag = last_write.duration_since(moment);
    if lag.is_positive() && lag.unsigned_abs() > max_lag {
        return Err(format!(
            "the claim accepts {} s of lost writes, and its pods may have written for longer after {moment:.0}",
            max_lag.as_secs()
        ));
    }
    Ok(())
}

/// The time by which a volume's pods have certainly stopped. Silence proves nothing: a machine that is cut off from the
/// cluster looks like a dead one, and may still serve its clients.
fn stopped_by(world: &World, volume: &Volume) -> Option<Timestamp> {
    let node = world.nodes.get(&volume.record.at.host)?;
    let fenced = || {
        // A store that was set back lacks the later renewals.
        let renewed = node.renewed.filter(|renewed| world.set_back < Some(*renewed))?;
        let deadline = renewed.checked_add(node.fences_after? + FENCING_MARGIN).ok()?;
        // Pods that wait count too, because their predecessors may have been deleted by force.
        let covers_pods = world.pods_of(&volume.name).all(|pod| pod.is_stateful);
        (covers_pods && deadline <= world.now).then_some(deadline)
    };
    // The taint does not say since when the machine is off.
    fenced().or(node.is_out_of_service.then_some(world.now))
}
