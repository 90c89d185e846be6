//! The kubelet: runs the pods that are bound to its node.
//!
//! [`run`] starts all parts. `manager` tracks the node's pods, `pod` runs one of them, `node` maintains the Node and
//! its Lease, `server` serves the kubelet API, and `runtime` is the client of the container runtime.

// `fake_runtime` names this crate as the integration tests do.
#[cfg(test)]
extern crate self as kubelet;

pub mod cluster;
mod config;
pub mod context;
pub mod csi;
pub mod devices;
mod error;
mod eviction;
#[cfg(test)]
#[path = "tests/kubelet/fake_runtime.rs"]
#[expect(dead_code, reason = "the integration tests use the rest")]
mod fake_runtime;
mod fence;
pub mod logs;
pub mod manager;
mod metrics;
mod node;
mod os;
pub mod plugins;
pub mod pod;
mod pod_keys;
pub mod podspec;
mod pulls;
pub mod runtime;
mod server;
mod shutdown;
mod volume;

use std::{sync::Arc, time::Duration};

use client::{Client, EventType, Informer, Recorder};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::{Api, runtime::watcher};
use parking_lot::RwLock;
use platform::tasks::{spawn_restarting, vital};
use tokio::{sync::Notify, task::JoinSet};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

pub use config::{Config, Flags};
pub use error::{Error, Result};
pub use eviction::image_gc::ImageGc;
pub use fence::{Fence, watchdog::run as fence_watchdog};
pub use node::health::Health;
pub use os::atomic_file;
pub use os::cgroup::{Cgroups, Driver, Names};
pub use pulls::Pulls;
pub use runtime::samples::Samples;
pub use server::{container_metrics, resource_metrics};
pub use volume::set_up as set_up_volumes;

use crate::{
    cluster::ApiCluster,
    context::{Context, Host},
    manager::{Manager, manifests::Manifests},
    node::lease::Heartbeat,
    runtime::Runtime,
};

/// Retry interval for reaching the runtime or the API server at startup.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Runs a kubelet until `stop` is cancelled. Unless the machine is shutting down, containers keep running when it
/// exits, and are adopted at the next start.
///
/// # Errors
/// When a flag or file is invalid, or a listener cannot be opened.
pub async fn run(flags: Flags, stop: CancellationToken) -> Result<()> {
    let mut config = Config::new(flags)?;
    os::process::set_limits(config.oom_score_adj, config.max_open_files);
    config::ignored::report(&config.root, &config.ignored);
    // Start self-fencing first: what an earlier kubelet promised in the Lease must be kept even while the
    // network, the API server or the runtime is unavailable.
    let fence = Fence::open(&config.root, config.self_fence_after);
    let mut supervisor = JoinSet::new();
    if let Some(fence) = &fence {
        supervisor.spawn(vital(fence.clone().supervise()));
    }
    let found = stop.run_until_cancelled(node::address::wait_for_addresses(&config.ips, &config.node)).await;
    config.ips = found.unwrap_or_default();
    volume::make_well_known_dirs(&config.root);
    let root = config.root.clone();
    // The volumes' disk may hang, so nothing waits for this thread.
    std::thread::spawn(move || volume_node::record_disk(&root));
    let mut handover = Handover::default();
    while !stop.is_cancelled() {
        tokio::select! {
            result = node::certificates::bootstrap(&config, &stop) => match result {
                Err(_) if stop.is_cancelled() => break,
                other => other?,
            },
            () = stop.cancelled() => break,
        }
        Box::pin(run_session(&config, fence.clone(), &mut handover, &stop)).await?;
    }
    drop(handover);
    let runtime = runtime::Cri::new(&config.runtime_endpoint, &config.root)?;
    runtime.journal.close().await;
    if shutdown::containers::is_machine_stopping().await {
        shutdown::containers::stop_all(&runtime).await?;
    }
    Ok(())
}

/// The state that one session leaves to the next.
#[derive(Default)]
struct Handover {
    /// The last state of the Node, if it was deleted.
    deleted: Option<Arc<Node>>,
    heartbeat: Option<AbortOnDropHandle<()>>,
}

