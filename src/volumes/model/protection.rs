//! Judges nodes as places for a standby, and says whether a claim would survive the loss of its node.

use std::{cmp::Reverse, time::Duration};

use jiff::Timestamp;
use meta::rules::local_volume::Kind;

use crate::{
    Outage, Site, Volume, World, outage,
    replication::{Replication, Span, common_moment},
    request::{MAX_REASONS, available, listed},
};

/// The lag beyond which a claim counts as unprotected, unless a user has set another.
const HEALTHY_LAG: Duration = Duration::from_secs(60);
/// The lowest limit that a standby keeps between two cycles.
const MIN_MAX_LAG: Duration = Duration::from_secs(10);

/// The drawbacks of a standby's place, the gravest first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Drawbacks {
    pub(crate) is_unusable: bool,
    bars_pods: bool,
    shares_zone: bool,
}

impl World {
    /// The report of a volume's standby, if its node is up.
    pub(crate) fn standby_report(&self, volume: &Volume) -> Option<&Replication> {
        let folder = self.folder(&volume.record.standby()?.at)?;
        folder.label.as_ref()?.follows(&volume.record.at).then_some(&folder.replication)
    }

    /// The latest moment that the standbys of all these volumes have.
    pub(crate) fn standby_moment(&self, volumes: &[&Volume]) -> Option<Timestamp> {
        let spans = |volume: &&Volume| Some(self.standby_report(volume)?.spans.as_slice());
        common_moment(&volumes.iter().map(spans).collect::<Option<Vec<&[Span]>>>()?)
    }

    /// The age of the newest data on a volume's standby.
    #[must_use]
    pub fn lag(&self, volume: &Volume) -> Option<Duration> {
        Some(self.now.duration_since(self.standby_moment(&[volume])?).try_into().unwrap_or_default())
    }

    /// Why a volume's node has failed to update its standby.
    pub(crate) fn sending_error(&self, volume: &Volume) -> Option<&str> {
        self.folder(&volume.record.at)?.replication.error.as_deref()
    }

    /// The volumes whose standbys belong on one node with that of `volume`.
    pub(crate) fn standby_group<'a>(&'a self, volume: &'a Volume) -> Vec<&'a Volume> {
        let mut group = self.group(volume);
        group.retain(|member| {
            let at = &member.record.at;
            // A volume whose folder is missing must not keep the others waiting.
            let is_beside =
                at.host == volume.record.at.host && self.presence(at) == self.presence(&volume.record.at);
            member.wants_standby() && is_beside && Kind::of(&at.folder) == Kind::Image
        });
        group
    }
}

/// Checks that a host can get new standbys of these volumes.
pub(crate) fn check_host(world: &World, volumes: &[&Volume], host: &str) -> Result<(), String> {
    let needed = volumes.iter().map(|volume| volume.image_bytes()).fold(0, u64::saturating_add);
    for volume in volumes {
        world.check_known(volume)?;
        world.check_allowed(volume, host)?;
    }
    if !listed(world, host)?.has_images {
        Err("the node cannot hold images".into())
    } else if needed > available(world, host) {
        Err(format!("the node lacks {} MiB of free space", needed >> 20))
    } else {
        Ok(())
    }
}

/// Why the pods of these volumes could not start on a host.
fn bar(world: &World, group: &[&Volume], host: &str) -> Option<String> {
    let mut pods = group.iter().flat_map(|volume| world.pods_of(&volume.name));
    match world.sites.get(host) {
        Some(Site::Up { ready_since: None, .. }) => Some("the node is not ready".into()),
        Some(Site::Up { is_cordoned: true, .. }) => Some("the node is cordoned".into()),
        _ => pods.find_map(|pod| pod.obstacles.get(host)).cloned(),
    }
}

fn drawbacks(world: &World, group: &[&Volume], host: &str) -> Drawbacks {
    let zone = |host: &str| world.nodes.get(host)?.zone.as_ref();
    Drawbacks {
        is_unusable: false,
        bars_pods: bar(world, group, host).is_some(),
        shares_zone: group.iter().any(|volume| zone(&volume.record.at.host) == zone(host)),
    }
}

