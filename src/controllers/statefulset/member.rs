//! A pod of a StatefulSet, and what is asked of it often.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;

use super::{identity, kind::spec};
use crate::{
    controller::{Context, Plan, elapsed},
    pods,
    slim::Pod,
};

/// One replica.
pub(super) struct Member {
    pub(super) pod: Arc<Pod>,
    pub(super) ordinal: i32,
    /// Running, and ready for minReadySeconds.
    pub(super) available: bool,
    /// Being deleted.
    pub(super) going: bool,
}

impl Member {
    /// Looks at a pod; asks to look again when it becomes available.
    pub(super) fn new(
        context: &Context<'_>,
        set: &StatefulSet,
        pod: &Arc<Pod>,
        plan: &mut Plan,
    ) -> Option<Self> {
        let ordinal = identity::ordinal(set, &pod.metadata)?;
        let least = spec(set).min_ready_seconds.unwrap_or(0);
        let due = pods::available_at(pod, least, context.now).filter(|_| pods::phase(pod) == "Running");
        if let Some(at) = due.filter(|at| *at > context.now) {
            plan.requeue_in(elapsed(context.now, at));
        }
        let going = pod.metadata.deletion_timestamp.is_some();
        Some(Self { pod: pod.clone(), ordinal, available: due.is_some_and(|at| at <= context.now), going })
    }
}
