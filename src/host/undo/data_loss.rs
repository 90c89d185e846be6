//! Finds the steps after which a controller deletes data, although undo itself deletes nothing.

use std::ops::Range;

use serde_json::Value;

use super::{
    held::{Held, of_kind},
    object::{CLAIM, Id, items, keys, owners, text},
    state::State,
};

/// Limits below which a controller deletes old objects: the kind, the field and those objects.
const HISTORY_LIMITS: [(&str, &str, &str); 3] = [
    ("CronJob", "/spec/successfulJobsHistoryLimit", "finished Jobs and their logs"),
    ("CronJob", "/spec/failedJobsHistoryLimit", "failed Jobs and their logs"),
    ("Job", "/spec/ttlSecondsAfterFinished", "the finished Job and its logs"),
];
/// The endings of the fields in which custom resources count their members.
const COUNT_FIELDS: [&str; 8] =
    ["count", "instances", "members", "nodes", "partitions", "replicas", "shards", "size"];

/// The data that a step deletes.
pub(super) struct Loss {
    /// The mark in the plan.
    pub(super) text: String,
    /// Whether claims are among them. Such a step is performed only if its object is named.
    pub(super) has_claims: bool,
}

/// The data that are deleted once `past` is written.
pub(super) fn caused_by(past: &Value, state: &State) -> Option<Loss> {
    let id = Id::of(past);
    let claims = match id.builtin() {
        "StatefulSet" => scaled_away(past, replicas(past), state),
        "HorizontalPodAutoscaler" => autoscaled_away(past, state),
        _ => Vec::new(),
    };
    if !claims.is_empty() {
        let text = format!("DELETES DATA: scaling down deletes the claims {}", claims.join(", "));
        return Some(Loss { text, has_claims: true });
    }
    let live = &state.present(&id)?.value();
    if id.is_custom() {
        return shrinks(&past["spec"], &live["spec"], "").then(|| by_operator(&id, state));
    }
    let what = lowered_limit(&id, past, live).or_else(|| ephemeral_volumes(past, live))?;
    Some(Loss { text: format!("DELETES DATA: {what}"), has_claims: false })
}

fn replicas(object: &Value) -> i64 {
    object["spec"]["replicas"].as_i64().unwrap_or(1)
}

fn ordinals(set: &Value, count: i64) -> Range<i64> {
    let start = set["spec"]["ordinals"]["start"].as_i64().unwrap_or(0);
    start..start.saturating_add(count)
}

/// The claims that the controller deletes if the StatefulSet `set` has `count` replicas.
fn scaled_away<'a>(set: &Value, count: i64, state: &'a State) -> Vec<&'a str> {
    if text(set, "/spec/persistentVolumeClaimRetentionPolicy/whenScaled") != "Delete" {
        return Vec::new();
    }
    let id = Id::of(set);
    let running = state.present(&id).map(Held::value).map_or(0..0, |live| ordinals(&live, replicas(&live)));
    // A set that is restored adopts the pods that its deletion has left.
    let is_removed = |ordinal: i64| {
        let pod = Id::core("Pod", &format!("{}-{ordinal}", id.name));
        !ordinals(set, count).contains(&ordinal)
            && (running.contains(&ordinal) || state.present(&pod).is_some())
    };
    let ordinal = |claim: &Id, template: &Value| -> Option<i64> {
        claim.name.strip_prefix(&format!("{}-{}-", text(template, "/metadata/name"), id.name))?.parse().ok()
    };
    let templates = items(set, "/spec/volumeClaimTemplates");
    let is_deleted = |claim: &&Id| templates.iter().filter_map(|one| ordinal(claim, one)).any(is_removed);
    claims(state).filter(is_deleted).map(|claim| claim.name.as_str()).collect()
}

/// The claims that may be deleted once the past autoscaler `scaler` is in force. Its StatefulSet may be reverted
/// with it.
fn autoscaled_away<'a>(scaler: &Value, state: &'a State) -> Vec<&'a str> {
    let minimum = |scaler: &Value| scaler["spec"]["minReplicas"].as_i64().unwrap_or(1);
    let is_lowered =
        state.present(&Id::of(scaler)).is_none_or(|live| minimum(scaler) < minimum(&live.value()));
    let count =
        if is_lowered { minimum(scaler) } else { scaler["spec"]["maxReplicas"].as_i64().unwrap_or(1) };
    let target = Id::of_owner(&scaler["spec"]["scaleTargetRef"]);
    let sets = state.present(&target).into_iter().chain(state.past.get(&target));
    sets.map(|set| scaled_away(&set.value(), count, state)).max_by_key(Vec::len).unwrap_or_default()
}

fn claims(state: &State) -> impl Iterator<Item = &Id> {
    of_kind(&state.live, "", CLAIM).map(|(id, _)| id).filter(|id| state.present(id).is_some())
}

/// Whether the field `key` of a custom resource's spec had fewer members in the past.
fn shrinks(past: &Value, live: &Value, key: &str) -> bool {
    match live {
        Value::Object(_) => keys(live, "").any(|key| shrinks(&past[key], &live[key], key)),
        Value::Array(list) => list.iter().enumerate().any(|(index, one)| shrinks(&past[index], one, "")),
        Value::Number(count) => {
            COUNT_FIELDS.iter().any(|ending| key.to_ascii_lowercase().ends_with(ending))
                && past.as_i64().unwrap_or(0) < count.as_i64().unwrap_or(0)
        }
        _ => false,
    }
}

/// The loss when a custom resource is scaled down. Its claims are those that it owns, directly or through a
/// StatefulSet.
fn by_operator(id: &Id, state: &State) -> Loss {
    let is_owned = |object: &Value| owners(object).iter().any(|owner| Id::of_owner(owner) == *id);
    let has_claims = state.live.iter().filter(|(_, object)| is_owned(object.head())).any(|(id, object)| {
        id.builtin() == CLAIM || !items(&object.value(), "/spec/volumeClaimTemplates").is_empty()
    });
    Loss { text: "MAY DELETE DATA: its operator scales it down".into(), has_claims }
}

fn lowered_limit(id: &Id, past: &Value, live: &Value) -> Option<&'static str> {
    let limit =
        |object: &Value, field: &str| object.pointer(field).and_then(Value::as_i64).unwrap_or(i64::MAX);
    let mut limits = HISTORY_LIMITS.iter().filter(|(kind, ..)| *kind == id.builtin());
    limits.find(|(_, field, _)| limit(past, field) < limit(live, field)).map(|(.., what)| *what)
}

fn ephemeral_volumes(past: &Value, live: &Value) -> Option<&'static str> {
    let has_some = items(live, "/spec/template/spec/volumes").iter().any(|one| one["ephemeral"].is_object());
    let removes_pods =
        past["spec"]["template"] != live["spec"]["template"] || replicas(past) < replicas(live);
    (has_some && removes_pods).then_some("the ephemeral volumes of the pods that are removed")
}
