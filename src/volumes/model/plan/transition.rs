//! The steps of a transition.
//!
//! Invariants:
//! - No pod is stopped before all new copies are made, but for the last changes of a move.
//! - No pod can use a new copy while the transition exists, so it can be given up until its end.

use std::ops::ControlFlow::{Break, Continue};

use super::{Progress, all, first, labelled, newer_copy, stopped, unkept, until, write};
use crate::{
    BackupRef, Former, Job, Part, Phase, Record, Source, Stage, Step, Transition, Volume, World,
    disk::{Folder, Label, Presence, Role},
    mutant::Mutant,
};

struct Planner<'a> {
    world: &'a World,
    lead: &'a Volume,
    transition: &'a Transition,
}

pub(super) fn plan(world: &World, lead: &Volume, transition: &Transition) -> Vec<Step> {
    let planner = Planner { world, lead, transition };
    if let Some(why) = planner.obstacle() {
        return vec![write(lead, lead.record.failed(world.now, why))];
    }
    match planner.advance() {
        Continue(Some(stage)) => vec![write(lead, lead.record.at_stage(stage))],
        Continue(None) => {
            let failure = lead.record.failure.clone().filter(|_| transition.stage == Stage::Returning);
            vec![write(lead, Record { transition: None, failure, ..lead.record.clone() })]
        }
        Break(steps) => steps,
    }
}

