//! The scheduler: which node a pod runs on.
//!
//! ```text
//! informers ─► State { Snapshot, Queue } ─► cycle::decide ─► Driver: bind │ report │ preempt │ ask extenders
//! ```
//!
//! Keeps true: no node is promised more than it has; a pod is never lost between queue, assumption and binding;
//! only the elected leader writes, through a client that is fenced by its epoch; a standby is as warm as the
//! leader. Leaves to others: starting pods (the kubelet) and what a binding means (the API server).

mod args;
mod cycle;
mod driver;
mod event;
mod extender;
mod file;
mod flags;
mod gang;
mod metrics;
mod plugins;
mod pod;
mod preempt;
mod profile;
mod queue;
mod resources;
mod selector;
mod snapshot;
mod state;
mod storage;
#[cfg(test)]
mod testing;
mod topology;

use std::sync::Arc;

use client::Recorder;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use crate::cycle::{Decision, Diagnosis, Options, decide};
pub use crate::event::Event;
pub use crate::flags::{Config, Flags};
pub use crate::pod::{HostPort, PodInfo};
pub use crate::profile::Profile;
pub use crate::queue::{Backoff, Lengths, Queue};
pub use crate::resources::Resources;
pub use crate::snapshot::{NodeInfo, Snapshot};

/// Why the scheduler could not start or go on.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag or the configuration file is wrong.
    #[error(transparent)]
    Config(#[from] serve::flags::ConfigError),
    /// The port, the serving certificate or the client CA is not usable.
    #[error("cannot serve health and metrics")]
    Serve {
        /// The reason.
        source: serve::Error,
    },
    /// An extender's connection cannot be set up.
    #[error("cannot use extender {url}: {why}: check its urlPrefix and tlsConfig")]
    Extender {
        /// Its URL.
        url: String,
        /// What is wrong.
        why: String,
    },
    /// The API cannot be reached at all.
    #[error("cannot use the API server")]
    Client {
        /// The reason.
        source: client::Error,
    },
}

/// Runs the scheduler until `stop`.
pub async fn run(flags: Flags, stop: CancellationToken) -> Result<(), Error> {
    let config = Arc::new(Config::new(flags)?);
    client::with_credentials(config.kubeconfig.clone(), stop, |stop| follow(config.clone(), stop)).await
}

async fn follow(config: Arc<Config>, stop: CancellationToken) -> Result<(), Error> {
    let client = client::connect(&config.kubeconfig, "kube-scheduler").await;
    let client = client.map_err(|source| Error::Client { source })?;
    let mut tasks = JoinSet::new();
    let extenders = driver::Extenders::connect(&config.settings.extenders).await?;
    let recorder = |name: &str| (name.to_owned(), Recorder::new(&client, name, &config.host, &mut tasks));
    let recorders = config.settings.profiles.names().map(recorder).collect();
    let mut registry = serve::metrics::registry();
    client::register(&mut registry);
    let metrics = metrics::Metrics::new(&mut registry);
    let driver = driver::Driver::new(config.settings.clone(), extenders, recorders, metrics);
    let informers = Arc::new(driver.follow(&client, &mut tasks));
    let seen = informers.clone();
    let synced =
        move || if seen.is_synced() { Ok(()) } else { Err("informers are not synced yet".to_owned()) };
    let checks = serve::health::Checks::new().ready("informer-sync", synced);
    let serving_stop = CancellationToken::new();
    let tokens = Arc::new(client::Reviews::new(client.kube()).of_metrics());
    let server = config.status.clone().serve(checks, registry, tokens, serving_stop.clone()).await;
    let server = tokio::spawn(server.map_err(|source| Error::Serve { source })?);
    let result = match stop.run_until_cancelled(informers.synced()).await {
        Some(()) => schedule(&config, client, driver, stop).await,
        None => Ok(()),
    };
    serving_stop.cancel();
    if let Err(error) = server.await {
        tracing::warn!(%error, "the server of health and metrics failed");
    }
    tasks.shutdown().await;
    result
}

async fn schedule(
    config: &Config,
    client: client::Client,
    driver: driver::Driver,
    stop: CancellationToken,
) -> Result<(), Error> {
    let Some(election) = config.election.clone() else {
        stop.run_until_cancelled(driver.lead(client, String::new())).await;
        return Ok(());
    };
    let lease = election.name.clone();
    let lead = |fenced, _leadership| driver.clone().lead(fenced, lease.clone());
    client::elect(election, client, stop, lead).await.map_err(|source| Error::Client { source })
}
