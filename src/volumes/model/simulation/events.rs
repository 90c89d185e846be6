//! The operations of people and the faults of machines. Each sequence draws from a random part of them.

use std::time::Duration;

use jiff::Timestamp;
use rand::RngExt;

use super::{
    Checked,
    cluster::{APPS, Cluster, HOSTS, Power, SCALED_APP},
};
use crate::{
    Phase, Source, Volume, Wanted,
    backups::{Backup, Health},
    cancel, choose_backup,
    disk::{Label, Presence},
    failover,
    mutant::Mutant,
    request,
};

/// An event happens to a random claimed volume or host. It returns `None` if it is not possible.
type Event = fn(&mut Cluster, &Volume, &str) -> Option<()>;

/// Each event's name and weight.
const EVENTS: &[(&str, usize, Event)] = &[
    ("move", 4, |cluster, volume, host| cluster.ask(volume, Source::Present, host)),
    ("restore", 3, Cluster::restore),
    ("restore from a volume", 3, Cluster::restore_from_volume),
    ("cancel", 1, Cluster::cancel),
    ("back up", 4, |cluster, _, _| cluster.back_up()),
    ("drill", 1, Cluster::drill),
    ("expire", 1, Cluster::expire),
    ("damage a backup", 1, Cluster::damage),
    ("delete the claim", 1, Cluster::delete),
    ("delete a Released volume", 1, Cluster::delete_kept),
    ("undo", 2, Cluster::undo),
    ("set the store back", 2, |cluster, _, _| cluster.restore_cluster(false)),
    ("restore on a new host", 1, Cluster::disaster),
    ("lose power", 3, |cluster, _, host| cluster.switch(host, Power::JustOff)),
    ("be cut off, and go on running", 2, Cluster::cut_off),
    ("be turned off and tainted", 2, Cluster::take_out_of_service),
    ("boot", 5, |cluster, _, host| cluster.switch(host, Power::On)),
    ("leave", 1, Cluster::leave),
    ("lose the disk", 1, |cluster, _, host| cluster.wipe(host)),
    ("fill or free the disk", 2, Cluster::fill),
    ("cordon or uncordon", 1, |cluster, _, host| {
        cluster.nodes.get_mut(host).map(|node| node.is_cordoned ^= true)
    }),
    ("drain", 2, Cluster::drain),
    ("scale to zero or back", 2, Cluster::scale),
    ("fail over by hand", 1, Cluster::fail_over),
    ("gain or lose a standby", 1, Cluster::toggle_standby),
    ("cut or mend a link", 1, |cluster, _, host| {
        cluster.nodes.get_mut(host).map(|node| node.has_link ^= true)
    }),
    ("an hour passes", 1, |cluster, _, _| {
        cluster.now.checked_add(Duration::from_secs(3600)).ok().map(|later| cluster.now = later)
    }),
];

impl Cluster {
    /// Plays events, with a few or many passes of the executor after each.
    pub(super) fn run(&mut self, count: usize) -> Checked {
        let enabled = EVENTS.iter().filter(|event| event.0 == "boot" || self.chance(65));
        let events: Vec<_> = enabled.flat_map(|event| std::iter::repeat_n(event, event.1)).collect();
        (0..4).try_for_each(|_| self.tick(false).map(drop))?;
        self.back_up();
        for _ in 0..count {
            let (name, _, event) = self.pick(&events).unwrap();
            let host = self.pick(&HOSTS).unwrap();
            let claim = self.pick(&APPS.concat()).unwrap();
            if let Some(volume) = self.volume_of(claim).cloned()
                && event(self, &volume, host).is_some()
            {
                self.log(format_args!("== {name}: {} or {host}", volume.name));
            }
            self.check_backups()?;
            let mut idle = 0;
            for _ in 0..self.random.random_range(1..24) {
                idle = if self.tick(true)? { 0 } else { idle + 1 };
                if idle == 3 {
                    break;
                }
            }
        }
        Ok(())
    }

    fn ask(&mut self, volume: &Volume, source: Source, host: &str) -> Option<()> {
        // Until a pod has shown the hosts that it excludes, the choice of one is the person's own.
        let is_mistake = self.excluded == Some(host) && volume.claim.as_ref()?.last_excluded.is_none();
        let node = (self.chance(50) && !is_mistake).then_some(host);
        let transition = request(&self.world(true), volume, source, node).ok()?;
        self.log(format_args!("requested: {transition:?}"));
        self.store.volumes.get_mut(&volume.name)?.record = volume.record.beginning(transition);
        Some(())
    }

