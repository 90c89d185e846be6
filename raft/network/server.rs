//! The server side of the peer protocol.
//!
//! Invariants:
//! - A connection must open with a greeting that names this cluster and this member.
//! - The reading task answers pings and signals itself, and reports the progress of a request that arrives slowly.
//! - Appends reach openraft in arrival order, and only as fast as their committed entries are applied.
//! - A draining server leaves it to each peer to close its connection, because only the peer knows that no request
//!   is on its way.

use crate::{
    consensus::{
        leader_crash,
        local::Local,
        members::{self},
    },
    metrics::traffic,
    mvcc::state::State,
    network::{
        connection::PING_INTERVAL,
        frames::{
            CLOSE_NOTICE, Frames, PROGRESS_NOTICE, Received, first_frame, frame, framed, next_frame, parse,
            parse_first,
        },
        messages::{
            Append, Appended, Change, Hello, Listed, MemberFault, Refusal, Replacement, Reply, Request,
            Roster,
        },
        signals::Source,
        state_copy,
        transport::{PeerCertificate, Transport},
    },
    storage::{
        codec,
        snapshot::{Snapshot, Spool},
    },
    types::{PeerNode, SnapshotMeta, Vote},
    work::mutant,
};
use bytes::Bytes;
use futures::{FutureExt, SinkExt, Stream, StreamExt, poll, stream::SplitStream};
use platform::{
    net::{Listener, Socket},
    threads,
};
use serve::{Acceptor, Connection};
use std::{collections::BTreeMap, io, pin::pin, sync::Arc, task::Poll, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit as Share, Semaphore, mpsc},
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Capacity of the reply queue. When a peer stops reading replies, its requests are no longer read.
const REPLY_QUEUE_LEN: usize = 1024;
/// Bytes of received entries that are not yet synced, or committed and not yet applied. openraft reads all committed
/// entries into memory at once, so a member that catches up would otherwise need several times its backlog.
const WINDOW_BYTES: u32 = 8 << 20;
/// A disk that takes longer for one chunk of a snapshot, or for one window, has hung, and must not hold the leader's view
/// of its state.
const MAX_DISK_WAIT: Duration = Duration::from_secs(60);
/// How long a nearby majority may take to confirm that this member leads.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

/// Answers peers until they have closed their connections after `drain`, or until `stop`, which must cancel `drain` too.
pub(crate) async fn serve(
    listener: Listener,
    transport: Arc<Transport>,
    local: Arc<Local>,
    drain: CancellationToken,
    stop: CancellationToken,
) {
    let connections = TaskTracker::new();
    let acceptor = Acceptor::new(listener);
    let window = Arc::new(Semaphore::new(WINDOW_BYTES as usize));
    while let Some((stream, _, handle)) = drain.run_until_cancelled(acceptor.accept()).await {
        let (transport, local, drain, stop) = (transport.clone(), local.clone(), drain.clone(), stop.clone());
        let window = window.clone();
        connections.spawn(async move {
            let ended = tokio::select! {
                () = stop.cancelled() => Ok(()),
                ended = serve_connection(stream, &handle, &transport, &local, &window, &drain) => ended,
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "a peer's connection ended");
            }
        });
    }
    drop(acceptor);
    connections.close();
    connections.wait().await;
}

