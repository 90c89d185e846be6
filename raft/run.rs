//! The lifecycle of a member: open the data directory, bootstrap or join, serve, shut down.
//!
//! Invariants:
//! - A member takes part only with its own, intact data directory.
//! - A member that lost votes or unapplied entries rejoins under a new ID or not at all.
//! - openraft and the peer connections have their own thread, so client requests never delay a heartbeat.
//! - A leader that is stopped first transfers leadership, if another voter is reachable, and answers the requests
//!   that were forwarded to it.

mod bootstrap;
mod data_dir;
mod publish;
mod repair;
mod shutdown;

use crate::{
    archive::Archiver,
    certificates,
    consensus::{local::Local, node::Node, rejoin, state_machine::StateMachine},
    error::Error,
    flags::{Config, Flags},
    maintenance::{self, corruption, disk_space},
    metrics::Metrics,
    network::{
        self,
        peers::Peers,
        transport::{Transport, listen},
    },
    services::{bind::bind, http, member::Member},
    storage::log::Log,
};
use etcd::InProcess;
use openraft::storage::RaftLogStorage;
use platform::{
    disk::OpenGuard,
    net::Listener,
    tasks::vital,
    threads::{self, Priority, RuntimeThread},
};
use shutdown::{MemberTasks, shut_down};
use std::{error::Error as _, io, path::Path, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::timeout};
use tokio_util::sync::CancellationToken;

// The simulator starts its members with the same steps.
pub(crate) use {
    bootstrap::{join, raft_config, start},
    data_dir::{create_identity, open, resolve_ids},
    publish::publish,
};

/// How long the databases may take to close before the process exits. Closing the state takes several syncs.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long they may take before they are opened again, which fails while they are open.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a member until `stop` is cancelled or a fatal error occurs.
///
/// After a full disk, the member restarts once there is free space: only reopening the databases shows which
/// writes reached the disk. After data loss that no repair undoes, it restarts empty under a new member ID once the
/// cluster agrees.
/// `in_process` must come from [`Flags::in_process`], or be the default.
pub async fn run(flags: Flags, in_process: InProcess, stop: CancellationToken) -> Result<(), Error> {
    let flags = certificates::generate_missing(flags.with_defaults())?;
    flags.warn();
    loop {
        let error = match run_once(flags.clone(), &in_process, stop.clone()).await {
            Err(error) if is_recoverable(&error) => error,
            ended => return ended,
        };
        let path = flags.data_dir.display();
        let cause = error.source().map(ToString::to_string);
        let again = async {
            if error.is_disk_full() {
                tracing::error!(%error, cause, %path, "the disk is full: this member waits for free space");
                let wait = disk_space::wait_for_space(&flags.data_dir, &in_process);
                return data_dir::check_kept_during(&flags.data_dir, wait).await.map(|()| true);
            }
            if Box::pin(repair::attempt(&error, &flags)).await {
                return Ok(true);
            }
            tracing::error!(%error, cause, "this member lost its data: requesting a new member ID");
            let replaced = replace_member(&flags).await;
            Ok(replaced.inspect_err(|why| tracing::error!(%why, "cannot get a new member ID")).is_ok())
        };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            again = again => if !again? { return Err(error) },
        }
    }
}

fn is_recoverable(error: &Error) -> bool {
    error.is_disk_full() || error.is_data_loss()
}

async fn replace_member(flags: &Flags) -> io::Result<()> {
    let config = Config::new(flags.clone()).map_err(io::Error::other)?;
    if flags.force_new_cluster {
        return Err(io::Error::other("--force-new-cluster leaves no other member to ask"));
    }
    rejoin::replace(&config).await
}

async fn run_once(flags: Flags, in_process: &InProcess, stop: CancellationToken) -> Result<(), Error> {
    let (open, mut closed) = mpsc::channel(1);
    // Boxed because the future is large.
    let ended = Box::pin(run_member(flags, in_process, stop.clone(), open)).await;
    if ended.as_ref().is_err_and(is_recoverable) {
        stop.run_until_cancelled(timeout(REOPEN_TIMEOUT, closed.recv())).await;
    }
    // RocksDB crashes if the process exits while a database is closing.
    let _ = timeout(EXIT_TIMEOUT, closed.recv()).await;
    ended
}

