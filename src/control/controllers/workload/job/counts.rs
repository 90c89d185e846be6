//! Counts the finished pods of a Job.
//!
//! A finished pod is added to `uncountedTerminatedPods`, then loses its finalizer, then moves to the counters. Each pod
//! is counted exactly once, even after a crash at any step. If a new leader's stores lag behind the Job, a live read
//! shows whether a pod still has its finalizer.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use k8s_openapi::{api::batch::v1::UncountedTerminatedPods, apimachinery::pkg::apis::meta::v1::ObjectMeta};

use super::{
    backoff::{PodOutcome, attempts, finished_at, pod_outcome},
    indexes::Indexes,
    policy::{FailureAction, match_failure_policy},
    view::{FAILURES, JobView, count, is_tracked},
};
use crate::{
    common::{pods, slim_pod::Pod},
    framework::{
        controller::{Answer, Context, Key, MAX_LISTED, Question, Resource, Target},
        store::version,
    },
};

/// Maximum size of `uncountedTerminatedPods`, which keeps the status small.
const MAX_UNCOUNTED: usize = 500;

/// A finished pod that the status does not record yet.
struct FinishedPod {
    pod: Arc<Pod>,
    end: PodOutcome,
    verdict: FailureAction,
}

/// The Job's pod counts after this pass.
#[derive(Default)]
pub(super) struct Counts {
    indexed: bool,
    /// Number of succeeded pods; for an indexed Job, of completed indexes.
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    /// UIDs of the pods in `uncountedTerminatedPods`.
    pub(super) uncounted_succeeded: Vec<String>,
    pub(super) uncounted_failed: Vec<String>,
    pub(super) completed: Indexes,
    pub(super) failed_indexes: Indexes,
    /// Pods whose finalizer is removed after the status is written.
    pub(super) release: Vec<Arc<Pod>>,
    /// The last failed pod of each index that has no replacement yet. It keeps its finalizer, because its
    /// annotations hold the index's failure count.
    pub(super) held: BTreeMap<i32, Arc<Pod>>,
    /// Finished pods that are not recorded yet, because they are held or `uncountedTerminatedPods` is full.
    later: Vec<FinishedPod>,
    /// The failure message, if a pod matched a `FailJob` rule.
    pub(super) fatal: Option<String>,
    /// Whether a live read was inconclusive.
    pub(super) unsure: bool,
}

impl Counts {
    /// Counts the Job's pods, which are given in `all`. `Err` lists the API reads whose results are still
    /// needed.
    pub(super) fn count_pods(
        context: &Context<'_>,
        view: &JobView<'_>,
        all: &[Arc<Pod>],
    ) -> Result<Self, Vec<Question>> {
        let mut live =
            Live { context, view, version: version(&view.job.metadata), questions: vec![], unsure: false };
        let mut counts = Self::from_status(view);
        counts.count_released(all, &mut live);
        let ended = counts.collect_finished(view, all, &mut live);
        if !live.questions.is_empty() {
            return Err(live.questions);
        }
        counts.unsure = live.unsure;
        counts.fatal = ended.iter().find(|e| e.verdict == FailureAction::FailJob).map(|e| {
            let policy = view.spec.pod_failure_policy.as_ref();
            match_failure_policy(policy, &e.pod).1
        });
        if counts.indexed {
            counts.index(view, all, &ended);
        }
        for ended in ended {
            let held = view.index(&ended.pod).and_then(|index| counts.held.get(&index));
            if held.is_some_and(|pod| Arc::ptr_eq(pod, &ended.pod)) {
                counts.later.push(ended);
            } else {
                counts.add_uncounted(ended);
            }
        }
        Ok(counts)
    }

    /// The counts in the Job's status.
    fn from_status(view: &JobView<'_>) -> Self {
        let status = view.status();
        let notes = status.uncounted_terminated_pods.unwrap_or_default();
        let below = view.spec.completions.unwrap_or(0);
        let indexes = |text: Option<String>| Indexes::parse(&text.unwrap_or_default(), below);
        Self {
            indexed: view.is_indexed(),
            succeeded: status.succeeded.unwrap_or(0),
            failed: status.failed.unwrap_or(0),
            uncounted_succeeded: notes.succeeded.unwrap_or_default(),
            uncounted_failed: notes.failed.unwrap_or_default(),
            completed: indexes(status.completed_indexes),
            failed_indexes: indexes(status.failed_indexes),
            ..Self::default()
        }
    }

