//! Enforces node allocatable: keeps pods from using the resources of `kubeReserved` and `systemReserved`.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::{
    context::Context,
    node::{machine, usage},
};

/// Limits the parent cgroup of all pods to the node's capacity minus the reserved resources.
pub(crate) async fn enforce(context: &Context) {
    if !context.config.enforce_allocatable {
        return;
    }
    let mut capacity = context.capacity.clone();
    let pids = usage::processes().filter(|_| context.config.reserved.contains_key("pid"));
    capacity.extend(pids.map(|(max, _)| ("pid".to_owned(), Quantity(max.to_string()))));
    let all = machine::enforceable(&context.config, &capacity);
    if let Err(error) = context.cgroups.limit_all_pods(&all).await {
        tracing::warn!(%error, "cannot limit the cgroup of all pods: they may use reserved resources");
    }
}
