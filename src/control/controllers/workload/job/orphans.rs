//! Removes the Job tracking finalizer from pods whose Job was deleted or has released them.
//!
//! A Job counts as deleted only after a live read confirms it. The queue key of such a pod is `pod/NAME` in its
//! namespace, which is not a valid Job name.

use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use serde_json::json;

use super::{
    conditions::finished,
    view::{FINALIZER, is_tracked},
};
use crate::{
    common::{ownership, select, slim_pod::Pod},
    framework::{
        controller::{Action, Answer, Context, Key, Plan, Question, Resource, Target, controller_of},
        store::{Index, Stores},
    },
};

const PREFIX: &str = "pod/";
/// Retry delay when a live read does not confirm the Job's deletion.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The queue key of a pod that may be orphaned.
pub(super) fn key_of(stores: &Stores, pod: &Pod) -> Option<Key> {
    let owner = controller_of(&pod.metadata);
    let is_ours = owner.is_none_or(|o| o.kind == "Job" && o.api_version.starts_with("batch/"));
    if !is_ours || !is_tracked(&pod.metadata) {
        return None;
    }
    let key = Key::of_meta(&pod.metadata);
    let job = owner.and_then(|o| stores.jobs.named(&key.namespace, &o.name));
    let lives = job.is_some_and(|job| job.metadata.uid.as_ref() == owner.map(|o| &o.uid));
    (!lives).then(|| Key::new(key.namespace, format!("{PREFIX}{}", key.name)))
}

/// The keys of the tracked pods that a deleted Job left behind.
pub(super) fn orphans_of(stores: &Stores, job: &Job) -> Vec<Key> {
    let pods = stores.pods.by(Index::Owner, job.metadata.uid.as_deref().unwrap_or_default());
    pods.iter().filter_map(|pod| key_of(stores, pod)).collect()
}

/// The Jobs that would adopt a pod without a controller.
pub(super) fn adopters(stores: &Stores, pod: &Pod) -> Vec<Key> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    if controller_of(&pod.metadata).is_some() || pod.metadata.deletion_timestamp.is_some() {
        return Vec::new();
    }
    let wants = |job: &Job| {
        let selector = job.spec.as_ref().and_then(|s| s.selector.as_ref());
        let is_open = job.metadata.deletion_timestamp.is_none() && finished(job).is_none();
        let fits = |s| !select::is_empty(s) && select::matches(s, pod.labels());
        is_open && selector.is_some_and(fits)
    };
    stores
        .jobs
        .within(namespace)
        .iter()
        .filter(|job| wants(job))
        .map(|job| Key::of_meta(&job.metadata))
        .collect()
}

/// The plan for an orphaned pod; `None` if the key is a Job's.
pub(super) fn reconcile(context: &Context<'_>, key: &Key) -> Option<Plan> {
    let name = key.name.strip_prefix(PREFIX)?;
    let Some(pod) = context.stores.pods.named(&key.namespace, name) else { return Some(Plan::none()) };
    if key_of(context.stores, &pod).is_none() || !adopters(context.stores, &pod).is_empty() {
        return Some(Plan::none());
    }
    let Some(owner) = controller_of(&pod.metadata) else { return Some(Plan::of(vec![release(&pod)])) };
    let job = Target { resource: Resource::of::<Job>(), key: Key::new(&key.namespace, &owner.name) };
    let question = Question::Get(job);
    Some(match context.answers.get(&question) {
        None => Plan::ask(vec![question]),
        Some(Answer::Absent) => Plan::of(vec![release(&pod)]),
        Some(Answer::Meta(live)) if live.uid.as_ref() != Some(&owner.uid) => Plan::of(vec![release(&pod)]),
        Some(_) => Plan { requeue: Some(RETRY_DELAY), ..Plan::none() },
    })
}

/// Takes the finalizer off a pod.
pub(super) fn release(pod: &Pod) -> Action {
    finalizers(pod, pod.metadata.finalizers.iter().flatten().filter(|f| *f != FINALIZER).collect())
}

/// Puts the finalizer on a Job's pod that lacks it.
pub(super) fn track(pod: &Pod) -> Action {
    let finalizer = FINALIZER.to_owned();
    finalizers(pod, pod.metadata.finalizers.iter().flatten().chain([&finalizer]).collect())
}

fn finalizers(pod: &Pod, finalizers: Vec<&String>) -> Action {
    ownership::patch_metadata(pod, json!({"finalizers": finalizers}))
}
