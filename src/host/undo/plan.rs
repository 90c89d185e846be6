//! A pure function that compares past and live objects, and plans the steps that undo the difference.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    data_loss, kinds, live_state,
    object::{CLAIM, Id, SNAPSHOT, differences, is_terminating, owners, set, text, uid},
    state::{Action, Selection, State, Step},
    volumes,
};

/// The steps in the order in which they are performed. An object that is named is never skipped as a precaution.
pub fn plan(state: &State, choice: impl Fn(&Id) -> Selection) -> Vec<Step> {
    let is_planned = |id: &Id, object: &Value| match choice(id) {
        _ if id.is_storage() => false,
        _ if id.builtin() == "Namespace" && state.present(id).is_none() => true,
        Selection::Excluded => false,
        Selection::Named => true,
        Selection::Included => {
            // A claim can be terminating for months, with all its data.
            let is_held_claim = id.builtin() == CLAIM && state.live.get(id).is_some_and(is_terminating);
            let service = state.past.get(&Id::core("Service", &id.name));
            (!is_terminating(object) || is_held_claim) && !kinds::is_regenerated(object, service)
        }
    };
    let will_exist =
        |id: &Id| state.present(id).is_some() || state.past.get(id).is_some_and(|past| is_planned(id, past));
    let mut steps = Vec::new();
    for (id, object) in state.past.iter().filter(|(id, object)| is_planned(id, object)) {
        steps.extend(steps_of(object, choice(id) == Selection::Named, state, will_exist));
    }
    for step in steps.iter_mut().filter(|step| step.action == Action::Restore) {
        let doomed = state.live.get(&step.id).filter(|_| state.present(&step.id).is_none());
        step.doomed = doomed.map(|live| uid(live).to_owned());
    }
    steps.sort_by_key(|step| (step.action != Action::Protect, kinds::rank(&step.id)));
    steps
}

/// The protections of all data that are about to be deleted, whatever is selected and whenever their deletion
/// began. Any write may end the pod that holds such a claim.
pub fn protections(state: &State) -> Vec<Step> {
    let is_ending = |(id, claim): &(&Id, &Value)| {
        id.builtin() == CLAIM && state.present(id).is_none() && !kinds::is_regenerated(claim, None)
    };
    let of_live =
        state.live.iter().filter(is_ending).filter_map(|(_, claim)| volumes::protection_of(claim, state));
    let all = plan(state, |_| Selection::Included).into_iter().chain(of_live);
    let all = all.filter(|step| step.action == Action::Protect).map(|step| (step.id.clone(), step));
    all.collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Puts the missing `protections` in front of a plan that writes anything.
pub fn with_protections(steps: Vec<Step>, protections: &[Step]) -> Vec<Step> {
    let writes = steps.iter().any(|step| step.action != Action::Skip);
    let is_missing = |one: &&Step| writes && steps.iter().all(|step| step.id != one.id);
    [protections.iter().filter(is_missing).cloned().collect(), steps].concat()
}

/// The steps for one past object.
fn steps_of(past: &Value, is_named: bool, state: &State, will_exist: impl Fn(&Id) -> bool) -> Vec<Step> {
    let id = Id::of(past);
    let live = state.present(&id);
    let special = match id.builtin() {
        CLAIM if is_terminating(past) && !is_named => {
            let since = text(past, "/metadata/deletionTimestamp");
            let detail = format!("it is being deleted since {since}: name it to keep it, with its data");
            Some(vec![Step::new(past, Action::Skip, detail)])
        }
        CLAIM => volumes::claim(past, state),
        SNAPSHOT if live.is_none() => Some(volumes::deleted_snapshot(past, is_named, state)),
        _ => None,
    };
    special.unwrap_or_else(|| {
        let step = match live {
            Some(live) => changed(&with_live_replicas(past, live, state), live, will_exist),
            None => Some(Step::new(past, Action::Restore, "")),
        };
        Vec::from_iter(step.map(|step| with_precautions(step, is_named, state)))
    })
}

/// Marks a step that deletes data, and skips one that may do harm unless its object is named.
fn with_precautions(mut step: Step, is_named: bool, state: &State) -> Step {
    let loss = data_loss::caused_by(&step.past, state);
    if let Some(loss) = &loss {
        step.detail = [&step.detail, ". ", &loss.text].concat().trim_start_matches(". ").to_owned();
    }
    let detail = match live_state::held_state(&step.past, state.present(&step.id)) {
        _ if is_named => return step,
        _ if step.action == Action::Restore && would_run_again(&step, state) => {
            "it had finished: name it to run it again".into()
        }
        Some(why) => format!("{why}: name it to write it anyway"),
        None if loss.is_some_and(|loss| loss.has_claims) => {
            format!("{}. Name it to accept that", step.detail)
        }
        None => return step,
    };
    Step { action: Action::Skip, detail, ..step }
}

/// Whether a deleted object had finished its work, then or since, and would not know that once it is restored.
fn would_run_again(step: &Step, state: &State) -> bool {
    if live_state::has_finished(&step.past) {
        !kinds::keeps_status(&step.id)
    } else {
        state.last.get(&step.id).is_some_and(live_state::has_finished)
    }
}

/// Returns the past `object`, but with the replica count of `live` if an autoscaler controls that count.
fn with_live_replicas(object: &Value, live: &Value, state: &State) -> Value {
    let (id, mut object) = (Id::of(object), object.clone());
    let scalers = state.past.iter().filter(|(id, _)| id.builtin() == "HorizontalPodAutoscaler");
    if scalers.map(|(_, scaler)| Id::of_owner(&scaler["spec"]["scaleTargetRef"])).any(|target| target == id) {
        set(&mut object, "/spec/replicas", live.pointer("/spec/replicas"));
    }
    object
}

/// The step for an object that exists, if it has changed.
fn changed(past: &Value, live: &Value, will_exist: impl Fn(&Id) -> bool) -> Option<Step> {
    let mut fields = differences(&kinds::reverted(past, live), live, "");
    let kept: Vec<Id> = owners(live).iter().map(Id::of_owner).collect();
    if owners(past).iter().map(Id::of_owner).any(|owner| will_exist(&owner) && !kept.contains(&owner)) {
        fields.push("metadata.ownerReferences".into());
    }
    if fields.is_empty() && kinds::lacks_managers(past, live) {
        fields.push("metadata.managedFields".into());
    }
    let detail = match fields.len() {
        0 => return None,
        1..=3 => fields.join(", "),
        count => format!("{} and {} more", fields[..2].join(", "), count - 2),
    };
    Some(Step::new(past, Action::Revert, detail))
}

#[cfg(test)]
mod tests;
