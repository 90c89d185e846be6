//! The Job controller: runs pods until enough of them have succeeded.
//!
//! Invariants:
//! - The status is written before pod finalizers are removed, and those are removed before pods are created or deleted.
//! - A Job finishes only after its last pod has stopped and been counted.

mod backoff;
mod conditions;
mod counts;
mod indexes;
mod manage;
mod orphans;
mod policy;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
mod view;

use std::{sync::Arc, time::Duration};

use k8s_openapi::{
    api::batch::v1::{Job, JobStatus},
    apimachinery::pkg::apis::meta::v1::Time,
};

use crate::{
    common::{
        ages::Ages,
        ownership, pods, select,
        slim_pod::{ContainerStatus, Pod},
    },
    framework::{
        controller::{
            Action, Answer, Context, Controller, Key, Plan, Question, Severity, Target, event, json, update,
        },
        store::{Change, Index, Stores},
    },
};
use backoff::{Failures, is_stopping};
pub(crate) use conditions::finished;
use conditions::{FAILURE_REASONS, Outcome, OutcomeInputs, Termination, is_true, set, termination};
use counts::{Counts, size};
use manage::{PodChanges, manage};
use view::{FINALIZER, JobView, is_tracked};

/// Retry delay while a live read is inconclusive or the cache is behind.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The controller, with the ages of Job starts and the recent pod failures.
#[derive(Default)]
pub(crate) struct Jobs {
    started: Ages,
    failed: Failures,
}

/// A terminating namespace accepts no replacement for a held pod, and deletes its Jobs only after their pods.
fn is_namespace_terminating(context: &Context<'_>, view: &JobView<'_>) -> bool {
    let name = view.job.metadata.namespace.as_deref().unwrap_or_default();
    context.stores.namespaces.named("", name).is_some_and(|one| one.metadata.deletion_timestamp.is_some())
}

