//! ResourceQuota: adds an object's usage to its namespace's quotas in the object's own transaction, so that
//! concurrent requests cannot exceed them. The quota controller subtracts released usage.
//!
//! Invariants:
//! - Every write that adds usage also writes the quota. The controller updates a quota only if it has not
//!   changed since the count began, so it never misses such a write.

use super::scope::Scope;
use crate::{
    registry,
    server::Server,
    store::{Compare, Extra, Op, keys},
};
use api::meta::phrase::Phrase;
use api::{
    Object, Resource,
    meta::status::{Reason, Status},
    rules::{
        quota::{hard, has_variable_usage, matches_scopes, resource_of, unspecified, usage},
        resources::{Amounts, amounts},
    },
};
use jiff::Timestamp;
use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};
use tokio::sync::{Mutex, MutexGuard};

/// Locks, by hash of the namespace, that serialize writes counted by the same quotas. Otherwise only one of
/// the concurrent transactions would succeed and all others would have to retry.
#[derive(Default)]
struct NamespaceLocks([Mutex<()>; 32]);

/// Takes the lock of a namespace, if one of its quotas limits the resource.
pub(crate) async fn lock_namespace<'a>(
    server: &'a Server,
    resource: &Resource,
    namespace: &str,
) -> Option<MutexGuard<'a, ()>> {
    let counts = |quota: &Arc<Object>| {
        let resource = resource.group_resource().to_string();
        quota.map_at("spec.hard").into_iter().flatten().any(|(name, _)| resource_of(name) == resource)
    };
    if namespace.is_empty() || !quotas(server, namespace).iter().any(counts) {
        return None;
    }
    let mut hasher = DefaultHasher::new();
    namespace.hash(&mut hasher);
    let NamespaceLocks(locks) = server.extension();
    Some(locks[hasher.finish() as usize % locks.len()].lock().await)
}

/// The quotas of a namespace from the watch cache, sorted by name.
fn quotas(server: &Server, namespace: &str) -> Vec<Arc<Object>> {
    let mut quotas = server.cached_list(&server.resource("", "resourcequotas"), Some(namespace));
    quotas.sort_unstable_by(|a, b| a.name().cmp(b.name()));
    quotas
}

/// Adds the quota updates to the transaction that writes an object.
///
/// # Errors
/// 403 when a quota would be exceeded.
pub(crate) async fn charge(
    scope: &Scope<'_>,
    new: &Object,
    old: Option<&Object>,
    mut extra: Extra,
) -> api::Result<Extra> {
    // Quotas apply neither to the server's own writes nor to status updates.
    if scope.user.is_none() || !matches!(scope.subresource, "" | "resize") {
        return Ok(extra);
    }
    let (server, resource) = (scope.server, scope.resource);
    let (group, namespace) = (resource.group_resource(), new.namespace());
    let counted = group.to_string();
    // An update cannot change the number of objects, only usage that depends on their fields.
    let applies =
        resource.namespaced && resource.plural != "events" && (old.is_none() || has_variable_usage(&counted));
    if !applies || !server.config().admission_enabled("ResourceQuota", true) {
        return Ok(extra);
    }
    let quota_resource = server.resource("", "resourcequotas");
    for quota in quotas(server, namespace) {
        let name = quota.name();
        let (quota, revision) = match registry::read_store(server, &quota_resource, namespace, name).await {
            Err(status) if status.reason() == Reason::NotFound => continue,
            found => found?,
        };
        let charged = with_usage(&quota, &counted, new, old, api::meta::time::now())
            .map_err(|why| Status::forbidden(&group, new.name(), why))?;
        if let Some(mut charged) = charged {
            registry::record_server_write(&quota_resource, &mut charged, Some(&quota));
            let key = keys::key(server.config(), &quota_resource, namespace, name);
            extra.compare.push(Compare::ModRevision { key: key.clone(), revision });
            extra.then.push(Op::Put { key, value: registry::encode(&charged), lease: 0 });
        }
    }
    Ok(extra)
}

