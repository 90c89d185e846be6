//! A scheduler configuration with two profiles and an extender.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::{Json, Router, routing};
use http::Method;
use parking_lot::Mutex;
use platform::net::Listener;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{PODS, Setting, Story, containers};
use crate::workloads::{Api, Query};

const GPU: &str = "example.com/gpu";
/// The extender, on the host that runs the story.
const URL: &str = "http://10.255.0.1:8888/scheduler";

/// A fake extender: its responses by verb, and the requests that it received.
struct Extender {
    answers: Mutex<Value>,
    asked: Mutex<Vec<(String, Value)>>,
    api: Arc<Api>,
}

async fn answer(
    State(me): State<Arc<Extender>>,
    Path(verb): Path<String>,
    Json(body): Json<Value>,
) -> Json<Value> {
    me.asked.lock().push((verb.clone(), body.clone()));
    let answer = me.answers.lock()[&verb].clone();
    if answer == "hang" {
        std::future::pending::<()>().await;
    }
    if answer == "bind" {
        let name = body["PodName"].as_str().unwrap();
        let binding = json!({"metadata": {"name": name}, "target": {"name": body["Node"]}});
        me.api
            .send_with_retry(&Query::new(Method::POST, format!("{PODS}/{name}/binding"), &binding))
            .await
            .unwrap();
        return Json(json!({}));
    }
    Json(answer)
}

impl Extender {
    async fn start(story: &Story) -> Arc<Self> {
        let me =
            Arc::new(Self { answers: Mutex::default(), asked: Mutex::default(), api: story.api.clone() });
        let router = Router::new().route("/scheduler/{verb}", routing::post(answer)).with_state(me.clone());
        tokio::spawn(serve::http(
            Listener::bind("0.0.0.0", 8888).await.unwrap(),
            router,
            CancellationToken::new(),
        ));
        me
    }

    fn answers(&self, answers: Value) {
        *self.answers.lock() = answers;
    }
}

/// Creates a pod that needs a GPU and a CPU, with additional fields of its spec.
async fn gpu_pod(story: &Story, name: &str, mut spec: Value) -> Value {
    spec["containers"] = containers(&json!({"cpu": "1", GPU: "1"}));
    story.pod(name, "1", spec).await
}

/// Creates a pod with a GPU and a priority. Returns its UID.
async fn ranked_pod(story: &Story, name: &str, priority: i32, node: Option<&str>) -> Value {
    story.create("/apis/scheduling.k8s.io/v1/priorityclasses", name, json!({"value": priority})).await;
    // Admission reads the class from a cache.
    sleep(Duration::from_millis(100)).await;
    gpu_pod(story, name, json!({"priorityClassName": name, "nodeName": node})).await["metadata"]["uid"]
        .clone()
}

fn configured(has_node_cache: bool) -> Setting {
    let text = format!(
        "apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
podMaxBackoffSeconds: 1
profiles:
- schedulerName: default-scheduler
- schedulerName: packing
  pluginConfig:
  - name: NodeResourcesFit
    args:
      scoringStrategy:
        type: MostAllocated
extenders:
- urlPrefix: {URL}
  filterVerb: filter
  prioritizeVerb: prioritize
  bindVerb: bind
  preemptVerb: preempt
  weight: 1
  httpTimeout: 3s
  nodeCacheCapable: {has_node_cache}
  managedResources:
  - name: {GPU}
    ignoredByScheduler: true
"
    );
    Setting { configuration: Some(text), ..Setting::default() }
}

