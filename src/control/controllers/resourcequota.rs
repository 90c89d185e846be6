//! The resourcequota controller: keeps `status.used` up to date. The API server enforces the limits.
//!
//! The status is written only if the quota has not changed since counting began. The API server updates the quota for
//! every object that adds usage, so no such object is missed.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use k8s_openapi::api::core::v1::ResourceQuota;
use meta::{
    Object,
    quantity::Quantity,
    rules::{
        quota::{hard, has_variable_usage, matches_scopes, released_at, resource_of, usage},
        resources::{Amounts, amounts},
    },
};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde_json::{Value, json};

use self::schedule::{MIN_RECOUNT_INTERVAL, RECOUNT_DELAY, Schedule};
use crate::{
    common::{pods::is_finished, slim_pod::Pod},
    framework::{
        controller::{
            Action, Answer, Context, Controller, Key, Plan, Question, Resource, Target, elapsed, json,
        },
        inventory::{Inventory, Meter, Query},
        store::{Change, Stores, version},
    },
};

mod schedule;
#[cfg(test)]
mod tests;

/// Retry delay when the quota changed during the count, or the API server did not answer.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The controller.
pub(crate) struct ResourceQuotas {
    /// Period after which every quota is counted again.
    pub(crate) period: Duration,
    schedules: Mutex<HashMap<Key, Schedule>>,
}

impl ResourceQuotas {
    pub(crate) fn new(period: Duration) -> Self {
        Self { period, schedules: Mutex::default() }
    }

    fn schedule(&self, key: &Key) -> MappedMutexGuard<'_, Schedule> {
        MutexGuard::map(self.schedules.lock(), |all| all.entry(key.clone()).or_default())
    }

    fn forget(&self, key: &Key) {
        self.schedules.lock().remove(key);
    }
}

impl Controller for ResourceQuotas {
    fn observe(&self, stores: &Stores, change: &Change, uptime: Duration) {
        match change {
            Change::ResourceQuota(d) if d.new.is_none() => self.forget(&d.key()),
            Change::ResourceQuota(d) => self.schedule(&d.key()).changed = Some(uptime),
            _ => {}
        }
        for key in lowered_by(stores, change) {
            self.schedule(&key).lowered = Some(uptime);
        }
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.resource_quotas.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        let mut keys = lowered_by(stores, change);
        if let Change::ResourceQuota(d) = change {
            keys.push(d.key());
        }
        keys
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        // A terminating quota is still enforced, so it is still counted.
        let Some(quota) = context.stores.resource_quotas.get(key) else {
            self.forget(key);
            return Plan::none();
        };
        let is_current = is_current(&quota);
        if context.answers.is_empty() {
            let mut schedule = self.schedule(key);
            if is_current && let Some(pause) = schedule.pause(context.uptime) {
                return Plan { requeue: Some(pause), ..Plan::none() };
            }
            schedule.counted = Some(context.uptime);
        }
        let object = Object::try_from(json(&*quota)).unwrap_or_default();
        let used = match count(context, &object, version(&quota.metadata)) {
            Ok(used) => used,
            Err(plan) => return plan,
        };
        let texts = |all: &Amounts| -> Value {
            all.iter().map(|(name, amount)| (name.clone(), Value::from(amount.to_string()))).collect()
        };
        // During the first count, an API server's cache may not have had the new limits yet.
        let period =
            if is_current { self.schedule(key).interval(context.uptime, self.period) } else { RECOUNT_DELAY };
        let requeue = Some(next_release(context, &key.namespace).map_or(period, |next| next.min(period)));
        if is_current && used == amounts(object.map_at("status.used")) {
            return Plan { requeue, ..Plan::none() };
        }
        let mut object = object;
        let hard = object.get("spec.hard").cloned().unwrap_or_else(|| json!({}));
        object.set("status", json!({"hard": hard, "used": texts(&used)}));
        let target = Target::of(&*quota);
        let update = Action::Update { target, subresource: "status", object: object.into_value() };
        Plan { requeue, ..Plan::of(vec![update]) }
    }
}

/// Names in `spec.hard`.
fn limits(quota: &ResourceQuota) -> impl Iterator<Item = &str> {
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
    hard.into_iter().flat_map(|hard| hard.keys()).map(String::as_str)
}

/// Whether the status has all limits of the spec.
fn is_current(quota: &ResourceQuota) -> bool {
    let status = quota.status.as_ref();
    let used = status.and_then(|status| status.used.as_ref());
    let limited = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
    status.and_then(|status| status.hard.as_ref()) == limited
        && limits(quota).all(|name| used.is_some_and(|used| used.contains_key(name)))
}

/// The quotas whose usage a change may have lowered.
fn lowered_by(stores: &Stores, change: &Change) -> Vec<Key> {
    if !may_lower_usage(change) {
        return Vec::new();
    }
    let (resource, old, _) = change.meta();
    let Some(namespace) = old.and_then(|old| old.namespace.as_deref()) else { return Vec::new() };
    let name = resource.group_resource();
    let quotas = stores.resource_quotas.within(namespace).into_iter();
    let concerned = quotas.filter(|quota| limits(quota).any(|limit| resource_of(limit) == name));
    concerned.map(|quota| Key::of_meta(&quota.metadata)).collect()
}

