//! Requests to the `scale` subresource of any kind and to the metrics APIs.

use std::{collections::HashMap, sync::Arc, time::Duration};

use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::{ActionResult, Api, Failure, JSON, expect_version, subresource_path};
use crate::framework::{
    controller::{Answer, Target},
    readings::{CUSTOM_METRICS_GROUP, Query},
};

/// Timeout of a request to a metrics API.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum concurrent requests to one metrics API. Each takes one of the API server's concurrency seats,
/// which all controllers share.
const MAX_CONCURRENT_METRICS_REQUESTS: usize = 32;
/// Maximum attempts to update a scale; status updates of the object can cause conflicts.
const MAX_SCALE_ATTEMPTS: usize = 5;
/// Supported versions of the custom metrics API. Many adapters register only one; prometheus-adapter's chart
/// registers v1beta1.
const CUSTOM_VERSIONS: [&str; 2] = ["custom.metrics.k8s.io/v1beta1", "custom.metrics.k8s.io/v1beta2"];

/// A concurrency limit for each metrics API, so that a hanging API does not block the others.
#[derive(Default)]
pub(super) struct ApiLimits(Mutex<HashMap<&'static str, Arc<Semaphore>>>);

impl ApiLimits {
    fn of(&self, api: &'static str) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        all.entry(api).or_insert_with(|| Arc::new(Semaphore::new(MAX_CONCURRENT_METRICS_REQUESTS))).clone()
    }
}

impl Api {
    pub(super) async fn scale(&self, target: &Target) -> Result<Answer, Failure> {
        let scale = self.send(Method::GET, &subresource_path(target, "scale"), JSON, JSON, None).await?;
        let text =
            |pointer: &str| scale.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
        Ok(Answer::Scale {
            uid: text("/metadata/uid"),
            replicas: replicas(&scale, "spec"),
            observed: replicas(&scale, "status"),
            selector: text("/status/selector"),
        })
    }

    /// Scales an object if its replica count is still `from`. Concurrent changes to other fields cause a
    /// retry.
    pub(super) async fn rescale(&self, target: &Target, from: i32, to: i32) -> ActionResult {
        let path = subresource_path(target, "scale");
        let mut tries = 1;
        loop {
            let mut scale = self.send(Method::GET, &path, JSON, JSON, None).await?;
            let now = replicas(&scale, "spec");
            if now != from {
                let message = format!("the replica count has changed from {from} to {now}");
                return Err(Failure::Rejected {
                    verb: "update",
                    path,
                    code: 409,
                    reason: "Conflict".into(),
                    message,
                    causes: Vec::new(),
                    is_outage: false,
                });
            }
            scale["spec"]["replicas"] = json!(to);
            match self.send(Method::PUT, &path, JSON, JSON, Some(&scale)).await {
                Ok(object) => return Ok(expect_version(&target.resource, &object)),
                Err(failure) if failure.code() == 409 && tries < MAX_SCALE_ATTEMPTS => tries += 1,
                Err(failure) => return Err(failure),
            }
        }
    }

    pub(super) async fn metrics(&self, query: &Query) -> Answer {
        let api = query.api();
        let _permit = self.limits.of(api).acquire_owned().await;
        let answer = async {
            let path = query.path(&self.metrics_version(api).await?);
            self.send(Method::GET, &path, JSON, JSON, None).await.map_err(|failure| failure.message())
        };
        match tokio::time::timeout(METRICS_TIMEOUT, answer).await {
            Ok(Ok(answer)) => match query.read(&answer) {
                Ok(readings) => Answer::Metrics(readings),
                Err(why) => Answer::Failed(format!("{api} answered {why}")),
            },
            Ok(Err(why)) => Answer::Failed(why),
            Err(_) => Answer::Failed(format!("{api} did not answer within {METRICS_TIMEOUT:?}")),
        }
    }

    /// Returns the `GROUP/VERSION` to use for queries to the metrics API `api`. The result is not cached,
    /// because the API server answers discovery requests from memory.
    async fn metrics_version(&self, api: &str) -> Result<String, String> {
        if api != CUSTOM_METRICS_GROUP {
            return Ok(format!("{api}/v1beta1"));
        }
        let served = self.group_versions(api).await.map_err(|failure| match failure.code() {
            404 => format!("no custom metrics API ({api}) registered"),
            _ => failure.message(),
        })?;
        let known = served.into_iter().find(|version| CUSTOM_VERSIONS.contains(&version.as_str()));
        known.ok_or_else(|| "no known available metric versions found".to_owned())
    }
}

fn replicas(scale: &Value, part: &str) -> i32 {
    let replicas = scale.get(part).and_then(|part| part.get("replicas")).and_then(Value::as_i64);
    i32::try_from(replicas.unwrap_or_default()).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::{Request, Response};
    use kube::client::Body;
    use parking_lot::Mutex;

    use super::*;
    use crate::framework::controller::{Key, Resource};

    /// A fake API server that sends these responses in order (`None` never responds), and its log of
    /// requests.
    fn server(answers: Vec<Option<(u16, Value)>>) -> (Api, Arc<Mutex<Vec<String>>>) {
        let (asked, answers) = (Arc::new(Mutex::new(Vec::new())), Arc::new(Mutex::new(answers.into_iter())));
        let log = asked.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let (log, answers) = (log.clone(), answers.clone());
            async move {
                log.lock().push(format!("{} {}", request.method(), request.uri()));
                let answer = answers.lock().next().expect("no more requests");
                let Some((code, body)) = answer else { return std::future::pending().await };
                let body = Body::from(body.to_string().into_bytes());
                Ok::<_, tower::BoxError>(Response::builder().status(code).body(body).unwrap())
            }
        });
        (Api::new(kube::Client::new(service, "default"), client::Recorder::silent()), asked)
    }

    fn scale(replicas: i32) -> Option<(u16, Value)> {
        let metadata = json!({"name": "w", "namespace": "ns", "resourceVersion": "7"});
        Some((
            200,
            json!({"metadata": metadata, "spec": {"replicas": replicas}, "status": {"selector": "app=w"}}),
        ))
    }

    fn conflict() -> Option<(u16, Value)> {
        Some((409, json!({"kind": "Status", "code": 409, "reason": "Conflict", "message": "modified"})))
    }

    #[tokio::test]
    async fn scaling_is_retried_unless_replicas_changed() {
        let check = async |answers: Vec<Option<(u16, Value)>>, expect: Result<usize, u16>| {
            let count = answers.len();
            let (api, asked) = server(answers);
            let resource = Resource {
                group: "example.com".into(),
                version: "v1".into(),
                kind: "Widget".into(),
                plural: "widgets".into(),
                namespaced: true,
            };
            let target = Target { resource, key: Key::new("ns", "w") };
            let done = api.rescale(&target, 2, 5).await;
            assert_eq!(done.map(|waits| waits.len()).map_err(|failure| failure.code()), expect);
            let asked = asked.lock();
            assert_eq!(asked.len(), count, "{asked:?}");
            assert_eq!(asked[0], "GET /apis/example.com/v1/namespaces/ns/widgets/w/scale");
        };
        check(vec![scale(2), scale(5)], Ok(1)).await;
        check(vec![scale(2), conflict(), scale(2), scale(5)], Ok(1)).await;
        check(vec![scale(2), conflict(), scale(0)], Err(409)).await;
        check(vec![scale(3)], Err(409)).await;
        check(vec![Some((403, json!({"code": 403, "message": "no"})))], Err(403)).await;
    }

    #[tokio::test]
    async fn custom_metrics_are_queried_in_the_preferred_known_version() {
        let check = async |served: &[&str], expect: Result<&str, &str>| {
            let version =
                |v: &&str| json!({"groupVersion": format!("{CUSTOM_METRICS_GROUP}/{v}"), "version": v});
            let versions: Vec<Value> = served.iter().map(version).collect();
            let group = match versions.first() {
                Some(first) => (
                    200,
                    json!({"name": CUSTOM_METRICS_GROUP, "versions": versions, "preferredVersion": first}),
                ),
                None => (404, json!({"kind": "Status", "code": 404, "message": "not found"})),
            };
            let (api, asked) = server(vec![Some(group), Some((200, json!({"items": []})))]);
            let (selector, series) = (String::new(), String::new());
            let query = Query::Pods { namespace: "ns".into(), selector, metric: "m".into(), series };
            let found = match api.metrics(&query).await {
                Answer::Failed(why) => Err(why),
                _ => Ok(asked.lock()[1].clone()),
            };
            let request =
                |version| format!("GET /apis/{CUSTOM_METRICS_GROUP}/{version}/namespaces/ns/pods/*/m");
            assert_eq!(found, expect.map(request).map_err(str::to_owned));
        };
        check(&["v1beta1"], Ok("v1beta1")).await;
        check(&["v1beta2", "v1beta1"], Ok("v1beta2")).await;
        check(&["v1", "v1beta1", "v1beta2"], Ok("v1beta1")).await;
        check(&["v1"], Err("no known available metric versions found")).await;
        check(&[], Err("no custom metrics API (custom.metrics.k8s.io) registered")).await;
    }

    #[tokio::test(start_paused = true)]
    async fn metrics_apis_that_lie_or_are_silent() {
        let check = async |answer: Option<(u16, Value)>, expect: &str| {
            let (api, _) = server(vec![answer]);
            let query = Query::External { namespace: "ns".into(), metric: "m".into(), series: String::new() };
            let Answer::Failed(why) = api.metrics(&query).await else { panic!("measured") };
            assert!(why.contains(expect), "{why}");
        };
        check(None, "external.metrics.k8s.io did not answer within 10s").await;
        check(Some((200, json!("garbage"))), "external.metrics.k8s.io answered with an invalid list").await;
        check(Some((200, json!({"items": [{"value": "-1"}]}))), "negative").await;
        check(Some((503, json!("out of order"))), "out of order").await;
    }
}
