//! `pods/eviction`: a deletion that PodDisruptionBudgets may delay (429).
//!
//! A budget's `status.disruptionsAllowed` is decremented in a conditional write before the pod is deleted, so
//! concurrent evictions through several servers never exceed the budget.

use super::call::{admit_posted, check_name, decode_posted, success};
use crate::{
    admission::scope::Scope,
    registry::{self, Reads},
    server::{Preconditions, Server},
    verbs::{Change, Context, Plan, delete, update},
};
use api::{
    Object,
    catalog::Resource,
    meta::{
        selector::LabelSelector,
        status::{Reason, Status},
    },
};
use axum::response::Response;
use bytes::Bytes;
use serde_json::{Value, json};

/// Maximum attempts when the pod changes between the budget check and the deletion.
const MAX_ATTEMPTS: usize = 20;
/// Limit on a budget's `disruptedPods`: evictions that the disruption controller has not confirmed yet.
const MAX_DISRUPTED_PODS: usize = 2000;
const REFUSED: &str = "Cannot evict pod as it would violate the pod's disruption budget.";

pub(super) async fn run(ctx: &Context, body: Bytes) -> api::Result<Response> {
    let (server, name) = (&*ctx.server, ctx.info.name.as_str());
    let pods = server.resource("", "pods");
    let mut eviction = decode_posted(ctx, &body)?;
    // Webhooks with side effects must also know of a dry run that only the body requests.
    let dry_run = ctx.dry_run || !eviction.list_at("deleteOptions.dryRun").is_empty();
    let scope = Scope { dry_run, ..ctx.scope() };
    admit_posted(&scope, name, &mut eviction, |eviction| check_name(eviction, name)).await?;
    let wanted = Object(eviction.map_at("deleteOptions").cloned().unwrap_or_default());
    let mut options = delete::Options::of(&wanted)?;
    options.dry_run |= dry_run;
    // Admission has already checked the eviction, so the deletion runs as an internal write.
    let scope = Scope { user: None, subresource: "", dry_run: options.dry_run, ..scope };
    for _ in 0..MAX_ATTEMPTS {
        let pod = server.get(&pods, scope.namespace, name).await?;
        options.preconditions.check(&pods, &pod)?;
        let verdict = verdict(server, &pod).await?;
        if let Verdict::Guarded(budget) = &verdict {
            decrement_budget(server, &scope, budget, name).await?;
        }
        // A pod that has become ready since the check must not be evicted as unready.
        let judged = matches!(verdict, Verdict::Unready)
            || (matches!(verdict, Verdict::Free) && !ignores_budgets(&pod));
        match evict(&scope, name, &options, judged.then(|| pod.resource_version())).await {
            Err(status) if judged && status.reason() == Reason::Conflict => {
                if matches!(verdict, Verdict::Unready) {
                    return Err(budget_violation("The pod changed while it was evicted.", 10));
                }
            }
            result => return result.map(|()| success(ctx)),
        }
    }
    Err(Status::server_timeout(&pods.group_resource(), "evict", 1))
}

/// Records the eviction in the pod's status and deletes the pod. `judged` is the resourceVersion at which the
/// pod was checked against its budget; if it is set, the pod must not have changed since.
async fn evict(
    scope: &Scope<'_>,
    name: &str,
    options: &delete::Options,
    judged: Option<&str>,
) -> api::Result<()> {
    let mut options = options.clone();
    if let Some(version) = judged {
        options.preconditions.resource_version.get_or_insert_with(|| version.to_string());
    }
    if !options.dry_run {
        let change = MarkEvicted { scope: *scope, preconditions: &options.preconditions };
        let marked = scope.target(name).guaranteed_update(&change).await?.object();
        if let Some(version) = options.preconditions.resource_version.as_mut() {
            *version = marked.resource_version().to_string();
        }
    }
    delete::remove(scope, name, &options).await.map(drop)
}

/// How PodDisruptionBudgets apply to a pod.
enum Verdict {
    /// No budget applies.
    Free,
    /// The pod is not ready, and its budget allows evicting such pods.
    Unready,
    /// The eviction counts against the budget with this name.
    Guarded(String),
}

fn ignores_budgets(pod: &Object) -> bool {
    matches!(pod.str_at("status.phase"), "Succeeded" | "Failed") || pod.deletion_timestamp().is_some()
}

