//! Maintains the Available condition of all APIServices, and the automanaged APIServices of locally served
//! groups.
//!
//! As in upstream, every API server checks all APIServices and writes conditions that changed. The checks run
//! concurrently, so an unresponsive server does not delay the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use api::{
    Object,
    catalog::Resource,
    meta::condition::{holds, set},
    openapi::Part,
};
use axum::{body::Body, extract::Request};
use futures::future::{join, join_all};
use http::StatusCode;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{
    AVAILABLE, GROUP, METRICS,
    apis::{AggregatedApi, AggregatedApis},
    is_delegated, send,
};
use crate::{
    server::{Preconditions, Server},
    tunnel,
    user::UserInfo,
    verbs::own::OwnWrites,
};

/// Interval at which the watch cache is polled for changed APIServices.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks while all APIServices are available.
const HEALTHY_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks while any APIService is unavailable.
const UNHEALTHY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a server's `/openapi/v2` is requested: it is large and rarely changes.
const OPENAPI_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout of a check.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Size limit of a response, bytes.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// Label of automanaged APIServices: `onstart` for built-in groups, `true` for those of custom resources.
const AUTOMANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";

/// Checks the APIServices until `stop`.
pub(crate) async fn run(server: Arc<Server>, stop: CancellationToken) {
    if stop.run_until_cancelled(server.started().cancelled()).await.is_none() {
        return;
    }
    let resource = server.resource(GROUP, "apiservices");
    let (mut seen, mut next, mut catalog) = (0, Instant::now(), std::sync::Weak::new());
    loop {
        let now = server.catalog();
        if !std::ptr::eq(catalog.as_ptr(), Arc::as_ptr(&now)) {
            catalog = Arc::downgrade(&now);
            stop.run_until_cancelled(Box::pin(register(&server, &resource))).await;
        }
        let version = server.cached_version(&resource);
        if version != seen || Instant::now() >= next {
            let Some(all) = stop.run_until_cancelled(check_all(&server, &resource)).await else { return };
            (seen, next) =
                (version, Instant::now() + if all { HEALTHY_INTERVAL } else { UNHEALTHY_INTERVAL });
        }
        if stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_none() {
            return;
        }
    }
}

/// The result of a check, as the fields of the Available condition.
#[derive(Clone, Debug, PartialEq)]
struct Availability {
    available: bool,
    reason: &'static str,
    message: String,
}

fn unavailable(reason: &'static str, message: String) -> Availability {
    Availability { available: false, reason, message }
}

/// Checks all APIServices in parallel. Returns whether all are available.
async fn check_all(server: &Server, resource: &Resource) -> bool {
    let services = server.cached_list(resource, None);
    let looks = services.iter().map(|service| async {
        let (found, aggregated) = probe(server, service).await;
        if differs(service, &found) {
            let change = |object| Ok(with_condition(object, &found));
            if let Err(error) = server.update_with(resource, "", service.name(), change).await {
                tracing::debug!(name = service.name(), %error, "condition Available not written, trying again");
            }
        }
        (service.name(), (!found.available).then_some(found.reason), aggregated)
    });
    let looks = join_all(looks).await;
    let was_available = services.iter().map(|service| holds(service, AVAILABLE));
    let states = looks.iter().zip(was_available).map(|((name, reason, _), was)| (*name, *reason, was));
    server.metrics().api_services(states);
    let all = looks.iter().all(|(_, reason, _)| reason.is_none());
    let aggregated =
        looks.into_iter().filter_map(|(name, _, aggregated)| Some((name.to_owned(), aggregated?)));
    let aggregated =
        aggregated.filter(|(_, one)| is_delegated(server, &one.group, &one.version, one.available));
    server.extension::<AggregatedApis>().replace(aggregated.collect::<BTreeMap<_, _>>());
    all
}

/// Reads the resources of the extension API servers that are Available but not yet known here.
///
/// Requests are proxied as soon as any API server has set the condition, so discovery must not wait for this
/// server's next check. Each version of an APIService is tried once.
pub(crate) async fn catch_up(server: &Server) {
    let known = server.extension::<AggregatedApis>();
    let is_behind = |service: &&Arc<Object>| {
        service.map_at("spec.service").is_some()
            && holds(service, AVAILABLE)
            && is_delegated(server, service.str_at("spec.group"), service.str_at("spec.version"), true)
            && known
                .find(service.name())
                .is_none_or(|one| !one.available && one.checked != service.resource_version())
    };
    let services = server.cached_list(&server.resource(GROUP, "apiservices"), None);
    let reads = services.iter().filter(is_behind).map(|service| async {
        let (_, aggregated) = discover(server, service).await;
        known.insert(service.name(), aggregated);
    });
    join_all(reads).await;
}

