//! Events about pods and their containers.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use client::EventType;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use crate::{
    context::Context,
    podspec::{ephemeral, init_containers, spec, uid},
};

/// The reasons of the events that each retry of a failed operation repeats.
const RETRIED: [&str; 11] = [
    "DNSConfigForming",
    "ErrImageNeverPull",
    "Failed",
    "FailedCreatePodSandBox",
    "FailedKillPod",
    "FailedMount",
    "FailedPrepareDynamicResources",
    "FailedToRetrieveImagePullSecret",
    "FailedUnprepareDynamicResources",
    "InspectFailed",
    "Pulled",
];
/// The shortest interval between two equal events of those reasons. Retries are more frequent, and each event is a write.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// When each of those events was last recorded, by pod, container and message.
static RECENT: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

fn is_due(recent: &mut BTreeMap<String, Instant>, key: String, now: Instant) -> bool {
    recent.retain(|_, last| now.duration_since(*last) < REPEAT_INTERVAL);
    let is_due = !recent.contains_key(&key);
    recent.entry(key).or_insert(now);
    is_due
}

/// Records an event about a pod or one of its containers.
pub(crate) fn record_event(
    context: &Context,
    pod: &Pod,
    container: Option<&str>,
    warning: bool,
    reason: &str,
    message: impl Into<String>,
) {
    let message = message.into();
    let key = || format!("{} {container:?} {message}", uid(pod));
    if RETRIED.contains(&reason) && !is_due(&mut RECENT.lock(), key(), Instant::now()) {
        return;
    }
    let mut about = client::reference(pod);
    if let Some(name) = container {
        let spec = spec(pod);
        let is_init = init_containers(&spec).iter().any(|init| init.name == name);
        let is_ephemeral = ephemeral::all(&spec).iter().any(|one| one.name == name);
        let list = match (is_init, is_ephemeral) {
            (true, _) => "initContainers",
            (_, true) => "ephemeralContainers",
            _ => "containers",
        };
        about.field_path = Some(format!("spec.{list}{{{name}}}"));
    }
    let kind = if warning { EventType::Warning } else { EventType::Normal };
    context.recorder.event(&about, kind, reason, message);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_failure_is_recorded_once_in_a_while() {
        let (mut recent, begin) = (BTreeMap::new(), Instant::now());
        let due = [("a", 0), ("a", 3), ("b", 3), ("a", 9), ("a", 12)]
            .map(|(key, second)| is_due(&mut recent, key.into(), begin + Duration::from_secs(second)));
        assert_eq!(due, [true, false, true, false, true]);
    }
}
