//! Tests of a configuration file with two profiles and an extender.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::{Json, Router, routing};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::standin::{Api, Cluster};

const GPU: &str = "example.com/gpu";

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
        let mut pod = me.api.pod(name);
        pod["spec"]["nodeName"] = body["Node"].clone();
        me.api.store(("pods".into(), "default".into(), name.into()), "MODIFIED", pod);
        return Json(json!({}));
    }
    Json(answer)
}

impl Extender {
    async fn start(api: &Arc<Api>) -> (Arc<Self>, String) {
        let me = Self { answers: Mutex::default(), asked: Mutex::default(), api: api.clone() };
        let me = Arc::new(me);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/scheduler", listener.local_addr().unwrap());
        let router = Router::new().route("/scheduler/{verb}", routing::post(answer)).with_state(me.clone());
        tokio::spawn(serve::http(listener, router, CancellationToken::new()));
        (me, url)
    }

    fn answers(&self, answers: Value) {
        *self.answers.lock() = answers;
    }
}

fn gpu_pod(cluster: &Cluster, name: &str) {
    let pod = json!({"metadata": {"name": name}, "status": {"phase": "Pending"}, "spec": {"containers": [
        {"name": "c", "image": "i", "resources": {"requests": {GPU: "1"}, "limits": {GPU: "1"}}}]}});
    cluster.api.create("pods", "default", pod);
}