async fn serve_connection(
    stream: Socket,
    handle: &Connection,
    transport: &Arc<Transport>,
    local: &Arc<Local>,
    window: &Arc<Semaphore>,
    drain: &CancellationToken,
) -> io::Result<()> {
    let (stream, shown) = transport.accept(stream).await?;
    let mut frames = framed(stream);
    let first = next_frame(&mut frames).await?;
    handle.mark_authenticated();
    let (supported, first) = parse_first(&first)?;
    let answer = |reply| first_frame(local.machine.levels.supported, &reply);
    let greeted = match first {
        Request::Roster => Err(roster(local).await?),
        Request::Replace(wanted) => Err(replace(wanted, &shown, transport, local).await),
        Request::State { cluster, from } => {
            match greet(&Request::Hello(Hello { cluster, from, to: local.id }), supported, local) {
                Ok(_) => return state_copy::send(frames, &local.machine).await,
                refused => refused,
            }
        }
        first => greet(&first, supported, local),
    };
    let from = match greeted {
        Ok(from) => from,
        Err(reply) => {
            if let Reply::Refused(refusal) = &reply {
                tracing::warn!(?refusal, "refused a peer");
            }
            return frames.send(answer(reply)).await;
        }
    };
    frames.send(answer(Reply::Done)).await?;
    let (mut sink, mut requests) = frames.split();
    let (replies, mut queue) = mpsc::channel::<Bytes>(REPLY_QUEUE_LEN);
    let traffic = transport.traffic.with(from);
    let sent = traffic.sent.clone();
    let writer = async move {
        while let Some(reply) = queue.recv().await {
            sent.inc_by(reply.len() as u64);
            sink.feed(reply).await?;
            while let Ok(reply) = queue.try_recv() {
                sent.inc_by(reply.len() as u64);
                sink.feed(reply).await?;
            }
            sink.flush().await?;
        }
        io::Result::Ok(())
    };
    let reader = async {
        let session = Session {
            local,
            window,
            replies,
            from,
            spool: None,
            traffic,
            carries_log: false,
            reported: Instant::now(),
        };
        let ended = session.run(&mut requests, drain).await;
        tokio::spawn(leader_crash::connection_ended(local.clone(), transport.clone(), from));
        ended
    };
    tokio::try_join!(writer, reader).map(|_| ())
}

/// Checks a greeting. Returns the caller's member ID, or the refusal. An unknown member is accepted: it may
/// be a new leader whose addition this member has not received yet.
fn greet(request: &Request, supported: u32, local: &Local) -> Result<u64, Reply> {
    let refused = |text: String| Err(Reply::Refused(Refusal::Failed(text)));
    let Hello { cluster, from, to } = match request {
        Request::Hello(hello) => hello,
        _ => return refused("a peer did not greet first".into()),
    };
    if *cluster != local.cluster {
        return refused(format!(
            "cluster ID mismatch: a peer of cluster {cluster:x} called a member of cluster {:x}: its \
             --initial-cluster or --initial-cluster-token differs",
            local.cluster
        ));
    }
    if *to != local.id {
        return refused(format!("member {from:x} called member {to:x}, but this is {:x}", local.id));
    }
    if local.machine.is_removed(*from) {
        return Err(Reply::Refused(Refusal::Removed));
    }
    local.machine.levels.admit(*from, supported).map_or_else(refused, |()| Ok(*from))
}

/// The member list, for a caller that is starting up.
async fn roster(local: &Arc<Local>) -> io::Result<Reply> {
    let certain = timeout(local.pace().allow(CONFIRM_TIMEOUT), local.linearizable())
        .await
        .is_ok_and(|confirmed| confirmed.is_ok());
    let published =
        |state: &State| state.members.values().map(|member| (member.id, member.instance)).collect();
    let published: BTreeMap<u64, u64> = local.machine.with_state(published).await?;
    let members = members::raft_members(&local.membership()).into_iter();
    let listed =
        |m: members::RaftMember| Listed { instance: published.get(&m.id).copied(), id: m.id, urls: m.urls };
    let members = members.map(listed).collect();
    Ok(Reply::Roster(Roster { cluster: local.cluster, token: local.token, members, certain }))
}

