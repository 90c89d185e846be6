//! One reconciliation of a StatefulSet: maintains its replicas, deletes excess pods, then advances the rolling update.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use k8s_openapi::{
    api::apps::v1::{ControllerRevision, RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde_json::json;

use super::{
    claims::{self, Claims},
    identity,
    kind::{failure_message, outcome_events, spec, success_message, updated},
    member::Member,
    rollout::{self, Replica},
    status,
};
use crate::{
    common::{
        backoff::Backoff,
        history::{self, History},
        losses::Losses,
        pods,
        slim_pod::Pod,
    },
    framework::controller::{
        Action, Context, Key, OutcomeEvents, Plan, Resource, Severity, Target, delete_with_events, event,
        json,
    },
};

/// At most this many creates or deletes in one pass.
const MAX_BURST: usize = 500;

/// The delays of replacements, for all sets.
#[derive(Default)]
pub(super) struct Delays {
    pub(super) failed: Backoff,
    pub(super) lost: Losses,
}

pub(super) struct Pass<'a> {
    context: &'a Context<'a>,
    set: &'a StatefulSet,
    history: &'a History,
    delays: &'a Delays,
    /// The revision of the pods below the partition.
    current: &'a ControllerRevision,
    newest: &'a ControllerRevision,
    /// In the order of their ordinals.
    pods: Vec<Member>,
    plan: Plan,
}

impl<'a> Pass<'a> {
    /// `None` if the set has no revision, which happens only while it is being deleted.
    pub(super) fn new(
        context: &'a Context<'a>,
        set: &'a StatefulSet,
        history: &'a History,
        delays: &'a Delays,
        pods: &[Arc<Pod>],
    ) -> Option<Self> {
        let newest = history.newest()?;
        let current = set.status.as_ref().and_then(|s| history.named(s.current_revision.as_deref()?));
        let mut plan = Plan::none();
        let mut pods: Vec<Member> =
            pods.iter().filter_map(|p| Member::new(context, set, p, &mut plan)).collect();
        pods.sort_by_key(|m| m.ordinal);
        Some(Self { context, set, history, delays, current: current.unwrap_or(newest), newest, pods, plan })
    }

