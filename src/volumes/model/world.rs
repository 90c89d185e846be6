//! All that a decision depends on: volumes, nodes, pods, backups and finished copies.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
    time::Duration,
};

use jiff::Timestamp;
use meta::{
    quantity::Quantity,
    rules::local_volume::{Location, image_bytes},
};

use crate::{
    Failure, Job, Phase, Record, Transition,
    backups::{Catalog, Subject},
    disk::{Folder, Inventory, Label, Presence, Role},
    mutant::Mutant,
};

/// The time for which a node is down before its volumes fail over to their standbys, or ask for a person.
const FAILOVER_DELAY: Duration = Duration::from_secs(10);

/// The state of a cluster's local volumes at one time.
#[derive(Clone, Debug, Default)]
pub struct World {
    /// The time.
    pub now: Timestamp,
    /// The store's revision.
    pub revision: u64,
    /// Anything with this revision or a lower one was written before the store was last set back.
    pub stale_revision: u64,
    /// When the store was last set back, if ever. A return to an earlier history counts too.
    pub set_back: Option<Timestamp>,
    /// The start of the store's history in milliseconds, as API servers name it.
    pub history_start: u64,
    /// The local PersistentVolumes by name.
    pub volumes: BTreeMap<String, Volume>,
    /// The nodes, and all other hosts that a volume names.
    pub sites: BTreeMap<String, Site>,
    /// Further facts about the nodes.
    pub nodes: BTreeMap<String, Node>,
    /// The pods that use local volumes, or will, if the plan [needs them](Self::needs_pods).
    pub pods: Vec<Pod>,
    /// The backups, or why they are unknown. They are needed only if a volume [is lost](Self::is_lost).
    pub catalog: Option<Result<Catalog, String>>,
    /// The bytes that volumes' files take. They are needed only for a request that may move those volumes.
    pub used: BTreeMap<String, u64>,
    /// The copies that have ended. They are made again if the executor forgets them.
    pub outcomes: BTreeMap<Job, Result<(), String>>,
}

/// A local PersistentVolume.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Volume {
    /// The name.
    pub name: String,
    /// The creation time.
    pub created: Timestamp,
    /// The capacity in bytes.
    pub capacity: u64,
    /// The claim, if that exists.
    pub claim: Option<Claim>,
    /// `NAMESPACE/NAME` of the claim whose former data it retains, if it was created for that.
    pub kept_for: Option<String>,
    /// The state.
    pub record: Record,
}

/// The claim of a volume.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Claim {
    /// `NAMESPACE/NAME`.
    pub name: String,
    /// Whether it ends with its pod.
    pub is_ephemeral: bool,
    /// Whether its deletion has begun, and waits only for its pods.
    pub is_terminating: bool,
    /// Whether no pod has used it yet, so that it has no folder.
    pub is_unused: bool,
    /// Whether kubelets keep new pods from its volume, until [`Step::Confirm`](crate::Step::Confirm).
    pub is_unchecked: bool,
    /// Whether its StorageClass asks for plain directories.
    pub wants_directory: bool,
    /// The time for which its node may be down before a backup takes the place of its data.
    pub failover_after: Option<Duration>,
    /// The lag of its standby up to which it fails over without a person. It is zero, for never, unless a user has set it;
    /// `None` if the claim wants no standby.
    pub max_lag: Option<Duration>,
    /// The fault in its settings for a standby.
    pub setting_error: Option<String>,
    /// The hosts that its last scheduled pods exclude; `None` if no pod was seen.
    pub last_excluded: Option<BTreeSet<String>>,
}

/// The facts about a node that are also known while it is down.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Node {
    /// The label `topology.kubernetes.io/zone`.
    pub zone: Option<String>,
    /// Whether it has a taint that evicts pods and keeps their replacements away.
    pub evicts: bool,
    /// The last renewal of its Lease.
    pub renewed: Option<Timestamp>,
    /// The time after which it stops its pods by self-fencing.
    pub fences_after: Option<Duration>,
    /// Whether it has the taint by which an operator states that its machine is off.
    pub is_out_of_service: bool,
    /// Whether it runs another kubelet than Trireme's, and so has no volumes.
    pub is_foreign: bool,
}

