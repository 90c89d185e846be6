//! A blocking API client for commands and tests: readiness of the cluster, pods, and holders of election Leases.

use std::fmt::Debug;
use std::path::Path;
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{ListParams, Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use serde_json::json;
use tokio::runtime::Runtime;

use crate::{Error, Result, Say, interrupt};

/// The interval between checks of a condition.
const POLL: Duration = Duration::from_millis(80);
/// The timeout of one request.
const QUESTION: Duration = Duration::from_secs(3);

/// The fields of a pod that tests check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodView {
    /// The pod's name.
    pub name: String,
    /// The node that the pod is bound to; empty until it is scheduled.
    pub node: String,
    /// `Pending`, `Running` …
    pub phase: String,
    /// Whether the condition Ready is true.
    pub ready: bool,
    /// Whether it has a deletion timestamp.
    pub terminating: bool,
    /// The runtime's IDs of the pod's containers.
    pub containers: Vec<String>,
    /// Restarts of all containers together.
    pub restarts: i32,
}

impl From<Pod> for PodView {
    fn from(pod: Pod) -> Self {
        let status = pod.status.unwrap_or_default();
        let containers = status.container_statuses.unwrap_or_default();
        let conditions = status.conditions.unwrap_or_default();
        Self {
            name: pod.metadata.name.unwrap_or_default(),
            node: pod.spec.and_then(|s| s.node_name).unwrap_or_default(),
            phase: status.phase.unwrap_or_default(),
            ready: conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True"),
            terminating: pod.metadata.deletion_timestamp.is_some(),
            restarts: containers.iter().map(|c| c.restart_count).sum(),
            containers: containers.into_iter().filter_map(|c| c.container_id).collect(),
        }
    }
}

/// Builds a client from a kubeconfig, without sending a request.
pub async fn client(kubeconfig: &Path) -> Result<Client> {
    Client::try_from(config(kubeconfig).await?).map_err(Error::api(format!("use {}", kubeconfig.display())))
}

/// Reads a kubeconfig.
pub(crate) async fn config(kubeconfig: &Path) -> Result<Config> {
    // An error means that a provider is installed already. Any provider will do.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let failed = || format!("use {}", kubeconfig.display());
    let file = Kubeconfig::read_from(kubeconfig).map_err(Error::api(failed()))?;
    let options = KubeConfigOptions::default();
    let mut config = Config::from_custom_kubeconfig(file, &options).await.map_err(Error::api(failed()))?;
    // Ignore `HTTPS_PROXY`: the sandbox is on this machine.
    config.proxy_url = None;
    Ok(config)
}

/// A blocking client of a sandbox's API.
pub struct Cluster {
    runtime: Runtime,
    client: Client,
}

