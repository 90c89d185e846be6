//! The judge of a sequence. It follows the data, and knows neither generations nor the planner's reasons.

use std::collections::{BTreeMap, BTreeSet};

use meta::rules::local_volume::Location;

use super::{
    Checked,
    cluster::{APPS, Cluster, HOSTS, Power},
};
use crate::{
    Part, Phase, Record, Source, Stage, Transition, Volume,
    backups::Health,
    disk::{Presence, Role},
};

/// One state of a volume's files. Each write makes a new one from the one before.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Data(usize);

impl Data {
    pub(super) const EMPTY: Self = Self(0);
    pub(super) const DRILL: Self = Self(usize::MAX);
    /// The content of an incomplete snapshot.
    pub(super) const TORN: Self = Self(usize::MAX - 1);
}

#[derive(Default)]
pub(super) struct Judge {
    /// The state before each write.
    parents: Vec<Data>,
    /// The data that each volume's pod has last seen, and where.
    seen: BTreeMap<String, Data>,
    folders: BTreeMap<String, Location>,
    /// The folders with other data on which a pod may start, once.
    allowed: BTreeSet<(Location, Data)>,
    /// When a person last chose other data for a volume, and thus gave up its backups until then.
    chosen: BTreeMap<String, jiff::Timestamp>,
    /// The last states of all lines of writes. Each must stay on a disk.
    precious: BTreeSet<Data>,
    /// The folders that could not be told that their volume went on elsewhere, because their node was off or its disk is new,
    /// and those that a later volume of the claim has taken.
    pub(super) uninformed: BTreeSet<Location>,
    /// The volumes that were given to pods after the store was set back, while their newest data were out of reach.
    unreached: BTreeSet<String>,
    /// The volumes that ran on such a folder after the store was set back. Neither line of their writes is the newest.
    forked: BTreeSet<String>,
    /// The data of each folder with a standby, at the times of its cycles.
    pub(super) moments: BTreeMap<(Location, jiff::Timestamp), Data>,
    /// The time of each folder's last write.
    pub(super) written: BTreeMap<Location, jiff::Timestamp>,
    /// The ID of each volume's last backup.
    pub(super) last_backups: BTreeMap<String, String>,
}

pub(super) fn require(holds: bool, broken: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(broken()) }
}

impl Judge {
    pub(super) fn write(&mut self, volume: &str, before: Data) -> Data {
        self.parents.push(before);
        let after = Data(self.parents.len());
        self.precious.remove(&before);
        self.precious.insert(after);
        self.seen.insert(volume.into(), after);
        after
    }

    pub(super) fn allow(&mut self, at: &Location, data: Data) {
        self.allowed.insert((at.clone(), data));
    }

    /// Whether `later` has all writes of `earlier`.
    fn follows(&self, mut later: Data, earlier: Data) -> bool {
        while later > earlier && later < Data::TORN {
            later = self.parents[later.0 - 1];
        }
        later == earlier
    }
}

impl Cluster {
    fn holders(&self, data: Data) -> impl Iterator<Item = &Location> {
        let existing = self.disks.iter().filter(|(_, stored)| stored.presence != Presence::Missing);
        existing.filter(move |(_, stored)| stored.data == data).map(|(at, _)| at)
    }

    /// Forgets the data that a lost disk or an expiry has taken.
    pub(super) fn accept_loss(&mut self) {
        self.judge.precious =
            self.judge.precious.iter().copied().filter(|data| self.holders(*data).next().is_some()).collect();
    }

    /// Only a lost disk, or an expiry after a deletion, removes a last copy.
    pub(super) fn check_copies(&self) -> Checked {
        let lost = self.judge.precious.iter().find(|data| self.holders(**data).next().is_none());
        require(lost.is_none(), || format!("the last copy of {lost:?} is gone"))
    }

    /// A host that the pods exclude gets no folder.
    pub(super) fn check_placement(&self) -> Checked {
        let misplaced = self.disks.keys().find(|at| self.excluded == Some(&*at.host));
        require(misplaced.is_none(), || format!("{misplaced:?} is on a host which the pods exclude"))
    }

    pub(super) fn check_discard(&self, at: &Location) -> Checked {
        let data = self.disks[at].data;
        let is_spare =
            self.role(at) == Some(&Role::Staged) && !self.judge.folders.values().any(|used| used == at);
        let has_twin =
            self.holders(data).any(|other| other != at && self.disks[other].presence == Presence::Present);
        require(is_spare || has_twin || !self.judge.precious.contains(&data), || {
            format!("{at} is discarded, the last copy of {data:?}")
        })
    }

    pub(super) fn check_backups(&self) -> Checked {
        let gone = self
            .judge
            .last_backups
            .iter()
            .find(|(_, id)| self.bucket.iter().all(|(backup, _)| backup.id != **id));
        require(gone.is_none(), || format!("a last backup has expired: {gone:?}"))
    }

