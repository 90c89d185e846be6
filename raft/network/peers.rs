//! The outbound connections to the other members, and openraft's network traits over them.
//!
//! Invariants: each peer has four connections beside that of `signals.rs`, so that heartbeats and votes never wait
//! behind appends, snapshots or forwarded requests; openraft's messages are sent once and in order.

use crate::{
    consensus::acks::Acks,
    level::Levels,
    network::{
        connection::{CallError, Connection},
        handshake::{self, Dialer},
        messages::{Append, Appended, Hello, Reply, Request},
        transport::Transport,
    },
    storage::snapshot::{Snapshot, SnapshotData},
    types::{LogId, Membership, PeerNode, TypeConfig, Vote},
    work::mutant,
};
use futures::{Stream, StreamExt, TryFutureExt, TryStreamExt, poll, stream};
use openraft::{
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2},
    raft::{
        AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
        VoteResponse,
    },
};
use std::{collections::BTreeMap, sync::Arc, task::Poll, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
    time::{Instant, sleep},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// Maximum number of append requests in flight to one follower.
const MAX_IN_FLIGHT: usize = 32;
/// Maximum number of extra heartbeats in flight to one follower.
const MAX_EXTRA_HEARTBEATS: usize = 32;
/// Maximum number of chunks of a snapshot in flight.
const MAX_CHUNKS_IN_FLIGHT: usize = 16;
/// The pause after a refused snapshot doubles between these limits.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// The four connections to a peer.
pub(crate) struct Peer {
    /// The URL for the next connection.
    url: watch::Sender<String>,
    control: Connection,
    pub(crate) append: Connection,
    snapshot: Connection,
    /// For client requests that this member forwards.
    pub(crate) forward: Connection,
    extra_heartbeats: Semaphore,
    /// The pause after the last snapshot, if the peer has refused it.
    snapshot_pause: Mutex<Duration>,
}

/// The connections to all peers. Clones share them.
#[derive(Clone)]
pub(crate) struct Peers {
    cluster: u64,
    this: u64,
    levels: Levels,
    pub(crate) transport: Arc<Transport>,
    runtime: Handle,
    peers: Arc<Mutex<BTreeMap<u64, Arc<Peer>>>>,
    removed: CancellationToken,
    /// What the peers have acknowledged.
    pub(crate) acks: Arc<Acks>,
    /// The last entry that any peer has reported as committed.
    committed: Arc<Mutex<Option<LogId>>>,
}

impl Peers {
    /// Connections are opened on first use and run on `runtime`.
    pub(crate) fn new(
        cluster: u64,
        this: u64,
        levels: Levels,
        transport: Arc<Transport>,
        runtime: Handle,
    ) -> Self {
        let (peers, removed) = (Arc::default(), CancellationToken::new());
        Self {
            cluster,
            this,
            levels,
            transport,
            runtime,
            peers,
            removed,
            acks: Arc::default(),
            committed: Arc::default(),
        }
    }

    /// Cancelled when a peer reports that this member was removed.
    pub(crate) fn removed(&self) -> &CancellationToken {
        &self.removed
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Peer>>> {
        self.peers.lock()
    }

    /// The connections to a peer. Also updates its URL.
    pub(crate) fn get(&self, id: u64, url: &str) -> Arc<Peer> {
        let make = || {
            let address = watch::Sender::new(url.to_owned());
            let connection = || Connection::start(self.dialer_at(id, address.subscribe()), &self.runtime);
            let (control, append, snapshot, forward) =
                (connection(), connection(), connection(), connection());
            let extra_heartbeats = Semaphore::new(MAX_EXTRA_HEARTBEATS);
            Arc::new(Peer {
                url: address,
                control,
                append,
                snapshot,
                forward,
                extra_heartbeats,
                snapshot_pause: Mutex::default(),
            })
        };
        let peer = self.lock().entry(id).or_insert_with(make).clone();
        peer.set_url(url);
        peer
    }

    /// Opens further connections to a peer, at its then current URL.
    pub(crate) fn dialer(&self, id: u64, url: &str) -> Dialer {
        self.dialer_at(id, self.get(id, url).url.subscribe())
    }

    fn dialer_at(&self, id: u64, url: watch::Receiver<String>) -> Dialer {
        Dialer {
            url,
            hello: Hello { cluster: self.cluster, from: self.this, to: id },
            levels: self.levels.clone(),
            transport: self.transport.clone(),
            removed: self.removed.clone(),
        }
    }

    /// Records that a peer has reported an entry as committed.
    pub(crate) fn record_committed(&self, entry: Option<LogId>) {
        let mut committed = self.committed.lock();
        *committed = entry.max(*committed);
    }

    /// Whether a candidate lacks an entry that is known to be committed. Raft alone would elect it with the vote of a
    /// member whose disk was set back.
    pub(crate) fn lacks_committed(&self, candidate: &VoteRequest<TypeConfig>) -> bool {
        candidate.last_log_id < *self.committed.lock() && !mutant!(VotesAfterSetBack)
    }

    /// Sends one request on a new connection.
    pub(crate) async fn call_once(&self, id: u64, url: &str, request: &Request) -> Result<Reply, CallError> {
        Connection::start(self.dialer_at(id, watch::channel(url.to_owned()).1), &self.runtime)
            .call(request)
            .await
    }

    /// A peer's highest supported cluster level, if it answers.
    pub(crate) async fn supported_by(&self, id: u64, url: &str) -> Option<u32> {
        let hello = Hello { cluster: self.cluster, from: self.this, to: id };
        let round_trip = self.transport.liveness.get(id).round_trip();
        handshake::greet(&self.transport, url, hello, self.levels.supported, round_trip).await
    }

    fn link(&self, id: u64, node: &PeerNode, heartbeats: bool) -> Link {
        Link { id, peer: self.get(id, url(node)), peers: self.clone(), heartbeats }
    }

    /// Sends a heartbeat beside openraft's, which wait for each other's replies. [`Peers::acks`] gets the result.
    pub(crate) fn send_extra_heartbeat(&self, id: u64, node: &PeerNode, vote: Vote) {
        let link = self.link(id, node, true);
        self.runtime.spawn(async move {
            let Ok(_permit) = link.peer.extra_heartbeats.try_acquire() else { return };
            let heartbeat = Append { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
            // openraft learns of a failure from its own heartbeats.
            let _ = link.start_append(heartbeat).await;
        });
    }

    /// Updates the peers' URLs, also of the connections that openraft does not use.
    pub(crate) fn update_urls(&self, membership: &Membership) {
        let peers = self.lock();
        let known = membership.nodes().filter_map(|(id, node)| Some((peers.get(id)?, node)));
        known.for_each(|(peer, node)| peer.set_url(url(node)));
    }
}

impl Peer {
    fn set_url(&self, url: &str) {
        self.url.send_if_modified(|known| {
            let moved = known != url;
            if moved {
                url.clone_into(known);
            }
            moved
        });
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &PeerNode) -> Link {
        self.link(target, node, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &PeerNode) -> Link {
        self.link(target, node, true)
    }
}

fn url(node: &PeerNode) -> &str {
    node.urls.first().map(String::as_str).unwrap_or_default()
}

/// openraft's client of one peer.
pub(crate) struct Link {
    id: u64,
    peer: Arc<Peer>,
    peers: Peers,
    heartbeats: bool,
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

fn rpc_error(error: CallError) -> RPCError<TypeConfig> {
    match error {
        CallError::NotSent(text) => RPCError::Unreachable(Unreachable::from_string(text)),
        CallError::Lost(text) => RPCError::Network(NetworkError::from_string(text)),
    }
}

fn unexpected(reply: &Reply) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(format!("the peer answered {reply:?}")))
}

/// Sends a request and expects one variant of reply.
macro_rules! call {
    ($connection:expr, $request:expr, $kind:path) => {
        match $connection.call(&$request).await.map_err(rpc_error)? {
            $kind(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    };
}

impl Link {
    fn bulk(&self) -> &Connection {
        if self.heartbeats { &self.peer.control } else { &self.peer.append }
    }

    async fn campaign(
        &self,
        request: VoteRequest<TypeConfig>,
        kind: fn(VoteRequest<TypeConfig>) -> Request,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        if self.peers.lacks_committed(&request) {
            return Err(rpc_error(CallError::NotSent("this member lacks committed entries".into())));
        }
        let reply = call!(self.peer.control, kind(request), Reply::Vote);
        reply.inspect(|_| self.peers.transport.liveness.record_answer(self.id))
    }

    /// Writes an append to the connection at once. The future yields the reply.
    fn start_append(&self, request: Append) -> impl Future<Output = RpcResult<AppendResult<TypeConfig>>> {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id);
        let (number, term) = (self.peers.acks.next(), request.vote.leader_id.term);
        // A new leader searches the end of a lagging follower's log, with a round trip for each step. Most steps name
        // entries that the follower has applied.
        let applied = self.peers.transport.liveness.get(self.id).signal().and_then(|signal| signal.applied);
        let is_needed = !last.zip(applied).is_some_and(|(last, applied)| precedes(last, applied));
        let reply = is_needed.then(|| self.bulk().start_call(&Request::Append(request)));
        async move {
            let Some(reply) = reply else { return Ok(Ok(last)) };
            let reply = match reply.await.map_err(rpc_error)? {
                Reply::Append(reply) => reply,
                other => return Err(unexpected(&other)),
            };
            if !matches!(reply, Appended::HigherVote(_)) {
                self.peers.acks.acknowledged(self.id, number, term);
                self.record_delivery(last.is_some());
            }
            // A heartbeat names only entries that the follower has acknowledged.
            if self.heartbeats && matches!(reply, Appended::Conflict) {
                tracing::warn!(
                    member = format!("{:x}", self.id),
                    "a member lacks entries that it acknowledged, as after its disk was set back: sending them again"
                );
            }
            reply.into_result(prev, last).ok_or_else(|| unexpected(&Reply::Append(Appended::Conflict)))
        }
    }

    fn record_delivery(&self, has_data: bool) {
        self.peers.transport.liveness.update(self.id, |life| {
            life.answered = Some(Instant::now());
            life.stuck.take_if(|_| has_data);
        });
    }

    /// Sends a snapshot. openraft tries again within 200 ms, so a follower that refuses it, as for lack of space, gets a pause.
    async fn send_snapshot_or_pause(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> RpcResult<SnapshotResponse<TypeConfig>> {
        let last_pause = std::mem::take(&mut *self.peer.snapshot_pause.lock());
        match self.send_snapshot(vote, snapshot).await? {
            Reply::Snapshot(response) => Ok(response),
            refusal => {
                let pause = (2 * last_pause).clamp(MIN_PAUSE, MAX_PAUSE);
                *self.peer.snapshot_pause.lock() = pause;
                tracing::warn!(
                    member = format!("{:x}", self.id),
                    ?refusal,
                    ?pause,
                    "a member has refused a snapshot"
                );
                sleep(pause).await;
                Err(unexpected(&refusal))
            }
        }
    }

    /// Returns the reply to the snapshot's end, or the first refusal.
    async fn send_snapshot(&self, vote: Vote, snapshot: Snapshot) -> RpcResult<Reply> {
        let connection = &self.peer.snapshot;
        let SnapshotData::Live(chunks) = snapshot.snapshot else {
            return Err(unexpected(&Reply::Done));
        };
        let chunks = ReceiverStream::new(chunks)
            .map_err(|error| RPCError::Network(NetworkError::new(&error)))
            .map_ok(|chunk| connection.start_call(&Request::SnapshotChunk(chunk)).map_err(rpc_error))
            .try_buffered(MAX_CHUNKS_IN_FLIGHT)
            .inspect_ok(|_| self.record_delivery(true));
        let begin = connection.call(&Request::SnapshotBegin).await.map_err(rpc_error);
        let mut replies = stream::iter([begin]).chain(chunks);
        while let Some(reply) = replies.try_next().await? {
            if !matches!(reply, Reply::Done) {
                return Ok(reply);
            }
        }
        connection.call(&Request::SnapshotEnd { vote, meta: snapshot.meta }).await.map_err(rpc_error)
    }
}

/// Drops a request that only carries the commit index if another is queued behind it. openraft accepts the later
/// request's reply for both.
fn coalesce_commit_updates<S>(input: S) -> impl Stream<Item = Append> + Send
where
    S: Stream<Item = Append> + Send + Unpin + 'static,
{
    stream::unfold(input.fuse(), |mut input| async move {
        let mut request = input.next().await?;
        while request.entries.is_empty()
            && let Poll::Ready(Some(next)) = poll!(input.next())
        {
            request = next;
        }
        Some((request, input))
    })
}

/// Whether every log with `later` also has `entry`. Only within one leader's entries does the index decide that: a
/// deposed leader's entry may have been replaced.
fn precedes(entry: LogId, later: LogId) -> bool {
    entry.index <= later.index && (entry.leader_id == later.leader_id || mutant!(SkipsReplacedEntries))
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(&mut self, request: Append, _: RPCOption) -> RpcResult<AppendResult<TypeConfig>> {
        self.start_append(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> futures::future::BoxFuture<'s, RpcResult<stream::BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = Append> + Send + Unpin + 'static,
    {
        let link = &*self;
        // Each request is written to the connection, in order, when it is taken from the input; the replies come
        // back in the same order.
        let input: stream::BoxStream<'s, _> =
            if self.heartbeats { input.boxed() } else { coalesce_commit_updates(input).boxed() };
        let replies = input.map(move |request| link.start_append(request));
        let replies: stream::BoxStream<'s, _> = replies.buffered(MAX_IN_FLIGHT).boxed();
        Box::pin(std::future::ready(Ok(replies)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.campaign(request, Request::Vote).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.campaign(request, Request::PreVote).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        call!(self.peer.control, Request::Transfer(request), Reply::Transfer)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot_or_pause(vote, snapshot) => Ok(sent?),
        }
    }
}
#[cfg(test)]
mod tests;