async fn run_member(
    flags: Flags,
    in_process: &InProcess,
    stop: CancellationToken,
    until_closed: OpenGuard,
) -> Result<(), Error> {
    let mut config = Config::new(flags)?;
    let path = config.flags.data_dir.clone();
    let disk = |source| Error::Disk { path: path.clone(), source };
    let transport = Arc::new(Transport::new(config.peer_tls.clone())?);
    let found = tokio::select! {
        resolved = resolve_ids(&mut config, &transport) => resolved?,
        () = stop.cancelled() => return Ok(()),
    };
    let config = Arc::new(config);
    let peer_listeners = listen_all(&config.flags.listen_peer_urls).await?;
    let clients = bind(&config, in_process.clone()).await?;
    let metrics_listeners = listen_all(&config.flags.listen_metrics_urls).await?;
    let opening = config.clone();
    let identity = move |config: &Config| found.map_or_else(|| create_identity(config), Ok);
    let metrics = Metrics::default();
    let fsyncs = metrics.clone();
    let opened = threads::blocking(move || open(&opening, identity, fsyncs, until_closed));
    let (mut log, machine, applier, identity) = opened.await.map_err(stopped)??;

    let committed = log.read_committed().await.map_err(disk)?.map_or(0, |id| id.index);
    // One thread, because switching threads costs more than the work itself. Its tasks never wait for a disk or
    // for the state's lock.
    let raft_runtime = RuntimeThread::start("raft", Priority::Normal).map_err(disk)?;
    let runtime = raft_runtime.handle().clone();
    let peers =
        Peers::new(config.cluster, config.id, machine.levels.clone(), transport.clone(), runtime.clone());
    let raft_config = raft_config(&config)?;
    let disk_latency = log.disk_latency();
    let entries = log.clone();
    let started = raft_runtime.run(start(config.id, raft_config, peers.clone(), log, applier));
    let explained = |error| with_first_cause(error, &path, &machine, &entries);
    let raft = started.await.map_err(stopped)?.map_err(|error| explained(stopped(error)))?;
    let local = Local::new(&identity, raft, machine.clone(), &peers, disk_latency, config.pace());
    let local = Arc::new(local.with_witness(config.flags.witness));
    let (node, reads) = Node::new(local.clone(), config.request_timeout());

    let tasks = MemberTasks::new();
    let MemberTasks { connections, peer_servers, internal, .. } = &tasks;
    for listener in peer_listeners {
        let (drain, stop) = (peer_servers.stop.clone(), internal.stop.clone());
        let serve = network::server::serve(listener, transport.clone(), local.clone(), drain, stop);
        peer_servers.tracker.spawn_on(vital(serve), &runtime);
    }
    let running = node.clone().run(reads);
    let group = internal.tracker.spawn_on(running, &runtime);
    let mut archive = Archiver::new(&config, &node, entries.clone(), &metrics, identity.instance);
    let member = Member::new(config.clone(), node.clone(), metrics, connections.stop.clone());
    serve_metrics(metrics_listeners, &member, &tasks);
    let joining = join(config.clone(), node.clone(), transport.clone(), identity);
    let joining = async { raft_runtime.run(joining).await.map_err(stopped)? };
    // Publish only after `join`. Otherwise the peers would report this member's own record back to it.
    let serving = async {
        joining.await?;
        // Never serve an older state than before the restart.
        node.local.machine.wait_applied(committed).await;
        tokio::select! {
            () = clients.serve(&member, &connections.tracker, &connections.stop) => Ok(()),
            () = publish(&config, &node, identity.instance) => Ok(()),
            () = member.sample_lags() => Ok(()),
            error = rejoin::detect_removal(&config, &transport, &node.local) => Err(error),
        }
    };
    let ended = tokio::select! {
        () = stop.cancelled() => shut_down(&node, &tasks, archive).await,
        () = Archiver::run(&mut archive) => Ok(()),
        () = node.peers.removed().cancelled() => Err(Error::Removed { path: path.clone() }),
        ended = group => Err(Error::Stopped(ended.unwrap_or_else(|error| error.to_string()))),
        served = serving => served,
        error = maintenance::run(&config, &node, &entries) => Err(error),
    };
    let ended = ended.map_err(explained);
    // A rewrite of the files would keep the database open for as long as it takes. This may wait for the disk.
    let engine = machine.engine.clone();
    threads::spawn("close", async move { engine.stop_compactions() }).map_err(disk)?;
    ended
}

fn serve_metrics(listeners: Vec<Listener>, member: &Arc<Member>, MemberTasks { internal, .. }: &MemberTasks) {
    for listener in listeners {
        let serve = serve::http(listener, http::router(member.clone()), internal.stop.clone());
        internal.tracker.spawn(vital(serve));
    }
}

fn stopped(error: impl ToString) -> Error {
    Error::Stopped(error.to_string())
}

/// If corruption or a failed disk write caused the member to stop, returns that instead of `error`. openraft
/// reports only text, or a consequence such as a closed channel, and [`run`] needs the cause to recover.
fn with_first_cause(error: Error, path: &Path, machine: &StateMachine, log: &Log) -> Error {
    let error = match (error, corruption::damage(machine, log), machine.failure.get().or(log.failure())) {
        (Error::Stopped(_), Some(source), _) => Error::Damaged { path: path.into(), source },
        (Error::Stopped(_), None, Some(cause)) => Error::WriteFailed(cause),
        (error, ..) => error,
    };
    repair::locate(error, machine, log)
}

async fn listen_all(urls: &[String]) -> Result<Vec<Listener>, Error> {
    let mut listeners = Vec::new();
    for url in urls {
        listeners.push(listen(url).await?);
    }
    Ok(listeners)
}