impl Controller for Jobs {
    fn observe(&self, _: &Stores, change: &Change, _: Duration) {
        if let Change::Pod(d) = change
            && d.new.is_none()
        {
            self.failed.forget_pod(&d.key());
        }
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        let orphans = stores.pods.all().into_iter().filter_map(|pod| orphans::key_of(stores, &pod));
        stores.jobs.keys().into_iter().chain(orphans).collect()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::Job(d) => {
                let left = d.old.iter().flat_map(|job| orphans::orphans_of(stores, job));
                std::iter::once(d.key()).chain(left).collect()
            }
            Change::Namespace(d)
                if d.differs(|namespace| namespace.metadata.deletion_timestamp.is_some()) =>
            {
                stores.jobs.within(&d.key().name).iter().map(|job| Key::of_meta(&job.metadata)).collect()
            }
            Change::Pod(d) => {
                let namespace = d.key().namespace;
                let owners = d.both().filter_map(|p| ownership::owner_name(&p.metadata, "Job"));
                let mut keys: Vec<Key> = owners.map(|name| Key::new(namespace.clone(), name)).collect();
                keys.dedup();
                if let Some(pod) = &d.new {
                    keys.extend(orphans::key_of(stores, pod));
                    keys.extend(orphans::adopters(stores, pod));
                }
                keys
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        if let Some(plan) = orphans::reconcile(context, key) {
            return plan;
        }
        let job = context.stores.jobs.get(key);
        let Some(job) = job.filter(|job| finished(job).is_none()) else {
            self.started.forget(key);
            self.failed.forget(key);
            return Plan::of(
                context
                    .stores
                    .jobs
                    .get(key)
                    .map(|job| release_remaining_pods(context, &job))
                    .unwrap_or_default(),
            );
        };
        let Some(view) = JobView::of(&job).filter(|view| !view.is_foreign()) else { return Plan::none() };
        if !matches!(view.spec.completion_mode.as_deref(), None | Some("NonIndexed" | "Indexed")) {
            let text = "Skipped Job sync because completion mode is unknown".to_owned();
            return Plan::of(vec![event(&*job, Severity::Warning, "UnknownCompletionMode", text)]);
        }
        self.sync_job(context, &view)
    }
}

/// Removes the tracking finalizer from the remaining pods of a finished Job.
fn release_remaining_pods(context: &Context<'_>, job: &Job) -> Vec<Action> {
    if JobView::of(job).is_none_or(|view| view.is_foreign()) {
        return Vec::new();
    }
    let pods = context.stores.pods.by(Index::Owner, job.metadata.uid.as_deref().unwrap_or_default());
    let left = pods.iter().filter(|p| is_tracked(&p.metadata)).map(|p| orphans::release(p));
    batch(left.collect()).into_iter().collect()
}

fn batch(actions: Vec<Action>) -> Option<Action> {
    if actions.is_empty() { None } else { Some(Action::Batch(actions)) }
}

/// The Job's pods. `Err` is a plan that must run first.
fn claim(context: &Context<'_>, view: &JobView<'_>) -> Result<Vec<Arc<Pod>>, Plan> {
    let meta = &view.job.metadata;
    let selector = view.spec.selector.as_ref();
    let Some(selector) = selector.filter(|s| !select::is_empty(s)) else { return Err(Plan::none()) };
    let store = &context.stores.pods;
    let owned = store.by(Index::Owner, meta.uid.as_deref().unwrap_or_default());
    let orphans = store.by(Index::Orphan, meta.namespace.as_deref().unwrap_or_default());
    let fits = |pod: &Pod| select::matches(selector, pod.labels());
    ownership::claim_with_finalizer(context, view.job, fits, owned, orphans, Some(FINALIZER))
}

impl Jobs {
    fn sync_job(&self, context: &Context<'_>, view: &JobView<'_>) -> Plan {
        let all = match claim(context, view) {
            Ok(all) => all,
            Err(first) => return first,
        };
        let mut counts = match Counts::count_pods(context, view, &all) {
            Ok(counts) => counts,
            Err(questions) => return Plan::ask(questions),
        };
        self.failed.observe(view, &all);
        let mut plan = Plan::none();
        let active: Vec<&Arc<Pod>> = all.iter().filter(|p| pods::is_active(p)).collect();
        let facts = OutcomeInputs {
            // The pods of a suspended Job are deleted in this pass.
            active: if view.is_suspended() { 0 } else { size(active.len()) },
            restarts: active.iter().map(|p| restarts(p)).fold(0, i32::saturating_add),
            is_late: self.is_late(context, view, &mut plan),
        };
        let ending = termination(view, &counts, &facts);
        if ending.is_some() || is_namespace_terminating(context, view) {
            counts.record_held_pods();
        }
        let changes = match &ending {
            _ if view.is_deleting() || is_namespace_terminating(context, view) => PodChanges::default(),
            Some((Outcome::FailureTarget, ..)) => PodChanges::default(),
            None if !view.is_suspended() => manage(context, &self.failed, view, &counts, &all),
            _ => {
                PodChanges { delete: active.iter().map(|p| (*p).clone()).collect(), ..PodChanges::default() }
            }
        };
        if !changes.create.is_empty()
            && let Some(first) = is_behind(context, view)
        {
            return first;
        }
        if let Some(wait) = changes.wait {
            plan.requeue_in(wait);
        }
        if counts.unsure {
            plan.requeue_in(RETRY_DELAY);
        }
        let (status, events) = report(context, view, &counts, &all, ending.as_ref());
        if Some(&status) != view.job.status.as_ref() {
            plan.act(update(&Job { status: Some(status), ..view.job.clone() }, "status"));
        }
        plan.actions.extend(events);
        plan.actions.extend(batch(counts.release.iter().map(|p| orphans::release(p)).collect()));
        if matches!(ending, Some((Outcome::FailureTarget, ..))) && !view.is_deleting() {
            // These pods keep their finalizers: a pod that is stopped because its Job failed counts as
            // failed.
            plan.actions.extend(batch(active.iter().map(|p| ownership::delete(view.job, p)).collect()));
        }
        apply(view, &changes, &active, &mut plan);
        plan
    }