/// Whether a change may lower the usage of some quota. The API server charges only increases.
fn may_lower_usage(change: &Change) -> bool {
    match change {
        Change::Pod(d) => {
            // A resize and a change of scope raise the generation. The usage of a resized pod follows container
            // statuses that are not cached, so each of its updates counts.
            let is_edited = d.latest().metadata.generation > Some(1);
            let ends = d.differs(|pod| (is_finished(pod), pod.metadata.deletion_grace_period_seconds));
            d.new.is_none() || is_edited || ends
        }
        Change::Service(d) => d.new.is_none() || d.differs(|service| &service.spec),
        Change::PersistentVolumeClaim(_) => true,
        _ => change.meta().2.is_none(),
    }
}

/// The time until the next terminating pod of a namespace stops counting, which no event announces if its node is lost.
fn next_release(context: &Context<'_>, namespace: &str) -> Option<Duration> {
    let release = |pod: &Pod| {
        let meta = &pod.metadata;
        released_at(meta.deletion_timestamp.as_ref()?.0, meta.deletion_grace_period_seconds?)
    };
    let pods = context.stores.pods.within(namespace);
    let next = pods
        .iter()
        .filter_map(|pod| release(pod))
        .filter(|at| elapsed(*at, context.now) < MIN_RECOUNT_INTERVAL)
        .min()?;
    Some(elapsed(context.now, next) + MIN_RECOUNT_INTERVAL)
}

/// Computes the usage of every resource that `quota` limits. `Err` is the plan to return instead, which reads
/// the missing data from the API server or retries later.
fn count(context: &Context<'_>, quota: &Object, version: u64) -> Result<Amounts, Plan> {
    let hard = hard(quota);
    let mut used: Amounts = hard.keys().map(|name| (name.clone(), Quantity::default())).collect();
    let counted: BTreeSet<&str> = hard.keys().map(|name| resource_of(name)).collect();
    let mut questions = Vec::new();
    for name in counted {
        let resource = match find(context, name) {
            Ok(Some(resource)) => resource,
            // No such resource is defined.
            Ok(None) => continue,
            Err(DiscoveryError::Failed) => {
                return Err(Plan { requeue: Some(RETRY_DELAY * 10), ..Plan::none() });
            }
            Err(DiscoveryError::NotAsked) => {
                questions.push(Question::Discover);
                continue;
            }
        };
        let question = Question::Inventory(Query {
            path: resource.collection(quota.namespace()),
            since: version.to_string(),
            meter: has_variable_usage(name).then(|| Meter { resource: name.into(), quota: json(quota) }),
        });
        let found = match context.answers.get(&question) {
            Some(Answer::Inventory(found)) => found,
            Some(Answer::Absent) => continue,
            Some(_) => return Err(Plan { requeue: Some(RETRY_DELAY * 10), ..Plan::none() }),
            None => {
                questions.push(question);
                continue;
            }
        };
        let mut sum = Amounts::new();
        match found {
            Inventory::Used(all) => sum.clone_from(all),
            Inventory::Count(count) if matches_scopes(quota, name, &Object::default()) => {
                let names = usage(name, &Object::default(), context.now).into_keys();
                sum.extend(names.map(|name| (name, Quantity::new(*count))));
            }
            Inventory::Count(_) => {}
        }
        used.extend(sum.into_iter().filter(|(name, _)| hard.contains_key(name)));
    }
    questions.dedup();
    let is_old =
        |question: &Question| matches!(question, Question::Inventory(q) if q.since != version.to_string());
    match questions.is_empty() {
        true => Ok(used),
        // The quota changed during the count.
        false if context.answers.keys().any(is_old) => {
            Err(Plan { requeue: Some(RETRY_DELAY), ..Plan::none() })
        }
        false => Err(Plan::ask(questions)),
    }
}

/// The resource with this name; `None` if there is none, an error if discovery is needed first.
fn find(context: &Context<'_>, name: &str) -> Result<Option<Resource>, DiscoveryError> {
    let named = |resources: &[Resource]| resources.iter().find(|r| r.group_resource() == name).cloned();
    if let Some(found) = named(&Stores::resources()) {
        return Ok(Some(found));
    }
    match context.answers.get(&Question::Discover) {
        Some(Answer::Resources(found, failed)) => {
            let group = name.split_once('.').map_or("", |(_, group)| group);
            match named(found) {
                None if failed.iter().any(|version| version.group() == group) => Err(DiscoveryError::Failed),
                found => Ok(found),
            }
        }
        Some(_) => Err(DiscoveryError::Failed),
        None => Err(DiscoveryError::NotAsked),
    }
}

/// Why it is not known whether a resource exists.
enum DiscoveryError {
    NotAsked,
    /// Discovery failed. Objects of the resource may exist, so their usage must not be set to zero.
    Failed,
}