/// The state of a host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Site {
    /// The kubelet has listed its folders.
    Up {
        /// Since when its Node is ready, if it is.
        ready_since: Option<Timestamp>,
        /// Whether it is cordoned.
        is_cordoned: bool,
        /// The folders.
        inventory: Inventory,
    },
    /// The kubelet runs, but has not listed its folders, for this reason.
    Unlisted(String),
    /// A restored store calls it alive, but it has not reported since. It may belong to the original of this cluster.
    Unconfirmed,
    /// The Node has been Unknown since then.
    Silent(Timestamp),
    /// The host has had no Node since then.
    Absent(Timestamp),
}

/// A pod that has not ended.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Pod {
    /// The UID.
    pub uid: String,
    /// The name, in the namespace of its claims.
    pub name: String,
    /// The names of its local volumes.
    pub volumes: Vec<String>,
    /// The host that it is scheduled to.
    pub host: Option<String>,
    /// Whether its deletion has begun.
    pub is_terminating: bool,
    /// Whether it belongs to a StatefulSet, so that self-fencing stops it.
    pub is_stateful: bool,
    /// The hosts on which it could not run even if its local volumes were there, each with the reason.
    pub obstacles: BTreeMap<String, String>,
    /// The hosts that its node selector, node affinity and tolerations exclude. They must not get its data.
    pub excluded: BTreeSet<String>,
}

impl Volume {
    /// `NAMESPACE/NAME` of its claim; empty if it has none.
    #[must_use]
    pub fn claim_name(&self) -> &str {
        self.claim.as_ref().map_or("", |claim| &claim.name)
    }

    pub(crate) fn max_lag(&self) -> Option<Duration> {
        self.claim.as_ref().filter(|claim| !claim.is_ephemeral)?.max_lag
    }

    /// The lag that a user has accepted for a failover without a person.
    pub(crate) fn accepted_lag(&self) -> Option<Duration> {
        let lag = self.max_lag()?;
        if lag.is_zero() { Mutant::AssumesLag.is_on().then_some(Duration::from_secs(60)) } else { Some(lag) }
    }

    /// Whether a person has agreed to older data: by the claim's settings, or by restoring the cluster on a new host.
    pub(crate) fn accepts_loss(&self) -> bool {
        let accepts_backup = self.claim.as_ref().is_some_and(|claim| claim.failover_after.is_some());
        self.accepted_lag().is_some() || accepts_backup || self.record.is_in_doubt
    }

    /// Whether its claim asks for a standby.
    #[must_use]
    pub fn wants_standby(&self) -> bool {
        self.max_lag().is_some()
    }

    /// The size of an image of its capacity.
    #[must_use]
    pub fn image_bytes(&self) -> u64 {
        image_bytes(Quantity::from_bytes(self.capacity.cast_signed()))
    }

    /// Whether it waits for the search for a newer copy.
    #[must_use]
    pub fn is_unchecked(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.is_unchecked)
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.is_terminating)
    }

    /// The facts by which its backups are found.
    #[must_use]
    pub fn subject(&self) -> Subject<'_> {
        let continued =
            self.record.last_backup.as_ref().map(|backup| backup.chosen_in.unwrap_or(backup.generation));
        Subject {
            volume: &self.name,
            claim: self.claim_name(),
            created: self.created,
            generation: continued.unwrap_or(self.record.generation),
            named: self.record.last_backup.as_ref().map(|backup| &*backup.id),
        }
    }

    /// The label of one of its copies, in its present generation.
    pub(crate) fn label(&self, role: Role) -> Label {
        let standby = self.record.standby().filter(|_| matches!(role, Role::Current | Role::Closed));
        Label {
            volume: self.name.clone(),
            claim: self.claim.as_ref().filter(|claim| !claim.is_ephemeral).map(|claim| claim.name.clone()),
            capacity: self.capacity,
            generation: self.record.generation,
            role,
            standby: standby.map(|standby| standby.at.clone()),
        }
    }
}

