//! The steps in which a pod gets its devices. A plugin that hangs must not delay the pod's deletion.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::shared::{Outcome, Shared};
use crate::{
    Error,
    context::Context,
    devices::proto::plugin::Edits,
    error::Result,
    pod::{events::record_event, machine::Failure},
    runtime::docker,
};

const CANCELLED: &str = "the pod is being deleted";

/// Prepares the pod's ResourceClaims, before its sandbox.
pub(super) async fn prepare(shared: &Shared, pod: &Pod) -> Outcome {
    let (context, reason) = (&shared.context, "FailedPrepareDynamicResources");
    let prepared =
        shared.termination.run_until_cancelled(context.devices.prepare(&*context.cluster, pod)).await;
    prepared.ok_or_else(|| Failure::new(reason, CANCELLED))?.map_err(|error| {
        let text = format!("Failed to prepare dynamic resources: {}", error.chain());
        record_event(context, pod, None, true, reason, text.clone());
        Failure::new(reason, text)
    })
}

/// Gives a container its devices, before it is created.
pub(super) async fn give(
    shared: &Shared,
    pod: &Pod,
    container: &Container,
) -> std::result::Result<Vec<Edits>, Failure> {
    let (context, reason) = (&shared.context, "CreateContainerConfigError");
    let give = async {
        let all = context.devices.give(&*context.cluster, pod, container).await?;
        check_cdi(context, &all).await.map(|()| all)
    };
    let given = shared.termination.run_until_cancelled(give).await;
    given.ok_or_else(|| Failure::new(reason, CANCELLED))?.map_err(|error| Failure::new(reason, error.chain()))
}

/// Refuses a device that the runtime would silently leave out.
async fn check_cdi(context: &Context, all: &[Edits]) -> Result<()> {
    let Some(name) = all.iter().find_map(Edits::needed_cdi_name) else { return Ok(()) };
    if context.host.runtime != docker::NAME && context.runtime.has_cdi().await? {
        return Ok(());
    }
    Err(Error::Plugin(format!(
        "the device {name} needs CDI, which {} does not have: use containerd 2, or 1.7 with enable_cdi = true",
        context.runtime_version
    )))
}
