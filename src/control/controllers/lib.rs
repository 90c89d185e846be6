//! The controller manager: reconciles actual state with desired state.
//!
//! ```text
//! informers ─► Stores ─► Controller::wake ─► work queue ─► Controller::reconcile ─► Plan ─► runner ─► API server
//! ```
//!
//! Invariants:
//! - Controllers only compute plans, and the runner only executes them.
//! - Only the elected leader writes, through a client fenced by its epoch.
//! - A standby keeps its informer stores in sync, as the leader does.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod common;
mod device_claims;
mod device_taints;
mod error;
mod flags;
mod framework;
mod gc;
mod identity;
mod migration;
mod namespace;
mod network;
mod node;
mod resourcequota;
mod volume;
mod workload;

use std::sync::Arc;

use client::SyncState;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::runtime::watcher;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use crate::{
    error::Error,
    flags::{Config, Flags},
};
use crate::{
    framework::{
        metrics::Metrics,
        runner::Runner,
        store::Watched,
        table::{Dependencies, enabled_controllers},
    },
    gc::GarbageCollector,
};
pub use framework::table::check_names;

/// Adds the metrics of another part of the process to those of the controller manager.
pub type MoreMetrics = fn(&mut prometheus_client::registry::Registry);

/// Runs the controller manager until `stop`.
pub async fn run(flags: Flags, more: Option<MoreMetrics>, stop: CancellationToken) -> Result<(), Error> {
    let config = Arc::new(Config::new(flags)?);
    client::with_credentials(config.flags.kubeconfig.clone(), stop, |stop| {
        run_once(config.clone(), more, stop)
    })
    .await
}

async fn run_once(
    config: Arc<Config>,
    more: Option<MoreMetrics>,
    stop: CancellationToken,
) -> Result<(), Error> {
    let client = config.elected.connect(&config.flags.kubeconfig).await?;
    let mut registry = serve::metrics::registry();
    if let Some(register) = more {
        register(&mut registry);
    }
    let metrics = Metrics::new(&mut registry);
    let collector = Arc::new(GarbageCollector::default());
    let members = enabled_controllers(&Dependencies { config: &config, collector: &collector })?;
    let runner = Arc::new(Runner::new(members, Arc::new(client::SystemClock::default()), metrics));
    let mut tasks = JoinSet::new();
    let informers = framework::store::start_all(&mut InformerFactory {
        runner: &runner,
        client: &client,
        tasks: &mut tasks,
    });
    start_metadata_watches(collector, &runner, &client, &mut tasks);
    let host = config.elected.status.host.clone();
    let lead = move |fenced: client::Client| runner.clone().lead(fenced, host.clone());
    let result = client::run_elected(&config.elected, client, registry, informers, stop, lead).await;
    tasks.shutdown().await;
    result.map_err(Error::Elected)
}

/// Starts informers.
struct InformerFactory<'a> {
    runner: &'a Arc<Runner>,
    client: &'a client::Client,
    tasks: &'a mut JoinSet<()>,
}

impl InformerFactory<'_> {
    fn start<K>(&mut self) -> SyncState
    where
        K: Watched + kube::Resource<DynamicType = ()>,
    {
        let config = match framework::store::field_selector(K::KIND) {
            Some(fields) => watcher::Config::default().fields(fields),
            None => watcher::Config::default(),
        };
        let runner = self.runner.clone();
        let store = K::store(&self.runner.stores).clone();
        let api = kube::Api::<K>::all(self.client.kube());
        client::inform(store, api, config, self.tasks, move |delta| runner.dispatch(&K::change(delta)))
    }

    fn bootstrap_tokens(&mut self) -> SyncState {
        let config = watcher::Config::default().fields(&format!("type={}", identity::tokencleaner::TYPE));
        let runner = self.runner.clone();
        let tokens = self.runner.stores.bootstrap_tokens.clone();
        let api = kube::Api::<Secret>::namespaced(self.client.kube(), identity::tokencleaner::NAMESPACE);
        client::inform(tokens, api, config, self.tasks, move |delta| {
            runner.dispatch(&framework::store::Change::BootstrapToken(delta));
        })
    }

    fn cluster_info(&mut self) -> SyncState {
        let config =
            watcher::Config::default().fields(&format!("metadata.name={}", identity::bootstrapsigner::NAME));
        let runner = self.runner.clone();
        let info = self.runner.stores.cluster_info.clone();
        let api =
            kube::Api::<ConfigMap>::namespaced(self.client.kube(), identity::bootstrapsigner::NAMESPACE);
        client::inform(info, api, config, self.tasks, move |_| {
            runner.dispatch(&framework::store::Change::ClusterInfo)
        })
    }
}

/// Starts the garbage collector's metadata watches for resources without a store.
fn start_metadata_watches(
    collector: Arc<GarbageCollector>,
    runner: &Arc<Runner>,
    client: &client::Client,
    tasks: &mut JoinSet<()>,
) {
    let api = framework::executor::Api::new(client.kube(), client::Recorder::silent());
    let runner = runner.clone();
    let dispatch = move |change: &framework::store::Change| runner.dispatch(change);
    tasks.spawn(client::tasks::vital(gc::watch::watch_all(collector, client.kube(), api, dispatch)));
}
