//! The kubelets' work on standbys, with streams that are cut and disks that lose what is not synced.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use meta::rules::local_volume::Location;

use super::{
    Checked,
    cluster::{APPS, Cluster},
    rules::{Data, require},
};
use crate::{
    Job, Part, Source, Transition,
    disk::{Label, Presence, Role},
    protection,
    replication::{Intake, Replication, Span, advance, common_moment},
};

const MAX_LAG: Duration = Duration::from_secs(20);

/// The content of a standby's image.
#[derive(Debug, Default)]
pub(super) struct Replica {
    spans: Vec<Span>,
    /// The data of the complete snapshots.
    snapshots: BTreeMap<Timestamp, Data>,
    /// Those that survive a loss of power.
    synced: BTreeMap<Timestamp, Data>,
    is_promoted: bool,
}

impl Replica {
    fn data_of(&self, moment: Timestamp) -> Option<Data> {
        let span = self.spans.iter().find(|span| span.contains(moment))?;
        Some(self.snapshots.get(&span.from).copied().unwrap_or(Data::TORN))
    }

    fn newest(&self) -> Option<Data> {
        self.data_of(self.spans.last()?.to)
    }
}

impl Cluster {
    /// The lag of a claim that asks for a standby: a user's, or none.
    pub(super) fn draw_lag(&mut self) -> Duration {
        if self.chance(self.lag_percent) { MAX_LAG } else { Duration::ZERO }
    }

    pub(super) fn replication(&self, at: &Location) -> Replication {
        let stored = &self.disks[at];
        match &stored.label {
            Some(Label { role: Role::Standby(of), .. }) => Replication {
                spans: stored.replica.spans.clone(),
                silent_since: (!self.is_on(&of.host)).then(|| self.nodes[&of.host].since),
                error: None,
            },
            Some(Label { standby: Some(_), .. }) if self.receiver(at).is_none() => {
                Replication { error: Some("no answer".into()), ..Replication::default() }
            }
            _ => Replication::default(),
        }
    }

    /// The standby that takes a folder's changes now.
    fn receiver(&self, at: &Location) -> Option<&Location> {
        let to = self.disks.get(at)?.label.as_ref()?.standby.as_ref()?;
        let is_reached = [at, to].iter().all(|end| self.is_on(&end.host) && self.nodes[&end.host].has_link);
        (is_reached && self.read(at).is_some() && self.disks.get(to)?.label.as_ref()?.follows(at))
            .then_some(to)
    }

    /// One cycle for the volumes of each application.
    pub(super) fn replicate(&mut self, has_faults: bool) {
        for claims in APPS {
            let is_member =
                |label: &Label| label.claim.as_deref().is_some_and(|claim| claims.contains(&claim));
            let members =
                self.disks.iter().filter(|(_, stored)| stored.label.as_ref().is_some_and(is_member));
            let pairs =
                Vec::from_iter(members.filter_map(|(at, _)| Some((at.clone(), self.receiver(at)?.clone()))));
            let spans = Vec::from_iter(pairs.iter().map(|(_, to)| &self.disks[to].replica.spans[..]));
            let keep = common_moment(&spans).filter(|_| pairs.len() > 1);
            for (at, to) in &pairs {
                let _ = self.send(at, to, keep, has_faults);
            }
        }
    }

    fn send(&mut self, at: &Location, to: &Location, keep: Option<Timestamp>, has_faults: bool) -> Checked {
        if self.disks[to].presence != Presence::Present {
            self.create(to, self.disks[to].label.clone(), Data::EMPTY)?;
        }
        let data = self.disks[at].data;
        self.judge.moments.insert((at.clone(), self.now), data);
        let replica = &self.disks[to].replica;
        let unchanged = replica.spans.last().filter(|_| replica.newest() == Some(data));
        let new = Span { from: unchanged.map_or(self.now, |span| span.from), to: self.now };
        for step in Intake::order() {
            let fails = has_faults && self.chance(4);
            let replica = &mut self.disks.get_mut(to).unwrap().replica;
            match step {
                Intake::Receive if fails => return Err("the stream is cut".into()),
                _ if fails => {
                    replica.snapshots.clone_from(&replica.synced);
                    return Err("the standby's node has lost power".into());
                }
                Intake::Receive => drop(replica.snapshots.insert(new.from, data)),
                Intake::Sync => replica.synced.clone_from(&replica.snapshots),
                Intake::Record => replica.spans = advance(&replica.spans, new, keep),
                Intake::Prune => {
                    replica.snapshots.retain(|from, _| replica.spans.iter().any(|one| one.from == *from))
                }
            }
        }
        Ok(())
    }