async fn verdict(server: &Server, pod: &Object) -> api::Result<Verdict> {
    if ignores_budgets(pod) || pod.str_at("status.phase") == "Pending" {
        return Ok(Verdict::Free);
    }
    let budgets = server.resource("policy", "poddisruptionbudgets");
    server.cache().wait_until_fresh().await?;
    let selects = |budget: &Object| {
        // An invalid selector selects nothing.
        LabelSelector::from_value(budget.get("spec.selector")).is_ok_and(|s| s.matches(pod.labels()))
    };
    let mut matching = server.cached_list(&budgets, Some(pod.namespace()));
    matching.retain(|budget| selects(budget));
    match matching.as_slice() {
        [] => Ok(Verdict::Free),
        [budget] if may_evict_unready(budget, pod) => Ok(Verdict::Unready),
        [budget] => Ok(Verdict::Guarded(budget.name().to_string())),
        _ => Err(Status::new(
            Reason::Unknown,
            "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
        )),
    }
}

/// Whether the pod is unready and can be evicted without counting against the budget: with the policy
/// `AlwaysAllow`, or while the budget has enough healthy pods.
fn may_evict_unready(budget: &Object, pod: &Object) -> bool {
    let ready =
        pod.list_at("status.conditions").iter().any(|c| c["type"] == "Ready" && c["status"] == "True");
    let number = |field: &str| budget.i64_at(&format!("status.{field}")).unwrap_or(0);
    let served = number("desiredHealthy") > 0 && number("currentHealthy") >= number("desiredHealthy");
    !ready && (served || budget.str_at("spec.unhealthyPodEvictionPolicy") == "AlwaysAllow")
}

/// The update that records the eviction in the pod's status.
struct MarkEvicted<'a> {
    scope: Scope<'a>,
    preconditions: &'a Preconditions,
}

impl Change for MarkEvicted<'_> {
    async fn plan(&self, pod: &Object) -> api::Result<Plan> {
        self.preconditions.check(self.scope.resource, pod)?;
        update::plan_write(&self.scope, with_disruption_condition(pod), pod).await
    }
}

fn with_disruption_condition(pod: &Object) -> Object {
    const TYPE: &str = "DisruptionTarget";
    let mut conditions: Vec<Value> = pod.list_at("status.conditions").to_vec();
    let since = conditions.iter().find(|c| c["type"] == TYPE && c["status"] == "True");
    let since = since.map_or_else(|| json!(api::meta::time::now_text()), |c| c["lastTransitionTime"].clone());
    let condition = json!({
        "type": TYPE,
        "status": "True",
        "lastProbeTime": null,
        "lastTransitionTime": since,
        "reason": "EvictionByEvictionAPI",
        "message": "Eviction API: evicting",
    });
    match conditions.iter_mut().find(|c| c["type"] == TYPE) {
        Some(known) => *known = condition,
        None => conditions.push(condition),
    }
    let mut pod = pod.clone();
    pod.set("status.conditions", conditions);
    pod
}

async fn decrement_budget(server: &Server, scope: &Scope<'_>, name: &str, pod: &str) -> api::Result<()> {
    let budgets = server.resource("policy", "poddisruptionbudgets");
    let budgets: &Resource = &budgets;
    let own = Scope { resource: budgets, subresource: "status", server, ..*scope };
    own.target(name).guaranteed_update(&DecrementBudget { scope: own, pod }).await.map(drop)
}

struct DecrementBudget<'a> {
    scope: Scope<'a>,
    pod: &'a str,
}

impl Change for DecrementBudget<'_> {
    async fn plan(&self, budget: &Object) -> api::Result<Plan> {
        let mut new = decide(budget, self.pod)?;
        registry::record_server_write(self.scope.resource, &mut new, Some(budget));
        update::plan_write(&self.scope, new, budget).await
    }
}

fn budget_violation(cause: &str, retry: u32) -> Status {
    Status::too_many_requests(REFUSED, retry).with_cause("DisruptionBudget", cause, "")
}

