//! The pods that run on a simulated node, and the decision what to report for each. No I/O.
//!
//! Invariant: no two running pods of a node have the same address.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use serde_json::Value;
use tokio::time::Instant;

use super::Config;
use super::pod::{Phase, Pod};

/// A running pod.
#[derive(Clone, Debug)]
pub struct Sandbox {
    /// The pod's last known state.
    pub pod: Arc<Pod>,
    /// The pod's address.
    pub address: Ipv4Addr,
    /// The time of its SIGTERM.
    stopping: Option<Instant>,
}

/// The state of a node's runtime.
#[derive(Debug, Default)]
pub struct Sandboxes {
    /// The running pods, by UID.
    pub running: BTreeMap<String, Sandbox>,
    /// Addresses are given out in turn, as host-local does.
    last_address: Option<Ipv4Addr>,
}

/// The next write for a pod.
#[derive(Debug)]
pub(super) enum Report {
    Status(Value),
    Removal,
}

impl Sandboxes {
    /// Starts and ends sandboxes for all pods of the node, and returns what the API has yet to learn. `range` is the
    /// Node's podCIDR.
    pub(super) fn sync(
        &mut self,
        config: &Config,
        range: Option<Ipv4Net>,
        pods: &[Arc<Pod>],
    ) -> Vec<(Arc<Pod>, Report)> {
        self.running.retain(|uid, _| pods.iter().any(|pod| pod.id() == uid));
        pods.iter().filter_map(|pod| Some((pod.clone(), self.sync_pod(config, range, pod)?))).collect()
    }

    /// Whether a grace period is running.
    pub(super) fn is_stopping(&self) -> bool {
        self.running.values().any(|sandbox| sandbox.stopping.is_some())
    }

    fn sync_pod(&mut self, config: &Config, range: Option<Ipv4Net>, pod: &Arc<Pod>) -> Option<Report> {
        let status = |phase, address| pod.status_patch(phase, config.address, address).map(Report::Status);
        if let Some(grace) = pod.metadata.deletion_grace_period_seconds {
            if let Some(sandbox) = self.running.get_mut(pod.id()).filter(|_| config.ignores_sigterm)
                && sandbox.stopping.get_or_insert_with(Instant::now).elapsed().as_secs()
                    < grace.unsigned_abs()
            {
                return None;
            }
            self.running.remove(pod.id());
            if pod.has_ended() {
                return (grace > 0).then_some(Report::Removal);
            }
            // A Job must not count a pod that was deleted as a success.
            let is_clean = !config.ignores_sigterm && !pod.completes();
            return status(if is_clean { Phase::Succeeded } else { Phase::Failed }, None);
        }
        if pod.has_ended() {
            self.running.remove(pod.id());
            return None;
        }
        let address = match self.running.get(pod.id()) {
            Some(sandbox) => sandbox.address,
            None => self.next_address(range?)?,
        };
        self.running.insert(pod.id().into(), Sandbox { pod: pod.clone(), address, stopping: None });
        status(if pod.completes() { Phase::Succeeded } else { Phase::Running }, Some(address))
    }

