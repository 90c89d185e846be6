//! Keeps pods away from the memory and CPU time that `kubeReserved` and `systemReserved` set aside.

use crate::{context::Context, node::machine};

/// Limits the cgroup of all pods to the node's capacity less what is reserved.
pub(crate) async fn enforce(context: &Context) {
    if !context.config.enforce_allocatable {
        return;
    }
    let all = machine::enforceable(&context.config, &context.capacity);
    if let Err(error) = context.cgroups.enclose(&all).await {
        tracing::warn!(%error, "cannot limit the cgroup of all pods: they may use reserved resources");
    }
}
