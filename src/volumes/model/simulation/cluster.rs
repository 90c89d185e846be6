//! The simulated cluster: a store, three nodes with their disks, a bucket, and the scheduler and kubelets that run two applications.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;
use meta::{
    quantity::Quantity,
    rules::local_volume::{Location, image_bytes},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    Checked,
    rules::{Data, Judge},
    standbys::Replica,
};
use crate::{
    Claim, Job, Phase, Pod, Record, Site, Source, Volume, World,
    backups::Catalog,
    disk::{Folder, Inventory, Label, Presence, Role, may_displace},
    mutant::Mutant,
};

pub(super) const HOSTS: [&str; 3] = ["n1", "n2", "n3"];
/// The claims of each application's pod.
pub(super) const APPS: [&[&str]; 2] = [&["a/data", "a/log"], &["b/data"]];
/// The application that is scaled to zero. The other one's claims would be moved apart.
pub(super) const SCALED_APP: usize = 1;
const CAPACITY: i64 = 1 << 30;
const FENCE_AFTER: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Power {
    On,
    /// It is off, and its Node still says Ready.
    JustOff,
    Off,
    Removed,
}

pub(super) struct Node {
    pub(super) power: Power,
    pub(super) since: Timestamp,
    /// The number of folders that its disk can hold.
    pub(super) slots: usize,
    pub(super) is_cordoned: bool,
    /// Whether its kubelet reaches the other kubelets.
    pub(super) has_link: bool,
    /// Whether a machine that seems to be off is only cut off from the cluster, and goes on running its pods.
    pub(super) is_cut_off: bool,
    pub(super) is_out_of_service: bool,
    fences: bool,
}

#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) presence: Presence,
    pub(super) label: Option<Label>,
    pub(super) data: Data,
    pub(super) replica: Replica,
}

/// The pod of an application.
#[derive(Clone, Debug, Default)]
pub(super) struct App {
    pub(super) uid: u64,
    pub(super) host: Option<String>,
    pub(super) is_terminating: bool,
    /// The folder of each volume that it has mounted.
    pub(super) mounts: BTreeMap<String, Location>,
}

#[derive(Clone, Default)]
pub(super) struct Store {
    pub(super) revision: u64,
    pub(super) volumes: BTreeMap<String, Volume>,
    pub(super) lineage: crate::backups::Lineage,
}

pub(super) struct Cluster {
    pub(super) random: SmallRng,
    pub(super) now: Timestamp,
    pub(super) store: Store,
    /// The moments that the store can be set back to.
    pub(super) archive: Vec<Store>,
    pub(super) stale_revision: u64,
    pub(super) set_back: Option<Timestamp>,
    pub(super) nodes: BTreeMap<String, Node>,
    pub(super) disks: BTreeMap<Location, Stored>,
    pub(super) apps: [App; 2],
    pub(super) bucket: Vec<(crate::backups::Backup, Data)>,
    /// The volumes that `trireme undo` can bring back.
    pub(super) deleted: Vec<Volume>,
    pub(super) outcomes: BTreeMap<Job, Result<(), String>>,
    pub(super) judge: Judge,
    pub(super) reached: BTreeSet<&'static str>,
    /// Whether claims may ask for standbys.
    pub(super) has_standbys: bool,
    /// The percentage of those for which a user sets a lag.
    pub(super) lag_percent: u32,
    /// The host that all pods exclude.
    pub(super) excluded: Option<&'static str>,
    /// Whether the pod of [`SCALED_APP`] is not replaced.
    pub(super) is_scaled_down: bool,
    /// The number of applications, from the first, that are StatefulSets.
    stateful_sets: usize,
    is_logged: bool,
    counter: u64,
}

impl Cluster {
    pub(super) fn new(seed: u64, is_logged: bool) -> Self {
        let now = Timestamp::from_second(1000).unwrap();
        let node = || Node {
            power: Power::On,
            since: Timestamp::UNIX_EPOCH,
            slots: 12,
            is_cordoned: false,
            has_link: true,
            is_cut_off: false,
            is_out_of_service: false,
            fences: !seed.is_multiple_of(3),
        };
        Self {
            random: SmallRng::seed_from_u64(seed),
            now,
            store: Store { revision: 1, ..Store::default() },
            archive: Vec::new(),
            stale_revision: 0,
            set_back: None,
            nodes: HOSTS.map(|host| (host.into(), node())).into(),
            disks: BTreeMap::new(),
            apps: [0, 1].map(|uid| App { uid, ..App::default() }),
            bucket: Vec::new(),
            deleted: Vec::new(),
            outcomes: BTreeMap::new(),
            judge: Judge::default(),
            reached: BTreeSet::new(),
            has_standbys: seed % 2 == 1,
            lag_percent: if seed % 4 == 1 { 100 } else { 40 },
            excluded: (seed % 7 < 2).then_some(HOSTS[2]),
            is_scaled_down: false,
            stateful_sets: if seed.is_multiple_of(5) { 1 } else { APPS.len() },
            is_logged,
            counter: 1,
        }
    }