/// Requests the resources of an extension API server. On failure the previous ones are kept.
async fn discover(server: &Server, service: &Object) -> (Option<Availability>, AggregatedApi) {
    let unchecked = AggregatedApi::unchecked(service);
    let answer = fetch(server, service, &format!("/apis/{}/{}", unchecked.group, unchecked.version)).await;
    let mut aggregated = AggregatedApi {
        priority: unchecked.priority,
        available: answer.is_ok(),
        checked: service.resource_version().to_owned(),
        ..server.extension::<AggregatedApis>().find(service.name()).unwrap_or(unchecked)
    };
    (answer.map(|list| aggregated.resources = Arc::new(list)).err(), aggregated)
}

async fn probe(server: &Server, service: &Object) -> (Availability, Option<AggregatedApi>) {
    if service.map_at("spec.service").is_none() {
        let message = "Local APIServices are always available".to_owned();
        return (Availability { available: true, reason: "Local", message }, None);
    }
    let (group, version) = (service.str_at("spec.group"), service.str_at("spec.version"));
    let (failure, mut aggregated) = discover(server, service).await;
    let found = match failure {
        Some(found) => {
            aggregated.requested = None;
            found
        }
        None => {
            // Many extension API servers publish no OpenAPI document, so errors are ignored.
            let index = Box::pin(fetch(server, service, "/openapi/v3"));
            let (index, ()) = join(index, Box::pin(refresh_openapi(server, service, &mut aggregated))).await;
            let index = index.unwrap_or_default();
            let path = format!("apis/{group}/{version}");
            aggregated.schema = index["paths"][path]["serverRelativeURL"].as_str().map(str::to_owned);
            Availability { available: true, reason: "Passed", message: "all checks passed".into() }
        }
    };
    (found, Some(aggregated))
}

/// Refreshes a server's part of `/openapi/v2` every `OPENAPI_REFRESH_INTERVAL`. On failure the previous part is kept.
async fn refresh_openapi(server: &Server, service: &Object, aggregated: &mut AggregatedApi) {
    if aggregated.requested.is_some_and(|at| at.elapsed() < OPENAPI_REFRESH_INTERVAL) {
        return;
    }
    aggregated.requested = Some(Instant::now());
    let document = fetch(server, service, "/openapi/v2").await.map_err(|found| found.message);
    match document.and_then(|document| Part::new(&document, &aggregated.group, &aggregated.version)) {
        // Keep the existing `Arc` if nothing changed, because the merged document shares it.
        Ok(part) if aggregated.part.as_deref() == Some(&part) => {}
        Ok(part) => aggregated.part = Some(Arc::new(part)),
        Err(why) => tracing::debug!(name = service.name(), why, "OpenAPI v2 document not merged"),
    }
}

/// Sends a GET to an extension API server. Returns the JSON response, or why the server is unavailable.
async fn fetch(server: &Server, service: &Object, path: &str) -> Result<Value, Availability> {
    let (namespace, name) = (service.str_at("spec.service.namespace"), service.str_at("spec.service.name"));
    if server.cached_get(&server.resource("", "services"), namespace, name).is_none() {
        let message = format!("service/{name} in {namespace:?} is not present");
        return Err(unavailable("ServiceNotFound", message));
    }
    let port = service.i64_at("spec.service.port").unwrap_or(443);
    let url = format!("https://{name}.{namespace}.svc:{port}{path}");
    let missing = |why: String| {
        unavailable("FailedDiscoveryCheck", format!("failing or missing response from {url}: {why}"))
    };
    let user = UserInfo::authenticated("system:kube-aggregator", vec!["system:masters".into()]);
    let mut request = Request::new(Body::empty());
    request.headers_mut().insert(http::header::ACCEPT, http::HeaderValue::from_static("application/json"));
    let asking = async {
        let answer = send(server, service, &user, path, request).await.map_err(|error| match error {
            tunnel::service::Error::NoEndpoints(message) => unavailable("MissingEndpoints", message),
            tunnel::service::Error::Other(status) => missing(status.message().to_owned()),
        })?;
        if answer.status() != StatusCode::OK {
            return Err(missing(format!("bad status from {url}: {}", answer.status().as_u16())));
        }
        let body = axum::body::to_bytes(answer.into_body(), MAX_RESPONSE_BYTES).await;
        let body = body.map_err(|error| missing(error.to_string()))?;
        serde_json::from_slice(&body).map_err(|error| missing(format!("invalid JSON: {error}")))
    };
    tokio::time::timeout(TIMEOUT, asking)
        .await
        .unwrap_or_else(|_| Err(missing(format!("no answer within {} s", TIMEOUT.as_secs()))))
}