/// Returns a copy of `quota` with the usage of `new` added, or `None` if the write adds no usage.
fn with_usage(
    quota: &Object,
    resource: &str,
    new: &Object,
    old: Option<&Object>,
    now: Timestamp,
) -> Result<Option<Object>, String> {
    let mut hard = hard(quota);
    hard.retain(|name, _| resource_of(name) == resource);
    if hard.is_empty() || !matches_scopes(quota, resource, new) {
        return Ok(None);
    }
    if old.is_none() && resource == "pods" {
        let missing = unspecified(new, hard.keys().map(String::as_str));
        if !missing.is_empty() {
            return Err(format!("failed quota: {}: must specify {}", quota.name(), missing.join("; ")));
        }
    }
    let used = amounts(quota.map_at("status.used"));
    let published = quota.map_at("status.hard").into_iter().flatten().map(|(name, _)| name.as_str());
    let unknown: Vec<&str> =
        published.filter(|name| hard.contains_key(*name) && !used.contains_key(*name)).collect();
    if !unknown.is_empty() {
        return Err(format!("status unknown for quota: {}, resources: {}", quota.name(), unknown.join(",")));
    }
    let old = old.filter(|old| matches_scopes(quota, resource, old));
    // Only a resize adds to the usage of a pod that the quota already counts.
    if resource == "pods" && old.is_some_and(|old| pod_resources(old).eq(pod_resources(new))) {
        return Ok(None);
    }
    let before = old.map(|old| usage(resource, old, now)).unwrap_or_default();
    let mut requested = usage(resource, new, now);
    requested.retain(|name, _| hard.contains_key(name));
    for (name, amount) in &mut requested {
        *amount = amount.sub(&before.get(name).copied().unwrap_or_default());
    }
    requested.retain(|_, amount| amount.sign() > 0);
    if requested.is_empty() {
        return Ok(None);
    }
    let mut after = quota.clone();
    let mut exceeded = Vec::new();
    // A limit takes effect once the controller has counted its usage.
    for (name, amount) in &requested {
        let Some(sum) = used.get(name).map(|used| used.add(amount)) else { continue };
        if sum > hard[name] {
            exceeded.push(name);
        }
        if let Some(used) = after.get_mut("status.used").and_then(serde_json::Value::as_object_mut) {
            used.insert(name.clone(), sum.to_string().into());
        }
    }
    if exceeded.is_empty() {
        return Ok(Some(after));
    }
    let list = |all: &Amounts| {
        let texts = exceeded.iter().filter_map(|name| Some(format!("{name}={}", all.get(*name)?)));
        texts.collect::<Vec<_>>().join(",")
    };
    let (requested, used, limited) = (list(&requested), list(&used), list(&hard));
    let name = quota.name();
    Err(format!(
        "{}: {name}, requested: {requested}, used: {used}, limited: {limited}",
        Phrase::QuotaExceeded
    ))
}

/// The `resources` of a pod and of its containers.
fn pod_resources(pod: &Object) -> impl Iterator<Item = Option<&serde_json::Value>> {
    let containers = pod.list_at("spec.containers").iter().chain(pod.list_at("spec.initContainers"));
    containers.map(|container| container.get("resources")).chain([pod.get("spec.resources")])
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn quota(hard: Value, used: Value) -> Object {
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}, "status": {"used": used}});
        Object::try_from(quota).unwrap()
    }

    fn pod(resources: Value) -> Object {
        let spec = json!({"containers": [{"name": "a", "resources": resources}]});
        Object::try_from(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
    }

    #[test]
    fn charges() {
        let check =
            |quota: Object, new: &Object, old: Option<&Object>, expect: Result<Option<Value>, &str>| {
                let found = with_usage(&quota, "pods", new, old, api::meta::time::now());
                let used = found
                    .map(|quota| quota.map(|quota| quota.get("status.used").cloned().unwrap_or_default()));
                assert_eq!(used, expect.map_err(str::to_owned), "{quota:?}");
            };
        let cpu = |amount: &str| pod(json!({"requests": {"cpu": amount}}));
        let hard = json!({"cpu": "1", "pods": "2"});
        let with = |used: Value| quota(hard.clone(), used);
        let some = json!({"cpu": "500m", "pods": "1"});
        check(with(some.clone()), &cpu("500m"), None, Ok(Some(json!({"cpu": "1", "pods": "2"}))));
        check(
            with(some.clone()),
            &cpu("600m"),
            None,
            Err("exceeded quota: q, requested: cpu=600m, used: cpu=500m, limited: cpu=1"),
        );
        check(
            with(json!({"cpu": "1", "pods": "2"})),
            &cpu("1"),
            None,
            Err("exceeded quota: q, requested: cpu=1,pods=1, used: cpu=1,pods=2, limited: cpu=1,pods=2"),
        );
        check(with(some.clone()), &pod(json!({})), None, Err("failed quota: q: must specify cpu for: a"));
        // An update adds the difference.
        check(
            with(some.clone()),
            &cpu("600m"),
            Some(&cpu("500m")),
            Ok(Some(json!({"cpu": "600m", "pods": "1"}))),
        );
        // A pod that enters a scope is charged in full, and only then.
        let (mut scoped, mut limited) = (with(some.clone()), cpu("500m"));
        scoped.set("spec.scopes", json!(["Terminating"]));
        limited.set("spec.activeDeadlineSeconds", json!(5));
        check(scoped.clone(), &limited, Some(&cpu("500m")), Ok(Some(json!({"cpu": "1", "pods": "2"}))));
        check(scoped, &limited, Some(&limited), Ok(None));
        check(with(some), &cpu("100m"), Some(&cpu("500m")), Ok(None));
        // Until the controller has counted the usage for the first time, the quota is written back unchanged.
        check(with(json!({})), &cpu("5"), None, Ok(Some(json!({}))));
        let mut uncounted = with(json!({"pods": "0"}));
        uncounted.set("status.hard", hard.clone());
        check(uncounted, &cpu("1"), None, Err("status unknown for quota: q, resources: cpu"));
        check(quota(json!({"secrets": "0"}), json!({"secrets": "0"})), &cpu("5"), None, Ok(None));
    }
}