    pub(super) fn log(&self, text: std::fmt::Arguments<'_>) {
        if self.is_logged {
            println!("{} {text}", self.now.as_second());
        }
    }

    pub(super) fn unique(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(super) fn chance(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    pub(super) fn pick<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        choices.get(self.random.random_range(0..choices.len().max(1))).cloned()
    }

    pub(super) fn is_on(&self, host: &str) -> bool {
        self.nodes[host].power == Power::On
    }

    /// Whether an application's pod writes on a node that is cut off.
    pub(super) fn writes_unseen(&self, app: usize) -> bool {
        let Some(node) = self.apps[app].host.as_ref().map(|host| &self.nodes[host]) else { return false };
        let is_fenced = node.fences && app < self.stateful_sets && node.since + FENCE_AFTER < self.now;
        node.is_cut_off && !is_fenced && self.apps[app].mounts.len() == APPS[app].len()
    }

    pub(super) fn volume_of(&self, claim: &str) -> Option<&Volume> {
        self.store.volumes.values().find(|volume| volume.claim_name() == claim)
    }

    /// The data of a folder that can be read now.
    pub(super) fn read(&self, at: &Location) -> Option<Data> {
        let stored = self.disks.get(at).filter(|stored| stored.presence == Presence::Present);
        stored.filter(|_| self.is_on(&at.host)).map(|stored| stored.data)
    }

    pub(super) fn users(&self, at: &Location) -> Vec<String> {
        let using = self.apps.iter().filter(|app| app.mounts.values().any(|mounted| mounted == at));
        using.map(|app| app.uid.to_string()).collect()
    }

    fn on<'a>(&'a self, host: &'a str) -> impl Iterator<Item = (&'a Location, &'a Stored)> + Clone {
        self.disks.iter().filter(move |(at, _)| at.host == host)
    }

    pub(super) fn count(&self, host: &str, presence: Presence) -> usize {
        self.on(host).filter(|(_, stored)| stored.presence == presence).count()
    }

    pub(super) fn catalog(&self) -> Catalog {
        let backups = self.bucket.iter().map(|(backup, _)| backup.clone()).collect();
        Catalog { backups, lineage: self.store.lineage.clone() }
    }

    /// The world as the executor reads it: with pods and backups only where the planner asks for them, unless `is_full`.
    pub(super) fn world(&self, is_full: bool) -> World {
        let mut world = World {
            now: self.now,
            revision: self.store.revision,
            stale_revision: self.stale_revision,
            set_back: self.set_back,
            history_start: self.set_back.map_or(0, |time| time.as_millisecond().unsigned_abs()),
            volumes: self.store.volumes.clone(),
            sites: self.nodes.iter().map(|(host, node)| (host.clone(), self.site(host, node))).collect(),
            nodes: self.nodes.iter().map(|(host, node)| (host.clone(), self.facts(node))).collect(),
            outcomes: self.outcomes.clone(),
            ..World::default()
        };
        if is_full || world.volumes.values().any(|volume| world.is_lost(volume)) {
            world.catalog = Some(Ok(self.catalog()));
        }
        if is_full || world.needs_pods() {
            world.pods = (0..APPS.len()).filter(|app| self.has_pod(*app)).map(|app| self.pod(app)).collect();
        }
        world
    }

    fn facts(&self, node: &Node) -> crate::Node {
        if node.power == Power::Removed {
            return crate::Node::default();
        }
        crate::Node {
            renewed: Some(if node.power == Power::On { self.now } else { node.since }),
            fences_after: node.fences.then_some(FENCE_AFTER),
            is_out_of_service: node.is_out_of_service,
            ..crate::Node::default()
        }
    }