impl Cluster {
    /// Builds a client from a kubeconfig, without sending a request.
    pub fn connect(kubeconfig: &Path) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(Error::file("start", "a runtime"))?;
        let client = runtime.block_on(client(kubeconfig))?;
        Ok(Self { runtime, client })
    }

    /// Whether `/readyz` succeeds through the load balancer.
    pub fn ready(&self) -> Result<bool> {
        let request = http::Request::get("/readyz").body(Vec::new()).expect("the path is a valid URI");
        self.ask("read /readyz", self.client.request_text(request)).map(|text| text.trim() == "ok")
    }

    /// Names of the nodes whose condition Ready is true.
    pub fn ready_nodes(&self) -> Result<Vec<String>> {
        let nodes = Api::<Node>::all(self.client.clone());
        let list = self.ask("list nodes", nodes.list(&Default::default()))?;
        Ok(list.items.iter().filter(|n| is_ready(n)).filter_map(|n| n.metadata.name.clone()).collect())
    }

    /// The number of API servers among the endpoints of the Service `default/kubernetes`.
    pub fn masters(&self) -> Result<usize> {
        let slices = Api::<EndpointSlice>::namespaced(self.client.clone(), "default");
        let found = self.ask("read the endpoints of default/kubernetes", slices.get("kubernetes"))?;
        Ok(found.endpoints.iter().map(|endpoint| endpoint.addresses.len()).sum())
    }

    /// Whether all replicas of a Deployment are updated and available, and the counts as text for a message.
    pub fn deployment(&self, namespace: &str, name: &str) -> Result<(bool, String)> {
        let deployments = Api::<Deployment>::namespaced(self.client.clone(), namespace);
        let found = self.ask(&format!("read deployment {name}"), deployments.get(name))?;
        let wanted = found.spec.and_then(|s| s.replicas).unwrap_or(1);
        let status = found.status.unwrap_or_default();
        let current = status.observed_generation == found.metadata.generation;
        let (updated, available) =
            (status.updated_replicas.unwrap_or(0), status.available_replicas.unwrap_or(0));
        let done = current && updated == wanted && available == wanted && status.replicas == Some(wanted);
        Ok((done, format!("{available} of {wanted} replicas available")))
    }

    /// The pods in a namespace that match a label selector.
    pub fn pods(&self, namespace: &str, selector: &str) -> Result<Vec<PodView>> {
        let pods = Api::<Pod>::namespaced(self.client.clone(), namespace);
        let list = self.ask("list pods", pods.list(&ListParams::default().labels(selector)))?;
        Ok(list.items.into_iter().map(PodView::from).collect())
    }

    /// Adds `key` to the ConfigMap `name`, which is created if needed. With a distinct key for each write, no write
    /// overwrites another. Returns when the write is durable.
    pub fn record(&self, name: &str, key: &str) -> Result<()> {
        let data = json!({ key: "" });
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), "default");
        let map = json!({ "metadata": { "name": name }, "data": data });
        let patched = self.ask("write", maps.patch(name, &PatchParams::default(), &Patch::Merge(&map)));
        if patched.as_ref().err().is_some_and(is_not_found) {
            let map = serde_json::from_value(map).expect("it has the shape of a ConfigMap");
            return self.ask("write", maps.create(&Default::default(), &map)).map(drop);
        }
        patched.map(drop)
    }

    /// The keys of the ConfigMap `name`.
    pub fn recorded(&self, name: &str) -> Result<Vec<String>> {
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), "default");
        let map = self.ask("read what was recorded", maps.get(name))?;
        Ok(map.data.unwrap_or_default().into_keys().collect())
    }

    /// The `holderIdentity` of an election Lease in kube-system; `None` if the Lease is missing or released. Expiry is
    /// not checked.
    pub fn holder(&self, lease: &str) -> Result<Option<String>> {
        let leases = Api::<Lease>::namespaced(self.client.clone(), "kube-system");
        let found = self.ask(&format!("read lease {lease}"), leases.get_opt(lease))?;
        Ok(found.and_then(|l| l.spec).and_then(|s| s.holder_identity).filter(|h| !h.is_empty()))
    }

    fn ask<T, F>(&self, action: &str, question: F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, kube::Error>>,
    {
        self.runtime.block_on(async {
            match tokio::time::timeout(QUESTION, question).await {
                Ok(answer) => answer.map_err(Error::api(action)),
                Err(_) => Err(Error::Late {
                    what: format!("an answer of the API ({action})"),
                    seconds: QUESTION.as_secs(),
                    hint: "see deploy/sandbox status".into(),
                }),
            }
        })
    }
}

fn is_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True")
}

fn is_not_found(error: &Error) -> bool {
    let Error::Api { source, .. } = error else { return false };
    matches!(source.downcast_ref::<kube::Error>(), Some(kube::Error::Api(status)) if status.code == 404)
}

/// Polls `look` until it returns a value or `limit` has passed. `Ok(Err(text))` describes what is still missing. Errors
/// are retried too, because a starting cluster refuses connections.
pub fn wait<T: Debug>(
    what: &str,
    limit: Duration,
    say: &mut Say,
    mut look: impl FnMut() -> Result<std::result::Result<T, String>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let missing = match look() {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(missing)) => missing,
            Err(error) => text(&error),
        };
        if start.elapsed() > limit {
            return Err(Error::Late { what: what.into(), seconds: limit.as_secs(), hint: missing });
        }
        interrupt::check()?;
        say.waiting(&missing);
        std::thread::sleep(POLL);
    }
}

/// Formats an error with its chain of causes.
pub fn text(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |e| e.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