    fn drain(&mut self, volume: &Volume, _: &str) -> Option<()> {
        let home = &volume.record.at.host;
        self.nodes.iter_mut().for_each(|(host, node)| node.is_cordoned = host == home);
        self.apps.iter_mut().for_each(|app| app.is_terminating |= app.host.as_ref() == Some(home));
        Some(())
    }

    fn scale(&mut self, _: &Volume, _: &str) -> Option<()> {
        self.is_scaled_down ^= true;
        let app = &mut self.apps[SCALED_APP];
        app.is_terminating |= self.is_scaled_down && app.host.is_some();
        Some(())
    }

    fn fail_over(&mut self, volume: &Volume, _: &str) -> Option<()> {
        let transition = failover(&self.world(true), volume).ok()?;
        self.store.volumes.get_mut(&volume.name)?.record = volume.record.beginning(transition);
        Some(())
    }

    fn toggle_standby(&mut self, volume: &Volume, _: &str) -> Option<()> {
        let lag = self.has_standbys.then(|| self.draw_lag())?;
        let claim = self.store.volumes.get_mut(&volume.name)?.claim.as_mut()?;
        claim.max_lag = claim.max_lag.xor(Some(lag));
        Some(())
    }

    fn restore(&mut self, volume: &Volume, host: &str) -> Option<()> {
        let times: Vec<Timestamp> = self.bucket.iter().map(|(backup, _)| backup.time).collect();
        let wanted = if self.chance(50) { Wanted::Default } else { Wanted::Before(self.pick(&times)?) };
        let backup = choose_backup(&self.world(true), volume, wanted).ok()?.into();
        self.ask(volume, Source::Backup(backup), host)
    }

    fn restore_from_volume(&mut self, volume: &Volume, host: &str) -> Option<()> {
        let name = self.pick_kept()?;
        self.ask(volume, Source::Volume(name), host)
    }

    fn pick_kept(&mut self) -> Option<String> {
        let kept = self.store.volumes.values().filter(|volume| volume.kept_for.is_some());
        self.pick(&Vec::from_iter(kept.map(|volume| volume.name.clone())))
    }

    fn cancel(&mut self, volume: &Volume, _: &str) -> Option<()> {
        let world = self.world(true);
        let (lead, record) = cancel(&world, volume).ok()?;
        self.store.volumes.get_mut(&lead.name).map(|lead| lead.record = record)
    }

    fn backup_of(&mut self, volume: &Volume, history: String) -> Backup {
        Backup {
            id: format!("b{}.", self.unique()),
            time: self.now,
            history,
            claim: volume.claim_name().into(),
            volume: Some(volume.name.clone()),
            generation: volume.record.generation,
            health: Health::Verified,
            ..Backup::default()
        }
    }

    fn back_up(&mut self) -> Option<()> {
        for volume in self.store.volumes.clone().values().filter(|volume| volume.claim.is_some()) {
            let Some(data) = self.read(&volume.record.at) else { continue };
            let is_current = self.disks[&volume.record.at].label.as_ref().is_none_or(Label::is_current);
            if is_current && volume.record.phase == Phase::Open && !volume.record.is_in_doubt {
                let backup = self.backup_of(volume, self.store.lineage.own.clone());
                self.log(format_args!("{} has {data:?} of {}", backup.id, volume.name));
                self.store.volumes.get_mut(&volume.name)?.record.last_backup = Some((&backup).into());
                self.judge.last_backups.insert(volume.name.clone(), backup.id.clone());
                self.bucket.push((backup, data));
            }
        }
        Some(())
    }

    /// A copy of the cluster backs up its own data.
    fn drill(&mut self, volume: &Volume, _: &str) -> Option<()> {
        let backup = self.backup_of(volume, "drill".into());
        self.bucket.push((backup, super::rules::Data::DRILL));
        Some(())
    }

    /// All that can expire does: backups and the trash.
    fn expire(&mut self, _: &Volume, _: &str) -> Option<()> {
        let named: Vec<String> =
            self.store.volumes.values().flat_map(|volume| volume.record.backups()).collect();
        let catalog = self.catalog();
        let expired = catalog.expired(&named, self.now);
        self.bucket.retain(|(backup, _)| !expired.contains(&backup));
        let trash = self.disks.iter().filter(|(_, stored)| stored.presence == Presence::Trashed);
        Vec::from_iter(trash.map(|(at, _)| at.clone())).iter().for_each(|at| self.purge(at));
        self.accept_loss();
        Some(())
    }

    fn damage(&mut self, volume: &Volume, _: &str) -> Option<()> {
        let (backup, _) = self.bucket.iter_mut().rfind(|(backup, _)| volume.subject().owns(backup))?;
        backup.health = Health::Damaged;
        Some(())
    }

