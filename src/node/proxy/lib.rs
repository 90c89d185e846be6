//! kube-proxy: programs nftables rules for Services and NetworkPolicies, and the routes that pods need.
//!
//! ```text
//! informers ─► rules::plan ──► Ruleset ─► quarantine ─► nft: one transaction ─► conntrack: stale entries
//! informers ─► policy::plan ─► Table ───► quarantine ─► nft: one transaction ─► gate: pods may start
//! informer ──► routes::plan ─► Changes ─► ip, wg
//! informers, liveness ─► addresses: ARP and neighbor discovery, or a hook
//! ```
//!
//! Invariants:
//! - A connection to a Service reaches a ready endpoint or is refused.
//! - A new node becomes Ready only after its node ports answer (`gate`).
//! - An endpoint gets no new connections once it is removed from its EndpointSlice, or its node is silent.
//! - No Service gets a port that a host needs at one of its addresses (`hosts`, `guard`).
//! - Machines outside the cluster reach pods only at published ports (`guard`, `boot`).
//! - An object whose rules are rejected does not affect the rules of other objects.
//! - Rules change atomically, are restored when another program removes them, and stay when the proxy exits.
//! - While a flush has removed the tables, no packet of a pod passes (`backstop`).
//! - Session affinity outlasts a restart of the proxy, and any other replacement of the table by the proxy.

mod addresses;
mod affinity;
mod backstop;
mod base_chains;
mod boot;
mod cluster_info;
mod conntrack;
mod driver;
mod endpoints;
mod exec;
mod flags;
mod frontends;
mod gate;
mod guard;
mod health;
mod host_ports;
mod hosts;
mod interfaces;
mod latency;
mod liveness;
mod masters;
mod netlink;
mod nft;
mod node_ports;
mod notices;
mod partial;
mod policy;
mod quarantine;
mod refusals;
mod routes;
mod rules;
mod ruleset;
mod service_health;
mod sysctl;
mod table;
mod tables;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use client::tasks::{isolated, restarting, vital};
use meta::network::Family;
use serve::file::Durability;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use crate::addresses::handover_table;
pub use crate::backstop::Backstop;
pub use crate::base_chains::pod_table;
pub use crate::boot::guard_after_boot;
pub use crate::conntrack::clean;
pub use crate::endpoints::NodeView;
pub use crate::flags::{Config, Flags};
pub use crate::frontends::Frontends;
use crate::gate::Gate;
pub use crate::guard::guard;
pub use crate::hosts::{HostSources, Hosts};
pub use crate::nft::{Applied, KernelTable, drops_forwarded, validate};
pub use crate::policy::{LocalNode, NodeAddresses, Pod, plan as plan_policies};
pub use crate::routes::{Routes, Tunnel, Tunnels};
pub use crate::rules::{Options, plan};
pub use crate::ruleset::{Ruleset, TABLE};
pub use crate::sysctl::Conntrack;
pub use crate::table::Table;

/// The pause before a new start with `--failure-file`.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// Why the proxy failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag or the configuration file is invalid.
    #[error(transparent)]
    Config(#[from] serve::flags::ConfigError),
    /// A port cannot be bound.
    #[error(
        "cannot listen on {address}: is another kube-proxy running here? Choose another address with {flag}"
    )]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The flag that sets it.
        flag: &'static str,
        /// The operating system's reason.
        source: std::io::Error,
    },
    /// The API client cannot be created.
    #[error("cannot use the API server")]
    Client {
        /// The reason.
        source: client::Error,
    },
    /// A program cannot be run.
    #[error("cannot run {program}: install the package {package}")]
    Run {
        /// The program.
        program: String,
        /// The Debian package that has it.
        package: &'static str,
        /// The operating system's reason.
        source: std::io::Error,
    },
    /// A program has not come to its end.
    #[error(transparent)]
    Program(process::Error),
    /// The kernel or a tool rejected a request.
    #[error("refused: {message}")]
    Refused {
        /// The tool's error message.
        message: String,
    },
    /// A task has panicked.
    #[error("a task has panicked: this is a bug in Trireme, and the log has the details")]
    Panicked,
}

/// Runs the proxy until `stop` is cancelled, and leaves the rules in place. With `--cleanup`, removes them
/// and returns.
pub async fn run(flags: Flags, stop: CancellationToken) -> Result<(), Error> {
    let Some(file) = &flags.failure_file else { return run_once(flags, &stop).await };
    let mut last_reason = String::new();
    while let Err(error) =
        isolated(Box::pin(run_once(flags.clone(), &stop))).await.unwrap_or(Err(Error::Panicked))
    {
        let reason = serve::error::chain(&error);
        if reason != last_reason {
            tracing::error!("kube-proxy has failed, starting it again: {reason}");
        }
        // The log has the reason too.
        let _ = serve::file::write(file, reason.as_bytes(), 0o600, Durability::Unsynced);
        last_reason = reason;
        if stop.run_until_cancelled(tokio::time::sleep(RESTART_INTERVAL)).await.is_none() {
            break;
        }
    }
    Ok(())
}

