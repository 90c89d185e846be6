//! Delays the start of a pod's sandbox or container until self-fencing permits it.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::shared::Shared;
use crate::{fence::StartDecision, pod::events::record_event};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until the pod may start a process. Returns an error message if the pod begins to terminate first.
pub(super) async fn wait_until_allowed(shared: &Shared, pod: &Pod) -> Result<(), &'static str> {
    let context = &shared.context;
    let Some(fence) = context.fence.as_ref().filter(|fence| fence.track(pod, &context.config.cgroups)) else {
        return Ok(());
    };
    let warn = |message: String| record_event(context, pod, None, true, "SelfFenced", message);
    let mut is_reported = false;
    loop {
        match fence.check_start(context.cluster.as_ref(), pod).await {
            Ok(StartDecision::Granted) => return Ok(()),
            Ok(StartDecision::Restored) => {
                warn(
                    "Starting the pod again: it was stopped because the node did not renew its Lease".into(),
                );
                return Ok(());
            }
            Err(error) if !is_reported => {
                is_reported = true;
                warn(format!("Self-fencing does not permit the pod to start: {}", error.chain()));
            }
            Ok(StartDecision::Refused) | Err(_) => {}
        }
        let waited = shared.termination.run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL)).await;
        waited.ok_or("the pod is being deleted")?;
    }
}
