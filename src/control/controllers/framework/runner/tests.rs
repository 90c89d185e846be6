//! Tests of work queues with unresponsive metrics APIs and during outages, on a paused clock.

use clap::Parser;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::*;
use crate::{
    framework::{
        controller::{Resource, Target},
        testing::{fake_api, load, meta},
    },
    workload::autoscaling::{Autoscaling, flags::AutoscalerFlags},
};

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    flags: AutoscalerFlags,
}

fn metric(kind: &str, name: &str) -> Value {
    let target = json!({"type": "AverageValue", "averageValue": "1"});
    json!({"type": kind, (kind.to_lowercase()): {"metric": {"name": name}, "target": target}})
}

/// Runs the autoscalers for a minute and returns, for each metric, the times (in seconds) at which it was
/// queried. Only the metric named `sound` gets a response.
async fn asked(workers: usize, metrics: Vec<Value>) -> HashMap<String, Vec<u64>> {
    let (log, begun) = (Arc::new(Mutex::new(HashMap::<String, Vec<u64>>::new())), Instant::now());
    let shared = log.clone();
    let api = fake_api(move |uri| {
        let last = uri.split('?').next().unwrap().rsplit('/').next().unwrap().to_owned();
        shared.lock().entry(last.clone()).or_default().push(begun.elapsed().as_secs());
        async move {
            match last.as_str() {
                "scale" => json!({"spec": {"replicas": 1}, "status": {"replicas": 1, "selector": "a=b"}}),
                "custom.metrics.k8s.io" => json!({"versions": [{"groupVersion": format!("{last}/v1beta2")}]}),
                "hangs" => std::future::pending().await,
                _ => json!({}),
            }
        }
    });
    let clock = Arc::new(client::SystemClock::default());
    let runner = Arc::new(Runner::new(Vec::new(), clock, Metrics::new(&mut serve::metrics::registry())));
    let queue = WorkQueue::default();
    for (number, metric) in metrics.into_iter().enumerate() {
        let name = format!("a{number}");
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": name});
        let spec = json!({"scaleTargetRef": target, "maxReplicas": 9, "metrics": [metric]});
        let mut autoscaler = json!({"metadata": meta(&name), "spec": spec});
        // Without a creation time the autoscaler uses the normal sync period, regardless of this machine's
        // clock.
        autoscaler["metadata"]["creationTimestamp"].take();
        load::<HorizontalPodAutoscaler>(&runner.stores, autoscaler);
        queue.add(Key::new("ns", name));
    }
    let controller = Arc::new(Autoscaling::new(Line::parse_from(["x"]).flags));
    let workers = Arc::new(Semaphore::new(workers));
    let pool =
        WorkerPool { runner, name: "test", controller, queue, api, key_states: Mutex::default(), workers };
    tokio::time::timeout(Duration::from_secs(59), Arc::new(pool).work()).await.unwrap_err();
    log.lock().clone()
}

#[tokio::test(start_paused = true)]
async fn metrics_that_hang_delay_no_other_autoscaler() {
    // Number of workers, number of autoscalers whose external metric hangs, and the type of the working
    // metric.
    for (workers, hanging, kind) in [(5, 30, "External"), (1, 30, "External"), (5, 200, "Pods")] {
        let mut metrics = vec![metric("External", "hangs"); hanging];
        metrics.push(metric(kind, "sound"));
        let asked = asked(workers, metrics).await;
        assert_eq!(asked["sound"], [0, 15, 30, 45], "{workers} {hanging} {kind}");
        let at_once = asked["hangs"].iter().filter(|second| **second == 0).count();
        assert_eq!(at_once, hanging.min(32), "the API server is not flooded");
        assert!(asked["status"].contains(&10), "they say that their metric failed");
    }
}

/// Sends one request for each key. It writes, or it reads and then requeues in a minute.
struct OneRequest {
    reads: bool,
}

impl Controller for OneRequest {
    fn keys(&self, _: &Stores) -> Vec<Key> {
        Vec::new()
    }

