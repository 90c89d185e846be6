//! Builds the transition for a person's request or for lost data: which volumes take part, with which data, on which node.

mod standby;

use std::{cmp::Reverse, time::Duration};

use jiff::Timestamp;
use meta::{
    quantity::Quantity,
    rules::local_volume::{Kind, Location, image_bytes},
};

use crate::{
    Part, Phase, Record, Site, Source, Stage, Transition, Volume, World,
    backups::{Backup, Catalog, Health},
    disk::Inventory,
    mutant::Mutant,
    plan::newer_copy,
};

pub(crate) use self::standby::drain;
pub use self::standby::failover;

/// The most nodes whose reasons a message lists.
pub(crate) const MAX_REASONS: usize = 5;
/// For how long a restore of a claim that was created again needs a choice between its backups and its predecessor's.
const SUCCESSION_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

const WITHOUT_COMPANION: &str = "To do without that claim's data, delete it and its pod";

/// A person's choice of a backup.
#[derive(Clone, Copy, Debug)]
pub enum Wanted<'a> {
    /// The latest, if there is no doubt which that is.
    Default,
    /// The claim's last backup up to this time.
    Before(Timestamp),
    /// The claim's backup whose ID begins so, also of another history.
    Id(&'a str),
}

/// A volume with the data of its new copy.
type Member<'a> = (&'a Volume, Source);

/// The backup that a person's choice selects for a volume.
pub fn choose_backup<'a>(
    world: &'a World,
    volume: &Volume,
    wanted: Wanted<'_>,
) -> Result<&'a Backup, String> {
    let catalog = catalog(world)?;
    let subject = volume.subject();
    let of_claim = || catalog.backups.iter().filter(|backup| backup.claim == subject.claim);
    let ours = || of_claim().filter(|backup| catalog.is_ours(backup));
    let time = match wanted {
        Wanted::Id(id) => {
            return match of_claim().filter(|backup| backup.id.starts_with(id)).collect::<Vec<_>>()[..] {
                [only] => Ok(only),
                [] => Err(format!("the claim has no backup with the ID {id:?}")),
                _ => Err(format!("several backups' IDs begin with {id:?}: give more of the ID")),
            };
        }
        Wanted::Before(time) => time,
        Wanted::Default => Timestamp::MAX,
    };
    let chosen = ours().rfind(|backup| backup.time <= time).ok_or_else(|| {
        match (ours().next(), of_claim().next()) {
            (Some(first), _) => {
                format!("the claim's first backup is of {:.0}: give that time or a later one", first.time)
            }
            (None, Some(_)) => {
                "only other histories of this cluster have backups of the claim: choose one with --id".into()
            }
            (None, None) => "the claim has no backup: trireme doctor says why".into(),
        }
    })?;
    if chosen.health == Health::Damaged {
        return Err(format!(
            "the backup of {:.0} is damaged: choose another with --to-time or --id",
            chosen.time
        ));
    }
    let predecessor =
        ours().rfind(|backup| !subject.owns(backup) && !world.has_lasted(backup.time, SUCCESSION_PERIOD));
    match predecessor {
        Some(earlier)
            if matches!(wanted, Wanted::Default) && volume.record.generation == 0 && subject.owns(chosen) =>
        {
            Err(format!(
                "the claim was deleted and created again. Give --id {:.8} for the last backup of its earlier volume, of {:.0}, \
             or --id {:.8} for that of its present one",
                earlier.id, earlier.time, chosen.id
            ))
        }
        _ => Ok(chosen),
    }
}

