//! The scheduler: assigns pods to nodes.
//!
//! ```text
//! informers ─► State { Snapshot, Queue } ─► cycle::decide ─► Driver: bind │ report │ preempt │ ask extenders
//! ```
//!
//! Invariants:
//! - The pods assigned to a node never request more than the node can allocate.
//! - A pod is never lost between being queued, assumed and bound.
//! - Only the elected leader writes, through a client that is fenced by its epoch.
//! - A standby's caches are as current as the leader's.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod args;
mod cycle;
mod devices;
mod disk;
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

pub use crate::cycle::{Decision, Diagnosis, Options, decide, obstacles};
pub use crate::event::Event;
pub use crate::flags::{Config, Flags};
pub use crate::pod::{HostPort, PendingPod, PodInfo};
pub use crate::profile::Profile;
pub use crate::queue::{Backoff, Lengths, Queue};
pub use crate::resources::Resources;
pub use crate::snapshot::{NodeInfo, Snapshot};

/// Why the scheduler failed to start or stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag or the configuration file is invalid.
    #[error(transparent)]
    Config(#[from] serve::flags::ConfigError),
    /// Connecting to the API server, serving or leader election failed.
    #[error(transparent)]
    Elected(#[from] client::ElectedError),
    /// An extender's connection cannot be set up.
    #[error("cannot use extender {url}: {why}: check its urlPrefix and tlsConfig")]
    Extender {
        /// The extender's URL.
        url: String,
        /// The reason.
        why: String,
    },
}

/// Runs the scheduler until `stop`.
pub async fn run(flags: Flags, stop: CancellationToken) -> Result<(), Error> {
    let config = Arc::new(Config::new(flags)?);
    client::with_credentials(config.kubeconfig.clone(), stop, |stop| run_once(config.clone(), stop)).await
}

async fn run_once(config: Arc<Config>, stop: CancellationToken) -> Result<(), Error> {
    let client = config.elected.connect(&config.kubeconfig).await?;
    let mut tasks = JoinSet::new();
    let extenders = driver::Extenders::connect(&config.settings.extenders).await?;
    let host = &config.elected.status.host;
    let recorder = |name: &str| (name.to_owned(), Recorder::new(&client, name, host, &mut tasks));
    let recorders = config.settings.profiles.names().map(recorder).collect();
    let mut registry = serve::metrics::registry();
    let metrics = metrics::Metrics::new(&mut registry);
    let driver = driver::Driver::new(config.settings.clone(), extenders, recorders, metrics);
    let informers = driver.start_informers(&client, &mut tasks);
    let lead = move |fenced: client::Client| driver.clone().lead(fenced);
    let result = client::run_elected(&config.elected, client, registry, informers, stop, lead).await;
    tasks.shutdown().await;
    result.map_err(Error::Elected)
}
