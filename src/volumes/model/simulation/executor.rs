//! Performs the planner's steps on the simulated cluster, with the conditions that the API server and the kubelets check.

use std::time::Duration;

use meta::rules::local_volume::Location;
use rand::seq::SliceRandom;

use super::{
    Checked,
    cluster::{APPS, Cluster, Power},
    rules::Data,
};
use crate::{
    Job, Record, Source, Step, Volume, World,
    backups::Health,
    disk::{Presence, Role},
    plan,
};

/// The time of one pass, and the time after which a Node is Unknown.
const TICK: Duration = Duration::from_secs(3);
const GRACE_PERIOD: Duration = Duration::from_secs(6);

impl Cluster {
    /// One pass of the executor, while pods go on. Returns whether it had anything to do.
    pub(super) fn tick(&mut self, has_faults: bool) -> Result<bool, String> {
        self.now += TICK;
        for node in self.nodes.values_mut() {
            if node.power == Power::JustOff && node.since + GRACE_PERIOD <= self.now {
                node.power = Power::Off;
            }
        }
        self.note_placements();
        let mut world = self.world(false);
        self.outcomes.retain(|job, _| world.wants(job));
        world.outcomes.clone_from(&self.outcomes);
        let mut steps = plan(&world);
        steps.retain(|step| !matches!(step, Step::Report(..)));
        steps.shuffle(&mut self.random);
        for app in 0..APPS.len() {
            if !has_faults || self.chance(70) {
                self.advance(app)?;
            }
        }
        self.replicate(has_faults);
        for step in &steps {
            self.log(format_args!("{step:?}"));
            let fails = has_faults && self.chance(5);
            self.perform(step, &world, fails)?;
            if has_faults && self.chance(5) {
                self.log(format_args!("the executor crashes"));
                self.outcomes.clear();
                break;
            }
        }
        self.store.revision += 1;
        if has_faults && self.chance(20) {
            self.log(format_args!("archived revision {}", self.store.revision));
            self.archive.push(self.store.clone());
        }
        self.now += Duration::from_millis(1);
        self.check_placement()?;
        self.check_copies().map(|()| !steps.is_empty())
    }

    fn perform(&mut self, step: &Step, world: &World, fails: bool) -> Checked {
        match step {
            Step::Copy(job) => {
                let outcome = if fails { Err("the connection was cut".into()) } else { self.copy(job) };
                self.outcomes.insert(job.clone(), outcome);
            }
            _ if fails => {}
            Step::Write(name, record) if self.store.volumes[name].record == world.volumes[name].record => {
                self.check_write(&world.volumes[name], record)?;
                let volume = self.store.volumes.get_mut(name).unwrap();
                volume.claim.iter_mut().for_each(|claim| claim.is_unused &= volume.record.at == record.at);
                volume.record = Record::clone(record);
            }
            Step::Relabel(at, change) => {
                if self.disks.get(at).and_then(|stored| stored.label.as_ref()) == change.expected.as_ref() {
                    self.relabel(at, &change.label);
                }
            }
            Step::Stop { pod, is_forced } => {
                match self.apps.iter().position(|app| app.uid.to_string() == *pod) {
                    Some(app) if *is_forced => self.replace(app),
                    Some(app) => self.apps[app].is_terminating = true,
                    None => {}
                }
            }
            Step::TakeBack(at) => {
                self.reached.insert("take back");
                self.take_back(at);
            }
            Step::Discard(at) if matches!(self.role(at), Some(Role::Standby(_))) => self.purge(at),
            Step::Discard(at) if self.read(at).is_none() => self.purge(at),
            Step::Discard(at) => {
                self.check_discard(at)?;
                self.disks.get_mut(at).unwrap().presence = Presence::Trashed;
            }
            Step::Keep { at, of } => self.keep(at, of.as_ref().map(|name| &world.volumes[name])),
            Step::Forget(name) => drop(self.store.volumes.remove(name)),
            Step::Confirm(name) if self.store.volumes[name].record == world.volumes[name].record => {
                self.note_confirmation(&world.volumes[name]);
                let claim = self.store.volumes.get_mut(name).unwrap().claim.as_mut();
                claim.into_iter().for_each(|claim| claim.is_unchecked = false);
            }
            Step::Write(..) | Step::Confirm(_) | Step::Report(..) => {}
        }
        Ok(())
    }

    fn keep(&mut self, at: &Location, of: Option<&Volume>) {
        self.reached.extend(of.is_none().then_some("found"));
        let labelled = self.disks.get(at).and_then(|stored| stored.label.as_ref()?.claim.clone());
        let kept_for = Some(of.map(|volume| volume.claim_name().into()).or(labelled).unwrap_or_default());
        let name = format!("kept-{at}");
        let record = Record::new(at.clone());
        self.store.volumes.insert(
            name.clone(),
            Volume { name, created: self.now, capacity: 0, claim: None, kept_for, record },
        );
    }

    fn copy(&mut self, job: &Job) -> Result<(), String> {
        let record = self.store.volumes[&job.volume].record.clone();
        if record.is_standby(&job.to) {
            return self.copy_to_standby(job, &record.at);
        }
        if self.read(&job.to).is_some() {
            return Ok(());
        }
        let data =
            self.source(job).filter(|_| self.is_on(&job.to.host)).ok_or("a node or the source is away")?;
        if !job.is_final {
            return Ok(());
        }
        if job.source == Source::Claim {
            self.reached.insert("clone");
            self.judge.allow(&job.to, data);
        }
        self.create(&job.to, self.disks.get(&job.to).and_then(|stored| stored.label.clone()), data)
    }

    /// A kubelet also refuses the last round of a folder that is in use. That is left out, to test the planner alone.
    fn source(&self, job: &Job) -> Option<Data> {
        let of = |volume: Option<&Volume>| self.read(&volume?.record.at);
        match &job.source {
            Source::Claim => of(self.volume_of(APPS[0][0])),
            Source::Volume(name) => of(self.store.volumes.get(name)),
            Source::Present => of(self.store.volumes.get(&job.volume)),
            Source::Backup(named) => {
                let mut sound = self.bucket.iter().filter(|(backup, _)| backup.health != Health::Damaged);
                sound.find(|(backup, _)| backup.id == named.id).map(|(_, data)| *data)
            }
            Source::Empty => Some(Data::EMPTY),
            Source::Former | Source::Standby(_) => None,
        }
    }

    pub(super) fn role(&self, at: &Location) -> Option<&Role> {
        Some(&self.disks.get(at)?.label.as_ref()?.role)
    }
}