/// The transition that gives a volume other data, or moves it with [`Source::Present`]. Without a `node`, a restored
/// volume stays on its own if it can. If it leaves, the other volumes of its pods go with it.
pub fn request(
    world: &World,
    volume: &Volume,
    source: Source,
    node: Option<&str>,
) -> Result<Transition, String> {
    if volume.claim.as_ref().is_some_and(|claim| claim.is_ephemeral) {
        return Err("the claim is ephemeral, and would be deleted with its pod".into());
    }
    let home = &*volume.record.at.host;
    let source = if source == Source::Present { present_data(world, volume)? } else { source };
    let is_move = matches!(source, Source::Present | Source::Empty);
    let former = check_source(world, volume, &source)?.filter(|at| node.is_none_or(|node| node == at.host));
    let attempt = |host: &str| {
        if is_move && host == home {
            return Err("the volume is there already".to_owned());
        }
        let mut members = vec![(volume, if former.is_some() { Source::Former } else { source.clone() })];
        for other in world.group(volume).into_iter().skip(1) {
            if host != home && other.record.at.host != host {
                members.push((other, companion_data(world, other, &source)?));
            }
        }
        place(world, &members, host, former)
    };
    match node.or(former.map(|at| &*at.host)) {
        Some(host) => attempt(host).map_err(|why| format!("node {host} cannot take the volume: {why}")),
        None => anywhere(world, volume, |host| {
            let has_data = host == home || volume.record.standby_host() == Some(host);
            if !has_data && source != Source::Empty {
                world.check_known(volume).map_err(|why| format!("{why}: start one, or give --node"))?;
            }
            attempt(host)
        }),
    }
}

/// The leader of a volume's transition, with the record that gives the transition up.
pub fn cancel<'a>(world: &'a World, volume: &Volume) -> Result<(&'a Volume, Record), String> {
    match world.transition_of(&volume.name) {
        Some((lead, transition)) if transition.revision > world.stale_revision => {
            Ok((lead, lead.record.failed(world.now, "it was cancelled".into())))
        }
        _ => Err("the claim has no restore, move or failover that can still be cancelled".into()),
    }
}

/// The transition that gives a lost volume its standby or its newest backup; `None` if it is too early for that.
pub(crate) fn recovery(world: &World, volume: &Volume) -> Result<Option<Transition>, String> {
    let home = &*volume.record.at.host;
    let group = if Mutant::FailsOverAlone.is_on() { vec![volume] } else { world.group(volume) };
    // A node that has yet to report may have a newer copy.
    let is_early = world.sites.values().any(|site| *site == Site::Unconfirmed);
    if is_early || group.iter().any(|member| world.rests(member) || is_switching(world, member)) {
        return Ok(None);
    }
    match standby::recovery(world, volume) {
        Ok(transition) => return Ok(Some(Transition { is_automatic: true, ..transition })),
        Err(why) if !world.is_lost(volume) || standby::is_expected(world, volume) => return Err(why),
        Err(_) if world.catalog.is_none() => return Ok(None),
        Err(_) => {}
    }
    let source = lost_data(world, volume)?;
    let attempt = |host: &str| {
        let mut members = vec![(volume, source.clone())];
        if host != home {
            world.pods_of(&volume.name).next().ok_or("no pod needs the volume yet")?;
            for other in group.iter().skip(1).filter(|other| other.record.at.host != host) {
                members.push((other, lost_data(world, other)?));
            }
        }
        place(world, &members, host, None)
    };
    anywhere(world, volume, attempt).map(|transition| Some(Transition { is_automatic: true, ..transition }))
}

fn catalog(world: &World) -> Result<&Catalog, String> {
    world.catalog.as_ref().ok_or("the backups are not listed yet")?.as_ref().map_err(String::clone)
}

fn is_switching(world: &World, volume: &Volume) -> bool {
    world.transition_of(&volume.name).is_some() || newer_copy(world, volume).is_some()
}

fn is_unused(volume: &Volume) -> bool {
    volume.claim.as_ref().is_some_and(|claim| claim.is_unused)
}

fn lost_data(world: &World, volume: &Volume) -> Result<Source, String> {
    let claim = volume.claim_name();
    if !world.is_lost(volume) {
        return Err(format!(
            "its pod also uses the claim {claim}, which has no backup, or does not fail over yet. {WITHOUT_COMPANION}"
        ));
    }
    match catalog(world)?.newest(&volume.subject()) {
        Some(backup) => Ok(Source::Backup(backup.into())),
        None => Err(format!("the claim {claim} has no backup")),
    }
}

fn present_data(world: &World, volume: &Volume) -> Result<Source, String> {
    let Record { at, phase, .. } = &volume.record;
    let claim = volume.claim_name();
    listed(world, &at.host)
        .map_err(|why| format!("the claim {claim} cannot leave node {}: {why}", at.host))?;
    if *phase != Phase::Open {
        Err(format!("the claim {claim} is still getting its data"))
    } else if world.is_present(at) {
        Ok(Source::Present)
    } else if is_unused(volume) {
        Ok(Source::Empty)
    } else {
        Err(format!("the folder of the claim {claim} is missing: run trireme volume restore"))
    }
}