impl World {
    /// The volume with this name, if it has a claim.
    #[must_use]
    pub fn claimed(&self, name: &str) -> Option<&Volume> {
        self.volumes.get(name).filter(|volume| volume.claim.is_some())
    }

    /// The folders of a host that is up.
    #[must_use]
    pub fn inventory(&self, host: &str) -> Option<&Inventory> {
        match self.sites.get(host)? {
            Site::Up { inventory, .. } => Some(inventory),
            _ => None,
        }
    }

    /// The folders of all hosts that are up.
    pub fn folders(&self) -> impl Iterator<Item = (Location, &Folder)> {
        self.sites.keys().flat_map(|host| {
            let folders = self.inventory(host).into_iter().flat_map(|inventory| &inventory.folders);
            folders.map(|(name, folder)| (Location { host: host.clone(), folder: name.clone() }, folder))
        })
    }

    /// A folder, which may be missing; `None` if its host is not up.
    #[must_use]
    pub fn folder(&self, at: &Location) -> Option<&Folder> {
        static MISSING: LazyLock<Folder> = LazyLock::new(Folder::default);
        Some(self.inventory(&at.host)?.folders.get(&at.folder).unwrap_or(&MISSING))
    }

    /// Whether a folder exists; `None` if its host is not up.
    #[must_use]
    pub fn presence(&self, at: &Location) -> Option<Presence> {
        self.folder(at).map(|folder| folder.presence)
    }

    /// Whether a folder is known to exist.
    #[must_use]
    pub fn is_present(&self, at: &Location) -> bool {
        self.presence(at) == Some(Presence::Present)
    }

    pub(crate) fn label(&self, at: &Location) -> Option<&Label> {
        self.folder(at)?.label.as_ref()
    }

    /// Whether a host is silent or absent.
    pub(crate) fn is_down(&self, host: &str) -> bool {
        matches!(self.sites.get(host), None | Some(Site::Silent(_) | Site::Absent(_)))
    }

    /// Each transition, with the volume that leads it.
    pub(crate) fn transitions(&self) -> impl Iterator<Item = (&Volume, &Transition)> {
        self.volumes.values().filter_map(|lead| Some((lead, lead.record.transition.as_ref()?)))
    }

    /// The transition that a volume takes part in, with its leader. If two were begun at once, one has priority.
    #[must_use]
    pub fn transition_of(&self, volume: &str) -> Option<(&Volume, &Transition)> {
        let all = self.transitions().filter(|(_, transition)| transition.has(volume));
        all.min_by_key(|(_, transition)| (!transition.is_committed(), transition.generation))
    }