    fn next_address(&mut self, range: Ipv4Net) -> Option<Ipv4Addr> {
        // The first address is the gateway's.
        let all = range.hosts().skip(1);
        let later = all.clone().filter(|address| Some(*address) > self.last_address);
        let is_free = |address: &Ipv4Addr| self.running.values().all(|sandbox| sandbox.address != *address);
        let address = later.chain(all).find(is_free)?;
        self.last_address = Some(address);
        Some(address)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    fn pod(uid: &str, spec: Value, status: Value, grace: Option<i64>) -> Arc<Pod> {
        let metadata = json!({"uid": uid, "deletionGracePeriodSeconds": grace});
        Arc::new(
            serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap(),
        )
    }

    /// The report for each pod, on a node with five addresses. A removal is `"removed"`.
    fn sync(all: &mut Sandboxes, ignores_sigterm: bool, pods: &[Arc<Pod>]) -> Vec<Value> {
        let address = Ipv4Addr::new(198, 18, 0, 1);
        let config = Config {
            name: "n".into(),
            address,
            lease: Duration::ZERO,
            delay: Duration::ZERO,
            ignores_sigterm,
        };
        let value = |(_, report)| if let Report::Status(status) = report { status } else { "removed".into() };
        all.sync(&config, "10.244.0.0/29".parse().ok(), pods).into_iter().map(value).collect()
    }

    fn report(spec: Value, status: Value, grace: Option<i64>) -> Value {
        sync(&mut Sandboxes::default(), false, &[pod("a", spec, status, grace)]).pop().unwrap_or_default()
    }

    #[test]
    fn a_pod_runs_completes_or_ends() {
        for (policy, before, grace, expect) in [
            ("Always", "Pending", None, json!("Running")),
            ("Never", "Pending", None, json!("Succeeded")),
            ("OnFailure", "Pending", None, json!("Succeeded")),
            ("Always", "Failed", None, Value::Null),
            ("Always", "Running", Some(30), json!("Succeeded")),
            ("Never", "Pending", Some(30), json!("Failed")),
            ("Always", "Succeeded", Some(30), json!("removed")),
            ("Always", "Succeeded", Some(0), Value::Null),
        ] {
            let got = report(json!({"restartPolicy": policy}), json!({"phase": before}), grace);
            assert_eq!(got.get("phase").unwrap_or(&got), &expect, "{policy} {before} {grace:?}");
        }
    }

    #[test]
    fn a_current_status_is_not_reported_again_and_a_gate_decides_readiness() {
        let spec = json!({"readinessGates": [{"conditionType": "example.com/gate"}]});
        let mut status = report(spec.clone(), json!({}), None);
        assert_eq!(status["conditions"][4]["status"], "False");
        assert_eq!(report(spec.clone(), status.clone(), None), Value::Null);
        status["conditions"]
            .as_array_mut()
            .unwrap()
            .push(json!({"type": "example.com/gate", "status": "True"}));
        let ready = &report(spec, status, None)["conditions"][0];
        assert_eq!((&ready["type"], &ready["status"]), (&json!("Ready"), &json!("True")));
    }

    #[test]
    fn only_sidecars_among_the_init_containers_run() {
        let spec = json!({"initContainers": [{"name": "a"}, {"name": "b", "restartPolicy": "Always"}], "hostNetwork": true});
        let status = report(spec, json!({}), None);
        assert_eq!(status["initContainerStatuses"][0]["state"]["terminated"]["exitCode"], 0);
        assert_eq!(status["initContainerStatuses"][1]["ready"], true);
        assert_eq!(status["podIP"], "198.18.0.1");
    }

    #[test]
    fn a_pod_waits_for_a_free_address() {
        let pods = ["a", "b", "c", "d", "e", "f"].map(|uid| pod(uid, json!({}), json!({}), None));
        let mut all = Sandboxes::default();
        let mut addresses =
            |pods| Vec::from_iter(sync(&mut all, false, pods).iter().map(|one| one["podIP"].clone()));
        assert_eq!(addresses(&pods[..]), [2, 3, 4, 5, 6].map(|last| format!("10.244.0.{last}")));
        assert_eq!(addresses(&pods[1..]), [3, 4, 5, 6, 2].map(|last| format!("10.244.0.{last}")));
    }

    #[tokio::test(start_paused = true)]
    async fn a_container_that_ignores_sigterm_runs_for_its_grace_period() {
        let mut all = Sandboxes::default();
        sync(&mut all, true, &[pod("a", json!({}), json!({}), None)]);
        let deleted = [pod("a", json!({}), json!({}), Some(3))];
        assert!(sync(&mut all, true, &deleted).is_empty() && all.is_stopping());
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(sync(&mut all, true, &deleted)[0]["phase"], "Failed");
        assert!(all.running.is_empty());
    }
}
