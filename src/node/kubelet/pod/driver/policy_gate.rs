//! Delays the start of a container until kube-proxy enforces its pod's NetworkPolicies (`--network-policy-gate-file`).
//!
//! kube-proxy writes the file after it has applied the rules. Each line is `*` for all pods, `UID` for a pod that no
//! policy selects, or `UID ADDRESS`. Policies do not apply to the host's network, and static pods must start without
//! the API server, so such pods never wait.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::shared::Shared;
use crate::{
    cluster::mirrors::is_static,
    podspec::{spec, uid},
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time after which the start fails, so that the pod's status and an event give the reason.
const TIMEOUT: Duration = Duration::from_secs(20);
const NOT_ENFORCED: &str =
    "kube-proxy has not applied the NetworkPolicies for this pod yet: see its log on this node";

/// Waits until the pod, whose sandbox has these addresses, may start a container.
pub(super) async fn wait_until_enforced(
    shared: &Shared,
    pod: &Pod,
    ips: &[String],
) -> Result<(), &'static str> {
    let is_exempt = is_static(pod) || spec(pod).host_network == Some(true);
    let Some(file) = shared.context.config.policy_gate.as_ref().filter(|_| !is_exempt) else { return Ok(()) };
    let admitted = async {
        while !admits(&std::fs::read_to_string(file).unwrap_or_default(), uid(pod), ips) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let waited = shared.termination.run_until_cancelled(tokio::time::timeout(TIMEOUT, admitted)).await;
    waited.ok_or("the pod is being deleted")?.map_err(|_| NOT_ENFORCED)
}

fn admits(gate: &str, uid: &str, ips: &[String]) -> bool {
    gate.lines().any(|line| match line.split_once(' ') {
        Some((listed, address)) => listed == uid && ips.iter().any(|ip| ip == address),
        None => line == "*" || line == uid,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_needs_its_own_line_with_its_current_address() {
        for (gate, expect) in [
            ("", false),
            ("*\n", true),
            ("other\nmine\n", true),
            ("mine 10.244.1.2\n", true),
            ("mine 10.244.1.20\n", false),
            ("other 10.244.1.2\n", false),
        ] {
            assert_eq!(admits(gate, "mine", &["10.244.1.2".into()]), expect, "{gate}");
        }
    }
}