    fn site(&self, host: &str, node: &Node) -> Site {
        match node.power {
            Power::JustOff if self.set_back >= Some(node.since) => return Site::Unconfirmed,
            Power::JustOff => return Site::Unlisted("no answer".into()),
            Power::Off => return Site::Silent(node.since),
            Power::Removed => return Site::Absent(node.since),
            Power::On => {}
        }
        let folder = |(at, stored): (&Location, &Stored)| {
            let folder = Folder {
                presence: stored.presence,
                label: stored.label.clone(),
                users: self.users(at),
                bytes: 0,
                replication: self.replication(at),
            };
            (at.folder.clone(), folder)
        };
        let free = node.slots.saturating_sub(self.count(host, Presence::Present)) as u64;
        let available = free * image_bytes(Quantity::from_bytes(CAPACITY));
        let inventory = Inventory {
            folders: self.on(host).map(folder).collect(),
            available,
            has_images: true,
            ..Inventory::default()
        };
        Site::Up { ready_since: Some(node.since), is_cordoned: node.is_cordoned, inventory }
    }

    fn has_pod(&self, app: usize) -> bool {
        app != SCALED_APP || !self.is_scaled_down || self.apps[app].host.is_some()
    }

    fn excluded_hosts(&self) -> BTreeSet<String> {
        self.excluded.into_iter().map(str::to_owned).collect()
    }

    /// Notes in the volumes of scheduled pods which hosts these exclude.
    pub(super) fn note_placements(&mut self) {
        let excluded = self.excluded_hosts();
        for (_, claims) in self.apps.iter().zip(APPS).filter(|(app, _)| app.host.is_some()) {
            let all = self.store.volumes.values_mut().filter_map(|volume| volume.claim.as_mut());
            for claim in all.filter(|claim| claims.contains(&&*claim.name)) {
                claim.last_excluded = Some(excluded.clone());
            }
        }
    }

    fn pod(&self, index: usize) -> Pod {
        let app = &self.apps[index];
        let claims = APPS[index];
        let cordoned = self.nodes.iter().filter(|(_, node)| node.is_cordoned);
        Pod {
            uid: app.uid.to_string(),
            name: String::new(),
            volumes: claims.iter().filter_map(|claim| Some(self.volume_of(claim)?.name.clone())).collect(),
            host: app.host.clone(),
            is_terminating: app.is_terminating,
            is_stateful: index < self.stateful_sets,
            obstacles: cordoned.map(|(host, _)| (host.clone(), "cordoned".into())).collect(),
            excluded: self.excluded_hosts(),
        }
    }

    /// Replaces an application's pod.
    pub(super) fn replace(&mut self, app: usize) {
        self.apps[app] = App { uid: self.unique(), ..App::default() };
    }

    /// Takes an application's pod one step further: it ends, is scheduled, mounts its volumes, or writes.
    pub(super) fn advance(&mut self, index: usize) -> Checked {
        let app = &self.apps[index];
        match app.host.clone() {
            None if !self.has_pod(index) => {}
            None => self.schedule(index),
            Some(_) if self.writes_unseen(index) => self.write(index),
            Some(host) if !self.is_on(&host) => {}
            Some(_) if app.is_terminating => {
                self.write(index);
                self.replace(index);
            }
            Some(_) if app.mounts.len() == APPS[index].len() => self.write(index),
            Some(host) => return APPS[index].iter().try_for_each(|claim| self.mount(index, &host, claim)),
        }
        Ok(())
    }

    fn schedule(&mut self, app: usize) {
        let fits = |host: &&str| {
            let mut volumes = APPS[app].iter().filter_map(|claim| self.volume_of(claim));
            self.is_on(host)
                && !self.nodes[*host].is_cordoned
                && self.excluded != Some(*host)
                && volumes
                    .all(|volume| volume.record.at.host == *host && volume.record.phase != Phase::Leaving)
        };
        let Some(host) = self.pick(&Vec::from_iter(HOSTS.into_iter().filter(fits))) else { return };
        for claim in APPS[app] {
            if self.volume_of(claim).is_none() {
                self.provision(claim, host);
            }
        }
        self.apps[app].host = Some(host.into());
    }