    /// Moves uncounted pods whose finalizer has been removed to the counters.
    fn count_released(&mut self, all: &[Arc<Pod>], live: &mut Live<'_>) {
        let known: HashMap<Option<&String>, bool> =
            all.iter().map(|pod| (pod.metadata.uid.as_ref(), is_tracked(&pod.metadata))).collect();
        let mut count = |notes: &mut Vec<String>, counter: &mut i32| {
            let before = notes.len();
            notes.retain(|uid| known.get(&Some(uid)).copied().unwrap_or_else(|| !live.has_lost(uid)));
            *counter = counter.saturating_add(size(before - notes.len()));
        };
        count(&mut self.uncounted_succeeded, &mut self.succeeded);
        count(&mut self.uncounted_failed, &mut self.failed);
    }

    /// The finished pods that are not yet in `uncountedTerminatedPods`. For those that are, the finalizer's
    /// removal is repeated.
    fn collect_finished(
        &mut self,
        view: &JobView<'_>,
        all: &[Arc<Pod>],
        live: &mut Live<'_>,
    ) -> Vec<FinishedPod> {
        let noted: HashSet<&String> = self.uncounted_succeeded.iter().chain(&self.uncounted_failed).collect();
        let mut ended = Vec::new();
        for pod in all.iter().filter(|p| is_tracked(&p.metadata)) {
            if pod.metadata.uid.as_ref().is_some_and(|uid| noted.contains(uid)) {
                self.release.push(pod.clone());
                continue;
            }
            let Some(end) = pod_outcome(view, pod).filter(|_| live.is_tracked(pod)) else { continue };
            let verdict = match end {
                PodOutcome::Failed => match_failure_policy(view.spec.pod_failure_policy.as_ref(), pod).0,
                _ => FailureAction::Count,
            };
            // An indexed Job that was scaled down ignores the pods of removed indexes.
            let end = if self.indexed && view.index(pod).is_none() { PodOutcome::Dropped } else { end };
            ended.push(FinishedPod { pod: pod.clone(), end, verdict });
        }
        ended
    }

    /// Updates the completed and failed indexes, and holds the last failed pod of each index that will be
    /// retried.
    fn index(&mut self, view: &JobView<'_>, all: &[Arc<Pod>], ended: &[FinishedPod]) {
        let of = |end: PodOutcome| ended.iter().filter(move |e| e.end == end);
        // A failed index is final: the API server rejects an index that is both failed and completed.
        let succeeded = of(PodOutcome::Succeeded).filter_map(|e| view.index(&e.pod));
        self.completed = self.completed.with(succeeded.filter(|index| !self.failed_indexes.has(*index)));
        self.succeeded = self.completed.total();
        let Some(limit) = view.spec.backoff_limit_per_index else { return };
        let is_last = |e: &&FinishedPod| match e.verdict {
            FailureAction::Ignore => false,
            FailureAction::FailIndex => true,
            FailureAction::Count | FailureAction::FailJob => count(&e.pod, FAILURES) >= limit,
        };
        // A pod that is stopped because its Job has failed does not fail its index.
        let is_own_fault =
            |e: &&FinishedPod| !view.is_failing() || e.pod.metadata.deletion_timestamp.is_none();
        let failed =
            of(PodOutcome::Failed).filter(is_last).filter(is_own_fault).filter_map(|e| view.index(&e.pod));
        let failed: Vec<i32> = failed.filter(|index| !self.completed.has(*index)).collect();
        self.failed_indexes = self.failed_indexes.with(failed);
        let active = all.iter().filter(|p| pods::is_active(p)).filter_map(|p| view.index(p));
        let settled = self.completed.and(&self.failed_indexes).with(active);
        for failed in of(PodOutcome::Failed).filter(|_| !view.is_deleting()) {
            let Some(index) = view.index(&failed.pod).filter(|index| !settled.has(*index)) else { continue };
            let rank = |pod: &Pod| (attempts(pod), finished_at(pod));
            let held = self.held.entry(index).or_insert_with(|| failed.pod.clone());
            if rank(&failed.pod) > rank(held) {
                *held = failed.pod.clone();
            }
        }
    }