/// The data of a volume that follows another. It gets a backup only if the other loses writes too, and its own data are away.
fn companion_data(world: &World, volume: &Volume, leading: &Source) -> Result<Source, String> {
    let at = &volume.record.at;
    let is_away = world.is_down(&at.host) || world.folder(at).is_some() && !world.is_present(at);
    present_data(world, volume).or_else(|why| {
        if !is_away || !matches!(leading, Source::Backup(_) | Source::Standby(_)) {
            return Err(why);
        }
        match catalog(world)?.newest(&volume.subject()) {
            Some(backup) => Ok(Source::Backup(backup.into())),
            None => Err(format!(
                "{why}. It has no backup either, and a pod uses both claims. {WITHOUT_COMPANION}"
            )),
        }
    })
}

/// Checks a source that is another volume. Returns its folder if that is a former copy, which needs no copying.
fn check_source<'a>(
    world: &'a World,
    volume: &Volume,
    source: &Source,
) -> Result<Option<&'a Location>, String> {
    let Source::Volume(name) = source else { return Ok(None) };
    let other = world.volumes.get(name).filter(|other| other.record.at != volume.record.at);
    let other = other
        .ok_or_else(|| format!("{name} must be another local volume: trireme volume list shows them"))?;
    let at = &other.record.at;
    listed(world, &at.host).map_err(|why| format!("the volume {name} is on node {}, and {why}", at.host))?;
    if !world.is_present(at) || other.record.phase != Phase::Open {
        return Err(format!("the volume {name} has no data"));
    }
    Ok((other.kept_for.as_deref() == Some(volume.claim_name())).then_some(at))
}

pub(crate) fn listed<'a>(world: &'a World, host: &str) -> Result<&'a Inventory, String> {
    match world.sites.get(host) {
        Some(Site::Up { inventory, .. }) => Ok(inventory),
        Some(Site::Unlisted(why)) => Err(why.clone()),
        Some(Site::Silent(_) | Site::Unconfirmed) => Err("the node does not answer".into()),
        Some(Site::Absent(_)) | None => Err("the cluster has no such node".into()),
    }
}

/// The first transition that is possible: on the volume's node, on that of its standby, or on the one with the most space.
fn anywhere(
    world: &World,
    volume: &Volume,
    attempt: impl Fn(&str) -> Result<Transition, String>,
) -> Result<Transition, String> {
    let home = &volume.record.at.host;
    let mut sites: Vec<(&String, &Site)> = world.sites.iter().collect();
    sites.sort_by_cached_key(|(host, _)| {
        (*host != home, volume.record.standby_host() != Some(host), Reverse(available(world, host)))
    });
    let mut reasons = Vec::new();
    for (host, site) in sites {
        let is_closed = host != home && matches!(site, Site::Up { is_cordoned: true, .. });
        match if is_closed { Err("the node is cordoned".into()) } else { attempt(host) } {
            Ok(transition) => return Ok(transition),
            Err(why) => reasons.push(format!("{host}: {why}")),
        }
    }
    reasons.truncate(MAX_REASONS);
    Err(format!("no node can take the volume. {}", reasons.join("; ")))
}

/// The space of a host, without that of the copies that are about to begin.
pub(crate) fn available(world: &World, host: &str) -> u64 {
    let parts = world.transitions().flat_map(|(_, transition)| &transition.parts);
    let promised = parts.filter(|part| part.to.host == host && world.label(&part.to).is_none());
    let free = world.inventory(host).map_or(0, |inventory| inventory.available);
    let is_coming = |volume: &&Volume| {
        let standby = volume.record.standby().filter(|_| volume.wants_standby());
        standby.is_some_and(|standby| standby.at.host == host && !world.is_present(&standby.at))
    };
    let standbys = world.volumes.values().filter(is_coming).map(Volume::image_bytes);
    promised.map(|part| part.bytes).chain(standbys).fold(free, u64::saturating_sub)
}

