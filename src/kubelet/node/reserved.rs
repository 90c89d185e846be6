//! Enforces node allocatable: keeps pods from using the resources of `kubeReserved` and `systemReserved`.

use crate::{context::Context, node::machine};

/// Limits the parent cgroup of all pods to the node's capacity minus the reserved resources.
pub(crate) async fn enforce(context: &Context) {
    if !context.config.enforce_allocatable {
        return;
    }
    let all = machine::enforceable(&context.config, &context.capacity);
    if let Err(error) = context.cgroups.limit_all_pods(&all).await {
        tracing::warn!(%error, "cannot limit the cgroup of all pods: they may use reserved resources");
    }
}
