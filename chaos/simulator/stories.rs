//! Tests that tell one story on a simulated control plane, with the real store and API server. A story creates its own
//! Nodes, on which nothing runs.

mod caches;
mod extenders;
mod failover;
mod masters;
mod scheduler;

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use sandbox::layout::Layout;
use sandbox::{Host, Spec};
use serde_json::{Value, json};
use simulation::conditions::Conditions;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::{PATIENCE, scratch_folder};
use crate::history::Recorder;
use crate::script::Settings;
use crate::workloads::{Api, Query, items};

/// Set in the process that runs a story.
const CHILD_VARIABLE: &str = "TRIREME_STORY";
const PODS: &str = "/api/v1/namespaces/default/pods";
const SCHEDULER_LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-scheduler";

/// The cluster of a story.
#[derive(Default)]
struct Setting {
    /// Whether there are three masters with one process each. Otherwise there is one master.
    is_replicated: bool,
    /// Additional flags, each as `COMPONENT=FLAG`.
    flags: &'static [&'static str],
    /// The scheduler's configuration file.
    configuration: Option<String>,
}

struct Story {
    cluster: Cluster,
    api: Arc<Api>,
}

fn replicated() -> Setting {
    Setting { is_replicated: true, ..Setting::default() }
}

impl Setting {
    /// Plays a story. The calling test runs again in a process of its own, as each simulation must.
    fn play(self, story: impl AsyncFnOnce(&Story) + Send + 'static) {
        if std::env::var_os(CHILD_VARIABLE).is_none() {
            return run_in_new_process(std::any::type_name_of_val(&story));
        }
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = scratch_folder().unwrap();
        let mut spec = Spec::new(if self.is_replicated { 3 } else { 1 }, 0, 0, "".into());
        spec.one_process = self.is_replicated;
        spec.chaos = Some(sandbox::ChaosConfig::default());
        spec.flags = self.flags.iter().map(|flag| sandbox::component::parse_flag(flag).unwrap()).collect();
        if let Some(text) = self.configuration {
            let file = folder.path().join("scheduler.yaml");
            std::fs::write(&file, text).unwrap();
            spec.flags.push(("scheduler".into(), format!("--config={}", file.display())));
        }
        let layout = Layout::new(folder.path(), "story", spec).unwrap();
        let recorder = Arc::new(Recorder::create(&folder.path().join("history.jsonl")).unwrap());
        simulation::run(0, async move || {
            let settings = Settings {
                await_failover: false,
                await_fencing: false,
                patience: PATIENCE,
                pace: 1,
                conditions: Conditions::default(),
                is_quiet: true,
            };
            let cluster = Cluster::new(layout, recorder, settings).await.unwrap();
            let played = Story { api: Arc::new(cluster.script.workloads.connect("lb")), cluster };
            played.until("/api/v1/namespaces/default/serviceaccounts/default", |_| true).await;
            played.until(SCHEDULER_LEASE, |_| true).await;
            story(&played).await;
            assert!(simulation::take_panics().is_empty());
        });
    }
}

/// Runs the test that defines the closure of this type name.
fn run_in_new_process(closure: &str) {
    let test = closure.trim_start_matches("chaos::").trim_end_matches("::{{closure}}");
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.args([test, "--exact", "--nocapture"]).env(CHILD_VARIABLE, test).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains(" 1 passed;"), "{test}: {text}");
}

/// A container that requests and limits these resources.
fn containers(resources: &Value) -> Value {
    json!([{"name": "c", "image": "i", "resources": {"limits": resources}}])
}

impl Story {
    /// Sends a request that must succeed.
    async fn send(&self, method: Method, path: &str, body: &Value) -> Value {
        let (code, answer) = self.api.json(&Query::new(method, path, body)).await.unwrap();
        assert!(code < 300, "{path}: {answer}");
        answer
    }

    async fn create(&self, collection: &str, name: &str, mut object: Value) -> Value {
        object["metadata"]["name"] = name.into();
        self.send(Method::POST, collection, &object).await
    }

    /// Creates a ready Node, and waits until it has lost the taint of a new one.
    async fn node(&self, name: &str, cpu: &str) {
        let size = json!({"cpu": cpu, "memory": "4Gi", "pods": "110"});
        let status = json!({"capacity": size, "conditions": [{"type": "Ready", "status": "True"}]});
        let node = json!({"metadata": {"labels": {"kubernetes.io/hostname": name}}, "status": status});
        self.create("/api/v1/nodes", name, node).await;
        self.until(&format!("/api/v1/nodes/{name}"), |node| items(&node["spec"]["taints"]).is_empty()).await;
    }

    /// Creates a pod that needs `cpu`, with additional fields of its spec. It ends as soon as it is deleted.
    async fn pod(&self, name: &str, cpu: &str, mut spec: Value) -> Value {
        spec["terminationGracePeriodSeconds"] = 0.into();
        if spec["containers"].is_null() {
            spec["containers"] = containers(&json!({"cpu": cpu, "memory": "1Gi"}));
        }
        self.create(PODS, name, json!({"spec": spec})).await
    }

    /// An object, or null if it is missing.
    async fn get(&self, path: &str) -> Value {
        self.api.send_with_retry(&Query::get(path)).await.unwrap_or_default()
    }

    /// Waits until an object exists and meets a condition.
    async fn until(&self, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let mut object = Value::Null;
        let wait = async {
            while object.is_null() || !condition(&object) {
                sleep(Duration::from_millis(50)).await;
                object = self.get(path).await;
            }
        };
        let waited = timeout(Duration::from_secs(15), wait).await;
        assert!(waited.is_ok(), "{path} is still {object:#}");
        object
    }

    /// Waits until a pod is bound, and returns its node.
    async fn bound(&self, name: &str) -> Value {
        let pod = self.until(&format!("{PODS}/{name}"), |pod| pod["spec"]["nodeName"].is_string()).await;
        pod["spec"]["nodeName"].clone()
    }

    async fn is_bound(&self, name: &str) -> bool {
        self.get(&format!("{PODS}/{name}")).await["spec"]["nodeName"].is_string()
    }

    /// Waits for an Event, and returns it.
    async fn event(&self, reason: &str, message: &str) -> Value {
        let find = |list: &Value| {
            items(list).iter().find(|event| event["reason"] == reason && event["message"] == message).cloned()
        };
        find(&self.until("/api/v1/namespaces/default/events", |list| find(list).is_some()).await).unwrap()
    }

    /// The master of the store's leader, once the control plane has settled.
    async fn store_leader(&self) -> &Host {
        self.cluster.script.wait_for_control_plane(&self.cluster).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        let name = self.cluster.store.leader().await.unwrap();
        self.cluster.script.masters().find(|master| master.name == name).unwrap()
    }

    /// The master of the active scheduler.
    async fn leader(&self) -> &Host {
        let lease = self.get(SCHEDULER_LEASE).await;
        let (name, _) = lease["spec"]["holderIdentity"].as_str().unwrap().split_once('_').unwrap();
        self.cluster.script.masters().find(|master| master.name == name).unwrap()
    }
}
