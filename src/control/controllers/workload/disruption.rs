//! The disruption controller: computes a PodDisruptionBudget's `disruptionsAllowed`, which the API server decrements
//! for each eviction.
//!
//! Invariants:
//! - A budget that cannot be evaluated allows no disruptions.
//! - A pod whose eviction was granted counts as unhealthy until it is deleted, or for two minutes if it is not.
//!   They count from when this process first sees the grant, because the API server's clock may differ.

mod scale;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{
    api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus},
    apimachinery::pkg::{
        apis::meta::v1::{Condition, Time},
        util::intstr::IntOrString,
    },
};

use crate::{
    common::{ages::Ages, by_label, pods, select, slim_pod::Pod},
    framework::{
        controller::{Context, Controller, Key, Plan, Severity, event, update},
        kinds::Unresolved,
        store::{Change, Stores},
    },
};

/// A pod that is not deleted within this time after its eviction was granted no longer counts as disrupted.
const DELETION_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// Retry delay when a budget could not be evaluated.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const ALLOWED: &str = "DisruptionAllowed";
/// Starts the queue key of a pod, which is not a valid name of a budget.
const POD_PREFIX: &str = "pod/";

/// The controller, and how long ago evictions were granted.
#[derive(Default)]
pub(crate) struct Disruption {
    granted: Ages,
}

impl Controller for Disruption {
    fn observe(&self, _: &Stores, change: &Change, _: Duration) {
        if let Change::Pod(d) = change
            && d.new.is_none()
        {
            self.granted.forget(&d.key());
        }
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.pdbs.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::PodDisruptionBudget(d) => vec![d.key()],
            Change::Pod(d) => {
                let (pod, selects) =
                    (d.key(), |b: &PodDisruptionBudget| d.both().any(|pod| is_selected(b, pod)));
                let budgets = by_label::selecting(&stores.pdbs, d);
                let mut keys: Vec<Key> =
                    budgets.iter().filter(|b| selects(b)).map(|b| Key::of_meta(&b.metadata)).collect();
                if keys.len() > 1 {
                    keys.push(Key::new(pod.namespace, format!("{POD_PREFIX}{}", pod.name)));
                }
                keys
            }
            // The expected pod count depends on the controllers' scale, which can change without any pod
            // event.
            Change::Deployment(d) => scale::changed(stores, d),
            Change::ReplicaSet(d) => scale::changed(stores, d),
            Change::ReplicationController(d) => scale::changed(stores, d),
            Change::StatefulSet(d) => scale::changed(stores, d),
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        if let Some(pod) = key.name.strip_prefix(POD_PREFIX) {
            return warn_overlap(context.stores, &key.namespace, pod);
        }
        let budget = context.stores.pdbs.get(key);
        budget.map(|budget| reconcile(context, &budget, &self.granted)).unwrap_or_default()
    }
}

/// Records an event about a pod that several budgets select.
fn warn_overlap(stores: &Stores, namespace: &str, name: &str) -> Plan {
    let Some(pod) = stores.pods.named(namespace, name) else { return Plan::none() };
    let budgets = stores.pdbs.within(namespace).into_iter().filter(|budget| is_selected(budget, &pod));
    let names: Vec<String> = budgets.filter_map(|budget| budget.metadata.name.clone()).collect();
    if names.len() < 2 {
        return Plan::none();
    }
    let text = format!(
        "Pod {namespace:?}/{name:?} matches multiple PodDisruptionBudgets ({}), so it cannot be evicted. \
         Change their selectors.",
        names.join(", ")
    );
    Plan::of(vec![event(&*pod, Severity::Warning, "MultiplePodDisruptionBudgets", text)])
}

/// A missing selector matches no pods; an empty one matches all.
fn is_selected(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let selector = budget.spec.as_ref().and_then(|s| s.selector.as_ref());
    selector.is_some_and(|selector| select::matches(selector, pod.labels()))
}

/// A budget's expected and desired healthy pod counts.
struct ExpectedCounts {
    expected: i32,
    healthy: i32,
    /// Pods without a controller, if the budget depends on the controllers' scale.
    unmanaged: Vec<String>,
}

fn reconcile(context: &Context<'_>, budget: &PodDisruptionBudget, ages: &Ages) -> Plan {
    let namespace = budget.metadata.namespace.as_deref().unwrap_or_default();
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let mut pods = by_label::pods(context.stores, namespace, selector.and_then(|s| s.match_labels.as_ref()));
    pods.retain(|pod| is_selected(budget, pod));
    let mut plan = Plan::none();
    let demand = match expected_counts(context, budget, &pods) {
        Ok(demand) => demand,
        Err(Unresolved::Ask(questions)) => return Plan::ask(questions),
        Err(Unresolved::Failed(why)) => {
            plan.requeue_in(RETRY_DELAY);
            if report(budget, &mut plan, fail_safe_status(context, budget, &why)) {
                let text = format!("Failed to calculate the number of expected pods: {why}");
                plan.act(event(budget, Severity::Warning, "CalculateExpectedPodCountFailed", text));
            }
            return plan;
        }
    };
    let disrupted = disrupted(context, ages, budget, &pods, &mut plan);
    let is_healthy = |pod: &&Arc<Pod>| {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        pod.metadata.deletion_timestamp.is_none() && !disrupted.contains_key(name) && pods::is_ready(pod)
    };
    let healthy = i32::try_from(pods.iter().filter(is_healthy).count()).unwrap_or(i32::MAX);
    // Allow no disruptions while no pods are expected: the first pods may appear before the next reconcile.
    let spare = if demand.expected > 0 { (healthy - demand.healthy).max(0) } else { 0 };
    let mut status = PodDisruptionBudgetStatus {
        conditions: budget.status.as_ref().and_then(|s| s.conditions.clone()),
        current_healthy: healthy,
        desired_healthy: demand.healthy,
        disrupted_pods: Some(disrupted).filter(|d| !d.is_empty()),
        disruptions_allowed: spare,
        expected_pods: demand.expected,
        observed_generation: budget.metadata.generation,
    };
    let (value, reason) = if spare > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
    set_condition(&mut status, value, reason, "", context.now);
    report(budget, &mut plan, status);
    warn_misconfigured(budget, &pods, &demand, &mut plan);
    plan
}

