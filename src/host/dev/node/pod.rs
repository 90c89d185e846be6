//! The part of a pod that a simulated node reads, and the status that it reports. A benchmark caches 150,000 of them.

use std::net::Ipv4Addr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::{Value, json};

use super::now;

/// A pod of a simulated node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Pod {
    /// The pod's metadata.
    pub metadata: ObjectMeta,
    spec: Spec,
    status: Status,
}

client::impl_pod_resource!(Pod);

impl client::Decode for Pod {
    fn decode(json: &str) -> serde_json::Result<Self> {
        serde_json::from_str(json)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    init_containers: Vec<Container>,
    containers: Vec<Container>,
    restart_policy: String,
    host_network: bool,
    readiness_gates: Vec<Gate>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    name: String,
    image: String,
    restart_policy: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Gate {
    condition_type: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    phase: String,
    #[serde(rename = "podIP")]
    pod_ip: String,
    start_time: Option<String>,
    observed_generation: Option<i64>,
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

/// The state of a pod's containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    Succeeded,
    Failed,
}

impl Pod {
    /// The UID.
    pub(super) fn id(&self) -> &str {
        self.metadata.uid.as_deref().unwrap_or_default()
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    /// Whether its containers end by themselves, as those of a Job do.
    pub(super) fn completes(&self) -> bool {
        matches!(self.spec.restart_policy.as_str(), "Never" | "OnFailure")
    }

    fn condition(&self, kind: &str) -> &str {
        let found = self.status.conditions.iter().find(|condition| condition.kind == kind);
        found.map_or("", |condition| &condition.status)
    }

    /// The patch that brings the status to `phase`; `None` if it is current. A pod without an address keeps its last one.
    pub(super) fn status_patch(
        &self,
        phase: Phase,
        host: Ipv4Addr,
        address: Option<Ipv4Addr>,
    ) -> Option<Value> {
        let address = address.map(|own| if self.spec.host_network { host } else { own }.to_string());
        let conditions = self.changed_conditions(phase);
        let is_current = conditions.is_empty()
            && self.status.phase == format!("{phase:?}")
            && self.status.observed_generation == self.metadata.generation
            && address.as_ref().is_none_or(|address| *address == self.status.pod_ip);
        if is_current {
            return None;
        }
        let started = self.status.start_time.clone().unwrap_or_else(now);
        let of_init = |one: &Container| {
            self.container_status(
                one,
                if one.restart_policy == "Always" { phase } else { Phase::Succeeded },
                &started,
            )
        };
        let of_main = |one| self.container_status(one, phase, &started);
        let only = |ip: Value| json!([{"$patch": "replace"}, {"ip": ip}]);
        let mut status = json!({
            "phase": format!("{phase:?}"), "startTime": started, "observedGeneration": self.metadata.generation,
            "hostIP": host, "hostIPs": only(json!(host)), "conditions": conditions,
            "initContainerStatuses": Value::from_iter(self.spec.init_containers.iter().map(of_init)),
            "containerStatuses": Value::from_iter(self.spec.containers.iter().map(of_main)),
        });
        if let Some(address) = address {
            status["podIPs"] = only(json!(address));
            status["podIP"] = address.into();
        }
        Some(status)
    }

    fn changed_conditions(&self, phase: Phase) -> Vec<Value> {
        let runs = phase == Phase::Running;
        let passes_gates =
            self.spec.readiness_gates.iter().all(|gate| self.condition(&gate.condition_type) == "True");
        let wanted = [
            ("PodScheduled", true),
            ("Initialized", true),
            ("PodReadyToStartContainers", runs),
            ("ContainersReady", runs),
            ("Ready", runs && passes_gates),
        ];
        let changed = |(kind, is_true): (&str, bool)| {
            let status = if is_true { "True" } else { "False" };
            (self.condition(kind) != status)
                .then(|| json!({"type": kind, "status": status, "lastTransitionTime": now()}))
        };
        wanted.into_iter().filter_map(changed).collect()
    }

    fn container_status(&self, container: &Container, phase: Phase, started: &str) -> Value {
        let terminated = |code: u8, reason: &str| json!({"terminated": {"exitCode": code, "reason": reason, "startedAt": started, "finishedAt": now()}});
        let state = match phase {
            Phase::Running => json!({"running": {"startedAt": started}}),
            Phase::Succeeded => terminated(0, "Completed"),
            Phase::Failed => terminated(137, "Error"),
        };
        let runs = phase == Phase::Running;
        json!({
            "name": container.name, "ready": runs, "started": runs, "restartCount": 0, "state": state,
            "image": container.image, "imageID": format!("simulated://{}", container.image),
            "containerID": format!("simulated://{}-{}", self.id(), container.name),
        })
    }
}