/// Runs all parts until they must start again: after a rotation of the client certificate, so that all connections are
/// reopened, and after the Node was deleted, so that everything is registered again.
async fn run_session(
    config: &Config,
    fence: Option<Arc<Fence>>,
    handover: &mut Handover,
    stop: &CancellationToken,
) -> Result<()> {
    let client = connect(config).await?;
    let runtime = Arc::new(runtime::Cri::new(&config.runtime_endpoint, &config.root)?);
    let mut tasks = JoinSet::new();
    let Some(version) = stop.run_until_cancelled(prepare_runtime(config, &runtime, &mut tasks)).await else {
        return Ok(());
    };
    let config = &adopt_cgroup_driver(config.clone(), runtime.as_ref(), &version).await;
    let services: Api<Service> = Api::all(client.kube());
    let services = Informer::start(services, watcher::Config::default(), &mut tasks, |_| {});
    let context = Arc::new(context(config, &client, runtime, &version, services.clone(), fence, &mut tasks));
    context.cgroups.thaw(&config.pods());
    node::reserved::enforce(&context).await;
    let manager = Manager::new(context.clone());
    let inner = stop.child_token();
    // Static pods start before the API server is contacted, because it may be one of them.
    let mut manifests = Manifests::new(config.static_pods.clone(), config.node.clone(), config.root.clone());
    manager::manifests::sync(&mut manifests, &manager).await;
    tasks.spawn(manager::manifests::run(manifests, manager.clone()));
    let (registered, following) = tokio::sync::oneshot::channel();
    let following = async move {
        match following.await {
            Ok(following) => following.await,
            Err(_) => std::future::pending().await,
        }
    };
    let managing = tokio::spawn(vital(manager.clone().run(following, inner.clone())));
    start_eviction(&context, &manager, &mut tasks);
    spawn_restarting(&mut tasks, "CSI unstaging", context.csi.clone(), csi::Csi::unstage_unused);
    spawn_restarting(&mut tasks, "CSI usage", context.csi.clone(), csi::Csi::measure);
    tasks.spawn(vital(context.devices.serve()));
    tasks.spawn(vital(server::pod_resources::serve(context.clone(), manager.clone())));
    let Some(node) = stop
        .run_until_cancelled(Box::pin(register_or_wait(&context, &client, handover.deleted.take())))
        .await
    else {
        let _ = managing.await;
        return Ok(());
    };
    context.set_node(Arc::new(node));
    if handover.heartbeat.take().is_none() {
        context.node_event(EventType::Normal, "Starting", "Starting kubelet.".into());
    }
    let heartbeat = Heartbeat::start(&context, &client)?;
    let changed = Arc::new(Notify::new());
    let nodes = watch_node(&context, &client, &changed, &mut tasks);
    maintain_node(&context, &client, &changed, &mut tasks);
    tasks.spawn(vital(shutdown::run(context.clone(), manager.clone(), changed.clone())));
    let _ = registered.send(watch_pods(&context, &client, &manager, services, &mut tasks));
    let kube = client.kube();
    let result = tokio::select! {
        result = server::run(&context, &client, &manager, &inner) => result,
        () = node::certificates::rotate_client(config, &kube) => Ok(()),
        last = node::deletion::wait(&context, kube.clone(), &nodes) => {
            handover.deleted = Some(last);
            Ok(())
        }
        () = stop.cancelled() => Ok(()),
    };
    inner.cancel();
    let _ = managing.await;
    tasks.shutdown().await;
    handover.heartbeat = Some(heartbeat.hand_over());
    result
}

/// Starts sampling, image garbage collection and node-pressure eviction.
pub fn start_eviction(context: &Arc<Context>, manager: &Arc<Manager>, tasks: &mut JoinSet<()>) {
    spawn_restarting(tasks, "samples", context.clone(), |context| async move {
        context.samples.run(context.runtime.as_ref()).await;
    });
    let images = ImageGc::new(context.clone());
    spawn_restarting(tasks, "image garbage collection", images.clone(), ImageGc::run);
    let state = (context.clone(), manager.clone(), images);
    spawn_restarting(tasks, "eviction", state, |(context, manager, images)| {
        eviction::run(context, manager, images)
    });
}