/// Removes the tables, routes and tunnels, and continues after a failure.
async fn cleanup() -> Result<(), Error> {
    let families = &policy::table_families(&[Family::V4]);
    let mut outcome = Ok(());
    for family in families {
        outcome = outcome.and(backstop::remove(*family).await);
    }
    for table in [TABLE, base_chains::POD_TABLE, policy::TABLE, addresses::TABLE] {
        outcome = outcome.and(nft::remove(families.to_vec(), table).await);
    }
    outcome.and(routes::cleanup(families).await)
}

async fn run_once(flags: Flags, stop: &CancellationToken) -> Result<(), Error> {
    let config = Config::new(flags.clone())?;
    if flags.cleanup {
        return cleanup().await;
    }
    if flags.close_and_exit {
        return guard_after_boot(&config).await;
    }
    let why = "the proxy needs it to connect to the API server";
    let missing = || serve::flags::invalid("--kubeconfig is required", why);
    let path = config.kubeconfig.clone().ok_or_else(missing)?;
    if let Err(error) = guard_after_boot(&config).await {
        tracing::warn!(%error, "cannot close the pod network to other machines before the API answers");
    }
    let gate = Gate::new(config.gate.clone());
    remove_unwanted_tables(&config, &gate).await?;
    let mut registry = serve::metrics::registry();
    client::register(&mut registry);
    let health = health::Health::new();
    let metrics = health::Metrics::new(&mut registry);
    let mut servers = JoinSet::new();
    listen(config.healthz, "--healthz-bind-address", health.router(), &mut servers).await?;
    let mut pages = health::metrics_router(registry, health.clone());
    if config.metrics_need_token {
        pages = serve::authorized(pages, client::Scrapers::with_kubeconfig(path.clone(), "kube-proxy"));
    }
    listen(config.metrics, "--metrics-bind-address", pages, &mut servers).await?;
    let restored = Arc::new(Notify::new());
    let (has_policies, known) = watch::channel((!config.enforce_network_policy).then_some(false));
    servers.spawn(vital(Backstop::new(&config).run(restored.clone(), known)));
    let follow = || async {
        // Wait until the kubeconfig exists, and reconnect whenever its credentials change.
        client::wait_for_kubeconfig(&path).await;
        loop {
            let client =
                client::connect(&path, "kube-proxy").await.map_err(|source| Error::Client { source })?;
            let _ = flags.failure_file.as_ref().map(std::fs::remove_file);
            let mut tasks = JoinSet::new();
            let metrics = metrics.clone();
            let recorder = client::Recorder::new(&client, "kube-proxy", &config.hostname, &mut tasks);
            let driver = driver::Driver::new(
                config.clone(),
                &client,
                &mut tasks,
                health.clone(),
                metrics.clone(),
                recorder.clone(),
            );
            let enforcer = config.enforce_network_policy.then(|| {
                policy::Enforcer::new(&config, &client, &mut tasks, driver.nodes(), &gate, metrics, recorder)
            });
            let enforced = futures::future::OptionFuture::from(enforcer.map(|one| one.run(&has_policies)));
            tokio::select! {
                _ = futures::future::join(driver.run(&restored, &gate), enforced) => return Ok(()),
                () = client::wait_for_renewal(&path) => {}
            }
        }
    };
    let followed = stop.run_until_cancelled(restarting("kube-proxy", follow)).await;
    servers.shutdown().await;
    followed.unwrap_or(Ok(()))
}

/// Removes tables left by an earlier run with different flags.
async fn remove_unwanted_tables(config: &Config, gate: &Gate) -> Result<(), Error> {
    if !config.enforce_network_policy {
        nft::remove(policy::table_families(&config.families()), policy::TABLE).await?;
        gate.open();
    }
    if config.proxy_services {
        return nft::remove(config.families(), base_chains::POD_TABLE).await;
    }
    let is_ours = |family: &Family| nft::handle(*family, TABLE, base_chains::MARKER_CHAIN).is_some();
    nft::remove(config.families().into_iter().filter(is_ours), TABLE).await
}

async fn listen(
    address: Option<SocketAddr>,
    flag: &'static str,
    router: Router,
    tasks: &mut JoinSet<()>,
) -> Result<(), Error> {
    let Some(address) = address else { return Ok(()) };
    let listener =
        TcpListener::bind(address).await.map_err(|source| Error::Listen { address, flag, source })?;
    tasks.spawn(vital(async move {
        if let Err(error) = serve::http(listener, router, CancellationToken::new()).await {
            tracing::error!(error = &error as &dyn std::error::Error, "stopped serving");
        }
    }));
    Ok(())
}
