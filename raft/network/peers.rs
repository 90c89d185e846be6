//! The outbound connections to the other members, and openraft's network traits over them.
//!
//! Invariants: each peer has four connections, so that heartbeats and votes never wait behind appends,
//! snapshots or forwarded requests; openraft's messages are sent once and in order.

use crate::{
    consensus::acks::Acks,
    level::Levels,
    network::{
        connection::{self, CallError, Connection},
        messages::{Append, Hello, Reply, Request},
        transport::Transport,
    },
    storage::snapshot::{Snapshot, SnapshotData},
    types::{Membership, PeerNode, TypeConfig, Vote},
};
use futures::{Stream, StreamExt, poll, stream};
use openraft::{
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2},
    raft::{
        AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use std::{collections::BTreeMap, sync::Arc, task::Poll};

use parking_lot::{Mutex, MutexGuard};
use tokio::{runtime::Handle, sync::watch};
use tokio_util::sync::CancellationToken;

/// Maximum number of append requests in flight to one follower.
const MAX_IN_FLIGHT: usize = 32;

/// The four connections to a peer.
pub(crate) struct Peer {
    /// The URL for the next connection.
    url: watch::Sender<String>,
    control: Connection,
    append: Connection,
    snapshot: Connection,
    /// For client requests that this member forwards.
    pub(crate) forward: Connection,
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
        Self { cluster, this, levels, transport, runtime, peers, removed, acks: Arc::default() }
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
            let connection = || self.connection(id, address.subscribe());
            let (control, append, snapshot, forward) =
                (connection(), connection(), connection(), connection());
            Arc::new(Peer { url: address, control, append, snapshot, forward })
        };
        let peer = self.lock().entry(id).or_insert_with(make).clone();
        peer.set_url(url);
        peer
    }

    fn connection(&self, id: u64, url: watch::Receiver<String>) -> Connection {
        let hello = Hello { cluster: self.cluster, from: self.this, to: id };
        Connection::start(
            url,
            hello,
            self.levels.clone(),
            self.transport.clone(),
            self.removed.clone(),
            &self.runtime,
        )
    }

    /// Sends one request on a new connection.
    pub(crate) async fn call_once(&self, id: u64, url: &str, request: &Request) -> Result<Reply, CallError> {
        self.connection(id, watch::channel(url.to_owned()).1).call(request).await
    }

    /// A peer's highest supported cluster level, if it answers.
    pub(crate) async fn supported_by(&self, id: u64, url: &str) -> Option<u32> {
        let hello = Hello { cluster: self.cluster, from: self.this, to: id };
        connection::greet(&self.transport, url, hello, self.levels.supported).await
    }

    fn link(&self, id: u64, node: &PeerNode, heartbeats: bool) -> Link {
        Link { id, peer: self.get(id, url(node)), acks: self.acks.clone(), heartbeats }
    }

    /// Updates the peers' URLs. openraft does not recreate its client when only a member's URL changes.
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
    acks: Arc<Acks>,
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

    async fn send_snapshot(&self, vote: Vote, snapshot: Snapshot) -> RpcResult<SnapshotResponse<TypeConfig>> {
        let connection = &self.peer.snapshot;
        let SnapshotData::Live(mut chunks) = snapshot.snapshot else {
            return Err(unexpected(&Reply::Done));
        };
        done(connection.call(&Request::SnapshotBegin).await)?;
        while let Some(chunk) = chunks.recv().await {
            let chunk = chunk.map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
            done(connection.call(&Request::SnapshotChunk(chunk)).await)?;
        }
        call!(connection, Request::SnapshotEnd { vote, meta: snapshot.meta }, Reply::Snapshot)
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

fn done(reply: Result<Reply, CallError>) -> RpcResult<()> {
    match reply.map_err(rpc_error)? {
        Reply::Done => Ok(()),
        other => Err(unexpected(&other)),
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: Append,
        _: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<TypeConfig>> {
        call!(self.bulk(), Request::Append(request), Reply::Append)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> futures::future::BoxFuture<
        's,
        RpcResult<stream::BoxStream<'s, RpcResult<StreamAppendResult<TypeConfig>>>>,
    >
    where
        S: Stream<Item = Append> + Send + Unpin + 'static,
    {
        let (connection, id, acks) = (self.bulk().clone(), self.id, self.acks.clone());
        // Each request is written to the connection, in order, when it is taken from the input; the replies come
        // back in the same order.
        let input: stream::BoxStream<'s, _> =
            if self.heartbeats { input.boxed() } else { coalesce_commit_updates(input).boxed() };
        let replies = input.map(move |request| {
            let prev = request.prev_log_id;
            let last = request.entries.last().map(|entry| entry.log_id).or(prev);
            let (number, term, acks) = (acks.next(), request.vote.leader_id.term, acks.clone());
            let reply = connection.start_call(&Request::Append(request));
            async move {
                match reply.await.map_err(rpc_error)? {
                    Reply::Append(reply) => {
                        if !matches!(reply, AppendEntriesResponse::HigherVote(_)) {
                            acks.acknowledged(id, number, term);
                        }
                        Ok(reply.into_stream_result(prev, last))
                    }
                    other => Err(unexpected(&other)),
                }
            }
        });
        let replies: stream::BoxStream<'s, _> = replies.buffered(MAX_IN_FLIGHT).boxed();
        Box::pin(std::future::ready(Ok(replies)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        call!(self.peer.control, Request::Vote(request), Reply::Vote)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        call!(self.peer.control, Request::PreVote(request), Reply::Vote)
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
            sent = self.send_snapshot(vote, snapshot) => Ok(sent?),
        }
    }
}
#[cfg(test)]
mod tests;
