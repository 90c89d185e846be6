//! Computes the status of a StatefulSet.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetStatus};

use super::{identity, kind::spec, member::Member};
use crate::{
    common::{history::HasRevisions, pods, slim_pod::Pod},
    framework::controller::{Action, Context, Plan, update},
};

/// The update of a set's status, unless that is unchanged.
pub(super) fn write(set: &StatefulSet, status: StatefulSetStatus) -> Option<Action> {
    let is_changed = set.status.as_ref() != Some(&status);
    is_changed.then(|| update(&StatefulSet { status: Some(status), ..set.clone() }, "status"))
}

/// Counts the pods of a terminating set whose revisions the garbage collector has deleted.
pub(super) fn without_revisions(context: &Context<'_>, set: &StatefulSet, pods: &[Arc<Pod>]) -> Plan {
    let mut plan = Plan::none();
    let members: Vec<Member> =
        pods.iter().filter_map(|pod| Member::new(context, set, pod, &mut plan)).collect();
    let old = set.status.clone().unwrap_or_default();
    if let Some((current, newest)) = old.current_revision.zip(old.update_revision) {
        plan.actions.extend(write(set, of(set, &members, &current, &newest, false)));
    }
    plan
}

/// The status of a set with these pods; `rolling` is true for the RollingUpdate strategy.
pub(super) fn of(
    set: &StatefulSet,
    pods: &[Member],
    current: &str,
    newest: &str,
    rolling: bool,
) -> StatefulSetStatus {
    let count = |is: &dyn Fn(&Member) -> bool| {
        i32::try_from(pods.iter().filter(|m| is(m)).count()).unwrap_or(i32::MAX)
    };
    let of = |revision: &str| count(&|m| !m.terminating && identity::revision(&m.pod) == revision);
    let wanted = spec(set).replicas.unwrap_or(1);
    let (replicas, updated) = (count(&|_| true), of(newest));
    let ready = count(&|m| pods::phase(&m.pod) == "Running" && pods::is_ready(&m.pod));
    // The newest revision becomes the current one when all pods have it and are ready.
    let complete = rolling && [replicas, updated, ready] == [wanted; 3];
    let current = if complete { newest } else { current };
    let some = |n: i32| (n > 0).then_some(n);
    StatefulSetStatus {
        // Kubernetes includes this field even if it is zero.
        available_replicas: Some(count(&|m| m.available)),
        collision_count: set.collision_count().or(Some(0)),
        conditions: set.status.as_ref().and_then(|s| s.conditions.clone()),
        current_replicas: some(of(current)),
        current_revision: Some(current.into()),
        observed_generation: set.metadata.generation,
        ready_replicas: some(ready),
        replicas,
        update_revision: Some(newest.into()),
        updated_replicas: some(updated),
    }
}