    /// Creates a claim's volume. That of the second application may be a clone.
    fn provision(&mut self, claim: &str, host: &str) {
        let name = format!("v{}", self.unique());
        let is_clone = claim == APPS[1][0] && self.chance(30);
        let phase = if is_clone { Phase::Filling(Source::Claim) } else { Phase::Open };
        let record =
            Record { phase, ..Record::new(Location { host: host.into(), folder: format!("{name}.image") }) };
        let max_lag = (self.has_standbys && self.chance(85)).then(|| self.draw_lag());
        let failover_after =
            self.chance(if max_lag.is_some() { 20 } else { 80 }).then_some(Duration::from_secs(10));
        let claim = Some(Claim {
            name: claim.into(),
            is_unused: !is_clone,
            failover_after,
            max_lag,
            ..Claim::default()
        });
        let volume = Volume {
            name: name.clone(),
            created: self.now,
            capacity: CAPACITY.unsigned_abs(),
            claim,
            kept_for: None,
            record,
        };
        self.log(format_args!("{} gets {name} on {host}", volume.claim_name()));
        self.store.volumes.insert(name, volume);
    }

    /// Sets a volume up as a kubelet does.
    fn mount(&mut self, app: usize, host: &str, claim: &str) -> Checked {
        let Some(volume) = self.volume_of(claim).cloned() else { return Ok(()) };
        let at = &volume.record.at;
        let label = self.disks.get(at).and_then(|stored| stored.label.as_ref());
        let is_admitted = label.is_none_or(|label| label.admit(&volume.name).is_ok());
        if self.apps[app].mounts.contains_key(&volume.name)
            || at.host != host
            || volume.record.phase != Phase::Open
            || !is_admitted
            || volume.is_unchecked() && !Mutant::StartsUnchecked.is_on()
        {
            return Ok(());
        }
        self.take_back(at);
        if self.read(at).is_none() && volume.claim.as_ref().unwrap().is_unused {
            self.judge.allow(at, Data::EMPTY);
            self.judge.uninformed.extend((self.set_back > Some(volume.created)).then(|| at.clone()));
            let _ = self.create(at, Some(volume.label(Role::Current)), Data::EMPTY);
        }
        let Some(data) = self.read(at) else { return Ok(()) };
        self.log(format_args!("a pod mounts {at} with {data:?}"));
        self.store.volumes.get_mut(&volume.name).unwrap().claim.as_mut().unwrap().is_unused = false;
        self.apps[app].mounts.insert(volume.name.clone(), at.clone());
        self.check_start(&volume.name, at, data)
    }

    fn write(&mut self, app: usize) {
        for (volume, at) in &self.apps[app].mounts {
            let stored = self.disks.get_mut(at).unwrap();
            stored.data = self.judge.write(volume, stored.data);
            self.judge.written.insert(at.clone(), self.now);
        }
    }

    pub(super) fn take_back(&mut self, at: &Location) {
        if let Some(stored) = self.disks.get_mut(at).filter(|stored| stored.presence == Presence::Trashed) {
            stored.presence = Presence::Present;
        }
    }

    /// Creates a folder, with space from the trash if need be.
    pub(super) fn create(&mut self, at: &Location, label: Option<Label>, data: Data) -> Result<(), String> {
        let host = &*at.host;
        while self.count(host, Presence::Present) + self.count(host, Presence::Trashed)
            >= self.nodes[host].slots
        {
            let with = |presence| self.on(host).filter(move |(_, stored)| stored.presence == presence);
            let labels = |presence| with(presence).filter_map(|(_, stored)| stored.label.clone());
            let trash = Vec::from_iter(labels(Presence::Trashed));
            let live = Vec::from_iter(labels(Presence::Present).chain(label.clone()));
            let found = with(Presence::Trashed)
                .find(|(_, stored)| may_displace(stored.label.as_ref(), &trash, &live));
            let (victim, stored) = found.ok_or("the disk is full")?;
            let is_predecessor = stored.label.as_ref().zip(label.as_ref()).is_some_and(|(old, new)| {
                old.is_current() && old.claim == new.claim && old.volume != new.volume
            });
            let victim = victim.clone();
            self.purge(&victim);
            if !is_predecessor {
                self.accept_loss();
            }
        }
        self.disks
            .insert(at.clone(), Stored { presence: Presence::Present, label, data, ..Stored::default() });
        Ok(())
    }

    /// Deletes a folder's data. A label that names a successor stays.
    pub(super) fn purge(&mut self, at: &Location) {
        let label = self.disks.remove(at).and_then(|stored| stored.label);
        if label.as_ref().is_some_and(|label| matches!(label.role, Role::Replaced(_) | Role::Moved(_))) {
            self.disks.insert(at.clone(), Stored { label, ..Stored::default() });
        }
    }
}