impl Planner<'_> {
    fn job(&self, part: &Part, is_final: bool) -> Job {
        let Part { volume, source, to, .. } = part.clone();
        Job { volume, generation: self.transition.generation, source, to, is_final }
    }

    /// The parts whose volumes still have their claims.
    fn parts(&self) -> impl Iterator<Item = (&Part, &Volume)> {
        self.transition.parts.iter().filter_map(|part| Some((part, self.world.claimed(&part.volume)?)))
    }

    fn moves(&self) -> impl Iterator<Item = (&Part, &Volume)> {
        self.parts().filter(|(part, _)| part.source == Source::Present)
    }

    /// Whether the store was set back into the transition, which may have ended long ago.
    fn is_stale(&self) -> bool {
        self.transition.revision <= self.world.stale_revision
    }

    /// Completes the present stage, and returns the next.
    fn advance(&self) -> Progress<Option<Stage>> {
        match self.transition.stage {
            Stage::Copying if self.moves().next().is_some() => {
                self.copy().map_continue(|()| Some(Stage::Stopping))
            }
            Stage::Copying if Mutant::SwitchesFirst.is_on() => Continue(Some(Stage::Committed)),
            Stage::Copying => {
                self.copy()?;
                self.confirm().map_continue(|()| Some(Stage::Committed))
            }
            Stage::Stopping => {
                self.send_rest()?;
                self.confirm().map_continue(|()| Some(Stage::Committed))
            }
            Stage::Committed => {
                self.point()?;
                self.await_pod().map_continue(|()| None)
            }
            Stage::Returning => self.point_back().map_continue(|()| None),
        }
    }

    /// The reason to give the transition up.
    fn obstacle(&self) -> Option<String> {
        let mut parts = self.transition.parts.iter();
        match self.transition.stage {
            Stage::Returning => None,
            Stage::Committed if self.may_have_ended() => None,
            Stage::Committed => parts.find_map(|part| self.obstacle_to_switch(part)),
            _ if self.is_stale() => Some("the cluster was restored meanwhile".into()),
            _ => parts.find_map(|part| self.obstacle_to_copy(part).or_else(|| self.obstacle_to_switch(part))),
        }
    }

    /// Whether a new copy was opened. That happens if the leader is deleted, which `trireme undo` can bring back.
    fn is_opened(&self, part: &Part, volume: &Volume) -> bool {
        let is_current = self.world.label(&part.to).is_some_and(Label::is_current);
        volume.record.at == part.to && (volume.record.phase == Phase::Open || is_current)
    }

    /// Whether pods may have used the new copies, as before the store was set back.
    fn may_have_ended(&self) -> bool {
        let world = self.world;
        let is_unused = |part: &Part| match world.label(&part.to) {
            Some(label) => matches!(label.role, Role::Staged | Role::Standby(_)),
            // The old copy would name its successor.
            None => world.is_down(&part.to.host) && world.label(&part.from).is_some_and(Label::is_current),
        };
        self.is_stale() && !self.transition.parts.iter().all(is_unused)
            || self.parts().any(|(part, volume)| self.is_opened(part, volume))
    }

    fn obstacle_to_copy(&self, part: &Part) -> Option<String> {
        let world = self.world;
        let Some(volume) = world.claimed(&part.volume).filter(|volume| !volume.is_terminating()) else {
            return Some(format!("the claim of the volume {} was deleted", part.volume));
        };
        let has_priority =
            world.transition_of(&part.volume).is_some_and(|(lead, _)| lead.name == self.lead.name);
        if !has_priority || volume.record.generation != part.generation || newer_copy(world, volume).is_some()
        {
            return Some(format!("the claim {} has got other data meanwhile", volume.claim_name()));
        }
        if let Err(why) = world.check_allowed(volume, &part.to.host) {
            return Some(format!("node {} must not get the data: {why}", part.to.host));
        }
        let is_wanted_here = !world.is_closed(&part.from.host) && world.inventory(&part.from.host).is_some();
        if self.transition.is_for_drain && self.transition.stage == Stage::Copying && is_wanted_here {
            return Some(format!("node {} takes pods again", part.from.host));
        }
        let failure = |is_final| world.outcomes.get(&self.job(part, is_final))?.clone().err();
        let is_gone = |at| world.presence(at).is_some_and(|presence| presence != Presence::Present);
        match part.source {
            Source::Present if world.is_down(&part.from.host) => {
                Some(format!("node {} is down", part.from.host))
            }
            Source::Present if is_gone(&part.from) => Some(format!("the folder {} is missing", part.from)),
            Source::Former if is_gone(&part.to) => Some(format!("the folder {} is missing", part.to)),
            Source::Empty if world.is_present(&part.from) => {
                Some(format!("a pod has begun to use the claim {}", volume.claim_name()))
            }
            // The last round needs no headroom on the old node, so a volume without pods can leave a full one.
            Source::Present if self.transition.stage == Stage::Copying => {
                let is_used = world.pods_of(&part.volume).any(|pod| pod.host.is_some());
                failure(false).filter(|_| is_used)
            }
            _ => failure(true),
        }
    }

    fn obstacle_to_switch(&self, part: &Part) -> Option<String> {
        let world = self.world;
        let host = &part.to.host;
        if world.is_down(host) {
            return Some(format!("node {host} is down"));
        }
        let is_made = self.transition.is_committed() || world.outcomes.contains_key(&self.job(part, true));
        let is_gone = |folder: &Folder| folder.presence != Presence::Present || folder.label.is_none();
        if is_made && world.folder(&part.to).is_some_and(is_gone) && !Mutant::SwitchesFirst.is_on() {
            return Some(format!("the folder {} is missing", part.to));
        }
        let is_back = match world.presence(&part.from) {
            Some(presence) => presence != Presence::Missing,
            None => *host != part.from.host && (!world.is_down(&part.from.host) || self.has_renewed(part)),
        };
        if self.transition.is_automatic && is_back && !Mutant::IgnoresReturn.is_on() {
            return Some(format!("node {} is back with newer data", part.from.host));
        }
        // The setting was withdrawn, or the stored failover was begun without one.
        if let Some(volume) = world.claimed(&part.volume)
            && self.transition.is_automatic
            && !volume.accepts_loss()
        {
            return Some(format!("the claim {} accepts no loss of writes", volume.claim_name()));
        }
        let is_due = match self.transition.stage {
            // The node may have changed during the copy.
            Stage::Copying => self.copy().is_continue(),
            _ => self.transition.is_automatic,
        };
        self.obstacle_to_pods(part).filter(|_| is_due && *host != part.from.host)
    }

    /// Whether the old node of a failover to a standby has renewed its Lease since that began, which ends its self-fencing.
    fn has_renewed(&self, part: &Part) -> bool {
        let renewed = self.world.nodes.get(&part.from.host).and_then(|node| node.renewed);
        // A generation is at least the time of its beginning, in milliseconds.
        matches!(part.source, Source::Standby(_))
            && renewed.is_some_and(|time| time.as_millisecond().unsigned_abs() > self.transition.generation)
    }

    /// The reason why pods could not follow a volume to its new node.
    fn obstacle_to_pods(&self, part: &Part) -> Option<String> {
        let world = self.world;
        let host = &part.to.host;
        let mut group = world.group(world.claimed(&part.volume)?).into_iter();
        if let Some(apart) =
            group.find(|other| !self.transition.has(&other.name) && other.record.at.host != *host)
        {
            return Some(format!("a pod also needs the claim {}, on another node", apart.claim_name()));
        }
        let mut waiting = world.pods_of(&part.volume).filter(|pod| pod.host.as_ref() != Some(host));
        waiting.find_map(|pod| {
            Some(format!("pod {} cannot run on node {host}: {}", pod.name, pod.obstacles.get(host)?))
        })
    }

    fn run(&self, job: Job) -> Progress {
        first((!self.world.outcomes.contains_key(&job)).then_some(Step::Copy(job)))
    }

    fn copy(&self) -> Progress {
        let world = self.world;
        all(self.parts().map(|(part, volume)| {
            if part.source == Source::Former {
                // The folder may be that of the claim's predecessor.
                return labelled(world, &part.to, volume.label(Role::Replaced(part.from.clone())));
            }
            // A standby keeps its role until the switch, so that it is still there if the transition is given up.
            if !volume.record.is_standby(&part.to) {
                let staged = Label { generation: self.transition.generation, ..volume.label(Role::Staged) };
                labelled(world, &part.to, staged)?;
            }
            self.run(self.job(part, part.source != Source::Present))
        }))
    }

    fn send_rest(&self) -> Progress {
        let world = self.world;
        until(self.parts().all(|(part, _)| world.folder(&part.to).is_some()))?;
        let open = self.moves().filter(|(_, volume)| volume.record.phase == Phase::Open);
        first(
            open.map(|(_, volume)| write(volume, Record { phase: Phase::Leaving, ..volume.record.clone() })),
        )?;
        all(self.moves().map(|(part, volume)| labelled(world, &part.from, volume.label(Role::Closed))))?;
        let folders = self.moves().filter_map(|(part, _)| world.folder(&part.from));
        let users: Vec<&String> = folders.flat_map(|folder| &folder.users).collect();
        stopped(world, world.pods.iter().filter(|pod| users.contains(&&pod.uid)))?;
        until(users.is_empty())?;
        all(self.moves().map(|(part, _)| self.run(self.job(part, true))))
    }

    fn confirm(&self) -> Progress {
        until(self.parts().all(|(part, _)| self.world.is_present(&part.to)))
    }

    fn point(&self) -> Progress {
        let generation = self.transition.generation;
        all(self.parts().filter(|(_, volume)| volume.record.generation < generation).map(|(part, volume)| {
            unkept(self.world, &part.to)?;
            let named = volume.record.last_backup.clone();
            let last_backup = match &part.source {
                Source::Backup(backup) if self.transition.is_automatic => {
                    named.filter(|named| named.id == backup.id).or_else(|| Some(backup.clone()))
                }
                Source::Backup(backup) => Some(BackupRef { chosen_in: Some(generation), ..backup.clone() }),
                Source::Present => named,
                Source::Standby(moment) => named.filter(|named| named.time <= *moment),
                _ => None,
            };
            let former = Former { at: part.from.clone(), is_moved: part.source == Source::Present };
            let phase = Phase::Switching(Some(former));
            first([write(
                volume,
                Record { at: part.to.clone(), generation, phase, last_backup, ..volume.record.clone() },
            )])
        }))
    }

    /// Keeps a failover open until a pod is scheduled to its node. Until then, the old node's return cancels it.
    fn await_pod(&self) -> Progress {
        if !self.transition.is_automatic || self.may_have_ended() {
            return Continue(());
        }
        all(self.parts().filter(|(part, _)| part.from.host != part.to.host).map(|(part, _)| {
            let scheduled = self.world.pods_of(&part.volume).filter(|pod| pod.host.is_some());
            let (arrived, left): (Vec<_>, Vec<_>) =
                scheduled.partition(|pod| pod.host.as_ref() == Some(&part.to.host));
            stopped(self.world, left)?;
            until(!arrived.is_empty())
        }))
    }

    fn point_back(&self) -> Progress {
        let pointed = self.parts().filter(|(part, volume)| {
            volume.record.generation == self.transition.generation && !self.is_opened(part, volume)
        });
        all(pointed.map(|(part, volume)| {
            unkept(self.world, &part.from)?;
            let phase = Phase::Switching(None);
            // A backup that was chosen for the new copy would count as newer than all later ones of the old copy.
            let last_backup = part.last_backup.clone();
            first([write(
                volume,
                Record {
                    at: part.from.clone(),
                    generation: part.generation,
                    phase,
                    last_backup,
                    ..volume.record.clone()
                },
            )])
        }))
    }
}