    /// Whether `activeDeadlineSeconds` has passed. If not, requeues for the deadline.
    fn is_late(&self, context: &Context<'_>, view: &JobView<'_>, plan: &mut Plan) -> bool {
        if view.spec.active_deadline_seconds == Some(0) {
            return !view.is_suspended();
        }
        let started = view.job.status.as_ref().and_then(|s| s.start_time.as_ref());
        // A Job that is being resumed still has its old start time.
        if view.is_suspended() || is_true(&view.status(), "Suspended").is_some() {
            return false;
        }
        let deadline = view.spec.active_deadline_seconds;
        let Some((started, deadline)) = started.zip(deadline) else { return false };
        let age = self.started.of(context, &Key::of_meta(&view.job.metadata), started.0);
        let left = meta::time::seconds(deadline).saturating_sub(age);
        if !left.is_zero() {
            plan.requeue_in(left);
        }
        left.is_zero()
    }
}

/// The plan to return instead of creating pods, unless a live read shows that the cached Job is current. A
/// newer version may be complete.
fn is_behind(context: &Context<'_>, view: &JobView<'_>) -> Option<Plan> {
    let question = Question::Get(Target::of(view.job));
    match context.answers.get(&question) {
        None => Some(Plan::ask(vec![question])),
        Some(Answer::Meta(live)) if live.resource_version == view.job.metadata.resource_version => None,
        Some(_) => Some(Plan { requeue: Some(RETRY_DELAY), ..Plan::none() }),
    }
}

/// Creates and deletes pods, and adds the tracking finalizer to active pods that lack it.
fn apply(view: &JobView<'_>, changes: &PodChanges, active: &[&Arc<Pod>], plan: &mut Plan) {
    let is_deleted = |pod: &Arc<Pod>| changes.delete.iter().any(|d| Arc::ptr_eq(d, pod));
    let is_new = |pod: &&&Arc<Pod>| !is_tracked(&pod.metadata) && !view.is_deleting() && !is_deleted(pod);
    plan.actions.extend(batch(active.iter().filter(is_new).map(|p| orphans::track(p)).collect()));
    // Remove the finalizer first, so that a deleted excess pod does not count as failed.
    let tracked = changes.delete.iter().filter(|p| is_tracked(&p.metadata));
    plan.actions.extend(batch(tracked.map(|p| orphans::release(p)).collect()));
    plan.actions.extend(batch(changes.delete.iter().map(|p| ownership::delete(view.job, p)).collect()));
    let create = |pod| ownership::create(view.job, json(pod));
    plan.actions.extend(batch(changes.create.iter().map(create).collect()));
}

fn restarts(pod: &Pod) -> i32 {
    let Some(status) = &pod.status else { return 0 };
    let containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    containers.map(|c: &ContainerStatus| c.restart_count).fold(0, i32::saturating_add)
}

/// The status after this pass, and the events that go with it.
fn report(
    context: &Context<'_>,
    view: &JobView<'_>,
    counts: &Counts,
    all: &[Arc<Pod>],
    ending: Option<&Termination>,
) -> (JobStatus, Vec<Action>) {
    let mut status = view.status();
    let mut events = Vec::new();
    let active: Vec<&Arc<Pod>> = all.iter().filter(|p| pods::is_active(p)).collect();
    let stopping = all.iter().filter(|p| is_stopping(p)).count();
    let some = |count: i32| (count > 0).then_some(count);
    status.active = some(size(active.len()));
    status.ready = Some(size(active.iter().filter(|p| pods::is_ready(p)).count()));
    status.terminating = Some(size(stopping));
    status.succeeded = some(counts.succeeded);
    status.failed = some(counts.failed);
    status.uncounted_terminated_pods = Some(counts.uncounted());
    if view.is_indexed() {
        status.completed_indexes = Some(counts.completed.to_string()).filter(|text| !text.is_empty());
        let failed = view.spec.backoff_limit_per_index.map(|_| counts.failed_indexes.to_string());
        status.failed_indexes = failed;
    }
    // The API server requires a start time of every finished Job, even of one that was always suspended.
    if (!view.is_suspended() || ending.is_some()) && status.start_time.is_none() {
        status.start_time = Some(Time(context.now));
    }
    if let Some((outcome, reason, message)) = ending {
        let (first, last) = outcome.conditions();
        set(&mut status, first, true, (reason, message), context.now);
        if active.is_empty() && stopping == 0 && counts.is_fully_counted() {
            set(&mut status, last, true, (reason, message), context.now);
            events.push(finish(context, view, *outcome, (reason, message), &mut status));
        }
        return (status, events);
    }
    let (reason, message, occasion) = if view.is_suspended() {
        ("JobSuspended", "Job suspended", "Suspended")
    } else {
        ("JobResumed", "Job resumed", "Resumed")
    };
    if set(&mut status, "Suspended", view.is_suspended(), (reason, message), context.now) {
        events.push(event(view.job, Severity::Normal, occasion, message.to_owned()));
        if !view.is_suspended() {
            status.start_time = Some(Time(context.now));
        }
    }
    (status, events)
}

/// Sets the completion time of a successful Job, and returns the final event.
fn finish(
    context: &Context<'_>,
    view: &JobView<'_>,
    outcome: Outcome,
    (reason, message): (&str, &str),
    status: &mut JobStatus,
) -> Action {
    if outcome == Outcome::SuccessCriteriaMet {
        // The completion time must not precede the start time, even if the clock was set back.
        let started = status.start_time.as_ref().map_or(context.now, |t| t.0);
        status.completion_time = Some(Time(context.now.max(started)));
        return event(view.job, Severity::Normal, "Completed", "Job completed".to_owned());
    }
    let reason = FAILURE_REASONS.iter().find(|known| **known == reason).copied().unwrap_or("Failed");
    event(view.job, Severity::Warning, reason, message.to_owned())
}