/// Gives a new ID to a member that lost its data. The caller needs a certificate for that member's peer URLs.
async fn replace(
    wanted: Replacement,
    shown: &PeerCertificate,
    transport: &Transport,
    local: &Local,
) -> Reply {
    let Replacement { cluster, old, id, urls } = wanted;
    let refused = |text: &str| Reply::Refused(Refusal::Failed(text.into()));
    if cluster != local.cluster {
        return refused("the peers belong to another cluster");
    }
    if !transport.is_valid_for(shown, &urls) {
        tracing::warn!(
            member = format!("{old:x}"),
            ?urls,
            "refused to replace a member: the caller has no certificate for its peer URLs"
        );
        return refused(
            "the caller presented no certificate for its peer URLs (see --peer-client-cert-auth)",
        );
    }
    let node = PeerNode { urls, joining: true };
    match local.change(Change::Replace { old, id, node }).await {
        Reply::Refused(Refusal::Member(MemberFault::Answers)) => {
            refused("the member to be replaced still answers")
        }
        Reply::Refused(Refusal::Member(fault)) => {
            refused(&format!("the membership change was refused: {fault:?}"))
        }
        Reply::Done => {
            let (old, id) = (format!("{old:x}"), format!("{id:x}"));
            tracing::warn!(old, id, "a member lost its data: it rejoins as a learner under a new ID");
            Reply::Done
        }
        other => other,
    }
}

struct Session<'a> {
    local: &'a Arc<Local>,
    /// The free part of [`WINDOW_BYTES`].
    window: &'a Arc<Semaphore>,
    replies: mpsc::Sender<Bytes>,
    from: u64,
    spool: Option<Spool>,
    traffic: traffic::Peer,
    /// Whether the peer sends entries or snapshots on this connection.
    carries_log: bool,
    /// The time of the last [`PROGRESS_NOTICE`].
    reported: Instant,
}

impl Session<'_> {
    async fn run(mut self, requests: &mut SplitStream<Frames>, drain: &CancellationToken) -> io::Result<()> {
        self.answer(requests.take_until(drain.cancelled())).await?;
        if drain.is_cancelled() {
            self.reply(CLOSE_NOTICE, &Reply::Done).await;
            self.answer(requests).await?;
        }
        Ok(())
    }

    async fn answer(&mut self, requests: impl Stream<Item = io::Result<Received>>) -> io::Result<()> {
        let mut requests = pin!(requests);
        while let Some(request) = requests.next().await {
            let Received::Frame(request) = request? else {
                self.report_progress().await;
                continue;
            };
            let bytes = request.len();
            self.traffic.received.inc_by(bytes as u64);
            let (id, request) = parse(&request)?;
            if self.local.machine.is_removed(self.from) {
                // Close the connection. The peer gets `Refusal::Removed` at its next greeting.
                return Err(io::Error::other(format!("member {:x} was removed", self.from)));
            }
            if self.local.has_joined() {
                self.handle(id, request, bytes).await;
            } else {
                let reply = Reply::Refused(Refusal::Failed("this member is still starting".into()));
                self.reply(id, &reply).await;
            }
        }
        Ok(())
    }

    /// Bytes that move count as life, in both directions.
    async fn report_progress(&mut self) {
        if self.reported.elapsed() < PING_INTERVAL || !self.local.has_joined() || mutant!(IgnoresProgress) {
            return;
        }
        self.reported = Instant::now();
        if self.carries_log {
            self.local.record_bytes_from(self.from);
        }
        self.reply(PROGRESS_NOTICE, &Reply::Done).await;
    }

    async fn handle(&mut self, id: u64, request: Request, bytes: usize) {
        let local = self.local.clone();
        self.carries_log |= matches!(request, Request::Append(_) | Request::SnapshotBegin);
        match request {
            Request::Hello(_) => self.reply(id, &Reply::Done).await,
            Request::Signal(signal) => {
                local.receive(self.from, signal);
                self.reply(id, &Reply::Signal(local.signal())).await;
            }
            Request::SnapshotBegin => {
                let reply = self.spool(move || Spool::new(&local.machine.spool)).await;
                self.reply(id, &reply).await;
            }
            Request::SnapshotChunk(chunk) => {
                let spool = self.spool.take();
                let add = move || {
                    let mut spool = spool.ok_or_else(|| io::Error::other("the snapshot has not begun"))?;
                    spool.add(&chunk).map(|()| spool)
                };
                let reply = self.spool(add).await;
                self.reply(id, &reply).await;
            }
            Request::SnapshotEnd { vote, meta } => {
                let spool = self.spool.take();
                self.start(id, async move { install(&local, vote, meta, spool).await }).await;
            }
            Request::Append(append) if !append.entries.is_empty() => {
                let share = self.reserve(bytes).await;
                self.start(id, async move { append_within(&local, append, share).await }).await;
            }
            request => self.start(id, async move { local.answer(request).await }).await,
        }
    }

    /// Waits for a share of the window. Pings get no answer meanwhile, so the leader gets notices.
    async fn reserve(&self, bytes: usize) -> Share {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(WINDOW_BYTES);
        let mut share = pin!(self.window.clone().acquire_many_owned(bytes));
        loop {
            match timeout(PING_INTERVAL, &mut share).await {
                Ok(share) => return share.expect("the window is never closed"),
                Err(_) => self.reply(PROGRESS_NOTICE, &Reply::Done).await,
            }
        }
    }

    /// Polls a task once inline, so that appends reach openraft in request order, and spawns the rest.
    async fn start(&self, id: u64, task: impl Future<Output = Reply> + Send + 'static) {
        let mut task = Box::pin(task);
        match poll!(&mut task) {
            Poll::Ready(reply) => self.reply(id, &reply).await,
            Poll::Pending => {
                let replies = self.replies.clone();
                tokio::spawn(async move {
                    let reply = pin!(task).await;
                    // The connection may have closed.
                    let _ = replies.send(frame(id, &codec::encode(&reply))).await;
                });
            }
        }
    }

    async fn reply(&self, id: u64, reply: &Reply) {
        // The connection may have closed.
        let _ = self.replies.send(frame(id, &codec::encode(reply))).await;
    }

    /// Writes to the file of a snapshot, off the Raft thread. Pings get no answer meanwhile, so a slow disk sends notices.
    async fn spool(&mut self, write: impl FnOnce() -> io::Result<Spool> + Send + 'static) -> Reply {
        let (mut write, begun) = (pin!(threads::blocking(write)), Instant::now());
        let written = loop {
            match timeout(PING_INTERVAL, &mut write).await {
                Ok(written) => break written,
                Err(_) if begun.elapsed() < MAX_DISK_WAIT => self.report_progress().await,
                Err(_) => {}
            }
        };
        match written.flatten() {
            Ok(spool) => {
                self.spool = Some(spool);
                Reply::Done
            }
            Err(error) => {
                // The chunks that follow a failed one find no file.
                if error.raw_os_error().is_some() {
                    tracing::warn!(%error, "cannot write the leader's snapshot to the data directory");
                }
                failed(&error)
            }
        }
    }
}