    /// A pod gets the newest data, unless a person chose others or they were out of reach.
    pub(super) fn check_start(&mut self, volume: &str, at: &Location, data: Data) -> Checked {
        require(data != Data::DRILL, || format!("{volume} has a drill's data"))?;
        let label = self.disks[at].label.as_ref().filter(|label| label.volume == volume);
        let is_uninformed =
            self.judge.uninformed.contains(at) && label.is_none_or(|label| label.role == Role::Current);
        let judge = &mut self.judge;
        let seen = judge.seen.insert(volume.into(), data).unwrap_or(data);
        let is_elsewhere = judge.folders.insert(volume.into(), at.clone()).is_some_and(|last| last != *at);
        if is_uninformed && judge.unreached.contains(volume) && (data != seen || is_elsewhere) {
            judge.forked.insert(volume.into());
        }
        let is_allowed = judge.allowed.remove(&(at.clone(), data)) || judge.forked.contains(volume);
        require(is_allowed || judge.follows(data, seen), || {
            format!("{volume} has older data: {data:?} in {at}, after {seen:?}")
        })
    }

    /// Older data are excused if no running node has the newest, or if the volume was switched in this history.
    pub(super) fn note_confirmation(&mut self, volume: &Volume) {
        let last = self.judge.folders.get(&volume.name);
        let has_testimony = last.is_some_and(|at| {
            let label = self.disks.get(at).and_then(|stored| stored.label.as_ref());
            self.read(at).is_some()
                && label.is_some_and(|label| label.volume == volume.name && !label.is_standby())
        });
        let is_switched =
            self.set_back.is_some_and(|time| volume.record.generation.cast_signed() >= time.as_millisecond());
        if !has_testimony || is_switched || self.world(false).transition_of(&volume.name).is_some() {
            self.judge.unreached.insert(volume.name.clone());
        }
    }

    /// Checks the planner's change of a record.
    pub(super) fn check_write(&mut self, volume: &Volume, new: &Record) -> Checked {
        let old = &volume.record;
        if new.phase == Phase::Open && old.phase != Phase::Open {
            let away = self.disks.iter().filter(|(at, _)| !self.is_on(&at.host));
            let copies = away
                .filter(|(_, stored)| stored.label.as_ref().is_none_or(|label| label.volume == volume.name));
            let copies = Vec::from_iter(copies.map(|(at, _)| at.clone()));
            self.judge.uninformed.extend(copies);
        }
        if new.at != old.at && self.judge.allowed.iter().any(|(at, _)| *at == new.at) {
            self.judge.chosen.insert(volume.name.clone(), self.now);
        }
        let stage = |record: &Record| record.transition.as_ref().map(|transition| transition.stage);
        let Some(transition) = new.transition.as_ref().or(old.transition.as_ref()) else {
            self.reached.extend(
                (new.generation > old.generation && new.phase == Phase::Switching(None))
                    .then_some("newer copy"),
            );
            return Ok(());
        };
        match (stage(old), stage(new)) {
            (None, _) => {
                transition.parts.iter().try_for_each(|part| self.check_recovery(transition, part))?
            }
            (Some(Stage::Copying | Stage::Stopping), Some(Stage::Committed)) => {
                for part in &transition.parts {
                    let data = self
                        .read(&part.to)
                        .ok_or_else(|| format!("{} is switched before its data are there", part.volume))?;
                    self.check_consent(transition, part, data)?;
                    self.check_standby(transition, part, data)?;
                    let is_chosen = !transition.is_automatic && part.source != Source::Present;
                    if part.source == Source::Present && self.judge.uninformed.contains(&part.from) {
                        self.judge.uninformed.insert(part.to.clone());
                    }
                    if is_chosen || self.judge.allowed.contains(&(part.from.clone(), data)) {
                        self.judge.allow(&part.to, data);
                    }
                }
            }
            (Some(Stage::Committed), None) => {
                transition.parts.iter().for_each(|part| self.note_switch(transition, part))
            }
            (Some(Stage::Returning), None) => drop(self.reached.insert("return")),
            _ => {}
        }
        Ok(())
    }

    /// No confirmed write is discarded without a person's request, a user's setting, or a restore on a new host.
    fn check_consent(&self, transition: &Transition, part: &Part, data: Data) -> Checked {
        let volume = &self.store.volumes[&part.volume];
        let has_setting = volume.claim.as_ref().is_some_and(|claim| {
            claim.failover_after.is_some() || claim.max_lag.is_some_and(|lag| !lag.is_zero())
        });
        let has_consent = !transition.is_automatic || has_setting || volume.record.is_in_doubt;
        let seen = self.judge.seen.get(&part.volume).copied().unwrap_or_default();
        require(has_consent || self.judge.follows(data, seen), || {
            format!("{} goes back from {seen:?} to {data:?} without anyone's consent", part.volume)
        })
    }

