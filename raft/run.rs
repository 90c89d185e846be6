//! One member from start to stop.
//!
//! Keeps true: a member takes part only with a data directory that is its own and whole; a member whose data was lost
//! comes back under another number or not at all; openraft, its timers and the peers' connections run on a thread of
//! their own, so that no client's request delays a heartbeat; a leader that is stopped hands over first, if somebody
//! answers.

use crate::{
    archive::Archiver,
    certificates,
    consensus::{
        applier::{Applier, Raft},
        local::Local,
        node::Node,
        rejoin::{self, Standing},
        state_machine::StateMachine,
    },
    error::Error,
    etcd::{bind::bind, http, member},
    flags::{Config, Flags},
    identity::{self, Identity},
    in_process::InProcess,
    maintenance::{self, corruption, disk_space},
    metrics::Metrics,
    mvcc::command::{Command, Member},
    network::{
        self,
        peers::Peers,
        transport::{Transport, listen},
    },
    storage::{engine::Open, log::Log},
    types::{PeerNode, TypeConfig},
};
use openraft::{SnapshotPolicy, errors::Fatal, storage::RaftLogStorage};
use std::{collections::BTreeMap, error::Error as _, io, sync::Arc, time::Duration};
use tokio::{net::TcpListener, runtime::Runtime, sync::mpsc, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// How long open requests may take after a stop.
const GRACE: Duration = Duration::from_millis(500);

/// Time between two members that stand for the first election, and how often each does.
const FIRST_ELECTION: Duration = Duration::from_millis(50);
const ELECTIONS: u32 = 4;

/// Time for which a member without a place in the Raft group still answers the other members.
const LAST_ANSWERS: Duration = Duration::from_secs(1);

/// How long the databases may take to close.
const CLOSE: Duration = Duration::from_secs(3);

/// A thread of its own for the group: one, for each hand-over between two costs more than the work handed over.
/// Nothing that runs on it waits for a disk or for the state's lock. Dropped without waiting for tasks.
struct Threads(Option<Runtime>);

impl Threads {
    fn new() -> io::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        Ok(Self(Some(builder.worker_threads(1).thread_name("raft").enable_all().build()?)))
    }

    async fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Error> {
        let runtime = self.0.as_ref().expect("there until dropped");
        runtime.spawn(task).await.map_err(|error| Error::Stopped(error.to_string()))
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs a member until `stop`, or until it cannot go on. One that stopped for want of space starts again when there
/// is some: which of its last writes are on the disk is unknown until its databases are opened anew. One that has lost
/// its data starts again, empty and under a new number, when the others have agreed to that. Clients in this process
/// find it in `in_process`, which is made of the same flags, or nobody's.
pub async fn run(flags: Flags, in_process: InProcess, stop: CancellationToken) -> Result<(), Error> {
    let flags = certificates::made(flags.settled())?;
    flags.warn();
    loop {
        let error = match once(flags.clone(), &in_process, stop.clone()).await {
            Err(error) if disk_space::is_cause(&error) || error.is_loss() => error,
            ended => return ended,
        };
        let (path, cause) = (flags.data_dir.display(), error.source().map(ToString::to_string));
        let again = async {
            if disk_space::is_cause(&error) {
                tracing::error!(%error, cause, %path, "the disk is full: this member waits until there is space");
                disk_space::returned(&flags.data_dir).await;
                return true;
            }
            tracing::error!(%error, cause, "this member lost its data: asking the others for a new number");
            let replaced = replace(&flags).await;
            replaced.inspect_err(|why| tracing::error!(%why, "there is no new number")).is_ok()
        };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            again = again => if !again { return Err(error) },
        }
    }
}

async fn replace(flags: &Flags) -> io::Result<()> {
    let config = Config::new(flags.clone()).map_err(io::Error::other)?;
    if flags.force_new_cluster {
        return Err(io::Error::other("--force-new-cluster: there are to be no others"));
    }
    rejoin::replace(&config).await
}

async fn once(flags: Flags, in_process: &InProcess, stop: CancellationToken) -> Result<(), Error> {
    let (open, mut closed) = mpsc::channel(1);
    // All of a member's parts in one future are large.
    let ended = Box::pin(member(flags, in_process, stop, open)).await;
    // A process that ends while a database is being closed crashes in it.
    let _ = timeout(CLOSE, closed.recv()).await;
    ended
}

async fn member(
    flags: Flags,
    in_process: &InProcess,
    stop: CancellationToken,
    until_closed: Open,
) -> Result<(), Error> {
    let mut config = Config::new(flags)?;
    let path = config.flags.data_dir.clone();
    let disk = |source| Error::Disk { path: path.clone(), source };
    let transport = Arc::new(Transport::new(config.peer_tls.clone())?);
    let whose = tokio::select! {
        found = place(&mut config, &transport) => found?,
        () = stop.cancelled() => return Ok(()),
    };
    let config = Arc::new(config);
    let peer_listeners = listen_all(&config.flags.listen_peer_urls).await?;
    let clients = bind(&config, in_process.clone()).await?;
    let metrics_listeners = listen_all(&config.flags.listen_metrics_urls).await?;
    let opening = config.clone();
    let identity = move |config: &Config| whose.map_or_else(|| found(config), Ok);
    let metrics = Metrics::default();
    let (fsyncs, opened) = (metrics.clone(), move |fsyncs| open(&opening, identity, fsyncs, until_closed));
    let (mut log, machine, applier, identity) = tokio::task::spawn_blocking(move || opened(fsyncs))
        .await
        .map_err(|error| Error::Stopped(error.to_string()))??;

    let committed = log.read_committed().await.map_err(disk)?.map_or(0, |id| id.index);
    let threads = Threads::new().map_err(disk)?;
    let runtime = threads.0.as_ref().expect("there until dropped").handle().clone();
    let peers =
        Peers::new(config.cluster, config.id, machine.levels.clone(), transport.clone(), runtime.clone());
    let (raft_config, factory) = (raft_config(&config)?, peers.clone());
    let (id, disk_latency, entries) = (config.id, log.disk_latency(), log.clone());
    let started = threads.run(start(id, raft_config, factory, log, applier));
    let explained = |error| with_first_cause(error, &machine, &entries);
    let raft = started.await?.map_err(|error| explained(Error::Stopped(error.to_string())))?;
    let local = Arc::new(Local::new(&identity, raft, machine.clone(), &peers, disk_latency));
    let removed = peers.removed().clone();
    let (node, reads) = Node::new(local.clone(), peers, config.request_timeout());

    let inside = Tasks::new(CancellationToken::new());
    let _stopping = inside.stop.clone().drop_guard();
    let connections = Tasks::new(inside.stop.child_token());
    for listener in peer_listeners {
        let serve = network::server::serve(listener, transport.clone(), local.clone(), inside.stop.clone());
        inside.tracker.spawn_on(serve, &runtime);
    }
    let running = node.clone().run(reads, config.election());
    let group = inside.tracker.spawn_on(running, &runtime);
    let mut archive = Archiver::new(&config, &node, entries.clone(), &metrics, identity.instance);
    let member = member::Member::new(config.clone(), node.clone(), metrics, connections.stop.clone());
    for listener in metrics_listeners {
        inside.tracker.spawn(serve::http(listener, http::router(member.clone()), inside.stop.clone()));
    }
    let joining = join(config.clone(), node.clone(), transport.clone(), identity);
    let joining = async { threads.run(joining).await.flatten() };
    // Nothing is told of this member before the others were asked about it: the answer would be its own word.
    let serving = async {
        joining.await?;
        // Nobody is shown less than this member has shown before it was started again.
        node.local.machine.wait_applied(committed).await;
        tokio::select! {
            () = clients.serve(&member, &connections.tracker, &connections.stop) => Ok(()),
            () = member.keep_measuring() => Ok(()),
            () = publish(&config, &node, identity.instance) => Ok(()),
            error = rejoin::forgotten(&config, &transport, &node.local) => Err(error),
        }
    };
    tokio::select! {
        () = stop.cancelled() => leave(&node, &connections, &inside, archive).await,
        () = Archiver::run(&mut archive) => Ok(()),
        () = removed.cancelled() => Err(Error::Removed { path: path.clone() }),
        ended = group => Err(Error::Stopped(ended.unwrap_or_else(|error| error.to_string()))),
        served = serving => served,
        error = maintenance::run(&config, &node, &entries) => Err(error),
    }
    .map_err(explained)
}

/// The failed write behind a stop, if there is one. openraft may report a mere consequence, such as a closed channel, and
/// only the cause tells a full disk, for which a member waits, from one that ends it.
fn with_first_cause(error: Error, machine: &StateMachine, log: &Log) -> Error {
    match (error, machine.failure.get().or(log.failure())) {
        (Error::Stopped(_), Some(cause)) => Error::Stopped(cause.into()),
        (error, _) => error,
    }
}

async fn listen_all(urls: &[String]) -> Result<Vec<TcpListener>, Error> {
    let mut listeners = Vec::new();
    for url in urls {
        listeners.push(listen(url).await?);
    }
    Ok(listeners)
}

/// What a data directory holds.
type Opened = (Log, Arc<StateMachine>, Applier, Identity);

/// Opens a data directory, if it is whole.
pub(crate) fn open(
    config: &Config,
    identity: impl FnOnce(&Config) -> Result<Identity, Error>,
    metrics: Metrics,
    until_closed: Open,
) -> Result<Opened, Error> {
    let path = &config.flags.data_dir;
    let folder = identity::folder(path);
    let disk = |source| Error::of_disk(path, source);
    let identity = identity(config)?;
    // With nobody else there is nothing to differ from.
    if !corruption::may_start(&folder, config.flags.force_new_cluster).map_err(disk)? {
        return Err(Error::Differs { path: path.clone() });
    }
    let log = Log::open(&folder.join("log"), move |took| metrics.fsync(took)).map_err(disk)?;
    let (machine, applier) = StateMachine::open(&folder, config.flags.max_cluster_level).map_err(disk)?;
    log.keep(until_closed.clone());
    machine.engine.keep(until_closed);
    let last = log.last().map_err(disk)?;
    let vote = log.vote().map_err(disk)?;
    // The first entry is there before the first vote.
    let unsigned = vote.is_none() && last.is_some_and(|last| last.index > 0);
    let applied = machine.saved().applied;
    let behind = applied > last;
    // The log is cut only when the state is on the disk.
    let cut = applied < log.purged().map_err(disk)?;
    if unsigned || cut || (behind && !log.is_marked()) {
        return Err(Error::LostLog { path: path.clone() });
    }
    if behind {
        // Others had confirmed what this one's disk had not when it ended. The log goes on after the state.
        machine.settle().map_err(disk)?;
    }
    if config.flags.force_new_cluster {
        let last = last.ok_or_else(|| Error::NothingToForce { path: path.clone() })?;
        let node = PeerNode { urls: config.own_urls(), joining: false };
        log.force(last, config.id, node).map_err(disk)?;
        tracing::warn!("--force-new-cluster: this member is the only one of its cluster from now on");
    }
    Ok((log, machine, applier, identity))
}

/// Which cluster and which member it is: by the directory, the flags, and the others where these do not say. Returns
/// whose the directory is, if there is one.
pub(crate) async fn place(config: &mut Config, transport: &Transport) -> Result<Option<Identity>, Error> {
    let path = &config.flags.data_dir;
    let found = identity::read(&identity::folder(path)).map_err(|source| Error::of_disk(path, source))?;
    if let Some(found) = &found {
        // As in etcd, the members that the flags name count at the first start only.
        if !config.joins() && found.token != config.token {
            return Err(Error::foreign(path, "belongs to a cluster with another --initial-cluster-token"));
        }
        (config.cluster, config.id, config.token) = (found.cluster, found.id, found.token);
    } else if config.joins() {
        let (roster, id) = rejoin::place(config, transport).await?;
        (config.cluster, config.id, config.token) = (roster.cluster, id, roster.token);
    }
    Ok(found)
}

/// Makes the directory of a member that has none yet.
pub(crate) fn found(config: &Config) -> Result<Identity, Error> {
    let path = &config.flags.data_dir;
    let folder = identity::folder(path);
    if folder.join("wal").exists() || folder.join("snap/db").exists() {
        return Err(Error::foreign(path, "is an etcd's"));
    }
    if folder.join("log").exists() {
        return Err(Error::Nameless { path: path.clone() });
    }
    let identity = Identity::new(config.cluster, config.id, config.token);
    identity::write(&folder, &identity).map_err(|source| Error::of_disk(path, source))?;
    Ok(identity)
}

/// Starts the group's part of a member. What peers hear about the members comes from its metrics, which are empty until its
/// task runs: who asked before that would hear of no group, and form another one.
pub(crate) async fn start(
    id: u64,
    config: Arc<openraft::Config>,
    peers: Peers,
    log: Log,
    applier: Applier,
) -> Result<Raft, Fatal<TypeConfig>> {
    let raft = Raft::new(id, config, peers, log, applier).await?;
    raft.is_initialized().await?;
    Ok(raft)
}

/// The longest a follower waits is its lease on the leader plus its own draw. Together they stay within
/// --election-timeout.
pub(crate) fn raft_config(config: &Config) -> Result<Arc<openraft::Config>, Error> {
    let election = config.flags.election_timeout;
    let raft = openraft::Config {
        cluster_name: format!("{:x}", config.cluster),
        heartbeat_interval: config.flags.heartbeat_interval,
        election_timeout_min: election * 3 / 10,
        election_timeout_max: election / 2,
        enable_pre_vote: Some(true),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.flags.snapshot_count),
        max_in_snapshot_log_to_keep: config.flags.snapshot_count / 2,
        replication_lag_threshold: config.flags.snapshot_count.saturating_mul(2),
        max_payload_entries: 1024,
        install_snapshot_timeout: 600_000,
        backoff: "20ms 50ms 100ms ...200ms".into(),
        // Pre-vote and the state saved with every batch make it safe, but a leader that was away must ask again.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    };
    raft.validate().map(Arc::new).map_err(|error| Error::Stopped(error.to_string()))
}

/// At the first start, forms the group with the others, unless they know this member from earlier. Until then this
/// member does nothing for them. A restored member has a group already, but may have been restored once more after it
/// took part in it.
pub(crate) async fn join(
    config: Arc<Config>,
    node: Arc<Node>,
    transport: Arc<Transport>,
    identity: Identity,
) -> Result<(), Error> {
    let stopped = |error: &dyn std::fmt::Display| Error::Stopped(error.to_string());
    let raft = &node.local.raft;
    let initialized = raft.is_initialized().await.map_err(|error| stopped(&error))?;
    let is_listed = || node.local.machine.members().iter().any(|member| member.id == identity.id);
    let restored = initialized && identity.restored && !is_listed();
    if initialized {
        rejoin::moved(&config, &transport, &node.local).await?;
    }
    if !initialized || restored {
        match rejoin::standing(&config, &transport, restored.then_some(identity.instance)).await {
            Standing::Known => {
                let (name, path) = (config.flags.name.clone(), config.flags.data_dir.clone());
                return Err(Error::AlreadyBootstrapped { name, path });
            }
            Standing::NoGroup if !initialized && !config.joins() => {
                if !config.initial.contains_key(&config.id) {
                    // The other members query this one, too, and retry until it answers.
                    tokio::time::sleep(LAST_ANSWERS).await;
                    let problem = "was made for another --initial-cluster, which never came to be";
                    return Err(Error::foreign(&config.flags.data_dir, problem));
                }
                form(&config, raft).await.map_err(|error| stopped(&error))?;
                node.local.join();
                return first_election(&config, &node).await.map_err(|error| stopped(&error));
            }
            Standing::NoGroup | Standing::Awaited => {}
        }
    }
    node.local.join();
    Ok(())
}

/// Whoever stood for the group's first election before the others had joined was refused by them, and would stand again
/// only after the election timeout. The members stand once more, one after the other, until one leads.
async fn first_election(config: &Config, node: &Node) -> Result<(), Fatal<TypeConfig>> {
    let members = u32::try_from(config.initial.len()).unwrap_or(1);
    let before = config.initial.keys().filter(|id| **id < config.id).count();
    let mut pause = FIRST_ELECTION * (members + u32::try_from(before).unwrap_or_default());
    let mut leaders = node.leadership();
    for _ in 0..ELECTIONS {
        if timeout(pause, crate::consensus::node::known(&mut leaders)).await.is_ok() {
            break;
        }
        node.local.raft.trigger().elect(true).await?;
        pause = FIRST_ELECTION * members;
    }
    Ok(())
}

async fn form(config: &Config, raft: &Raft) -> Result<(), impl std::fmt::Display> {
    let node = |urls: &[String]| PeerNode { urls: urls.to_vec(), joining: false };
    let members: BTreeMap<u64, PeerNode> =
        config.initial.iter().map(|(id, peer)| (*id, node(&peer.urls))).collect();
    match raft.initialize(members).await {
        // A leader of the others was faster.
        Err(openraft::errors::RaftError::APIError(openraft::errors::InitializeError::NotAllowed(_))) => {
            Ok(())
        }
        formed => formed,
    }
}

/// Tells the group who this member is and where clients reach it, until it knows.
pub(crate) async fn publish(config: &Config, node: &Node, instance: u64) {
    let member = Member {
        id: config.id,
        instance,
        name: config.flags.name.clone(),
        peer_urls: config.flags.initial_advertise_peer_urls.clone(),
        client_urls: config.client_urls.clone(),
    };
    let mut leaders = node.leadership();
    loop {
        crate::consensus::node::known(&mut leaders).await;
        if node.linearize().await.is_ok() {
            if node.local.machine.members().contains(&member) {
                // In etcd's words: scripts wait for them.
                tracing::info!("ready to serve client requests");
                return std::future::pending().await;
            }
            if let Err(error) = node.propose(Command::Member(member.clone())).await {
                tracing::debug!(%error, "could not publish this member yet");
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Tasks, and what tells them to end.
struct Tasks {
    stop: CancellationToken,
    tracker: TaskTracker,
}

impl Tasks {
    fn new(stop: CancellationToken) -> Self {
        Self { stop, tracker: TaskTracker::new() }
    }

    /// Has them end. What they have begun may take [`GRACE`].
    async fn end(&self) {
        self.stop.cancel();
        self.tracker.close();
        // What is left then ends with its runtime.
        let _ = timeout(GRACE, self.tracker.wait()).await;
    }
}

/// A clean stop: leadership goes first, then clients get what they have asked for, as long as the group still does it,
/// then the group goes, and the archive gets the rest.
async fn leave(
    node: &Node,
    connections: &Tasks,
    inside: &Tasks,
    archive: Option<Archiver>,
) -> Result<(), Error> {
    if node.leader() == Some(node.local.id) {
        match node.local.furthest() {
            None => tracing::info!("nobody answers that could lead"),
            Some(next) => match node.hand_over(next).await {
                Ok(()) => tracing::info!(to = format!("{next:x}"), "handed over leadership"),
                Err(error) => tracing::warn!(%error, "could not hand over leadership before the stop"),
            },
        }
    }
    connections.end().await;
    inside.stop.cancel();
    let stopped = node.local.raft.shutdown().await;
    inside.end().await;
    Archiver::finish(archive).await;
    stopped.map_err(|error| Error::Stopped(error.to_string()))
}
