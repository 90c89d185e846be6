//! The API server's rule for container states: a container that has terminated stays so, unless its restart policy
//! restarts it. A status that breaks the rule is rejected as a whole.

use k8s_openapi::api::core::v1::{Container, ContainerStatus, PodSpec};

use super::containers::exit_code;
use crate::{pod::machine::restarts_by_rule, podspec::find};

fn may_restart(spec: &PodSpec, container: &Container, exit_code: i32) -> bool {
    let policy = container.restart_policy.as_ref().or(spec.restart_policy.as_ref());
    match policy.map_or("Always", String::as_str) {
        "Always" => true,
        "OnFailure" if exit_code != 0 => true,
        _ => restarts_by_rule(container, exit_code),
    }
}

/// Returns `new`, or `prior` if the rule forbids the change. That happens when the runtime has lost a container, and
/// while an init container runs again in a new sandbox.
pub(super) fn allowed(
    spec: &PodSpec,
    prior: Option<ContainerStatus>,
    new: ContainerStatus,
) -> ContainerStatus {
    let is_final = |code| find(spec, &new.name).is_none_or(|container| !may_restart(spec, container, code));
    let stays = prior.filter(|prior| exit_code(&new).is_none() && exit_code(prior).is_some_and(is_final));
    stays.unwrap_or(new)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn terminated_containers_run_again_only_by_their_policy() {
        let check = |policy: &str, mut container: Value, code: i32, runs: bool| {
            container["name"] = json!("c");
            let spec = json!({"restartPolicy": policy, "containers": [], "initContainers": [container]});
            let status = |state: Value| serde_json::from_value(json!({"name": "c", "state": state})).unwrap();
            let prior = status(json!({"terminated": {"exitCode": code}}));
            let shown =
                allowed(&serde_json::from_value(spec).unwrap(), Some(prior), status(json!({"running": {}})));
            assert_eq!(exit_code(&shown).is_none(), runs, "{policy} {container} {code}");
        };
        check("Always", json!({}), 0, true);
        check("OnFailure", json!({}), 1, true);
        check("OnFailure", json!({}), 0, false);
        check("Never", json!({}), 1, false);
        check("Never", json!({"restartPolicy": "Always"}), 0, true);
        let rules = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
        check("Always", json!({"restartPolicy": "Never", "restartPolicyRules": rules}), 42, true);
        check("Always", json!({"restartPolicy": "Never", "restartPolicyRules": rules}), 1, false);
    }
}