    fn note_switch(&mut self, transition: &Transition, part: &Part) {
        self.reached.insert(match part.source {
            Source::Standby(_) if !transition.is_automatic => "standby by hand",
            Source::Standby(_) if transition.parts.len() > 1 => "standbys together",
            Source::Standby(_) => "standby",
            _ if transition.is_for_drain => "drain",
            _ if transition.is_automatic => "failover",
            Source::Present | Source::Empty => "move",
            Source::Former => "going back",
            _ => "restore",
        });
        if let Some(stored) =
            self.disks.get(&part.to).filter(|_| transition.is_automatic && self.read(&part.from).is_none())
        {
            self.judge.allow(&part.to, stored.data);
        }
    }

    /// Lost data get their newest backup, and a pod's claims stay on one node.
    fn check_recovery(&self, transition: &Transition, part: &Part) -> Checked {
        let volume = &self.store.volumes[&part.volume];
        let claims = APPS.iter().find(|claims| claims.contains(&volume.claim_name())).unwrap();
        // The plan cannot know of a volume that was created during its pass.
        let mut others =
            claims.iter().filter_map(|claim| self.volume_of(claim)).filter(|other| other.created < self.now);
        let is_together =
            others.all(|other| transition.has(&other.name) || other.record.at.host == part.to.host);
        require(is_together || part.from.host == part.to.host, || {
            format!("{} leaves without the pod's other claim", part.volume)
        })?;

        let named = match &part.source {
            Source::Backup(named) => named,
            Source::Standby(_) => return Ok(()),
            _ => return require(transition.is_for_drain, || "a recovery has no data".into()),
        };
        let (chosen, data) = self.bucket.iter().find(|(backup, _)| backup.id == named.id).unwrap();
        let seen = self.judge.seen.get(&part.volume).copied().unwrap_or_default();
        let given_up = self.judge.chosen.get(&part.volume);
        let better = self.bucket.iter().find(|(other, later)| {
            let is_usable = other.history == chosen.history
                && other.volume == chosen.volume
                && other.health != Health::Damaged;
            is_usable
                && Some(&other.time) > given_up
                && later != data
                && self.judge.follows(*later, *data)
                && self.judge.follows(seen, *later)
        });
        require(better.is_none(), || {
            format!("{} gets {}, and not the newer backup {better:?}", part.volume, chosen.id)
        })
    }

    /// Ends all faults. Then all work ends, each folder has one object, and each application with its data runs.
    pub(super) fn come_to_rest(&mut self) -> Checked {
        self.log(format_args!("== all faults end"));
        self.is_scaled_down = false;
        for host in HOSTS {
            self.switch(host, Power::On);
        }
        for node in self.nodes.values_mut() {
            node.slots = 100;
            node.is_cordoned = false;
            node.has_link = true;
        }
        self.now += std::time::Duration::from_secs(300);
        let mut idle = 0;
        for _ in 0..100 {
            idle = if self.tick(false)? { 0 } else { idle + 1 };
            if idle == 7 {
                break;
            }
        }
        for (at, stored) in self.disks.iter().filter(|(_, stored)| stored.presence == Presence::Present) {
            if matches!(self.role(at), Some(Role::Standby(_))) {
                continue;
            }
            let objects: Vec<_> =
                self.store.volumes.values().filter(|volume| volume.record.at == *at).collect();
            require(objects.len() == 1, || format!("{at} has the volumes {objects:?}: {stored:?}"))?;
            let owner = stored.label.as_ref().and_then(|label| self.store.volumes.get(&label.volume));
            if let Some(owner) = owner.filter(|owner| self.read(&owner.record.at).is_some()) {
                let is_current = self.role(at) == Some(&Role::Current);
                require(is_current == (owner.record.at == *at), || {
                    format!("{at} has a wrong label: {stored:?}")
                })?;
            }
        }
        for (app, claims) in self.apps.iter().zip(APPS) {
            let records: Vec<_> =
                claims.iter().filter_map(|claim| Some(&self.volume_of(claim)?.record)).collect();
            require(records.iter().all(|record| record.transition.is_none()), || {
                format!("a transition never ends: {records:?}")
            })?;
            let can_run = records
                .iter()
                .all(|record| self.read(&record.at).is_some() && record.at.host == records[0].at.host);
            require(!can_run || app.mounts.len() == claims.len(), || {
                format!("{app:?} does not run on {records:?}")
            })?;
        }
        self.check_protection()?;
        let is_cloning =
            self.store.volumes.values().any(|volume| matches!(volume.record.phase, Phase::Filling(_)));
        require(idle == 7 || is_cloning, || "the executor never comes to rest".into())
    }
}