    /// The pods that use a volume, or will.
    pub fn pods_of<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = &'a Pod> {
        self.pods.iter().filter(move |pod| pod.volumes.iter().any(|name| name == volume))
    }

    /// A volume, followed by all that pods tie to its node.
    #[must_use]
    pub fn group<'a>(&'a self, volume: &'a Volume) -> Vec<&'a Volume> {
        let mut group = vec![volume];
        let mut seen = BTreeSet::from([&volume.name]);
        let mut next = 0;
        while let Some(&member) = group.get(next) {
            let others = self.pods_of(&member.name).flat_map(|pod| &pod.volumes);
            group.extend(others.filter(|name| seen.insert(name)).filter_map(|name| self.claimed(name)));
            next += 1;
        }
        group
    }

    /// Whether a backup may take the place of a volume's data, without a person's request.
    #[must_use]
    pub fn is_lost(&self, volume: &Volume) -> bool {
        let Some(claim) = &volume.claim else { return false };
        let Record { at, is_in_doubt, .. } = &volume.record;
        match self.sites.get(&at.host) {
            Some(Site::Up { .. }) => *is_in_doubt && self.presence(at) == Some(Presence::Missing),
            Some(Site::Absent(_)) if *is_in_doubt => true,
            _ => claim.failover_after.is_some_and(|limit| self.is_down_for(&at.host, limit)),
        }
    }

    /// Whether a volume has a standby, and its node has been down for long enough to use that.
    #[must_use]
    pub fn is_abandoned(&self, volume: &Volume) -> bool {
        let home = &volume.record.at.host;
        // Deleting a pod earlier would break the promise of self-fencing. A tenth allows for the rates of clocks.
        let node = self.nodes.get(home).filter(|node| !node.is_out_of_service);
        let fencing = node.and_then(|node| node.fences_after).unwrap_or_default();
        let delay = FAILOVER_DELAY.max(fencing + fencing / 10);
        volume.wants_standby() && volume.record.standby().is_some() && self.is_down_for(home, delay)
    }

    fn is_down_for(&self, host: &str, limit: Duration) -> bool {
        let Some(&(Site::Silent(since) | Site::Absent(since))) = self.sites.get(host) else { return false };
        // The node may have returned after the time that the store was set back to.
        self.has_lasted(self.set_back.unwrap_or(since).max(since), limit) && self.has_witness(limit)
    }

    /// Whether a host is up, but cordoned, not ready, or evicting pods.
    #[must_use]
    pub fn is_closed(&self, host: &str) -> bool {
        let Some(Site::Up { is_cordoned, ready_since, .. }) = self.sites.get(host) else { return false };
        *is_cordoned || ready_since.is_none() || self.nodes.get(host).is_some_and(|node| node.evicts)
    }

    /// Whether a node has been ready throughout `limit`. Otherwise the masters were cut off, and all nodes may return.
    fn has_witness(&self, limit: Duration) -> bool {
        self.sites.values().any(|site| {
            matches!(site, Site::Up { ready_since: Some(since), .. } if self.has_lasted(*since, limit))
        })
    }

    pub(crate) fn has_lasted(&self, since: Timestamp, limit: Duration) -> bool {
        since.checked_add(limit).is_ok_and(|end| end <= self.now)
    }

    /// Whether the plan depends on the pods.
    #[must_use]
    pub fn needs_pods(&self) -> bool {
        self.volumes.values().any(|volume| {
            self.is_busy(volume) || volume.wants_standby() || matches!(volume.record.phase, Phase::Filling(_))
        })
    }

    /// Whether a volume is getting another copy, or needs one.
    #[must_use]
    pub fn is_busy(&self, volume: &Volume) -> bool {
        let is_switching = volume.claim.is_some() && matches!(volume.record.phase, Phase::Switching(_));
        is_switching
            || self.is_lost(volume)
            || self.is_abandoned(volume)
            || self.transition_of(&volume.name).is_some()
    }

    /// Whether a copy is still of use. One that is not is ended, and its outcome is forgotten.
    #[must_use]
    pub fn wants(&self, job: &Job) -> bool {
        let is_filled = |volume: &Volume| {
            matches!(volume.record.phase, Phase::Filling(_))
                && volume.record.at == job.to
                && !self.rests(volume)
        };
        let own = self.transitions().filter(|(_, transition)| transition.generation == job.generation);
        let mut parts = own.flat_map(|(_, transition)| &transition.parts);
        parts.any(|part| part.to == job.to) || self.claimed(&job.volume).is_some_and(is_filled)
    }

    /// Whether a volume's last failure is too recent for another automatic attempt.
    pub(crate) fn rests(&self, volume: &Volume) -> bool {
        const FIRST_DELAY: Duration = Duration::from_secs(4);
        const MAX_DOUBLINGS: u32 = 6;
        let Some(Failure { time, repeats, .. }) = volume.record.failure else { return false };
        time <= self.now && !self.has_lasted(time, FIRST_DELAY * (1 << repeats.min(MAX_DOUBLINGS)))
    }

    /// The generation that follows `last`.
    pub(crate) fn next_generation(&self, last: u64) -> u64 {
        last.saturating_add(1).max(self.now.as_millisecond().unsigned_abs())
    }
}
