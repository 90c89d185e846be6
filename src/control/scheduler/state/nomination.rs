//! Unschedulable pods and their nominations: the node on which room is kept for a pod, usually while its victims
//! terminate. The driver copies a pod's nomination to its status after each failed attempt.
//!
//! Invariants:
//! - A failed attempt clears the nomination, unless it finds victims or the pod may not preempt now.
//! - When a nomination ends, the pods that waited for its room are tried again.

use std::sync::Arc;
use std::time::Duration;

use super::{Action, State};
use crate::cycle::Diagnosis;
use crate::event::Event;
use crate::extender::{self, Extender};
use crate::pod::{PendingPod, PodInfo};
use crate::preempt::{self, Candidate};
use crate::profile::Profile;

impl State {
    /// Adopts a change of `status.nominatedNodeName`, which an earlier leader or an autoscaler may have made. An
    /// unchanged field is ignored, because it may be older than this scheduler's last decision.
    pub(super) fn observe_nomination(&mut self, pod: &PendingPod, now: Duration) {
        if self.snapshot.is_assumed(pod.uid()) {
            return;
        }
        let is_changed = self.queue.pod(pod.uid()).and_then(|old| old.nominated()) != pod.nominated();
        let node = if is_changed { pod.nominated() } else { self.snapshot.nomination(pod.uid()) };
        match node.map(str::to_owned) {
            Some(node) => self.set_nomination(pod.info(), &node, now),
            None => self.clear_nomination(pod.uid(), now),
        }
    }

    fn set_nomination(&mut self, pod: &Arc<PodInfo>, node: &str, now: Duration) {
        if self.snapshot.nomination(pod.uid()) != Some(node) {
            self.clear_nomination(pod.uid(), now);
        }
        self.snapshot.nominate(pod, node);
    }

    pub(super) fn clear_nomination(&mut self, uid: &str, now: Duration) {
        if let Some(pod) = self.snapshot.clear_nomination(uid) {
            self.queue.event(&Event::PodRemoved(pod), now);
        }
    }

    /// Retries the pods that are nominated to a node which has changed or was deleted: it may no longer take them.
    pub(super) fn retry_nominated(&mut self, node: &str, now: Duration) {
        for (_, pod) in self.snapshot.nominated().filter(|(name, _)| *name == node) {
            self.queue.retry(pod.uid(), now);
        }
    }

    /// Ends the backoff of the pods that have waited for a victim. Pods of higher priority have the first claim to
    /// its room, so their backoff ends too.
    pub(super) fn on_room_freed(&mut self, gone: &Arc<PodInfo>, now: Duration) {
        let here = |(node, _): &(&str, _)| gone.is_preempted() && gone.node_name() == Some(*node);
        let waiting: Vec<_> = self.snapshot.nominated().filter(here).map(|(_, pod)| pod).collect();
        waiting.iter().for_each(|pod| self.queue.retry_now(pod.uid(), now));
        if let Some(lowest) = waiting.iter().map(|pod| pod.priority()).min() {
            self.queue.retry_now_above(lowest, &Event::PodRemoved(gone.clone()), now);
        }
    }

    pub(super) fn on_unschedulable(
        &mut self,
        pod: Arc<PendingPod>,
        profile: &Profile,
        diagnosis: &Diagnosis,
        now: Duration,
    ) -> Action {
        let mut rejected_by = diagnosis.plugins();
        if rejected_by.contains(extender::NAME) || !profile.has_exact_hints() {
            // No queueing hint is reliable here, so any event requeues the pod.
            rejected_by.clear();
        }
        self.queue.unschedulable(pod.uid(), rejected_by, now);
        let message = diagnosis.message();
        if diagnosis.nodes == 0 || !profile.preempts {
            self.clear_nomination(pod.uid(), now);
            return Action::Refuse { pod, message, plan: None };
        }
        if let Err(why) = preempt::eligible(&self.snapshot, &pod, diagnosis) {
            return Action::Refuse { pod, message: format!("{message} {why}"), plan: None };
        }
        let has_a_say = |one: &Extender| !one.file.preempt_verb.is_empty() && one.is_interested(&pod);
        match preempt::candidates(&self.snapshot, &pod, profile, diagnosis) {
            Ok(candidates) if self.settings.extenders.iter().any(has_a_say) => {
                self.consulting = true;
                Action::Preempt { pod, message, candidates }
            }
            candidates => self.nominate(pod, message, candidates, now),
        }
    }

    /// Continues with the preemption candidates that the extenders kept. `None` if the pod was deleted or
    /// bound.
    pub(crate) fn on_preemption_results(
        &mut self,
        pod: Arc<PendingPod>,
        message: String,
        candidates: Result<Vec<Candidate>, String>,
        now: Duration,
    ) -> Option<Action> {
        self.consulting = false;
        self.queue.pod(pod.uid())?;
        Some(self.nominate(pod, message, candidates, now))
    }

    /// Reports a pod as unschedulable, and nominates it to the best candidate node. Pods of lower priority lose
    /// their nomination to that node, and look for another at once.
    fn nominate(
        &mut self,
        pod: Arc<PendingPod>,
        message: String,
        candidates: Result<Vec<Candidate>, String>,
        now: Duration,
    ) -> Action {
        let plan = match candidates.and_then(preempt::best) {
            Ok(plan) => plan,
            Err(why) => {
                self.clear_nomination(pod.uid(), now);
                return Action::Refuse { pod, message: format!("{message} {why}"), plan: None };
            }
        };
        let rivals = self
            .snapshot
            .nominated()
            .filter(|(node, other)| *node == plan.node && other.priority() < pod.priority());
        for other in rivals.map(|(_, other)| other.clone()).collect::<Vec<_>>() {
            self.clear_nomination(other.uid(), now);
            self.queue.retry_now(other.uid(), now);
        }
        self.set_nomination(pod.info(), &plan.node, now);
        Action::Refuse { pod, message, plan: Some(plan) }
    }
}

#[cfg(test)]
mod tests;
