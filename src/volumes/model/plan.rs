//! Decides the next steps for all volumes and folders.
//!
//! ```text
//! transition   makes new copies, and points the volumes at them
//! settle       brings a volume's labels and pods in line with its record, or the record in line with newer labels
//! confirm      lets pods use a volume again after the store was set back
//! standby      keeps a standby on the best node
//! leftovers    gives each other folder a label and an object
//! ```

mod confirm;
mod leftovers;
mod settle;
mod standby;
mod transition;

use meta::rules::local_volume::Location;
use std::ops::ControlFlow::{self, Break, Continue};

use crate::{
    Pod, Record, Step, Volume, World,
    disk::{Label, Relabel},
    outage,
    request::{drain, recovery},
};

pub use self::settle::newer_copy;

/// The steps that are due. There are none for a cluster at rest.
#[must_use]
pub fn plan(world: &World) -> Vec<Step> {
    let mut steps = leftovers::plan(world);
    steps
        .extend(world.transitions().flat_map(|(lead, transition)| transition::plan(world, lead, transition)));
    steps.extend(world.volumes.values().filter_map(|volume| confirm::plan(world, volume)));
    // Each transition or standby takes space and volumes that the next one must know of, so a plan begins only one.
    let mut may_begin = true;
    for volume in world.volumes.values() {
        if volume.claim.is_none() || world.transition_of(&volume.name).is_some() {
            continue;
        }
        if let Some(step) = standby::fall_back(world, volume) {
            steps.push(step);
            continue;
        }
        let home = &volume.record.at.host;
        let is_lost = world.is_lost(volume) || world.is_abandoned(volume);
        let wanted = if is_lost && newer_copy(world, volume).is_none() {
            recovery(world, volume).map_err(|why| unrecovered(world, volume, &why))
        } else if let due @ [_, ..] = &settle::plan(world, volume)[..] {
            if !adds_standby(volume, due) || std::mem::take(&mut may_begin) {
                steps.extend_from_slice(due);
            }
            continue;
        } else {
            drain(world, volume)
                .map_err(|why| format!("the volume cannot leave node {home} with its pods: {why}"))
        };
        match wanted {
            Ok(Some(transition)) if may_begin => {
                steps.push(write(volume, volume.record.beginning(transition)));
                may_begin = false;
            }
            Ok(_) => {}
            Err(text) => steps.push(Step::Report(volume.name.clone(), text)),
        }
    }
    steps
}

/// The report on a volume that does not get other data by itself.
fn unrecovered(world: &World, volume: &Volume, why: &str) -> String {
    let home = &volume.record.at.host;
    match outage(world, volume) {
        Some(outage) => format!("the pods wait for the volume on node {home}: {why}. {}", outage.advice),
        None if world.is_lost(volume) => {
            format!("the volume is lost on node {home}, and is not restored: {why}")
        }
        None => format!("the pods wait for the volume on node {home}: {why}"),
    }
}

fn adds_standby(volume: &Volume, steps: &[Step]) -> bool {
    matches!(steps, [Step::Write(_, new)] if new.standby().is_some_and(|standby| !volume.record.is_standby(&standby.at)))
}

/// A sequence goes on after a requirement that is met, or breaks with the steps that meet it: none if it takes only time.
type Progress<T = ()> = ControlFlow<Vec<Step>, T>;

/// Holds a sequence back while there are steps.
fn first(steps: impl IntoIterator<Item = Step>) -> Progress {
    let steps = Vec::from_iter(steps);
    if steps.is_empty() { Continue(()) } else { Break(steps) }
}

/// Holds a sequence back until a condition is true.
fn until(is_met: bool) -> Progress {
    if is_met { Continue(()) } else { Break(Vec::new()) }
}

/// Works on several requirements at once.
fn all(each: impl IntoIterator<Item = Progress>) -> Progress {
    let unmet: Vec<Vec<Step>> = each.into_iter().filter_map(ControlFlow::break_value).collect();
    if unmet.is_empty() { Continue(()) } else { Break(unmet.concat()) }
}

/// The claimed volume that a folder is a copy of. The name of a folder without a label begins with its volume's.
fn owner<'a>(world: &'a World, at: &Location) -> Option<&'a Volume> {
    match world.label(at) {
        Some(label) => world.claimed(&label.volume),
        None => world.claimed(at.folder.trim_end_matches(".image").split("-restored-").next()?),
    }
}

fn write(volume: &Volume, record: Record) -> Step {
    Step::Write(volume.name.clone(), record.into())
}

/// Requires that a folder has a label.
fn labelled(world: &World, at: &Location, label: Label) -> Progress {
    until(world.folder(at).is_some())?;
    let expected = world.label(at).cloned();
    if expected.as_ref() == Some(&label) {
        return Continue(());
    }
    Break(vec![Step::Relabel(at.clone(), Relabel { expected, label }.into())])
}

/// Requires that pods have ended.
fn stopped<'a>(world: &World, pods: impl IntoIterator<Item = &'a Pod>) -> Progress {
    all(pods.into_iter().map(|pod| {
        let is_forced = pod.host.as_ref().is_some_and(|host| world.is_down(host));
        until(is_forced || !pod.is_terminating)?;
        Break(vec![Step::Stop { pod: pod.uid.clone(), is_forced }])
    }))
}

/// Requires that no Released volume has a folder. Its deletion would take the data of the folder's next volume.
fn unkept(world: &World, at: &Location) -> Progress {
    let keepers =
        world.volumes.values().filter(|volume| volume.kept_for.is_some() && volume.record.at == *at);
    first(keepers.map(|volume| Step::Forget(volume.name.clone())))
}