    /// Performs a job whose target is the standby of the folder `at`.
    pub(super) fn copy_to_standby(&mut self, job: &Job, at: &Location) -> Checked {
        let moment = if let Source::Standby(moment) = job.source {
            moment
        } else {
            self.receiver(at).filter(|to| **to == job.to).ok_or("the standby does not answer")?;
            self.now += Duration::from_millis(1);
            self.send(at, &job.to, None, false)?;
            self.now
        };
        if !job.is_final {
            return Ok(());
        }
        require(
            self.is_on(&job.to.host) && matches!(self.role(&job.to), Some(Role::Standby(_))),
            String::new,
        )?;
        let stored = self.disks.get_mut(&job.to).unwrap();
        stored.data = stored.replica.data_of(moment).ok_or("the standby lacks that moment")?;
        stored.replica.is_promoted = true;
        Ok(())
    }

    /// Gives a folder a label. A standby that gets another role without a promotion has its newest data.
    pub(super) fn relabel(&mut self, at: &Location, label: &Label) {
        let retires =
            matches!(self.role(at), Some(Role::Standby(_))) && !matches!(label.role, Role::Standby(_));
        let stored = self.disks.entry(at.clone()).or_default();
        if retires {
            let Some(newest) = stored.replica.newest() else { return };
            if !std::mem::take(&mut stored.replica).is_promoted || !label.is_current() {
                stored.data = newest;
            }
        }
        if stored.label.replace(label.clone()).is_some_and(|old| old.volume != label.volume) {
            self.judge.uninformed.insert(at.clone());
        }
    }

    /// A standby has the data that its volume had at the stated moment. Without a person, that is one moment for all of
    /// a pod's claims, no old pod writes any more, and no write after the accepted lag is lost.
    pub(super) fn check_standby(&self, transition: &Transition, part: &Part, data: Data) -> Checked {
        let Source::Standby(moment) = part.source else { return Ok(()) };
        let volume = &self.store.volumes[&part.volume];
        require(data != Data::TORN, || format!("{} gets an incomplete snapshot", part.volume))?;
        let of_copy =
            self.judge.moments.range((part.from.clone(), Timestamp::MIN)..=(part.from.clone(), moment));
        require(of_copy.last().is_some_and(|(_, had)| *had == data), || {
            format!("{} gets {data:?}, which its current copy did not have at {moment}", part.volume)
        })?;
        if !transition.is_automatic {
            return Ok(());
        }
        require(transition.parts.iter().all(|other| other.source == part.source), || {
            format!("{} gets another moment than the pod's other claim", part.volume)
        })?;
        let accepts_backup =
            volume.record.is_in_doubt || volume.claim.as_ref().unwrap().failover_after.is_some();
        let is_written = (0..APPS.len())
            .any(|app| self.writes_unseen(app) && self.apps[app].mounts.values().any(|at| *at == part.from));
        require(accepts_backup || !is_written, || {
            format!("{} fails over while its pod writes", part.volume)
        })?;
        let written = self.judge.written.get(&part.from);
        require(accepts_backup || written.is_none_or(|last| *last <= moment + MAX_LAG), || {
            format!("{} loses the writes from {moment} to {written:?}", part.volume)
        })
    }

    /// At rest, a running application whose claims all want standbys is protected, and no other standby is left.
    pub(super) fn check_protection(&self) -> Checked {
        let world = self.world(true);
        for (app, claims) in
            self.apps.iter().zip(APPS).filter(|(app, claims)| app.mounts.len() == claims.len())
        {
            let verdicts = claims.iter().map(|claim| protection(&world, self.volume_of(claim)?));
            let verdicts: Option<Vec<_>> = verdicts.collect();
            require(verdicts.iter().flatten().all(Result::is_ok), || format!("{app:?} has {verdicts:?}"))?;
        }
        let standbys = self.disks.keys().filter(|at| matches!(self.role(at), Some(Role::Standby(_))));
        for at in standbys {
            let mut named = world.volumes.values().filter_map(|volume| volume.record.standby.as_ref());
            require(named.any(|standby| standby.at == *at), || format!("the standby {at} has no volume"))?;
        }
        Ok(())
    }
}
