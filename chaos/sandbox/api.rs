//! A blocking API client for commands and tests: readiness of the cluster, pods, and holders of election Leases.

use std::path::Path;
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::ListParams;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use tokio::runtime::Runtime;

use crate::{Error, Result, error_chain, interrupt};

/// The interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(80);
/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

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
pub async fn config(kubeconfig: &Path) -> Result<Config> {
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
        self.request("read /readyz", self.client.request_text(request)).map(|text| text.trim() == "ok")
    }

    /// Names of the nodes whose condition Ready is true.
    pub fn ready_nodes(&self) -> Result<Vec<String>> {
        let nodes = Api::<Node>::all(self.client.clone());
        let list = self.request("list nodes", nodes.list(&Default::default()))?;
        Ok(list.items.iter().filter(|n| is_ready(n)).filter_map(|n| n.metadata.name.clone()).collect())
    }

    /// Whether all replicas of a Deployment are updated and available, and the counts as text for a message.
    pub fn deployment(&self, namespace: &str, name: &str) -> Result<(bool, String)> {
        let deployments = Api::<Deployment>::namespaced(self.client.clone(), namespace);
        let found = self.request(&format!("read deployment {name}"), deployments.get(name))?;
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
        let list = self.request("list pods", pods.list(&ListParams::default().labels(selector)))?;
        Ok(list.items.into_iter().map(PodView::from).collect())
    }

    /// The `holderIdentity` of an election Lease in kube-system; `None` if the Lease is missing or released. Expiry is
    /// not checked.
    pub fn holder(&self, lease: &str) -> Result<Option<String>> {
        let leases = Api::<Lease>::namespaced(self.client.clone(), "kube-system");
        let found = self.request(&format!("read lease {lease}"), leases.get_opt(lease))?;
        Ok(found.and_then(|l| l.spec).and_then(|s| s.holder_identity).filter(|h| !h.is_empty()))
    }

    fn request<T, F>(&self, action: &str, response: F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, kube::Error>>,
    {
        self.runtime.block_on(in_time(action, response))
    }
}

/// Awaits the response to a request, for at most the timeout of one.
pub(crate) async fn in_time<T>(action: &str, response: impl Future<Output = kube::Result<T>>) -> Result<T> {
    match tokio::time::timeout(REQUEST_TIMEOUT, response).await {
        Ok(answer) => answer.map_err(Error::api(action)),
        Err(_) => Err(Error::Timeout {
            what: format!("an answer of the API ({action})"),
            seconds: REQUEST_TIMEOUT.as_secs(),
            hint: "see deploy/sandbox status".into(),
        }),
    }
}

fn is_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Polls `check` until it returns a value or `timeout` has passed. `Ok(Err(text))` describes what is still missing.
/// Errors are retried too, because a starting cluster refuses connections.
pub fn wait<T>(
    what: &str,
    timeout: Duration,
    check: impl FnMut() -> Result<std::result::Result<T, String>>,
) -> Result<T> {
    wait_with_progress(what, timeout, |_| {}, check)
}

/// Like [`wait`], and passes what is still missing to `progress` after each check.
pub(crate) fn wait_with_progress<T>(
    what: &str,
    timeout: Duration,
    mut progress: impl FnMut(&str),
    mut check: impl FnMut() -> Result<std::result::Result<T, String>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let missing = match check() {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(missing)) => missing,
            Err(error) => error_chain(&error),
        };
        if start.elapsed() > timeout {
            return Err(Error::Timeout { what: what.into(), seconds: timeout.as_secs(), hint: missing });
        }
        interrupt::check()?;
        progress(&missing);
        std::thread::sleep(POLL_INTERVAL);
    }
}