    fn spec(&self) -> &'a StatefulSetSpec {
        spec(self.set)
    }

    fn is_ordered(&self) -> bool {
        self.spec().pod_management_policy.as_deref() != Some("Parallel")
    }

    /// The parameters of a rolling update; `None` for the OnDelete strategy.
    fn rolling(&self) -> Option<RollingUpdateStatefulSetStrategy> {
        let strategy = self.spec().update_strategy.clone().unwrap_or_default();
        if strategy.type_.as_deref() == Some("OnDelete") {
            return None;
        }
        Some(strategy.rolling_update.unwrap_or_default())
    }

    /// The first ordinal, the first ordinal to update, and the ordinal after the last.
    fn bounds(&self) -> (i32, i32, i32) {
        let start = identity::start(self.spec());
        let partition = self.rolling().and_then(|r| r.partition).unwrap_or(0);
        let end = start.saturating_add(self.spec().replicas.unwrap_or(1));
        (start, start.saturating_add(partition), end)
    }

    pub(super) fn run(mut self) -> Plan {
        self.report();
        if self.set.metadata.deletion_timestamp.is_none() {
            // This does not wait for unready pods: the user may be about to delete the set.
            if self.release_claims() {
                return self.plan;
            }
            self.reclaim();
            let halted = !self.ensure_replicas() && self.is_ordered();
            if halted || !self.scale_down() {
                self.roll(halted);
            }
            let in_use = |r: &ControllerRevision| {
                let name = history::name(r);
                name == history::name(self.current)
                    || self.pods.iter().any(|m| identity::revision(&m.pod) == name)
            };
            self.plan.actions.extend(self.history.truncate(self.set, in_use));
        }
        self.plan
    }

    /// Updates the status. It describes the current pods, so it is written before they are changed.
    fn report(&mut self) {
        let current = history::name(self.current);
        let newest = history::name(self.newest);
        let status = status::of(self.set, &self.pods, current, newest, self.rolling().is_some());
        self.plan.actions.extend(status::write(self.set, status));
    }

    /// Releases the claims that are to be retained. Returns whether there were any.
    fn release_claims(&mut self) -> bool {
        let (ordinals, patches): (Vec<i32>, Vec<Action>) =
            claims::release(self.context.stores, self.set).into_iter().unzip();
        self.batch(patches);
        let changed = self.pods.iter().filter(|m| ordinals.contains(&m.ordinal));
        self.plan
            .actions
            .extend(changed.map(|m| updated(self.set, &identity::pod_name(self.set, m.ordinal))));
        !ordinals.is_empty()
    }

    /// Corrects the owners of all replicas' claims. This waits for no pod: after a scale-down is undone, a claim that
    /// its pod still owns would be deleted with that pod.
    fn reclaim(&mut self) {
        let (start, _, end) = self.bounds();
        for member in self.pods.iter().filter(|m| (start..end).contains(&m.ordinal)) {
            let patches =
                claims::set_claim_owners(self.context, self.set, member.ordinal, &member.pod, false);
            if !patches.is_empty() {
                self.plan.actions.extend(patches);
                self.plan.act(updated(self.set, &identity::pod_name(self.set, member.ordinal)));
            }
        }
    }

    /// Creates missing pods and replaces finished ones. Returns true if all replicas exist and, with OrderedReady, are
    /// available.
    fn ensure_replicas(&mut self) -> bool {
        let (start, _, end) = self.bounds();
        let mut missing = Vec::new();
        let mut deletes = Vec::new();
        let mut complete = true;
        let mut fixes = Vec::new();
        let mut waits = Vec::new();
        let known: BTreeMap<i32, &Member> = self.pods.iter().map(|m| (m.ordinal, m)).collect();
        for ordinal in start..end {
            let done = match known.get(&ordinal) {
                Some(member) if !member.terminating && pods::is_finished(&member.pod) => {
                    match self.replacement_backoff(member) {
                        Duration::ZERO => deletes.push(self.delete(&member.pod)),
                        wait => waits.push(wait),
                    }
                    false
                }
                Some(member) => self.repair_replica(member, &mut fixes),
                None => {
                    missing.push((ordinal, claims::prepare(self.context.stores, self.set, ordinal, None)));
                    false
                }
            };
            complete &= done;
            if (!done && self.is_ordered()) || missing.len() >= MAX_BURST {
                break;
            }
        }
        waits.into_iter().for_each(|wait| self.plan.requeue_in(wait));
        self.batch(deletes);
        self.plan.actions.extend(fixes);
        self.create_replicas(missing);
        complete
    }

    /// Creates pods and their claims. Each pod follows its own claims, so that a rejected claim of a higher ordinal does
    /// not hold it back.
    fn create_replicas(&mut self, mut missing: Vec<(i32, Claims)>) {
        if missing.is_empty() {
            return;
        }
        let key = Key::of_meta(&self.set.metadata);
        let replicas = self.spec().replicas.unwrap_or(1);
        let held = self.delays.lost.hold(&key, replicas, self.context.uptime, &mut self.plan);
        missing.truncate(missing.len().saturating_sub(held));
        let mut alone = Vec::new();
        let mut with_claims = Vec::new();
        for (ordinal, claims) in missing {
            match claims {
                Claims::Create(claims) if claims.is_empty() => alone.push(self.create(ordinal)),
                Claims::Create(claims) => with_claims.extend([Action::Batch(claims), self.create(ordinal)]),
                Claims::Terminating(claim) => {
                    let pod = identity::pod_name(self.set, ordinal);
                    let text =
                        failure_message(self.set, "create", &pod, &format!("pvc {claim} is being deleted"));
                    self.plan.act(event(self.set, Severity::Warning, "FailedCreate", text));
                }
                Claims::Orphaned => {}
            }
        }
        self.batch(alone);
        self.plan.actions.extend(with_claims);
    }

    /// The backoff before a finished pod is replaced. There is none if the replacement has a different revision.
    fn replacement_backoff(&self, member: &Member) -> Duration {
        if identity::revision(&member.pod) != history::name(self.revision(member.ordinal)) {
            return Duration::ZERO;
        }
        let set = Key::of_meta(&self.set.metadata);
        let pod = identity::pod_name(self.set, member.ordinal);
        self.delays.failed.next(&set, &pod, self.context.uptime)
    }

    /// The revision for a new pod of this ordinal.
    fn revision(&self, ordinal: i32) -> &'a ControllerRevision {
        if self.is_held_back(ordinal) { self.current } else { self.newest }
    }

    /// Whether an ordinal keeps the current revision. A RollingUpdate strategy without `rollingUpdate` has no partition:
    /// while an updated pod is unavailable, the number of other replicas with the current revision takes its place.
    fn is_held_back(&self, ordinal: i32) -> bool {
        let (start, first_updated, end) = self.bounds();
        let has_partition = self.spec().update_strategy.as_ref().is_some_and(|s| s.rolling_update.is_some());
        if has_partition || self.rolling().is_none() {
            return ordinal < first_updated;
        }
        let newest = history::name(self.newest);
        let is_suspect = |m: &Member| !m.available && identity::revision(&m.pod) == newest;
        if history::name(self.current) == newest || !self.pods.iter().any(is_suspect) {
            return false;
        }
        let is_current =
            |m: &&Member| !m.terminating && identity::revision(&m.pod) == history::name(self.current);
        let others = self.pods.iter().filter(|m| m.ordinal != ordinal && (start..end).contains(&m.ordinal));
        usize::try_from(ordinal - start).is_ok_and(|index| others.filter(is_current).nth(index).is_some())
    }

    /// Restores a replica's missing claims and labels. Returns true if higher ordinals need not wait for it.
    fn repair_replica(&self, member: &Member, actions: &mut Vec<Action>) -> bool {
        let pod = &*member.pod;
        if member.terminating {
            return !self.is_ordered();
        }
        if pods::phase(pod) == "Pending"
            && let Claims::Create(claims) =
                claims::prepare(self.context.stores, self.set, member.ordinal, Some(pod))
        {
            actions.extend(claims);
        }
        if let Some(labels) = identity::missing_labels(self.set, pod, member.ordinal) {
            let patch = json!({"metadata": {"uid": pod.metadata.uid, "labels": labels}});
            actions.push(Action::Patch { target: Target::of(pod), subresource: "", patch });
            actions.push(updated(self.set, &identity::pod_name(self.set, member.ordinal)));
        }
        member.available || !self.is_ordered()
    }

    /// Deletes excess pods: all at once or, with OrderedReady, one at a time from the highest ordinal. Returns true if
    /// the rolling update must wait for them.
    fn scale_down(&mut self) -> bool {
        let (start, _, end) = self.bounds();
        let condemned: Vec<&Member> =
            self.pods.iter().rev().filter(|m| !(start..end).contains(&m.ordinal)).collect();
        let mut victims: Vec<&Member> =
            condemned.iter().copied().filter(|m| !m.terminating).take(MAX_BURST).collect();
        if self.is_ordered() {
            let first = condemned.first().filter(|m| !m.terminating);
            // Keep an unavailable pod while another excess pod with a lower ordinal is unavailable too,
            // because the lower pod may depend on it.
            let halted = |m: &Member| {
                !m.available && condemned.iter().any(|other| !other.available && other.ordinal < m.ordinal)
            };
            victims = first.into_iter().copied().filter(|m| !halted(m)).collect();
        }
        // Any excess pod may be deleted by someone else before its turn.
        let handed = condemned
            .iter()
            .flat_map(|m| claims::set_claim_owners(self.context, self.set, m.ordinal, &m.pod, true))
            .collect();
        let found = !condemned.is_empty();
        let deletes = victims.iter().map(|m| self.delete(&m.pod)).collect();
        self.batch(handed);
        self.batch(deletes);
        found && self.is_ordered()
    }

    /// Deletes pods of old revisions, as the strategy allows. Their replacements get the newest revision.
    fn roll(&mut self, broken_only: bool) {
        let Some(rolling) = self.rolling() else { return };
        let (start, _, end) = self.bounds();
        let newest = history::name(self.newest);
        // A finished pod counts as missing.
        let counts = |m: &&Member| (start..end).contains(&m.ordinal) && !pods::is_finished(&m.pod);
        let inside = self.pods.iter().filter(counts);
        let replicas: Vec<Replica> = inside
            .map(|m| Replica {
                ordinal: m.ordinal,
                // With OrderedReady, Kubernetes waits indefinitely for an unready pod; Trireme waits until it is stuck.
                stale: identity::revision(&m.pod) != newest
                    && !self.is_held_back(m.ordinal)
                    && !(m.recovering && self.is_ordered()),
                available: m.available,
                terminating: m.terminating,
            })
            .collect();
        let total = self.spec().replicas.unwrap_or(1);
        let limit = rolling
            .max_unavailable
            .as_ref()
            .and_then(|m| pods::resolve_int_or_percent(m, total, true))
            .unwrap_or(1)
            .max(1);
        // With OrderedReady, missing pods do not count: they are waiting for the existing pods to become available.
        let present = i32::try_from(replicas.len()).unwrap_or(total);
        let missing = if self.is_ordered() { 0 } else { total - present };
        let chosen = rollout::replace(&replicas, missing, limit, broken_only);
        let victims = self.pods.iter().filter(|m| chosen.contains(&m.ordinal));
        let deletes = victims.map(|m| self.delete(&m.pod)).collect();
        self.batch(deletes);
    }

    fn batch(&mut self, actions: Vec<Action>) {
        if !actions.is_empty() {
            self.plan.act(Action::Batch(actions));
        }
    }

    fn create(&self, ordinal: i32) -> Action {
        let pod = identity::pod(self.set, self.revision(ordinal), ordinal);
        Action::Create {
            resource: Resource::of::<Pod>(),
            object: json(&pod),
            outcome_events: Some(self.pod_events(
                "create",
                ("SuccessfulCreate", "FailedCreate"),
                &pod.metadata,
            )),
            exists_ok: false,
        }
    }

    fn delete(&self, pod: &Pod) -> Action {
        delete_with_events(
            pod,
            Some(self.pod_events("delete", ("SuccessfulDelete", "FailedDelete"), &pod.metadata)),
        )
    }

    fn pod_events(
        &self,
        verb: &str,
        (success_reason, failure_reason): (&'static str, &'static str),
        pod: &ObjectMeta,
    ) -> OutcomeEvents {
        let name = pod.name.as_deref().unwrap_or_default();
        outcome_events(
            self.set,
            (success_reason, success_message(self.set, verb, name)),
            (failure_reason, failure_message(self.set, verb, name, "{}")),
        )
    }
}