/// The transition of `members` to one host. `former` is the folder for [`Source::Former`].
fn place(
    world: &World,
    members: &[Member<'_>],
    host: &str,
    former: Option<&Location>,
) -> Result<Transition, String> {
    let inventory = listed(world, host)?;
    let last = members.iter().map(|(volume, _)| volume.record.generation).max().unwrap_or_default();
    let generation = world.next_generation(last);
    let mut parts = Vec::new();
    for (volume, source) in members {
        check_member(world, volume, host)?;
        world.check_allowed(volume, host)?;
        let kind = kind(volume, source, inventory)?;
        let new =
            Location { host: host.into(), folder: kind.folder(&format!("{}-{generation:x}", volume.name)) };
        let existing = match source {
            Source::Former => former,
            Source::Standby(_) => standby_on(world, volume, host),
            // A master relays the data if the nodes cannot reach each other.
            Source::Present if world.sending_error(volume).is_none() => standby_on(world, volume, host),
            _ => None,
        };
        parts.push(Part {
            volume: volume.name.clone(),
            generation: volume.record.generation,
            from: volume.record.at.clone(),
            to: existing.cloned().unwrap_or(new),
            source: source.clone(),
            bytes: if existing.is_some() { 0 } else { needed(world, volume, source, kind) },
            last_backup: volume.record.last_backup.clone(),
        });
    }
    let needed = parts.iter().fold(0, |sum: u64, part| sum.saturating_add(part.bytes));
    let available = available(world, host);
    if needed > available {
        return Err(format!(
            "{} MiB are needed, and {} MiB are free. Free space there, or enlarge the disk",
            needed.div_ceil(1 << 20),
            available >> 20
        ));
    }
    Ok(Transition {
        generation,
        revision: world.revision,
        is_automatic: false,
        is_for_drain: false,
        stage: Stage::Copying,
        parts,
    })
}

fn standby_on<'a>(world: &World, volume: &'a Volume, host: &str) -> Option<&'a Location> {
    world.standby_report(volume)?;
    Some(&volume.record.standby()?.at).filter(|at| at.host == host)
}

fn check_member(world: &World, volume: &Volume, host: &str) -> Result<(), String> {
    let claim = volume.claim_name();
    if is_switching(world, volume) {
        return Err(format!(
            "the claim {claim} is being restored or moved: wait, or run trireme volume cancel"
        ));
    }
    if volume.is_terminating() {
        return Err(format!(
            "the claim {claim} is being deleted, and would end with its pods: to keep it, run trireme undo"
        ));
    }
    if volume.record.at.host == host {
        return Ok(());
    }
    if matches!(world.sites.get(host), Some(Site::Up { ready_since: None, .. })) {
        return Err("the node is not ready".into());
    }
    match world.pods_of(&volume.name).find_map(|pod| Some((pod, pod.obstacles.get(host)?))) {
        Some((pod, why)) => Err(format!("pod {} cannot run there: {why}", pod.name)),
        None => Ok(()),
    }
}

/// A move keeps the kind of its folder. Any other copy gets that of a new volume.
fn kind(volume: &Volume, source: &Source, inventory: &Inventory) -> Result<Kind, String> {
    let wants_directory = volume.claim.as_ref().is_some_and(|claim| claim.wants_directory);
    match (source, Kind::of(&volume.record.at.folder)) {
        (Source::Present, Kind::Image) if !inventory.has_images => {
            Err("the node cannot hold images: its annotation trireme.io/local-volumes-unsized says why"
                .into())
        }
        (Source::Present, kind) => Ok(kind),
        _ if inventory.has_images && !wants_directory => Ok(Kind::Image),
        _ => Ok(Kind::Directory),
    }
}

/// The space that a new copy takes, as far as that is known. Its node ends a copy that turns out too large.
fn needed(world: &World, volume: &Volume, source: &Source, kind: Kind) -> u64 {
    let files = match (source, catalog(world)) {
        (Source::Backup(named), Ok(catalog)) => catalog.find(&named.id).and_then(|backup| backup.bytes),
        (Source::Present, _) => world.used.get(&volume.name).copied(),
        _ => None,
    };
    let files = files.unwrap_or_default();
    let image = image_bytes(Quantity::from_bytes(volume.capacity.max(files).cast_signed()));
    match (source, kind) {
        // A moved image begins as a snapshot, so the first overwrite of each block takes a new one.
        (Source::Present, Kind::Image) => image.saturating_add(files),
        (_, Kind::Image) => image,
        _ => files,
    }
}