fn configuration(url: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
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
- urlPrefix: {url}
  filterVerb: filter
  prioritizeVerb: prioritize
  bindVerb: bind
  preemptVerb: preempt
  weight: 1
  httpTimeout: 3s
  nodeCacheCapable: true
  managedResources:
  - name: {GPU}
    ignoredByScheduler: true
"
    );
    std::fs::write(file.path(), text).unwrap();
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extenders_are_called_only_for_their_pods() {
    let cluster = Cluster::start().await;
    let (extender, url) = Extender::start(&cluster.api).await;
    ["w1", "w2", "w3"].iter().for_each(|name| cluster.node(name, "4"));
    let file = configuration(&url);
    let (stop, running) = cluster.scheduler(&["--config", file.path().to_str().unwrap()]);

    let scores = json!([{"Host": "w1", "Score": 1}, {"Host": "w2", "Score": 10}]);
    let filter = json!({"NodeNames": ["w1", "w2"], "FailedNodes": {"w3": "no GPU"}, "Error": ""});
    extender.answers(json!({"filter": filter, "prioritize": scores, "bind": "bind"}));
    gpu_pod(&cluster, "train");
    assert_eq!(cluster.bound("train").await, "w2");
    cluster.event("Scheduled", "Successfully assigned default/train to w2").await;
    let asked = extender.asked.lock().clone();
    let verbs: Vec<&str> = asked.iter().map(|(verb, _)| verb.as_str()).collect();
    assert_eq!(verbs, ["filter", "prioritize", "bind"]);
    assert_eq!(asked[0].1["Pod"]["metadata"]["name"], "train");
    assert_eq!(asked[0].1["NodeNames"], json!(["w1", "w2", "w3"]));
    assert_eq!(asked[2].1["PodUID"], "uid-train");

    extender.answers(json!({"filter": "hang"}));
    gpu_pod(&cluster, "hangs");
    cluster.pod("other", "1");
    tokio::time::timeout(Duration::from_secs(5), cluster.bound("other")).await.expect("others go on");
    let filter = format!("Post \"{url}/filter\"");
    cluster.event("FailedScheduling", &format!("{filter}: context deadline exceeded")).await;

    extender.answers(json!({"filter": {"NodeNames": ["elsewhere"]}}));
    let why = "claims a filtered node \"elsewhere\" which is not found in the input node list";
    cluster.event("FailedScheduling", &format!("extender \"{url}\" {why}")).await;

    let refused = json!({"NodeNames": [], "FailedNodes": {"w1": "no GPU", "w2": "no GPU", "w3": "busy"}});
    extender.answers(json!({"filter": refused}));
    let why = "0/3 nodes are available: 1 busy, 2 no GPU. preemption: 0/3 nodes are available: \
               3 Preemption is not helpful for scheduling.";
    cluster.event("FailedScheduling", why).await;

    extender.answers(json!({"filter": {"NodeNames": ["w3"]}, "bind": {}}));
    cluster.node("w4", "4");
    let why = "binding rejected: the extender answered without an error, but has not bound the pod to w3";
    cluster.event("FailedScheduling", why).await;
    extender.answers(json!({"filter": {"NodeNames": ["w3"]}, "bind": "bind"}));
    assert_eq!(cluster.bound("hangs").await, "w3");
    stop.cancel();
    running.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_chooses_its_profile() {
    let cluster = Cluster::start().await;
    ["w1", "w2"].iter().for_each(|name| cluster.node(name, "4"));
    let file = configuration("http://127.0.0.1:9/unused");
    let (stop, running) = cluster.scheduler(&["--config", file.path().to_str().unwrap()]);
    let named = |name: &str, scheduler: &str| {
        let pod = json!({"metadata": {"name": name}, "status": {"phase": "Pending"}, "spec": {
            "schedulerName": scheduler,
            "containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}]}});
        cluster.api.create("pods", "default", pod);
    };
    named("first", "default-scheduler");
    let first = cluster.bound("first").await;
    named("packed", "packing");
    assert_eq!(cluster.bound("packed").await, first);
    named("spread", "default-scheduler");
    assert_ne!(cluster.bound("spread").await, first);
    let source = |api: &Api| {
        let data = api.data.lock();
        let mut events = data.objects.iter().filter(|(key, _)| key.0 == "events").map(|(_, event)| event);
        let about = events.find(|event| event["involvedObject"]["name"] == "packed");
        about.map(|event| event["source"]["component"].clone())
    };
    assert_eq!(cluster.until("the event of the packed pod", source).await, "packing");
    stop.cancel();
    running.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extender_chooses_among_the_victims() {
    let cluster = Cluster::start().await;
    let (extender, url) = Extender::start(&cluster.api).await;
    let pod = |name: &str, priority: i32, node: Option<&str>| {
        let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "1", GPU: "1"}}}]);
        let spec = json!({"priority": priority, "nodeName": node, "containers": containers});
        cluster.api.create("pods", "default", json!({"metadata": {"name": name}, "spec": spec}));
    };
    for (node, name, priority) in [("w1", "least", 1), ("w2", "lesser", 2)] {
        cluster.node(node, "1");
        pod(name, priority, Some(node));
    }
    let choose = |uid: &str| {
        let victims = json!({"NodeNameToMetaVictims": {"w2": {"Pods": [{"UID": uid}]}}});
        extender.answers(json!({"preempt": victims, "filter": {"NodeNames": ["w2"]}, "bind": "bind"}));
    };
    choose("uid-least");
    pod("urgent", 9, None);
    let file = configuration(&url);
    let (stop, running) = cluster.scheduler(&["--config", file.path().to_str().unwrap()]);
    let why = "claims victim \"uid-least\", which is not a lower-priority pod on w2";
    let why = format!("0/2 nodes are available: 2 Insufficient cpu. preemption: extender \"{url}\" {why}");
    cluster.event("FailedScheduling", &why).await;
    let (_, asked) = extender.asked.lock()[0].clone();
    assert_eq!(
        asked["NodeNameToMetaVictims"]["w1"],
        json!({"Pods": [{"UID": "uid-least"}], "NumPDBViolations": 0})
    );

    choose("uid-lesser");
    cluster.node("w3", "0");
    assert_eq!(cluster.bound("urgent").await, "w2");
    assert!(cluster.api.pod("lesser").is_null() && !cluster.api.pod("least").is_null());
    stop.cancel();
    running.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extender_without_a_node_cache_gets_whole_victims() {
    let cluster = Cluster::start().await;
    let (extender, url) = Extender::start(&cluster.api).await;
    extender.answers(json!({"preempt": "hang"}));
    cluster.node("w1", "1");
    let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "1", GPU: "1"}}}]);
    for (name, priority, node) in [("victim", 1, Some("w1")), ("urgent", 9, None)] {
        let spec = json!({"priority": priority, "nodeName": node, "containers": containers});
        cluster.api.create("pods", "default", json!({"metadata": {"name": name}, "spec": spec}));
    }
    let file = configuration(&url);
    let text = std::fs::read_to_string(file.path()).unwrap();
    std::fs::write(file.path(), text.replace("nodeCacheCapable: true", "nodeCacheCapable: false")).unwrap();
    let (stop, running) = cluster.scheduler(&["--config", file.path().to_str().unwrap()]);
    let (_, asked) = cluster.until("the extender's call", |_| extender.asked.lock().first().cloned()).await;
    assert_eq!(asked["NodeNameToVictims"]["w1"]["Pods"][0]["spec"]["containers"], containers);
    stop.cancel();
    running.await.unwrap().unwrap();
}
