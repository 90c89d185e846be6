//! A pure function that compares past and live objects, and plans the steps that undo the difference.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{
    data_loss,
    held::{Held, of_kind},
    kinds, live_state,
    object::{CLAIM, Id, SNAPSHOT, differences, is_terminating, owners, set, text, uid},
    state::{Action, Selection, State, Step},
    volumes,
};

/// The steps in the order in which they are performed. An object that is named is never skipped as a precaution.
pub fn plan(state: &State, choice: impl Fn(&Id) -> Selection) -> Vec<Step> {
    let is_planned = |id: &Id, object: &Held| match choice(id) {
        _ if id.is_storage() => false,
        _ if id.builtin() == "Namespace" && state.present(id).is_none() => true,
        Selection::Excluded => false,
        Selection::Named => true,
        Selection::Included => {
            // A claim can be terminating for months, with all its data.
            let is_held_claim =
                id.builtin() == CLAIM && state.live.get(id).map(Held::head).is_some_and(is_terminating);
            let service = state.past.get(&Id::core("Service", &id.name)).map(Held::value);
            (!is_terminating(object.head()) || is_held_claim)
                && !kinds::is_regenerated(object.head(), service.as_ref())
        }
    };
    let will_exist =
        |id: &Id| state.present(id).is_some() || state.past.get(id).is_some_and(|past| is_planned(id, past));
    let scaled = autoscaled(state);
    let mut steps = Vec::new();
    for (id, object) in state.past.iter().filter(|(id, object)| is_planned(id, object)) {
        let past = match state.present(id).filter(|_| scaled.contains(id)) {
            Some(live) => with_live_replicas(object, live),
            None => object.clone(),
        };
        steps.extend(steps_of(past, choice(id) == Selection::Named, state, will_exist));
    }
    for step in steps.iter_mut().filter(|step| step.action == Action::Restore) {
        let doomed = state.live.get(&step.id).filter(|_| state.present(&step.id).is_none());
        step.doomed = doomed.map(|live| uid(live.head()).to_owned());
    }
    steps.sort_by_cached_key(|step| (step.action != Action::Protect, kinds::rank(&step.id)));
    steps
}

/// The protections of all data that are about to be deleted, whatever is selected and whenever their deletion
/// began. Any write may end the pod that holds such a claim.
pub fn protections(state: &State) -> Vec<Step> {
    let is_ending = |(id, claim): &(&Id, &Held)| {
        state.present(id).is_none() && !kinds::is_regenerated(claim.head(), None)
    };
    let ending = of_kind(&state.live, "", CLAIM).filter(is_ending);
    let of_live = ending.filter_map(|(_, claim)| volumes::protection_of(&claim.value(), state));
    let with_data = |id: &Id| {
        if matches!(id.builtin(), CLAIM | SNAPSHOT) { Selection::Included } else { Selection::Excluded }
    };
    let all = plan(state, with_data).into_iter().chain(of_live);
    let all = all.filter(|step| step.action == Action::Protect).map(|step| (step.id.clone(), step));
    all.collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Puts the missing `protections` in front of a plan that writes anything.
pub fn with_protections(steps: Vec<Step>, protections: &[Step]) -> Vec<Step> {
    let writes = steps.iter().any(|step| step.action != Action::Skip);
    let planned: BTreeSet<&Id> = steps.iter().map(|step| &step.id).collect();
    let missing = protections.iter().filter(|one| writes && !planned.contains(&one.id));
    [missing.cloned().collect(), steps].concat()
}

/// The steps for one past object.
fn steps_of(held: Held, is_named: bool, state: &State, will_exist: impl Fn(&Id) -> bool) -> Vec<Step> {
    let past = &held.value();
    let id = Id::of(held.head());
    let live = state.present(&id).map(Held::value);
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
        let step = match &live {
            Some(live) => changes(past, live, will_exist).map(|text| Step::new(held, Action::Revert, text)),
            None => Some(Step::new(held, Action::Restore, "")),
        };
        Vec::from_iter(step.map(|step| with_precautions(step, past, live.as_ref(), is_named, state)))
    })
}

/// Marks a step that deletes data, and skips one that may do harm unless its object is named.
fn with_precautions(
    mut step: Step,
    past: &Value,
    live: Option<&Value>,
    is_named: bool,
    state: &State,
) -> Step {
    let loss = data_loss::caused_by(past, state);
    if let Some(loss) = &loss {
        step.detail = [&step.detail, ". ", &loss.text].concat().trim_start_matches(". ").to_owned();
    }
    let detail = match live_state::held_state(past, live) {
        _ if is_named => return step,
        _ if step.action == Action::Restore && would_run_again(&step.id, past, state) => {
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
fn would_run_again(id: &Id, past: &Value, state: &State) -> bool {
    if live_state::has_finished(past) {
        !kinds::keeps_status(id)
    } else {
        state.last.get(id).is_some_and(|last| live_state::has_finished(&last.value()))
    }
}

/// The objects whose replica count a past autoscaler controls.
fn autoscaled(state: &State) -> BTreeSet<Id> {
    let scalers = of_kind(&state.past, "autoscaling", "HorizontalPodAutoscaler");
    scalers.map(|(_, scaler)| Id::of_owner(&scaler.value()["spec"]["scaleTargetRef"])).collect()
}

fn with_live_replicas(past: &Held, live: &Held) -> Held {
    let mut object = past.value();
    set(&mut object, "/spec/replicas", live.value().pointer("/spec/replicas"));
    Held::from(&object)
}

/// The changed fields of an object that exists.
fn changes(past: &Value, live: &Value, will_exist: impl Fn(&Id) -> bool) -> Option<String> {
    let mut fields = differences(&kinds::reverted(past, live), live, "");
    let kept: Vec<Id> = owners(live).iter().map(Id::of_owner).collect();
    if owners(past).iter().map(Id::of_owner).any(|owner| will_exist(&owner) && !kept.contains(&owner)) {
        fields.push("metadata.ownerReferences".into());
    }
    if fields.is_empty() && kinds::lacks_managers(past, live) {
        fields.push("metadata.managedFields".into());
    }
    match fields.len() {
        0 => None,
        1..=3 => Some(fields.join(", ")),
        count => Some(format!("{} and {} more", fields[..2].join(", "), count - 2)),
    }
}

#[cfg(test)]
mod tests;