fn decide(budget: &Object, pod: &str) -> api::Result<Object> {
    const CONDITION: &str = "DisruptionAllowed";
    let name = budget.name();
    let number = |field: &str| budget.i64_at(&format!("status.{field}")).unwrap_or(0);
    if number("observedGeneration") < budget.generation() {
        let cause = format!("The disruption budget {name} is still being processed by the server.");
        return Err(budget_violation(&cause, 10));
    }
    let mut disrupted = budget.map_at("status.disruptedPods").cloned().unwrap_or_default();
    if disrupted.len() > MAX_DISRUPTED_PODS {
        let gr =
            api::catalog::GroupResource { group: "policy".into(), resource: "poddisruptionbudget".into() };
        let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        return Err(Status::forbidden(&gr, name, why));
    }
    let allowed = number("disruptionsAllowed");
    let condition = budget.list_at("status.conditions").iter().find(|c| c["type"] == CONDITION);
    if allowed <= 0 {
        let failed = condition.filter(|c| c["status"] == "False" && c["reason"] == "SyncFailed");
        let cause = match failed.and_then(|c| c["message"].as_str().map(str::to_owned)) {
            Some(message) => format!(
                "The disruption budget {name} does not allow evicting pods currently because it failed sync: {message}"
            ),
            None if number("currentHealthy") <= number("desiredHealthy") => format!(
                "The disruption budget {name} needs {} healthy pods and has {} currently",
                number("desiredHealthy"),
                number("currentHealthy")
            ),
            None => format!("The disruption budget {name} does not allow evicting pods currently"),
        };
        return Err(budget_violation(&cause, 0));
    }
    let mut budget = budget.clone();
    if allowed == 1 {
        api::meta::condition::set(&mut budget, usize::MAX, CONDITION, false, "InsufficientPods", "");
        let conditions =
            budget.get_mut("status.conditions").and_then(Value::as_array_mut).into_iter().flatten();
        for condition in conditions.filter(|c| c["type"] == CONDITION) {
            condition["observedGeneration"] = number("observedGeneration").into();
        }
    }
    budget.set("status.disruptionsAllowed", allowed - 1);
    // From now on the controller counts the pod as disrupted, although it still runs.
    disrupted.insert(pod.to_string(), api::meta::time::now_text().into());
    budget.set("status.disruptedPods", disrupted);
    Ok(budget)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(value: Value) -> Object {
        Object::try_from(value).unwrap()
    }

    #[test]
    fn an_eviction_decrements_disruptions_allowed() {
        let check = |status: Value, expect: Result<i64, &str>| {
            let budget = object(json!({"metadata": {"name": "b", "generation": 2}, "status": status}));
            let found = decide(&budget, "p").map(|budget| {
                assert!(budget.get("status.disruptedPods.p").is_some());
                budget.i64_at("status.disruptionsAllowed").unwrap()
            });
            let cause = |status: Status| status.details().unwrap().causes[0].message.clone();
            assert_eq!(found.map_err(cause), expect.map_err(str::to_owned));
        };
        check(json!({}), Err("The disruption budget b is still being processed by the server."));
        check(json!({"observedGeneration": 2, "disruptionsAllowed": 1}), Ok(0));
        check(
            json!({"observedGeneration": 2, "disruptionsAllowed": 0, "desiredHealthy": 2, "currentHealthy": 2}),
            Err("The disruption budget b needs 2 healthy pods and has 2 currently"),
        );
        check(
            json!({"observedGeneration": 2, "conditions": [
                {"type": "DisruptionAllowed", "status": "False", "reason": "SyncFailed", "message": "no scale"}]}),
            Err(
                "The disruption budget b does not allow evicting pods currently because it failed sync: no scale",
            ),
        );
    }

    #[test]
    fn pods_that_are_not_ready() {
        let check = |ready: &str, budget: Value, expect: bool| {
            let pod = object(json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}}));
            assert_eq!(may_evict_unready(&object(budget.clone()), &pod), expect, "{budget}");
        };
        let status = |now: i64| json!({"status": {"desiredHealthy": 2, "currentHealthy": now}});
        check("False", status(2), true);
        check("False", status(1), false);
        check("True", status(2), false);
        check("False", json!({"spec": {"unhealthyPodEvictionPolicy": "AlwaysAllow"}}), true);
        check("True", json!({"spec": {"unhealthyPodEvictionPolicy": "AlwaysAllow"}}), false);
    }
}