/// The drawbacks of the host that has a group's first standby.
pub(crate) fn present_drawbacks(world: &World, group: &[&Volume], host: &str) -> Drawbacks {
    let (placed, missing): (Vec<&Volume>, Vec<&Volume>) =
        group.iter().partition(|volume| volume.record.standby_host() == Some(host));
    let has_failed =
        placed.iter().filter_map(|volume| world.standby_report(volume)).any(|one| one.error.is_some());
    let is_unusable = has_failed || check_host(world, &missing, host).is_err();
    Drawbacks { is_unusable, ..drawbacks(world, group, host) }
}

/// The hosts that can get new standbys of a volume's group, the best first.
pub(crate) fn candidates<'a>(world: &'a World, volume: &Volume) -> Result<Vec<(Drawbacks, &'a str)>, String> {
    let group = world.standby_group(volume);
    let mut found = Vec::new();
    let mut reasons = Vec::new();
    for host in world.sites.keys().filter(|host| **host != volume.record.at.host) {
        match check_host(world, &group, host) {
            Ok(()) => found.push((drawbacks(world, &group, host), host.as_str())),
            Err(why) => reasons.push(format!("{host}: {why}")),
        }
    }
    found.sort_by_cached_key(|(drawbacks, host)| (*drawbacks, Reverse(available(world, host))));
    reasons.truncate(MAX_REASONS);
    match (found.is_empty(), reasons.is_empty()) {
        (true, true) => Err("the cluster has no other node".into()),
        (true, false) => Err(format!("no other node can hold a standby. {}", reasons.join("; "))),
        (false, _) => Ok(found),
    }
}

/// The node on which a claim's pods could go on with recent data if its own died now. The error says why there is none.
/// It names no figure that changes, because it is stored in the claim. `None` if the claim wants no standby.
#[must_use]
pub fn protection<'a>(world: &World, volume: &'a Volume) -> Option<Result<&'a str, String>> {
    let claim = volume.claim.as_ref()?;
    if let Some(Outage { cause, advice }) = outage(world, volume) {
        return Some(Err(format!("{cause}. {advice}")));
    }
    match &claim.setting_error {
        Some(why) => Some(Err(why.clone())),
        None => volume.wants_standby().then(|| check_protection(world, volume)),
    }
}

fn check_protection<'a>(world: &World, volume: &'a Volume) -> Result<&'a str, String> {
    let host = check_standby(world, volume)?;
    let group = world.group(volume);
    if let Some(other) = group.iter().find(|other| other.record.standby_host() != Some(host)) {
        return Err(format!(
            "its pod also uses the claim {}, which has no standby on node {host}",
            other.claim_name()
        ));
    }
    let moment = world
        .standby_moment(&group)
        .ok_or_else(|| format!("the first copy to node {host} is not complete"))?;
    let max_lag = volume.accepted_lag().unwrap_or(HEALTHY_LAG);
    if max_lag < MIN_MAX_LAG {
        return Err(format!("a standby cannot keep a lag of {max_lag:?}: accept at least {MIN_MAX_LAG:?}"));
    }
    if world.has_lasted(moment, max_lag) {
        return Err(format!(
            "the standby on node {host} is more than {} s behind: the network or a disk is slower than the pods' writes",
            max_lag.as_secs()
        ));
    }
    match bar(world, &group, host) {
        Some(why) => {
            Err(format!("the standby is up to date, but the pods could not start on node {host}: {why}"))
        }
        None => Ok(host),
    }
}

/// The host of a standby that gets its volume's changes.
fn check_standby<'a>(world: &World, volume: &'a Volume) -> Result<&'a str, String> {
    let at = &volume.record.at;
    if Kind::of(&at.folder) != Kind::Image {
        return Err("the volume is a plain directory: clone or restore it on a node with btrfs-progs".into());
    }
    listed(world, &at.host).map_err(|why| format!("the volume is on node {}, and {why}", at.host))?;
    if !world.is_present(at) {
        return Err(match world.standby_moment(&[volume]) {
            Some(_) => "the volume's folder is missing".into(),
            None => "the volume has no data yet".into(),
        });
    }
    let Some(host) = volume.record.standby_host() else {
        candidates(world, volume)?;
        return Err("the standby has no node yet".into());
    };
    listed(world, host).map_err(|why| format!("the standby is on node {host}, and {why}"))?;
    match world.sending_error(volume) {
        Some(why) => Err(format!("the standby on node {host} gets no changes: {why}")),
        None => Ok(host),
    }
}
