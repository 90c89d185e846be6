//! Selects the pods to create or delete for a running Job.
//!
//! Invariants:
//! - An index has one pod at a time.
//! - A pass creates pods or deletes them, never both.

use std::{cmp::Reverse, collections::HashSet, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector};

use super::{
    backoff::{Failures, is_stopping},
    counts::{Counts, size},
    policy::{FailureAction, match_failure_policy},
    view::{FAILURES, FINALIZER, IGNORED, INDEX, JobView, count},
};
use crate::{
    common::{
        pods::{self, NewPod},
        rank::rank,
        slim_pod::Pod,
    },
    framework::controller::{Context, owned_by},
};

/// Maximum number of pods created or deleted in one pass.
const MAX_BURST: i32 = 500;
/// Maximum length of a `generateName` prefix.
const MAX_NAME_PREFIX: usize = 58;

/// The pods to create and delete.
#[derive(Default)]
pub(super) struct PodChanges {
    /// Excess pods; their outcome is not counted.
    pub(super) delete: Vec<Arc<Pod>>,
    /// New pods.
    pub(super) create: Vec<NewPod>,
    /// The remaining backoff before more pods may be created.
    pub(super) wait: Option<Duration>,
}

/// Adjusts the number of active pods to the parallelism and the remaining completions.
pub(super) fn manage(
    context: &Context<'_>,
    failures: &Failures,
    view: &JobView<'_>,
    counts: &Counts,
    all: &[Arc<Pod>],
) -> PodChanges {
    let active: Vec<&Arc<Pod>> = all.iter().filter(|p| pods::is_active(p)).collect();
    let have = size(active.len());
    let wanted = match view.spec.completions {
        // Without `spec.completions`, one success means that the work is done; running pods may still finish.
        None if counts.successes() > 0 => have,
        None => view.parallelism(),
        Some(completions) => (completions - counts.successes()).min(view.parallelism()).max(0),
    };
    let delete = surplus(context, view, counts, active, have.saturating_sub(wanted));
    if !delete.is_empty() {
        return PodChanges { delete, ..PodChanges::default() };
    }
    let stopping =
        if view.replaces_only_failed_pods() { all.iter().filter(|p| is_stopping(p)).count() } else { 0 };
    let missing = (wanted - have - size(stopping)).min(MAX_BURST);
    if missing <= 0 {
        return PodChanges::default();
    }
    if view.spec.backoff_limit_per_index.is_none() {
        let wait = failures.remaining(context, view);
        if !wait.is_zero() {
            return PodChanges { wait: Some(wait), ..PodChanges::default() };
        }
    }
    if view.is_indexed() {
        return indexed(context, failures, view, counts, all, usize::try_from(missing).unwrap_or(0));
    }
    PodChanges { create: (0..missing).map(|_| pod(view, None, None)).collect(), ..PodChanges::default() }
}

/// Selects the pods to delete: all pods with an invalid, completed or duplicate index, and then more pods
/// until `least` are selected.
fn surplus(
    context: &Context<'_>,
    view: &JobView<'_>,
    counts: &Counts,
    mut active: Vec<&Arc<Pod>>,
    least: i32,
) -> Vec<Arc<Pod>> {
    active.sort_by_cached_key(|p| Reverse(rank(p, 0, context.now)));
    let mut taken = HashSet::new();
    let is_useful = |pod: &&Arc<Pod>| {
        let index = view.index(pod).filter(|index| !counts.completed.has(*index));
        !view.is_indexed() || index.is_some_and(|index| taken.insert(index))
    };
    let (mut useful, mut rest): (Vec<_>, Vec<_>) = active.into_iter().partition(is_useful);
    while size(rest.len()) < least.min(MAX_BURST) {
        let Some(pod) = useful.pop() else { break };
        rest.push(pod);
    }
    rest.into_iter().cloned().collect()
}

/// Builds new pods for the lowest completion indexes that have no pod and are not in backoff.
fn indexed(
    context: &Context<'_>,
    failures: &Failures,
    view: &JobView<'_>,
    counts: &Counts,
    all: &[Arc<Pod>],
    missing: usize,
) -> PodChanges {
    let busy = |p: &&Arc<Pod>| pods::is_active(p) || (view.replaces_only_failed_pods() && is_stopping(p));
    let busy = all.iter().filter(busy).filter_map(|p| view.index(p));
    let settled = counts.completed.and(&counts.failed_indexes).with(busy);
    let mut changes = PodChanges::default();
    for index in settled.missing().take_while(|index| *index < view.spec.completions.unwrap_or(0)) {
        if changes.create.len() == missing {
            break;
        }
        let failed = counts.held.get(&index);
        let wait = failed.map_or(Duration::ZERO, |pod| failures.remaining_for_index(context, pod));
        if wait.is_zero() {
            changes.create.push(pod(view, Some(index), failed));
        } else {
            changes.wait = Some(changes.wait.map_or(wait, |least| least.min(wait)));
        }
    }
    changes
}

/// A new pod. An indexed Job passes its `index` and the last pod that `failed` on that index, if any.
fn pod(view: &JobView<'_>, index: Option<i32>, failed: Option<&Arc<Pod>>) -> NewPod {
    let meta = &view.job.metadata;
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let mut pod = pods::from_template(&view.spec.template, namespace, owned_by(view.job));
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|f| f == FINALIZER) {
        finalizers.push(FINALIZER.into());
    }
    let Some(index) = index else { return pod };
    let name = meta.name.as_deref().unwrap_or_default();
    let end = format!("-{index}-");
    let start: String = name.chars().take(MAX_NAME_PREFIX - end.len()).collect();
    pod.metadata.generate_name = Some(start + &end);
    pod.metadata.labels.get_or_insert_default().insert(INDEX.into(), index.to_string());
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(INDEX.into(), index.to_string());
    if view.spec.backoff_limit_per_index.is_some() {
        let policy = view.spec.pod_failure_policy.as_ref();
        let ignored = failed.is_some_and(|pod| match_failure_policy(policy, pod).0 == FailureAction::Ignore);
        let times = |name, more: bool| failed.map_or(0, |pod| count(pod, name).saturating_add(more.into()));
        annotations.insert(FAILURES.into(), times(FAILURES, !ignored).to_string());
        if times(IGNORED, ignored) > 0 {
            annotations.insert(IGNORED.into(), times(IGNORED, ignored).to_string());
        }
    }
    if let Some(spec) = &mut pod.spec {
        spec.hostname = Some(format!("{name}-{index}"));
        spec.init_containers.iter_mut().flatten().chain(&mut spec.containers).for_each(set_index_env);
    }
    pod
}

/// Sets JOB_COMPLETION_INDEX, unless the template does.
fn set_index_env(container: &mut Container) {
    const NAME: &str = "JOB_COMPLETION_INDEX";
    let variables = container.env.get_or_insert_default();
    if variables.iter().any(|v| v.name == NAME) {
        return;
    }
    let field =
        ObjectFieldSelector { field_path: format!("metadata.labels['{INDEX}']"), ..Default::default() };
    let source = EnvVarSource { field_ref: Some(field), ..Default::default() };
    variables.push(EnvVar { name: NAME.into(), value_from: Some(source), ..Default::default() });
}
