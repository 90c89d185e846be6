//! Writes to the status of pods: why one is not scheduled, its nominated node, and the condition of a victim, which
//! is then deleted. Each write names the pod's UID, because a StatefulSet may have replaced the pod.

use client::{Client, EventType, RequestError};
use jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use serde_json::{Value, json};

use super::{Driver, pods_api};
use crate::pod::{DISRUPTION_TARGET, PREEMPTION, PendingPod, PodInfo};
use crate::preempt::Plan;

const UNSCHEDULABLE: &str = "Unschedulable";

impl Driver {
    /// Reports that no node fits. The caller holds a request permit.
    pub(super) async fn report_unschedulable(&self, client: &Client, pod: &PendingPod, message: &str) {
        self.report_failure(client, pod, UNSCHEDULABLE, message).await;
    }

    /// Reports that an extender, or the binding of the pod or of its volumes, has failed.
    pub(super) async fn report_error(&self, client: &Client, pod: &PendingPod, message: &str) {
        let _permit = self.inner.requests.acquire().await;
        self.report_failure(client, pod, "SchedulerError", message).await;
    }

    async fn report_failure(&self, client: &Client, pod: &PendingPod, reason: &str, message: &str) {
        self.record_event(pod, pod, EventType::Warning, "FailedScheduling", message);
        let (newest, nominated) = {
            let state = self.state();
            (state.queue.pod(pod.uid()).cloned(), state.snapshot.nomination(pod.uid()).map(str::to_owned))
        };
        let Some(pod) = newest else { return };
        let Some(status) = failure_status(&pod, reason, message, nominated.as_deref()) else { return };
        // A binding whose response was lost may have succeeded, and a bound pod must not get this condition.
        let version = pod.pod().metadata.resource_version.as_deref().filter(|_| reason != UNSCHEDULABLE);
        if !patch_status(client, &pod, version, status).await {
            self.change(|state, now| state.queue.retry(pod.uid(), now));
        }
    }

    /// Publishes the node of a pod whose binding must wait, so that an autoscaler does not remove that node and
    /// the next leader selects it again.
    pub(super) async fn report_expected_node(&self, client: &Client, pod: &PendingPod, node: &str) {
        if pod.nominated() != Some(node) {
            let _permit = self.inner.requests.acquire().await;
            patch_status(client, pod, None, json!({"nominatedNodeName": node})).await;
        }
    }

    /// Marks and deletes the victims of `pod`.
    pub(super) async fn preempt(&self, client: &Client, pod: &PendingPod, plan: &Plan) {
        self.inner.metrics.preempted(plan.victims.len());
        for victim in plan.victims.iter().filter(|victim| !victim.is_preempted()) {
            match evict(client, victim, pod.scheduler_name()).await {
                Ok(()) => {
                    let message = format!("Preempted by pod {} on node {}", pod.uid(), plan.node);
                    self.record_event(pod, victim, EventType::Normal, "Preempted", message);
                }
                Err(error) => {
                    tracing::warn!(victim = victim.name(), %error, "could not preempt");
                    self.change(|state, now| state.queue.retry(pod.uid(), now));
                }
            }
        }
    }
}

async fn evict(client: &Client, victim: &PodInfo, scheduler: &str) -> Result<(), RequestError> {
    let message = format!("{scheduler}: preempting to accommodate a higher priority pod");
    let condition = condition(victim, DISRUPTION_TARGET, "True", PREEMPTION, &message);
    patch_status(client, victim, None, json!({"conditions": [condition]})).await;
    let preconditions =
        Some(Preconditions { uid: Some(victim.uid().to_owned()), ..Preconditions::default() });
    let parameters = DeleteParams { preconditions, ..DeleteParams::default() };
    pods_api(client, victim).delete(victim.name(), &parameters).await.map(drop).map_err(RequestError::from)
}

fn condition(pod: &PodInfo, kind: &str, status: &str, reason: &str, message: &str) -> Value {
    json!({
        "type": kind,
        "status": status,
        "reason": reason,
        "message": message,
        "observedGeneration": pod.generation(),
        "lastProbeTime": null,
        "lastTransitionTime": Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
    })
}

/// The change to the status of a pod whose attempt has failed; `None` if the status is up to date.
fn failure_status(pod: &PendingPod, reason: &str, message: &str, nominated: Option<&str>) -> Option<Value> {
    let mut conditions = pod.pod().status.iter().flat_map(|status| status.conditions.iter().flatten());
    let refused = conditions.find(|c| c.type_ == "PodScheduled" && c.status == "False");
    let is_current = refused
        .is_some_and(|c| c.message.as_deref() == Some(message) && c.observed_generation == pod.generation());
    if is_current && pod.nominated() == nominated {
        return None;
    }
    let mut condition = condition(pod, "PodScheduled", "False", reason, message);
    if let (Some(fields), Some(_)) = (condition.as_object_mut(), refused) {
        // The condition's status is unchanged, so `lastTransitionTime` must not change.
        fields.remove("lastTransitionTime");
    }
    Some(json!({"conditions": [condition], "nominatedNodeName": nominated}))
}

/// Returns whether the status was written. `version` is a precondition.
async fn patch_status(client: &Client, pod: &PodInfo, version: Option<&str>, status: Value) -> bool {
    let mut patch = json!({"metadata": {"uid": pod.uid()}, "status": status});
    if let Some(version) = version {
        patch["metadata"]["resourceVersion"] = version.into();
    }
    let patch = Patch::Strategic(patch);
    let written = pods_api(client, pod).patch_status(pod.name(), &PatchParams::default(), &patch).await;
    let log =
        |error: &RequestError| tracing::debug!(pod = pod.name(), %error, "could not write the pod's status");
    written.map_err(RequestError::from).inspect_err(log).is_ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::failure_status;
    use crate::testing::{MakePod, pod};

    #[test]
    fn the_status_is_written_only_when_it_changes() {
        let status = |pod: &MakePod, message, node| {
            failure_status(&pod.clone().pending(), "Unschedulable", message, node)
        };
        let fresh = pod("p").set("/metadata/generation", 1);
        let first = status(&fresh, "why", Some("w1")).unwrap();
        assert_eq!(first["conditions"][0]["reason"], "Unschedulable");
        assert_eq!(first["conditions"][0]["observedGeneration"], 1);
        assert_eq!(first["nominatedNodeName"], "w1");
        let told = fresh.set("/status", first);
        assert_eq!(status(&told, "why", Some("w1")), None);
        assert_eq!(status(&told, "why", None).unwrap().get("nominatedNodeName"), Some(&Value::Null));
        assert_eq!(
            status(&told, "other", Some("w1")).unwrap()["conditions"][0].get("lastTransitionTime"),
            None
        );
        let edited = told.set("/metadata/generation", 2);
        assert_eq!(
            status(&edited, "why", Some("w1")).unwrap()["conditions"][0]["observedGeneration"],
            json!(2)
        );
    }
}