    fn wake(&self, _: &Stores, _: &Change) -> Vec<Key> {
        Vec::new()
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let target = Target { resource: Resource::of::<HorizontalPodAutoscaler>(), key: key.clone() };
        if !self.reads {
            return Plan::of(vec![Action::Patch { target, subresource: "", patch: json!({}) }]);
        }
        if context.answers.is_empty() {
            return Plan::ask(vec![Question::Get(target)]);
        }
        Plan { requeue: Some(Duration::from_secs(60)), ..Plan::none() }
    }
}

/// Runs 20 keys against a server that answers with this status for 10 minutes. Returns the number of requests in
/// that time, and the number in the next 3 s.
async fn requests_around_an_outage(reads: bool, code: u16, message: &'static str) -> (usize, usize) {
    let (end, times) = (Instant::now() + Duration::from_secs(600), Arc::new(Mutex::new(Vec::new())));
    let log = times.clone();
    let service = tower::service_fn(move |_: http::Request<kube::client::Body>| {
        log.lock().push(Instant::now());
        let code = if Instant::now() < end { code } else { 200 };
        let body =
            kube::client::Body::from(json!({"code": code, "message": message}).to_string().into_bytes());
        std::future::ready(http::Response::builder().status(code).body(body))
    });
    let api = Api::new(kube::Client::new(service, "default"), client::Recorder::silent());
    let clock = Arc::new(client::SystemClock::default());
    let runner = Arc::new(Runner::new(Vec::new(), clock, Metrics::new(&mut serve::metrics::registry())));
    let (queue, controller) = (WorkQueue::default(), Arc::new(OneRequest { reads }));
    (0..20).for_each(|number| queue.add(Key::new("ns", number.to_string())));
    let workers = Arc::new(Semaphore::new(5));
    let pool =
        WorkerPool { runner, name: "test", controller, queue, api, key_states: Mutex::default(), workers };
    tokio::time::timeout_at(end + Duration::from_secs(3), Arc::new(pool).work()).await.unwrap_err();
    let times = times.lock();
    let during = times.partition_point(|time| *time < end);
    (during, times.len() - during)
}

#[tokio::test(start_paused = true)]
async fn keys_resume_soon_after_an_outage_and_bad_objects_back_off() {
    for (reads, code, message) in [(false, 503, ""), (false, 500, "failed calling webhook"), (true, 429, "")]
    {
        let (during, after) = requests_around_an_outage(reads, code, message).await;
        assert!(during <= 20 * 25 + 301 && after == 20, "{code}: {during} requests, then {after}");
    }
    assert_eq!(requests_around_an_outage(false, 422, "invalid").await, (20 * 23, 0));
}

/// Panics in the first two passes of the key `bad`.
#[derive(Default)]
struct Faulty(Mutex<Vec<String>>);

impl Controller for Faulty {
    fn wake(&self, _: &Stores, _: &Change) -> Vec<Key> {
        Vec::new()
    }

    fn keys(&self, _: &Stores) -> Vec<Key> {
        vec![Key::new("ns", "bad"), Key::new("ns", "good")]
    }

    fn reconcile(&self, _: &Context<'_>, key: &Key) -> Plan {
        let mut passes = self.0.lock();
        passes.push(key.name.clone());
        assert!(key.name == "good" || passes.len() > 3, "planted");
        Plan::none()
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_whose_pass_panics_is_retried() {
    let service = tower::service_fn(|_: http::Request<kube::client::Body>| {
        std::future::ready(http::Response::builder().body(kube::client::Body::empty()))
    });
    let clock = Arc::new(client::SystemClock::default());
    let controller = Arc::new(Faulty::default());
    let pool = WorkerPool {
        runner: Arc::new(Runner::new(Vec::new(), clock, Metrics::new(&mut serve::metrics::registry()))),
        name: "test",
        controller: controller.clone(),
        queue: WorkQueue::default(),
        api: Api::new(kube::Client::new(service, "default"), client::Recorder::silent()),
        key_states: Mutex::default(),
        workers: Arc::new(Semaphore::new(1)),
    };
    tokio::time::timeout(Duration::from_secs(60), Arc::new(pool).begin()).await.unwrap_err();
    assert_eq!(*controller.0.lock(), ["bad", "good", "bad", "bad"]);
}
