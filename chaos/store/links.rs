//! The network between members. A proxy in front of each peer port can disturb each direction between two members
//! separately, in user space. It identifies the calling member by finding the socket's owner in `/proc`.
//!
//! Invariants:
//! - As in TCP, bytes may be held or delayed, but are never changed or lost within a connection.
//! - A cut connection is closed on both sides.
//! - Affected traffic is counted, so that a fault without effect can be detected.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use procfs::process::{FDTarget, Process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::{Error, Result};

/// The state of the link from one member to another.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum LinkState {
    /// Traffic passes normally.
    #[default]
    Clear,
    /// Traffic is held back, and neither side gets an error.
    Held,
    /// Traffic is delayed by this duration.
    Delayed(Duration),
    /// All connections together carry this many bytes a second.
    Limited(u32),
    /// Existing and new connections are closed.
    Cut,
}

/// The link states, indexed by sender and then by receiver.
#[derive(Clone, Debug, Default)]
struct LinkStates(Vec<Vec<LinkState>>);

impl LinkStates {
    fn state(&self, from: usize, to: usize) -> LinkState {
        self.0.get(from).and_then(|states| states.get(to)).copied().unwrap_or_default()
    }

    fn is_cut(&self, one: usize, other: usize) -> bool {
        self.state(one, other) == LinkState::Cut || self.state(other, one) == LinkState::Cut
    }
}

/// The proxies of all members. They end when this is dropped.
pub struct Links {
    map: watch::Sender<LinkStates>,
    disturbed: Arc<AtomicUsize>,
    ports: Vec<u16>,
    _proxies: JoinSet<()>,
}

/// A chunk of bytes with its delivery time.
type Chunk = (Instant, Vec<u8>);

/// The number of chunks buffered per direction before the sender is blocked.
const QUEUE_CAPACITY: usize = 256;

/// The bytes that a connection sends in one turn on a limited link.
const TURN_BYTES: usize = 4096;

/// By sender and receiver: the time until which a limited link is busy.
type Turns = Arc<Mutex<BTreeMap<(usize, usize), Instant>>>;

/// The proxy in front of one member's peer port.
#[derive(Clone)]
struct Proxy {
    /// The index of the member behind the proxy.
    to: usize,
    /// The member's own peer port.
    port: u16,
    /// The folder that holds the members' data directories. Without it, callers are not identified.
    folder: Option<PathBuf>,
    map: watch::Receiver<LinkStates>,
    turns: Turns,
    disturbed: Arc<AtomicUsize>,
}

impl Links {
    /// Starts a proxy in front of each port, for members whose data directories are in `folder`.
    pub async fn start(folder: &Path, ports: &[u16]) -> Result<Self> {
        Self::start_proxies(Some(folder), ports).await
    }

    /// As [`Links::start`], but all connections to a member count as its link to itself. Finding each caller takes too
    /// long when several stores run at once.
    pub async fn start_by_receiver(ports: &[u16]) -> Result<Self> {
        Self::start_proxies(None, ports).await
    }

    async fn start_proxies(folder: Option<&Path>, ports: &[u16]) -> Result<Self> {
        let map = watch::Sender::new(LinkStates(vec![vec![LinkState::Clear; ports.len()]; ports.len()]));
        let disturbed = Arc::new(AtomicUsize::new(0));
        let turns = Turns::default();
        let (mut proxies, mut own) = (JoinSet::new(), Vec::new());
        for (to, port) in ports.iter().copied().enumerate() {
            let failed = |source| Error::Proxy { port, source };
            let listener = TcpListener::bind(("127.0.0.1", 0)).await.map_err(failed)?;
            own.push(listener.local_addr().map_err(failed)?.port());
            let (folder, map, disturbed) = (folder.map(PathBuf::from), map.subscribe(), disturbed.clone());
            proxies.spawn(Proxy { to, port, folder, map, turns: turns.clone(), disturbed }.listen(listener));
        }
        Ok(Self { map, disturbed, ports: own, _proxies: proxies })
    }

    /// The proxies' ports, which the members advertise to their peers.
    pub fn ports(&self) -> &[u16] {
        &self.ports
    }

    /// Sets the state of the links for which `choose(from, to)` is true.
    pub fn set(&self, choose: impl Fn(usize, usize) -> bool, state: LinkState) {
        self.map.send_modify(|map| {
            for (from, states) in map.0.iter_mut().enumerate() {
                for (_, is) in states.iter_mut().enumerate().filter(|(to, _)| choose(from, *to)) {
                    *is = state;
                }
            }
        });
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.set(|_, _| true, LinkState::Clear);
    }

    /// How often traffic was held or delayed, or a connection was cut or refused.
    pub fn disturbed(&self) -> usize {
        self.disturbed.load(Ordering::Relaxed)
    }
}

