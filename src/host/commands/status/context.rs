//! The deadline, the runtime and the answers that the checks of one run share.

use std::{
    net::IpAddr,
    sync::OnceLock,
    time::{Duration, Instant},
};

use cluster::api::{client_from_config, config, connect, with_server};
use host_base::{Error, Result};
use host_config::{
    components::{API_PORT, url},
    setup::Setup,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::OnceCell,
};

use super::{
    collect::{self, admin_kubeconfig},
    deadline::{Answer, LIMIT},
    history::History,
    report::Report,
};

/// The time that a check needs to turn its last answers into a result.
const MARGIN: Duration = Duration::from_millis(500);

pub(super) struct Context {
    pub(super) setup: Setup,
    /// The deadline.
    pub(super) end: Instant,
    runtime: Runtime,
    nodes: OnceCell<Answer<Vec<Node>>>,
    report: OnceLock<Report>,
}

/// An API that has answered at the endpoint.
pub(super) struct Cluster<'a> {
    pub(super) client: Client,
    pub(super) nodes: &'a [Node],
}

impl Context {
    /// Starts the clock. The context is never dropped: late tasks still use it, and a runtime waits for them.
    pub(super) fn start(setup: Setup) -> Result<&'static Self> {
        let end = Instant::now() + LIMIT;
        // The probes of a few hundred nodes need more than a shell's 1024 files.
        platform::files::limit_open_files(None);
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.map_err(Error::api("start a runtime"))?;
        Ok(Box::leak(Box::new(Self { setup, end, runtime, nodes: OnceCell::new(), report: OnceLock::new() })))
    }

    pub(super) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(Box::pin(work))
    }

    pub(super) fn handle(&self) -> &Handle {
        self.runtime.handle()
    }

    /// The time that is left for queries.
    pub(super) fn time_left(&self) -> Duration {
        self.end.saturating_duration_since(Instant::now() + MARGIN)
    }

    async fn nodes(&self) -> &Answer<Vec<Node>> {
        self.nodes.get_or_init(|| collect::list_nodes(&self.setup)).await
    }

    pub(super) fn report(&self) -> &Report {
        self.report.get_or_init(|| {
            let mut report =
                self.block_on(collect::report(&self.setup, async { self.nodes().await.clone() }));
            report.attach_history(History::read(), &self.setup.host.name, Timestamp::now());
            report
        })
    }

    /// The API; `None` if it does not answer, which the report shows.
    pub(super) fn cluster(&self) -> Option<Cluster<'_>> {
        self.block_on(async {
            let nodes = self.nodes().await.as_deref().ok()?;
            Some(Cluster { client: connect(&admin_kubeconfig(&self.setup)).await.ok()?, nodes })
        })
    }

    /// A client for a master, or for the endpoint. It repeats no request, because a kubelet's 503 is an answer.
    pub(super) async fn client(&self, master: Option<IpAddr>) -> Result<Client> {
        let mut config = config(&admin_kubeconfig(&self.setup)).await?;
        if let Some(address) = master {
            config = with_server(config, &url(address, API_PORT))?;
        }
        config.default_retry = false;
        client_from_config(config)
    }
}
