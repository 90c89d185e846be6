//! The control plane's components, and how several components run in one process. The binary and the simulator both
//! start them through this crate.
//!
//! Only the store and the API server call each other in-process. All other components use the API endpoint.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod together;

use std::net::IpAddr;

use client::ServingFlags;
use etcd::InProcess;
use futures::{FutureExt, TryFutureExt, future::BoxFuture};
use platform::threads::Priority;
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
    /// Runs the component until `stop` is cancelled.
    pub fn run(self, shared: Shared, stop: CancellationToken) -> BoxFuture<'static, Result<(), BoxError>> {
        let Shared { store, address, host_metrics } = shared;
        let advertise =
            |flags: &mut ServingFlags| flags.advertise_address = flags.advertise_address.or(address);
        match self {
            Self::Store(flags) => run_store(*flags, store, stop).err_into().boxed(),
            Self::KubeApiserver(flags) => apiserver::run(*flags, store, stop).err_into().boxed(),
            Self::KubeScheduler(mut flags) => {
                advertise(&mut flags.serving);
                scheduler::run(*flags, stop).err_into().boxed()
            }
            Self::KubeControllerManager(mut flags) => {
                advertise(&mut flags.serving);
                controllers::run(*flags, host_metrics, stop).err_into().boxed()
            }
        }
    }

    /// Rejects flag values that the parser accepts but the component would ignore.
    pub fn check(&self) -> Result<(), String> {
        match self {
            Self::KubeControllerManager(flags) => controllers::check_names(&flags.controllers),
            _ => Ok(()),
        }
    }

    /// Rejects settings without effect. The component starts with them, because an existing host may have them.
    pub fn check_effect(&self) -> Result<(), String> {
        match self {
            Self::KubeControllerManager(flags) => flags.check_effect(),
            Self::KubeScheduler(flags) => flags.check_effect(),
            _ => Ok(()),
        }
    }

    /// The priority of its threads among those of other components. If the store waits for the CPU behind an API
    /// server that is retrying requests, it misses heartbeats, and that causes more retries.
    pub fn priority(&self) -> Priority {
        if matches!(self, Self::Store(_)) { Priority::High } else { Priority::Normal }
    }

    /// The name of its threads, as `top -H` and `perf` show it.
    pub fn thread_name(&self) -> &'static str {
        match self {
            Self::Store(_) => "store",
            Self::KubeApiserver(_) => "apiserver",
            Self::KubeScheduler(_) => "scheduler",
            Self::KubeControllerManager(_) => "controllers",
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

/// The state that the components of one process share.
#[derive(Clone, Default)]
pub struct Shared {
    /// The handle through which the API server calls the store member.
    store: InProcess,
    /// The API server's `--advertise-address`.
    address: Option<IpAddr>,
    /// Set if the process is that of a master with an agent.
    pub host_metrics: Option<controllers::MoreMetrics>,
}

impl Shared {
    /// Fails if there are several store members.
    pub fn among<'a>(components: impl IntoIterator<Item = &'a Component>) -> Result<Self, BoxError> {
        let mut stores = Vec::new();
        let mut address = None;
        for component in components {
            match component {
                Component::Store(cli) => stores.push(cli.flags.in_process()),
                Component::KubeApiserver(flags) => address = flags.advertise_address,
                Component::KubeScheduler(_) | Component::KubeControllerManager(_) => {}
            }
        }
        if stores.len() > 1 {
            return Err("a process can run only one store: run the others in separate processes".into());
        }
        Ok(Self { store: stores.pop().unwrap_or_default(), address, host_metrics: None })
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
