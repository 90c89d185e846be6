//! A pod of a StatefulSet, with common predicates.

use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::StatefulSet;

use super::{identity, kind::spec};
use crate::{
    common::{pods, slim_pod::Pod},
    framework::controller::{Context, Plan, elapsed},
};

/// How long a running pod may be unready before it counts as stuck.
const RECOVERY_TIMEOUT: SignedDuration = SignedDuration::from_secs(60);

/// One replica.
pub(super) struct Member {
    pub(super) pod: Arc<Pod>,
    pub(super) ordinal: i32,
    /// Running, and ready for minReadySeconds.
    pub(super) available: bool,
    /// Running, and either ready but not yet available, or unready for less than [`RECOVERY_TIMEOUT`].
    pub(super) recovering: bool,
    /// Being deleted.
    pub(super) terminating: bool,
}

impl Member {
    /// Classifies a pod, and requeues the set for the time when the pod becomes available or stuck.
    pub(super) fn new(
        context: &Context<'_>,
        set: &StatefulSet,
        pod: &Arc<Pod>,
        plan: &mut Plan,
    ) -> Option<Self> {
        let ordinal = identity::ordinal(set, &pod.metadata)?;
        let least = spec(set).min_ready_seconds.unwrap_or(0);
        let running = pods::phase(pod) == "Running";
        let due = pods::available_at(pod, least, context.now).filter(|_| running);
        let available = due.is_some_and(|at| at <= context.now);
        let changed = pods::condition(pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
        // The node's clock may be ahead.
        let lately = changed.filter(|at| context.now.duration_since(at.0).abs() < RECOVERY_TIMEOUT);
        let stuck = lately
            .filter(|_| running && due.is_none())
            .and_then(|at| at.0.checked_add(RECOVERY_TIMEOUT).ok());
        for at in due.into_iter().chain(stuck).filter(|at| *at > context.now) {
            plan.requeue_in(elapsed(context.now, at));
        }
        let terminating = pod.metadata.deletion_timestamp.is_some();
        let recovering = stuck.is_some() || (due.is_some() && !available);
        Some(Self { pod: pod.clone(), ordinal, available, recovering, terminating })
    }
}
