//! `podFailurePolicy` and `successPolicy`: which rule a failed pod, or the set of completed indexes, matches first.

use k8s_openapi::api::batch::v1::{
    PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyOnPodConditionsPattern,
    SuccessPolicy,
};

use super::indexes::Indexes;
use crate::{
    common::{
        pods,
        slim_pod::{ContainerStatus, Pod},
    },
    framework::controller::Key,
};

/// The action of the first rule that matches a failed pod.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FailureAction {
    /// The failure counts against the backoff limits; also the default if no rule matches.
    Count,
    /// The failure is not counted.
    Ignore,
    /// The pod's index fails without further retries.
    FailIndex,
    /// The whole Job fails.
    FailJob,
}

/// Matches a failed pod against the policy. The message names the matching rule.
pub(super) fn match_failure_policy(policy: Option<&PodFailurePolicy>, pod: &Pod) -> (FailureAction, String) {
    let rules = policy.into_iter().flat_map(|p| &p.rules).enumerate();
    for (place, rule) in rules {
        let why = match (&rule.on_exit_codes, &rule.on_pod_conditions) {
            (Some(codes), _) => exit(codes, pod),
            (None, Some(patterns)) => condition(patterns, pod),
            (None, None) => None,
        };
        let verdict = match rule.action.as_str() {
            "Count" => FailureAction::Count,
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => FailureAction::FailJob,
            // Skip unknown actions, which a later API version may add.
            _ => continue,
        };
        if let Some(why) = why {
            return (verdict, format!("{why} matching {} rule at index {place}", rule.action));
        }
    }
    (FailureAction::Count, String::new())
}

fn exit(codes: &PodFailurePolicyOnExitCodesRequirement, pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let code = |c: &ContainerStatus| Some(c.state.as_ref()?.terminated.as_ref()?.exit_code);
    let fits = |(container, code): &(&ContainerStatus, i32)| {
        let named = codes.container_name.as_ref().is_none_or(|name| *name == container.name);
        let listed = codes.values.contains(code);
        *code != 0 && named && (codes.operator == "In" && listed || codes.operator == "NotIn" && !listed)
    };
    let (container, code) = containers.filter_map(|c| Some((c, code(c)?))).find(fits)?;
    let key = Key::of_meta(&pod.metadata);
    Some(format!("Container {} for pod {key} failed with exit code {code}", container.name))
}

fn condition(patterns: &[PodFailurePolicyOnPodConditionsPattern], pod: &Pod) -> Option<String> {
    let fits = |pattern: &&PodFailurePolicyOnPodConditionsPattern| {
        let wanted = pattern.status.as_deref().unwrap_or("True");
        pods::condition(pod, &pattern.type_).is_some_and(|c| c.status == wanted)
    };
    let found = patterns.iter().find(fits)?;
    Some(format!("Pod {} has condition {}", Key::of_meta(&pod.metadata), found.type_))
}

/// A message that names the first success rule that the completed indexes satisfy, if any.
pub(super) fn match_success_policy(policy: Option<&SuccessPolicy>, completed: &Indexes) -> Option<String> {
    let enough = |rule: &k8s_openapi::api::batch::v1::SuccessPolicyRule| {
        let wanted = rule.succeeded_indexes.as_ref().map(|text| Indexes::parse(text, i32::MAX));
        match (&wanted, rule.succeeded_count) {
            (None, None) => false,
            (None, Some(count)) => completed.total() >= count,
            (Some(wanted), count) => completed.common(wanted) >= count.unwrap_or(wanted.total()),
        }
    };
    let place = policy.filter(|_| completed.total() > 0)?.rules.iter().position(enough)?;
    Some(format!("Matched rules at index {place}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn failed_pods() {
        let check = |rules: Value, expect: FailureAction, why: &str| {
            let status = json!({"conditions": [{"type": "DisruptionTarget", "status": "True"}],
                "containerStatuses": [
                    {"name": "log", "state": {"terminated": {"exitCode": 0}}},
                    {"name": "main", "state": {"terminated": {"exitCode": 42}}}],
                "initContainerStatuses": [{"name": "init", "state": {"terminated": {"exitCode": 3}}}]});
            let pod = json!({"metadata": {"name": "p", "namespace": "ns"}, "status": status});
            let policy: PodFailurePolicy = serde_json::from_value(json!({"rules": rules})).unwrap();
            let found = match_failure_policy(Some(&policy), &serde_json::from_value(pod).unwrap());
            assert_eq!(found, (expect, why.to_owned()), "{rules}");
        };
        let exit = |operator: &str, values: &[i32], container: Option<&str>| {
            let codes = json!({"operator": operator, "values": values, "containerName": container});
            json!([{"action": "FailJob", "onExitCodes": codes}])
        };
        let main = "Container main for pod ns/p failed with exit code 42 matching FailJob rule at index 0";
        let init = "Container init for pod ns/p failed with exit code 3 matching FailJob rule at index 0";
        check(json!([]), FailureAction::Count, "");
        check(exit("In", &[1, 42], None), FailureAction::FailJob, main);
        check(exit("In", &[1], None), FailureAction::Count, "");
        check(exit("NotIn", &[1], None), FailureAction::FailJob, main);
        // Exit code 0 never matches, regardless of the listed values.
        check(exit("NotIn", &[1], Some("log")), FailureAction::Count, "");
        check(exit("NotIn", &[42], None), FailureAction::FailJob, init);
        check(exit("Near", &[42], None), FailureAction::Count, "");
        let on = |kind: &str, status: &str| json!([{"type": kind, "status": status}]);
        let disrupted = "Pod ns/p has condition DisruptionTarget matching Ignore rule at index 1";
        check(
            json!([{"action": "FailJob", "onPodConditions": on("DisruptionTarget", "False")},
                {"action": "Ignore", "onPodConditions": on("DisruptionTarget", "True")}]),
            FailureAction::Ignore,
            disrupted,
        );
    }

    #[test]
    fn success() {
        let check = |rule: Value, completed: &str, expect: bool| {
            let policy: SuccessPolicy = serde_json::from_value(json!({"rules": [rule]})).unwrap();
            let found = match_success_policy(Some(&policy), &Indexes::parse(completed, 100));
            assert_eq!(found.is_some(), expect, "{rule} {completed}");
        };
        check(json!({"succeededCount": 2}), "4", false);
        check(json!({"succeededCount": 2}), "4,9", true);
        check(json!({"succeededIndexes": "1-3"}), "1,2,9", false);
        check(json!({"succeededIndexes": "1-3"}), "0-5", true);
        check(json!({"succeededIndexes": "1-4", "succeededCount": 3}), "1,3,5", false);
        check(json!({"succeededIndexes": "1-4", "succeededCount": 2}), "1,3,5", true);
        check(json!({}), "1", false);
    }
}