fn condition_of(service: &Object) -> Option<&Value> {
    service.list_at("status.conditions").iter().find(|condition| condition["type"] == AVAILABLE)
}

fn differs(service: &Object, found: &Availability) -> bool {
    condition_of(service).is_none_or(|now| {
        holds(service, AVAILABLE) != found.available
            || now["reason"] != found.reason
            || now["message"] != found.message.as_str()
    })
}

/// Sets the Available condition and keeps all other conditions.
fn with_condition(mut service: Object, found: &Availability) -> Object {
    if differs(&service, found) {
        set(&mut service, 0, AVAILABLE, found.available, found.reason, &found.message);
    }
    service
}

/// Creates the automanaged APIServices, and deletes those of removed custom resources.
async fn register(server: &Server, resource: &Resource) {
    let catalog = server.catalog();
    let there = server.cached_list(resource, None);
    let names: BTreeSet<&str> = there.iter().map(|service| service.name()).collect();
    let mut served = BTreeSet::new();
    let groups = catalog.group_versions();
    for (at, (group, version)) in groups.iter().enumerate() {
        let name = format!("{version}.{group}");
        // metrics-server installs its own APIService under this name.
        if !names.contains(name.as_str()) && *group != METRICS {
            let custom = catalog.of_group(group).any(|r| r.custom);
            let service = local_api_service(&name, group, version, custom, at);
            let made = server.create(resource, service).await;
            if let Err(error) = made.map(drop) {
                tracing::debug!(name, %error, "APIService not created, perhaps already done by another server");
            }
        }
        served.insert(name);
    }
    let gone = there.iter().filter(|service| {
        service.label(AUTOMANAGED) == Some("true")
            && service.map_at("spec.service").is_none()
            && !served.contains(service.name())
    });
    for service in gone {
        let only = Preconditions { uid: Some(service.uid().to_owned()), resource_version: None };
        if let Err(error) = server.delete(resource, "", service.name(), only).await {
            tracing::debug!(name = service.name(), %error, "APIService not deleted, perhaps already done by another server");
        }
    }
}

/// An APIService without a Service. Priorities follow the order of discovery.
fn local_api_service(name: &str, group: &str, version: &str, custom: bool, at: usize) -> Object {
    let at = i64::try_from(at).unwrap_or_default();
    let (group_priority, version_priority) =
        if custom { (1000, 100) } else { (18_000 - 10 * at.min(1000), 15) };
    let mut service = Object::new("apiregistration.k8s.io/v1", "APIService");
    service.set_name(name);
    service.set_meta("labels", json!({(AUTOMANAGED): if custom { "true" } else { "onstart" }}));
    service.set(
        "spec",
        json!({"group": group, "version": version, "groupPriorityMinimum": group_priority,
            "versionPriority": version_priority}),
    );
    service
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_the_available_condition_preserves_other_conditions() {
        let found =
            |available, reason, message: &str| Availability { available, reason, message: message.into() };
        let service =
            Object::try_from(json!({"status": {"conditions": [{"type": "Mine", "status": "True"}]}}))
                .unwrap();
        let types = |service: &Object| {
            let conditions = service.list_at("status.conditions").iter();
            conditions
                .map(|c| format!("{}={}", c["type"], c["status"]).replace('"', ""))
                .collect::<Vec<_>>()
                .join(" ")
        };
        let passed = found(true, "Passed", "all checks passed");
        let service = with_condition(service, &passed);
        assert_eq!(types(&service), "Available=True Mine=True");
        assert!(!differs(&service, &passed));

        let mut early = service;
        early.set(
            "status.conditions",
            json!([{"type": "Available", "status": "False", "lastTransitionTime": "2026-01-01T00:00:00Z"}]),
        );
        let since = |service: &Object| condition_of(service).unwrap()["lastTransitionTime"].clone();
        let same = with_condition(early.clone(), &found(false, "MissingEndpoints", "x"));
        assert_eq!(since(&same), "2026-01-01T00:00:00Z", "its status is the same");
        assert_ne!(since(&with_condition(early, &passed)), "2026-01-01T00:00:00Z");
    }
}