fn failed(error: &dyn std::fmt::Display) -> Reply {
    Reply::Refused(Refusal::Failed(error.to_string()))
}

/// Appends entries. Their share of the window is free again once the committed ones are applied.
async fn append_within(local: &Local, append: Append, share: Share) -> Reply {
    let last = append.entries.last().map(|entry| entry.log_id.index);
    let committed = append.leader_commit.map(|id| id.index).min(last).unwrap_or(0);
    let reply = local.answer(Request::Append(append)).await;
    if matches!(reply, Reply::Append(Appended::Success)) && local.machine.applied() < committed {
        let applied = timeout(MAX_DISK_WAIT, local.machine.wait_applied(committed));
        tokio::spawn(applied.map(|_| drop(share)));
    }
    reply
}

async fn install(local: &Local, vote: Vote, meta: SnapshotMeta, spool: Option<Spool>) -> Reply {
    let Some(spool) = spool else {
        return Reply::Refused(Refusal::Failed("a snapshot ended before it began".into()));
    };
    if let Some(refusal) = local.refuse_fork(vote, std::iter::empty(), meta.last_log_id) {
        return refusal;
    }
    let snapshot = match threads::blocking(move || spool.finish()).await.flatten() {
        Ok(snapshot) => snapshot,
        Err(error) => return failed(&error),
    };
    tracing::info!("installing a snapshot of the leader");
    match local.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await {
        Ok(response) => Reply::Snapshot(response),
        Err(error) => failed(&error),
    }
}
