//! Recognizes objects whose past content is harmful now: finished work, locks, and records of a leader.
//!
//! Kubernetes has no marker for these, so the rules are conventions. A false match only skips an object, and the
//! plan says so.

use serde_json::Value;

use super::object::{Id, items, keys, owners, text};

/// The types of the conditions that end a run when they are true.
const FINAL_CONDITIONS: [&str; 8] = [
    "Complete",
    "Completed",
    "Failed",
    "FailureTarget",
    "Finished",
    "Succeeded",
    "SuccessCriteriaMet",
    "Successful",
];
/// The fields in which custom resources have their phase.
const PHASE_FIELDS: [&str; 6] = [
    "/status/phase",
    "/status/state",
    "/status/status",
    "/status/result",
    "/status/state/phase",
    "/status/applicationState/state",
];
/// The final phases, as [`normalized`] returns them.
const FINAL_PHASES: [&str; 14] = [
    "aborted",
    "canceled",
    "cancelled",
    "complete",
    "completed",
    "done",
    "error",
    "failed",
    "failure",
    "finished",
    "partiallyfailed",
    "succeeded",
    "success",
    "successful",
];
/// The fields of a status that are set when a run ends, as [`normalized`] returns them.
const END_FIELDS: [&str; 8] = [
    "completedat",
    "completiontime",
    "completiontimestamp",
    "endtime",
    "finishedat",
    "finishtime",
    "stoppedat",
    "terminationtime",
];
/// The annotations and entries that make an object a lock, as [`normalized`] returns them.
const LOCK_KEYS: [&str; 10] = [
    "acquiretime",
    "currentprimary",
    "holder",
    "holderidentity",
    "leader",
    "leaderidentity",
    "lock",
    "lockedby",
    "lockholder",
    "renewtime",
];
/// The further annotations in which Patroni and Stolon keep the state of a database cluster.
const CLUSTER_STATE_KEYS: [&str; 5] =
    ["initialize", "optime", "scheduledat", "stolonclusterdata", "syncstandby"];

/// A key or a phase in lower case, without its prefix and punctuation.
fn normalized(word: &str) -> String {
    let name = word.rsplit('/').next().unwrap_or(word);
    name.chars().filter(char::is_ascii_alphanumeric).collect::<String>().to_ascii_lowercase()
}

fn is_among(word: &str, words: &[&str]) -> bool {
    words.contains(&normalized(word).as_str())
}

/// Whether an object's status says that its work has ended.
pub(super) fn has_finished(object: &Value) -> bool {
    let is_final = |condition: &Value| match (text(condition, "/type"), text(condition, "/status")) {
        // Tekton and Knative report a failed run in this way.
        ("Succeeded", "False") => true,
        (name, status) => status == "True" && FINAL_CONDITIONS.contains(&name),
    };
    let (id, status) = (Id::of(object), &object["status"]);
    let has_final_condition = items(status, "/conditions").iter().any(is_final);
    match id.builtin() {
        "Job" => has_final_condition,
        "Pod" => matches!(text(status, "/phase"), "Succeeded" | "Failed"),
        _ if id.is_custom() => {
            has_final_condition
                || PHASE_FIELDS.iter().any(|field| is_among(text(object, field), &FINAL_PHASES))
                || keys(status, "").any(|key| is_among(key, &END_FIELDS) && status[key].is_string())
                || ["readyToUse", "completed", "finished", "done"].iter().any(|key| status[key] == true)
        }
        _ => false,
    }
}

/// The reason why `past` must not be written: a running program keeps its present state in the object.
pub(super) fn held_state(past: &Value, live: Option<&Value>) -> Option<&'static str> {
    let any = |is: fn(&Value) -> bool| is(past) || live.is_some_and(is);
    if any(is_lock) {
        Some("it holds a lock or records a leader")
    } else if any(lists_pods) {
        Some("a controller keeps the addresses of pods in it")
    } else if live.is_some_and(|live| has_failed_over(past, live)) {
        Some("a controller has pointed it at another pod")
    } else if live.is_some() && is_tool_record(past) {
        Some("Helm or Terraform records its state in it")
    } else {
        None
    }
}

fn is_lock(object: &Value) -> bool {
    let id = Id::of(object);
    let has = |pointer, words: &[&str]| keys(object, pointer).any(|key| is_among(key, words));
    let is_marked =
        has("/metadata/annotations", &LOCK_KEYS) || has("/metadata/annotations", &CLUSTER_STATE_KEYS);
    match id.builtin() {
        "ConfigMap" => {
            // Such a lock is released when the garbage collector deletes it with its pod.
            let is_for_life = keys(object, "/data").next().is_none()
                && owners(object).iter().any(|owner| owner["kind"] == "Pod");
            is_marked || is_for_life || has("/data", &LOCK_KEYS)
        }
        "Endpoints" | "EndpointSlice" => is_marked,
        "Secret" => {
            is_marked
                || is_tool_record(object) && text(object, "/metadata/labels/status").starts_with("pending")
        }
        _ => id.is_custom() && (has("/metadata/annotations", &LOCK_KEYS) || has("/spec", &LOCK_KEYS)),
    }
}

/// Whether Endpoints or an EndpointSlice lead to pods, whose addresses do not last.
fn lists_pods(object: &Value) -> bool {
    let is_pod = |address: &Value| address["targetRef"]["kind"] == "Pod";
    match Id::of(object).builtin() {
        "Endpoints" => items(object, "/subsets").iter().flat_map(|one| items(one, "/addresses")).any(is_pod),
        "EndpointSlice" => items(object, "/endpoints").iter().any(is_pod),
        _ => false,
    }
}

/// Whether a Service follows a primary, and that has changed.
fn has_failed_over(past: &Value, live: &Value) -> bool {
    let has_moved = |pointer| past.pointer(pointer).zip(live.pointer(pointer)).is_some_and(|(a, b)| a != b);
    let is_controlled = owners(live).iter().any(|owner| owner["controller"] == true);
    Id::of(past).builtin() == "Service"
        && (has_moved("/spec/selector/statefulset.kubernetes.io~1pod-name")
            || is_controlled && (has_moved("/spec/selector") || has_moved("/spec/externalName")))
}

fn is_tool_record(object: &Value) -> bool {
    Id::of(object).builtin() == "Secret"
        && (object["type"] == "helm.sh/release.v1" || text(object, "/metadata/labels/tfstate") == "true")
}