    fn add_uncounted(&mut self, ended: FinishedPod) {
        if self.uncounted_succeeded.len() + self.uncounted_failed.len() >= MAX_UNCOUNTED {
            self.later.push(ended);
            return;
        }
        let uid = ended.pod.metadata.uid.clone().unwrap_or_default();
        match ended.end {
            // `completedIndexes` already records this pod.
            PodOutcome::Succeeded if self.indexed => {}
            PodOutcome::Succeeded => self.uncounted_succeeded.push(uid),
            PodOutcome::Failed if ended.verdict != FailureAction::Ignore => self.uncounted_failed.push(uid),
            PodOutcome::Failed | PodOutcome::Dropped => {}
        }
        self.release.push(ended.pod);
    }

    /// Records the held pods too, because the Job is finishing and no index will be retried.
    pub(super) fn record_held_pods(&mut self) {
        self.held.clear();
        std::mem::take(&mut self.later).into_iter().for_each(|ended| self.add_uncounted(ended));
    }

    /// Number of succeeded pods (or indexes), including uncounted ones.
    pub(super) fn successes(&self) -> i32 {
        let later = self.later.iter().filter(|e| e.end == PodOutcome::Succeeded && !self.indexed).count();
        self.succeeded.saturating_add(size(self.uncounted_succeeded.len() + later))
    }

    /// Number of failures that count against the backoff limit, including uncounted ones.
    pub(super) fn failures(&self) -> i32 {
        let counts = |e: &&FinishedPod| e.end == PodOutcome::Failed && e.verdict != FailureAction::Ignore;
        self.failed
            .saturating_add(size(self.uncounted_failed.len() + self.later.iter().filter(counts).count()))
    }

    /// Whether nothing is left to be counted.
    pub(super) fn is_fully_counted(&self) -> bool {
        let notes = self.uncounted_succeeded.len() + self.uncounted_failed.len();
        notes == 0 && self.later.is_empty() && !self.unsure
    }

    pub(super) fn uncounted(&self) -> UncountedTerminatedPods {
        let some = |uids: &Vec<String>| Some(uids.clone()).filter(|uids| !uids.is_empty());
        UncountedTerminatedPods {
            succeeded: some(&self.uncounted_succeeded),
            failed: some(&self.uncounted_failed),
        }
    }
}

/// Converts a length to the API's integer type.
pub(super) fn size(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Reads pod state that is at least as new as the Job's resourceVersion, from the store or by a live read.
struct Live<'a> {
    context: &'a Context<'a>,
    view: &'a JobView<'a>,
    version: u64,
    questions: Vec<Question>,
    unsure: bool,
}

impl Live<'_> {
    /// Whether `pod`, whose cached copy has the tracking finalizer, still has it on the API server.
    fn is_tracked(&mut self, pod: &Pod) -> bool {
        if self.context.stores.pods.has_seen(&Key::of_meta(&pod.metadata), self.version) {
            return true;
        }
        let is_so = |live: &ObjectMeta| live.uid == pod.metadata.uid && is_tracked(live);
        self.ask(Question::Get(Target::of(pod)), |answer| match answer {
            Answer::Meta(live) => Some(is_so(live)),
            Answer::Absent => Some(false),
            _ => None,
        })
    }

    /// Whether an uncounted pod that is not in the store has lost its finalizer.
    fn has_lost(&mut self, uid: &str) -> bool {
        if self.context.stores.pods.has_seen(&Key::default(), self.version) {
            return true;
        }
        let namespace = self.view.job.metadata.namespace.clone().unwrap_or_default();
        let question = Question::List { resource: Resource::of::<Pod>(), namespace };
        self.ask(question, |answer| match answer {
            Answer::Metas(list) => match list.iter().find(|meta| meta.uid.as_deref() == Some(uid)) {
                Some(live) => Some(!is_tracked(live)),
                // A full page is inconclusive. With this many pods, a watch event will soon bring the store
                // up to date.
                None => (list.len() < MAX_LISTED).then_some(true),
            },
            _ => None,
        })
    }

    fn ask(&mut self, question: Question, read: impl Fn(&Answer) -> Option<bool>) -> bool {
        let Some(answer) = self.context.answers.get(&question) else {
            if !self.questions.contains(&question) {
                self.questions.push(question);
            }
            return false;
        };
        let known = read(answer);
        self.unsure |= known.is_none();
        known.unwrap_or(false)
    }
}