fn expected_counts(
    context: &Context<'_>,
    budget: &PodDisruptionBudget,
    pods: &[Arc<Pod>],
) -> Result<ExpectedCounts, Unresolved> {
    let count = i32::try_from(pods.len()).unwrap_or(i32::MAX);
    let Some(spec) = &budget.spec else {
        return Ok(ExpectedCounts { expected: 0, healthy: 0, unmanaged: vec![] });
    };
    let part = |of: &IntOrString, total| {
        let why = || Unresolved::Failed(format!("invalid value for IntOrString: {of:?}"));
        pods::resolve_int_or_percent(of, total, true).ok_or_else(why)
    };
    match (&spec.max_unavailable, &spec.min_available) {
        (Some(most), _) => {
            let (expected, unmanaged) = scale::of(context, pods)?;
            let healthy = expected.saturating_sub(part(most, expected)?).max(0);
            Ok(ExpectedCounts { expected, healthy, unmanaged })
        }
        (None, Some(IntOrString::Int(least))) => {
            Ok(ExpectedCounts { expected: count, healthy: *least, unmanaged: vec![] })
        }
        (None, Some(least)) => {
            let (expected, unmanaged) = scale::of(context, pods)?;
            Ok(ExpectedCounts { expected, healthy: part(least, expected)?, unmanaged })
        }
        (None, None) => Ok(ExpectedCounts { expected: 0, healthy: 0, unmanaged: vec![] }),
    }
}

/// The pods whose eviction was granted and that should soon be deleted.
fn disrupted(
    context: &Context<'_>,
    ages: &Ages,
    budget: &PodDisruptionBudget,
    pods: &[Arc<Pod>],
    plan: &mut Plan,
) -> BTreeMap<String, Time> {
    let granted = budget.status.as_ref().and_then(|s| s.disrupted_pods.as_ref());
    let mut expected = BTreeMap::new();
    for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let Some(at) = granted.and_then(|granted| granted.get(name)) else { continue };
        let age = if client::planted::Bug::ForeignClock.is_planted() { Ages::of } else { Ages::observed_for };
        let left = DELETION_TIMEOUT.saturating_sub(age(ages, context, &Key::of_meta(&pod.metadata), at.0));
        if left.is_zero() {
            let key = Key::of_meta(&budget.metadata);
            let text = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
            plan.act(event(&**pod, Severity::Warning, "NotDeleted", text));
        } else {
            plan.requeue_in(left);
            expected.insert(name.to_owned(), at.clone());
        }
    }
    expected
}

/// The status of a budget that could not be evaluated, which allows no disruptions.
fn fail_safe_status(
    context: &Context<'_>,
    budget: &PodDisruptionBudget,
    why: &str,
) -> PodDisruptionBudgetStatus {
    let mut status = budget.status.clone().unwrap_or_default();
    status.disruptions_allowed = 0;
    set_condition(&mut status, "False", "SyncFailed", why, context.now);
    status
}

fn set_condition(
    status: &mut PodDisruptionBudgetStatus,
    value: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let conditions = status.conditions.get_or_insert_default();
    let since = conditions.iter().find(|c| c.type_ == ALLOWED && c.status == value);
    let condition = Condition {
        type_: ALLOWED.into(),
        status: value.into(),
        reason: reason.into(),
        message: message.into(),
        last_transition_time: since.map_or(Time(now), |c| c.last_transition_time.clone()),
        observed_generation: status.observed_generation.map(|generation| generation.max(0)),
    };
    match conditions.iter_mut().find(|c| c.type_ == ALLOWED) {
        Some(old) => *old = condition,
        None => conditions.push(condition),
    }
}

/// Writes the status if it changed, and returns whether it did.
fn report(budget: &PodDisruptionBudget, plan: &mut Plan, status: PodDisruptionBudgetStatus) -> bool {
    if budget.status.as_ref() == Some(&status) {
        return false;
    }
    plan.act(update(&PodDisruptionBudget { status: Some(status), ..budget.clone() }, "status"));
    true
}

/// Records events about a budget that is probably misconfigured.
fn warn_misconfigured(
    budget: &PodDisruptionBudget,
    pods: &[Arc<Pod>],
    demand: &ExpectedCounts,
    plan: &mut Plan,
) {
    if pods.is_empty() {
        plan.act(event(budget, Severity::Normal, "NoPods", "No matching pods found".into()));
    }
    if !demand.unmanaged.is_empty() {
        let text = format!(
            "Pods selected by this PodDisruptionBudget ({}) have no controller whose scale would count; \
             set .spec.minAvailable to a number of pods to have them counted.",
            demand.unmanaged.join(", ")
        );
        plan.act(event(budget, Severity::Warning, "UnmanagedPods", text));
    }
}