impl Proxy {
    async fn listen(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    if let Ok((stream, address)) = accepted {
                        connections.spawn(self.clone().connection(stream, address));
                    }
                }
                Some(_) = connections.join_next() => {}
            }
        }
    }

    async fn connection(mut self, stream: TcpStream, address: SocketAddr) {
        let found = match self.folder.clone() {
            Some(folder) => tokio::task::spawn_blocking(move || caller(&folder, address.port())).await,
            None => Ok(Some(self.to)),
        };
        // The caller may have exited already.
        let Some(from) = found.ok().flatten() else { return };
        if self.map.borrow().is_cut(from, self.to) {
            self.disturbed.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let Ok(inner) = TcpStream::connect(("127.0.0.1", self.port)).await else { return };
        let (Ok(()), Ok(())) = (stream.set_nodelay(true), inner.set_nodelay(true)) else { return };
        let ((request_in, answer_out), (answer_in, request_out)) = (stream.into_split(), inner.into_split());
        let to = self.to;
        let (there, back) = (self.clone(), self.clone());
        tokio::select! {
            () = there.pump((from, to), request_in, request_out) => {}
            () = back.pump((to, from), answer_in, answer_out) => {}
            _ = self.map.wait_for(|map| map.is_cut(from, to)) => {
                self.disturbed.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Forwards bytes in one direction until either side closes.
    async fn pump(self, (from, to): (usize, usize), source: OwnedReadHalf, sink: OwnedWriteHalf) {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        tokio::select! {
            () = self.clone().receive((from, to), source, sender) => {}
            () = self.deliver((from, to), receiver, sink) => {}
        }
    }

    /// Reads chunks and queues each with its delivery time.
    async fn receive(
        self,
        (from, to): (usize, usize),
        mut source: OwnedReadHalf,
        sender: mpsc::Sender<Chunk>,
    ) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = source.read(&mut buffer).await {
            let state = self.map.borrow().state(from, to);
            if state != LinkState::Clear {
                self.disturbed.fetch_add(1, Ordering::Relaxed);
            }
            let delay = if let LinkState::Delayed(delay) = state { delay } else { Duration::ZERO };
            if sender.send((Instant::now() + delay, buffer[..count].to_vec())).await.is_err() {
                return;
            }
        }
        // Queued chunks are still delivered before the other side is closed.
        drop(sender);
        std::future::pending().await
    }

    /// Writes each chunk at its delivery time, but not while the link is held.
    async fn deliver(
        mut self,
        (from, to): (usize, usize),
        mut receiver: mpsc::Receiver<Chunk>,
        mut sink: OwnedWriteHalf,
    ) {
        while let Some((due, bytes)) = receiver.recv().await {
            // A timer rounds its deadline up to a millisecond, which would delay a clear link too.
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            let open = self.map.wait_for(|map| map.state(from, to) != LinkState::Held).await.is_ok();
            if !open || self.send((from, to), &bytes, &mut sink).await.is_err() {
                return;
            }
        }
    }

    /// Writes a chunk, on a limited link in turns with the other connections.
    async fn send(
        &self,
        link: (usize, usize),
        bytes: &[u8],
        sink: &mut OwnedWriteHalf,
    ) -> std::io::Result<()> {
        let state = self.map.borrow().state(link.0, link.1);
        let LinkState::Limited(rate) = state else { return sink.write_all(bytes).await };
        for part in bytes.chunks(TURN_BYTES) {
            let end = {
                let mut turns = self.turns.lock();
                let busy_until = turns.entry(link).or_insert_with(Instant::now);
                *busy_until = Instant::now().max(*busy_until)
                    + Duration::from_secs_f64(part.len() as f64 / f64::from(rate));
                *busy_until
            };
            tokio::time::sleep_until(end).await;
            sink.write_all(part).await?;
        }
        Ok(())
    }
}

/// The member that owns the connection from this local port. Members are the processes with a data directory in
/// `folder`.
fn caller(folder: &Path, port: u16) -> Option<usize> {
    let inode = procfs::net::tcp().ok()?.into_iter().find(|c| c.local_address.port() == port)?.inode;
    let owns = |process: &Process| {
        let sockets = process.fd().into_iter().flatten().flatten();
        sockets.into_iter().any(|fd| matches!(fd.target, FDTarget::Socket(socket) if socket == inode))
    };
    let member = |process: Process| {
        let number = number(&process.cmdline().ok()?, folder)?;
        owns(&process).then_some(number)
    };
    procfs::process::all_processes().ok()?.flatten().find_map(member)
}

/// The index of the member with this command line.
fn number(words: &[String], folder: &Path) -> Option<usize> {
    let data = words.iter().skip_while(|word| *word != "--data-dir").nth(1)?;
    let name = Path::new(data).strip_prefix(folder).ok()?.to_str()?;
    name.strip_prefix('m')?.parse::<usize>().ok()?.checked_sub(1)
}