#[test]
fn extenders_are_called_only_for_their_pods() {
    configured(true).play(async |story| {
        let extender = Extender::start(story).await;
        for name in ["w1", "w2", "w3"] {
            story.node(name, "4").await;
        }
        let scores = json!([{"Host": "w1", "Score": 1}, {"Host": "w2", "Score": 10}]);
        let filter = json!({"NodeNames": ["w1", "w2"], "FailedNodes": {"w3": "no GPU"}, "Error": ""});
        extender.answers(json!({"filter": filter, "prioritize": scores, "bind": "bind"}));
        let pod = gpu_pod(story, "train", json!({})).await;
        assert_eq!(story.bound("train").await, "w2");
        story.event("Scheduled", "Successfully assigned default/train to w2").await;
        let asked = extender.asked.lock().clone();
        let verbs: Vec<&str> = asked.iter().map(|(verb, _)| verb.as_str()).collect();
        assert_eq!(verbs, ["filter", "prioritize", "bind"]);
        assert_eq!(asked[0].1["Pod"]["metadata"]["name"], "train");
        assert_eq!(asked[0].1["NodeNames"], json!(["w1", "w2", "w3"]));
        assert_eq!(asked[2].1["PodUID"], pod["metadata"]["uid"]);

        extender.answers(json!({"filter": "hang"}));
        gpu_pod(story, "hangs", json!({})).await;
        story.pod("other", "1", json!({})).await;
        timeout(Duration::from_secs(1), story.bound("other")).await.expect("others go on");
        story.event("FailedScheduling", &format!("Post \"{URL}/filter\": context deadline exceeded")).await;

        extender.answers(json!({"filter": {"NodeNames": ["elsewhere"]}}));
        let why = "claims a filtered node \"elsewhere\" which is not found in the input node list";
        story.event("FailedScheduling", &format!("extender \"{URL}\" {why}")).await;

        let refused = json!({"NodeNames": [], "FailedNodes": {"w1": "no GPU", "w2": "no GPU", "w3": "busy"}});
        extender.answers(json!({"filter": refused}));
        let why = "0/3 nodes are available: 1 busy, 2 no GPU. preemption: 0/3 nodes are available: \
                   3 Preemption is not helpful for scheduling.";
        story.event("FailedScheduling", why).await;

        extender.answers(json!({"filter": {"NodeNames": ["w3"]}, "bind": {}}));
        story.node("w4", "4").await;
        let why = "binding rejected: the extender answered without an error, but has not bound the pod to w3";
        story.event("FailedScheduling", why).await;
        extender.answers(json!({"filter": {"NodeNames": ["w3"]}, "bind": "bind"}));
        assert_eq!(story.bound("hangs").await, "w3");
    });
}

#[test]
fn a_pod_chooses_its_profile() {
    configured(true).play(async |story| {
        story.node("w1", "4").await;
        story.node("w2", "4").await;
        let place = async |name: &str, scheduler: &str| {
            story.pod(name, "1", json!({"schedulerName": scheduler})).await;
            story.bound(name).await
        };
        let first = place("first", "default-scheduler").await;
        assert_eq!(place("packed", "packing").await, first);
        assert_ne!(place("spread", "default-scheduler").await, first);
        let message = format!("Successfully assigned default/packed to {}", first.as_str().unwrap());
        assert_eq!(story.event("Scheduled", &message).await["source"]["component"], "packing");
    });
}

#[test]
fn an_extender_chooses_among_the_victims() {
    configured(true).play(async |story| {
        let extender = Extender::start(story).await;
        story.node("w1", "1").await;
        story.node("w2", "1").await;
        let least = ranked_pod(story, "least", 1, Some("w1")).await;
        let lesser = ranked_pod(story, "lesser", 2, Some("w2")).await;
        let choose = |uid: &Value| {
            let victims = json!({"NodeNameToMetaVictims": {"w2": {"Pods": [{"UID": uid}]}}});
            extender.answers(json!({"preempt": victims, "filter": {"NodeNames": ["w2"]}, "bind": "bind"}));
        };
        choose(&least);
        ranked_pod(story, "urgent", 9, None).await;
        let why = format!("claims victim {least}, which is not a lower-priority pod on w2");
        let why =
            format!("0/2 nodes are available: 2 Insufficient cpu. preemption: extender \"{URL}\" {why}");
        story.event("FailedScheduling", &why).await;
        let (_, asked) = extender.asked.lock()[0].clone();
        assert_eq!(
            asked["NodeNameToMetaVictims"]["w1"],
            json!({"Pods": [{"UID": least}], "NumPDBViolations": 0})
        );

        choose(&lesser);
        story.node("w3", "0").await;
        assert_eq!(story.bound("urgent").await, "w2");
        assert!(!story.is_bound("lesser").await && story.is_bound("least").await);
    });
}

#[test]
fn an_extender_without_a_node_cache_gets_whole_victims() {
    configured(false).play(async |story| {
        let extender = Extender::start(story).await;
        extender.answers(json!({"preempt": "hang"}));
        story.node("w1", "1").await;
        ranked_pod(story, "victim", 1, Some("w1")).await;
        ranked_pod(story, "urgent", 9, None).await;
        sleep(Duration::from_secs(1)).await;
        let (_, asked) = extender.asked.lock()[0].clone();
        let victim = story.get(&format!("{PODS}/victim")).await;
        assert_eq!(
            asked["NodeNameToVictims"]["w1"]["Pods"][0]["spec"]["containers"],
            victim["spec"]["containers"]
        );
    });
}