    /// Deletes a volume as the controller manager does for the policy Delete. Its application creates the claim again.
    fn delete(&mut self, volume: &Volume, _: &str) -> Option<()> {
        let at = &volume.record.at;
        self.is_on(&at.host).then_some(())?;
        if let Some(app) = APPS.iter().position(|claims| claims.contains(&volume.claim_name())) {
            self.replace(app);
            self.deleted.push(volume.clone());
        }
        self.users(at).is_empty().then_some(())?;
        if self.read(at).is_some() {
            self.disks.get_mut(at)?.presence = Presence::Trashed;
        }
        // A deleted volume is not pointed back, nor are those whose transition it leads.
        let world = self.world(false);
        let committed = world.transition_of(&volume.name).filter(|(_, transition)| transition.is_committed());
        for part in committed.iter().flat_map(|(_, transition)| &transition.parts) {
            self.disks.get(&part.to).into_iter().for_each(|stored| self.judge.allow(&part.to, stored.data));
        }
        self.store.volumes.remove(&volume.name).map(drop)
    }

    fn delete_kept(&mut self, _: &Volume, host: &str) -> Option<()> {
        let name = self.pick_kept()?;
        self.delete(&self.store.volumes[&name].clone(), host)
    }

    /// The claim that was created again is deleted, and the earlier one comes back with its volume.
    fn undo(&mut self, _: &Volume, host: &str) -> Option<()> {
        let earlier = self.deleted.pop().filter(|earlier| !self.store.volumes.contains_key(&earlier.name))?;
        if let Some(later) = self.volume_of(earlier.claim_name()).cloned() {
            self.delete(&later, host)?;
        }
        self.store.volumes.insert(earlier.name.clone(), earlier);
        Some(())
    }

    fn restore_cluster(&mut self, is_fresh: bool) -> Option<()> {
        let moment = self.random.random_range(0..self.archive.len().max(1));
        let revision = self.store.revision;
        self.store = self.archive.get(moment)?.clone();
        self.log(format_args!("back to revision {}", self.store.revision));
        self.stale_revision = revision;
        self.store.revision = revision + 1;
        self.set_back = Some(self.now);
        let id = format!("h{}", self.unique());
        let parent = std::mem::replace(&mut self.store.lineage.own, id);
        self.store.lineage.ancestors.insert(parent, self.now);
        for volume in self.store.volumes.values_mut() {
            volume.record.is_in_doubt |= is_fresh && volume.claim.is_some();
            volume.claim.iter_mut().for_each(|claim| claim.is_unchecked = true);
        }
        self.outcomes.clear();
        self.deleted.clear();
        (0..APPS.len()).for_each(|app| self.replace(app));
        Some(())
    }

    fn disaster(&mut self, _: &Volume, host: &str) -> Option<()> {
        self.wipe(host)?;
        if self.chance(50) {
            self.switch(host, Power::Removed);
        }
        self.restore_cluster(true)
    }

    pub(super) fn switch(&mut self, host: &str, power: Power) -> Option<()> {
        (self.is_on(host) != (power == Power::On)).then_some(())?;
        let node = self.nodes.get_mut(host)?;
        node.power = power;
        node.since = self.now;
        node.is_cut_off = false;
        node.is_out_of_service = false;
        for app in 0..APPS.len() {
            if self.apps[app].host.as_deref() == Some(host) && power == Power::Removed {
                self.replace(app);
            }
        }
        Some(())
    }

    fn cut_off(&mut self, _: &Volume, host: &str) -> Option<()> {
        self.switch(host, Power::JustOff)?;
        self.nodes.get_mut(host).map(|node| node.is_cut_off = true)
    }

    fn take_out_of_service(&mut self, _: &Volume, host: &str) -> Option<()> {
        self.switch(host, Power::JustOff);
        let node = self.nodes.get_mut(host)?;
        node.is_cut_off = false;
        node.is_out_of_service = true;
        Some(())
    }

    fn leave(&mut self, _: &Volume, host: &str) -> Option<()> {
        self.switch(host, Power::Removed)?;
        self.disks.retain(|at, _| at.host != host || !Mutant::LeaveDeletes.is_on());
        Some(())
    }

    fn wipe(&mut self, host: &str) -> Option<()> {
        self.disks.retain(|at, _| at.host != host);
        self.apps
            .iter_mut()
            .filter(|app| app.host.as_deref() == Some(host))
            .for_each(|app| app.mounts.clear());
        self.accept_loss();
        Some(())
    }

    fn fill(&mut self, _: &Volume, host: &str) -> Option<()> {
        let slots = self.count(host, Presence::Present) + self.pick(&[0, 0, 1, 12])?;
        self.nodes.get_mut(host).map(|node| node.slots = slots)
    }
}