async fn connect(config: &Config) -> Result<Client> {
    let path = &config.kubeconfig;
    let client = client::connect(path, "kubelet").await;
    client.map_err(|error| Error::Client { path: path.clone(), source: error.into() })
}

/// Waits for the runtime, repairs what a power loss has left in it, and returns its `NAME://VERSION`.
async fn prepare_runtime(config: &Config, runtime: &Arc<runtime::Cri>, tasks: &mut JoinSet<()>) -> String {
    let version = wait_for_runtime(runtime.as_ref()).await;
    runtime.journal.repair().await;
    spawn_restarting(tasks, "image sync", runtime.journal.clone(), runtime::Journal::sync_abandoned);
    let doubtful = node::reservations::repair(config, runtime.as_ref()).await;
    tasks.spawn(node::reservations::release_later(doubtful, runtime.clone()));
    version
}

/// Waits until the runtime responds, and returns `NAME://VERSION`.
async fn wait_for_runtime(runtime: &dyn Runtime) -> String {
    loop {
        match runtime.version().await {
            Ok(answer) => {
                return node::machine::runtime_version(&answer.runtime_name, &answer.runtime_version);
            }
            Err(error) => tracing::warn!(%error, "waiting for the container runtime"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Adopts the runtime's cgroup driver. With a different one, every pod would fail with a misleading error.
async fn adopt_cgroup_driver(mut config: Config, runtime: &dyn Runtime, version: &str) -> Config {
    version.split("://").next().unwrap_or_default().clone_into(&mut config.cgroups.runtime);
    match runtime.cgroup_driver().await {
        Ok(driver) => config.cgroups.driver = driver.unwrap_or(config.cgroups.driver),
        Err(error) => tracing::warn!(%error, "cannot get the cgroup driver from the container runtime"),
    }
    config
}

fn context(
    config: &Config,
    client: &Client,
    runtime: Arc<dyn Runtime>,
    version: &str,
    services: Informer<Service>,
    fence: Option<Arc<Fence>>,
    tasks: &mut JoinSet<()>,
) -> Context {
    let drivers = Informer::start(Api::all(client.kube()), watcher::Config::default(), tasks, |_| {});
    let capacity = node::machine::capacity(config);
    let cgroups = Cgroups::detect(&config.cgroups).with_pod_limits(config.pod_pids_limit, config.cpu_quota);
    Context {
        certificates: Default::default(),
        runtime,
        cluster: Arc::new(ApiCluster::new(client.kube(), services, drivers)),
        csi: csi::Csi::new(&config.root, csi::CALL_TIMEOUT),
        devices: devices::Devices::new(&config.root, &config.pods()),
        recorder: Recorder::new(client, "kubelet", &config.node, tasks),
        cgroups: cgroups.clone(),
        health: Health::default(),
        runtime_version: version.to_owned(),
        host: Host {
            ips: config.ips.iter().map(ToString::to_string).collect(),
            runtime: config.cgroups.runtime.clone(),
        },
        allocatable: node::machine::allocatable(config, &capacity),
        capacity,
        samples: Samples::new(Box::new(move |uid, id| cgroups.container_memory(uid, id))),
        pulls: Pulls::new(&config.pulls, &config.root),
        fence,
        node: RwLock::new(None),
        config: config.clone(),
    }
}

/// Registers this node or, with `--register-node=false`, waits until the Node exists.
async fn register_or_wait(context: &Context, client: &Client, mut deleted: Option<Arc<Node>>) -> Node {
    loop {
        let result = if context.config.register {
            node::status::register(context, &client.kube(), deleted.as_deref()).await
        } else {
            let api: Api<Node> = Api::all(client.kube());
            api.get(&context.config.node).await.map_err(Error::api("get this node"))
        };
        match result {
            Ok(node) => return node,
            Err(error) => {
                tracing::warn!(error = error.chain(), "the node is not registered yet");
                // Admission may have rejected an inherited label or taint.
                if !error.is_api_outage() {
                    deleted = None;
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn by_name(field: &str, name: &str) -> watcher::Config {
    watcher::Config::default().fields(&format!("{field}={name}"))
}

/// Watches this node's Node object and writes the CNI configuration for its pod CIDRs.
fn watch_node(
    context: &Arc<Context>,
    client: &Client,
    changed: &Arc<Notify>,
    tasks: &mut JoinSet<()>,
) -> Informer<Node> {
    let renumbered = Arc::new(Notify::new());
    tasks.spawn(vital(node::renumber::run(context.clone(), renumbered.clone())));
    let of = context.clone();
    let changed = changed.clone();
    let take = move |change: client::Change<Node>| {
        let Some(node) = &change.new else { return };
        let spec = node.spec.clone().unwrap_or_default();
        let cidrs = spec.pod_cidrs.filter(|list| !list.is_empty());
        let cidrs = cidrs.or(spec.pod_cidr.map(|one| vec![one])).unwrap_or_default();
        let configured = if cidrs.is_empty() { Ok(false) } else { node::cni::configure(&of.config, &cidrs) };
        of.follow_node(change);
        match configured {
            Ok(true) => renumbered.notify_one(),
            Ok(false) => {}
            Err(error) => tracing::error!(error = error.chain(), "cannot configure CNI"),
        }
        changed.notify_one();
    };
    take(client::Change { old: None, new: context.node() });
    let api: Api<Node> = Api::all(client.kube());
    Informer::start(api, by_name("metadata.name", &context.config.node), tasks, take)
}

fn maintain_node(context: &Arc<Context>, client: &Client, changed: &Arc<Notify>, tasks: &mut JoinSet<()>) {
    let state = (context.clone(), client.kube(), changed.clone());
    spawn_restarting(tasks, "plugins", state.clone(), |(of, kube, _)| watch_plugins(of, kube));
    spawn_restarting(tasks, "standbys", (context.clone(), client.config().clone()), |(of, config)| {
        volume_node::replication::run(of.config.volume_space(), Arc::new(of.cgroups.clone()), config)
    });
    spawn_restarting(tasks, "node status", state, |(of, kube, notify)| async move {
        // The first volumes would otherwise be directories.
        node::volumes::publish(&of, &kube).await;
        tokio::join!(node::status::run(&of, &kube, &notify), node::volumes::run(&of, &kube));
    });
}

/// Creates the CSINode, then registers plugins.
async fn watch_plugins(context: Arc<Context>, kube: kube::Client) {
    let remote = csi::node_info::NodeInfoManager { kube: kube.clone(), node: context.config.node.clone() };
    while let Err(error) = remote.ensure_csi_node(&context.node().unwrap_or_default()).await {
        tracing::warn!(error = error.chain(), "CSI drivers cannot register yet");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let mut handlers = context.devices.handlers();
    handlers.push(csi::handler(context.csi.clone(), Arc::new(remote)));
    let stale_slices = context.devices.drivers.remove_stale_slices(Api::all(kube), &context.config.node);
    tokio::join!(plugins::watch(context.config.root.clone(), handlers), stale_slices);
}

/// Watches the pods of this node. The returned future completes after the initial list.
fn watch_pods(
    context: &Arc<Context>,
    client: &Client,
    manager: &Arc<Manager>,
    services: Informer<Service>,
    tasks: &mut JoinSet<()>,
) -> impl Future<Output = ()> + use<> {
    let api: Api<Pod> = Api::all(client.kube());
    let name = context.config.node.clone();
    let manager = manager.clone();
    let (send, receive) = tokio::sync::oneshot::channel();
    tasks.spawn(vital(async move {
        // A container that started before the Services are listed would lack their environment variables.
        services.synced().await;
        let mut own = JoinSet::new();
        let (queue, mut changes) = tokio::sync::mpsc::unbounded_channel();
        let pods = Informer::start(api, by_name("spec.nodeName", &name), &mut own, move |change| {
            let _ = queue.send(change);
        });
        pods.synced().await;
        manager.on_first_changes(std::iter::from_fn(|| changes.try_recv().ok()).collect());
        let _ = send.send(());
        while let Some(change) = changes.recv().await {
            manager.on_change(&change);
        }
    }));
    async move {
        if receive.await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
