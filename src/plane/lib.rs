//! The control plane's components, and how several components run in one process. The binary and the simulator both
//! start them through this crate.
//!
//! Only the store and the API server call each other in-process. All other components use the API endpoint.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod together;

use etcd::InProcess;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use tokio_util::sync::CancellationToken;

pub use together::run_together;

/// The error of any component.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A component of the control plane, with its flags.
#[derive(clap::Subcommand)]
pub enum Component {
    /// Run a member of the replicated store, which replaces etcd.
    #[command(alias = "etcd")]
    Store(Box<raft::Cli>),
    /// Run the API server.
    KubeApiserver(Box<apiserver::Flags>),
    /// Run the scheduler.
    KubeScheduler(Box<scheduler::Flags>),
    /// Run the controller manager.
    KubeControllerManager(Box<controllers::Flags>),
}

impl Component {
    /// Runs the component until `stop` is cancelled. `store` is the result of [`local_store`].
    pub fn run(self, store: InProcess, stop: CancellationToken) -> BoxFuture<'static, Result<(), BoxError>> {
        match self {
            Self::Store(flags) => run_store(*flags, store, stop).err_into().boxed(),
            Self::KubeApiserver(flags) => apiserver::run(*flags, store, stop).err_into().boxed(),
            Self::KubeScheduler(flags) => scheduler::run(*flags, stop).err_into().boxed(),
            Self::KubeControllerManager(flags) => controllers::run(*flags, stop).err_into().boxed(),
        }
    }

    /// Rejects flag values that the parser accepts but the component would ignore.
    pub fn check(&self) -> Result<(), String> {
        match self {
            Self::KubeControllerManager(flags) => controllers::check_names(&flags.controllers),
            _ => Ok(()),
        }
    }

    /// The number of Tokio worker threads. Each thread costs memory, so only the busy components get several.
    pub fn threads(&self) -> usize {
        let cpus = std::thread::available_parallelism().map_or(2, usize::from);
        match self {
            // Raft, the log and the state machine have their own threads, which need the other half of the
            // CPUs.
            Self::Store(_) => (cpus / 2).clamp(1, 4),
            Self::KubeApiserver(_) => cpus.min(16),
            _ => 1,
        }
    }
}

/// The handle through which an API server calls the store member among the components of its process.
pub fn local_store<'a>(components: impl IntoIterator<Item = &'a Component>) -> Result<InProcess, BoxError> {
    let mut stores = components.into_iter().filter_map(|component| match component {
        Component::Store(cli) => Some(cli.flags.in_process()),
        _ => None,
    });
    match (stores.next(), stores.next()) {
        (store, None) => Ok(store.unwrap_or_default()),
        _ => Err("a process can run only one store: run the others in separate processes".into()),
    }
}

async fn run_store(cli: raft::Cli, store: InProcess, stop: CancellationToken) -> Result<(), raft::Error> {
    let tokens = |kubeconfig| client::Scrapers::with_kubeconfig(kubeconfig, "store");
    let metrics = cli.serve_metrics(store.clone(), tokens);
    tokio::select! {
        // The port is bound first, so that a failure never interrupts a running member.
        biased;
        failed = metrics => failed,
        ended = raft::store(cli, store, stop) => ended,
    }
}
