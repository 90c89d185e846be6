//! Listeners and sockets, as programs use them.

use std::{
    io::{self, ErrorKind, IoSlice},
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use platform::net::{self, Accept, KeepAlive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    Backlog, Flow, PacketKind,
    tcp::{Connection, End, EndId, Event, Segment},
};
use crate::{
    Host, delay, elapsed,
    world::{self, Life, World},
};

/// The bytes that a socket can have written, and its peer not yet read.
const WINDOW_BYTES: usize = 1 << 20;
/// The pauses between attempts to connect, in seconds: `tcp_syn_retries`.
const CONNECT_PAUSES: [u64; 7] = [1, 2, 4, 8, 16, 32, 64];

pub(crate) fn listen(name: &str, port: u16) -> io::Result<net::Listener> {
    let bind = |world: &mut World| {
        let own = world.host_of(world.current_thread().process);
        let found = world.resolve(name).filter(|(host, _)| *host == own);
        let key = (own, SocketAddr::new(found.ok_or(ErrorKind::AddrNotAvailable)?.1, port));
        if world.network.listeners.contains_key(&key) {
            return Err(ErrorKind::AddrInUse);
        }
        let id = world.network.new_id();
        world.network.listeners.insert(key, Backlog { id, waiting: Default::default(), waker: None });
        Ok((key, id))
    };
    let (key, id) = world::with(bind)?;
    Ok(Listener { key, id }.into())
}

struct Listener {
    key: (Host, SocketAddr),
    id: u64,
}

impl Accept for Listener {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(net::Socket, SocketAddr)>> {
        let accept = |world: &mut World| {
            let backlog = world.network.listeners.get_mut(&self.key)?;
            backlog.waker = Some(context.waker().clone());
            let connection = backlog.waiting.pop_front()?;
            let client = world.network.connections.get(&connection)?.flow.client;
            let address =
                if client == self.key.0 { Ipv4Addr::LOCALHOST } else { world.hosts[client.0].address };
            Some((connection, SocketAddr::from((address, connection as u16))))
        };
        let Some((connection, peer)) = world::with(accept) else { return Poll::Pending };
        Poll::Ready(Ok((Box::new(Socket(EndId { connection, is_client: false })), peer)))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        world::try_with(|world| {
            let is_own = world.network.listeners.get(&self.key).is_some_and(|backlog| backlog.id == self.id);
            let backlog = if is_own { world.network.listeners.remove(&self.key) } else { None };
            for connection in backlog.into_iter().flat_map(|backlog| backlog.waiting) {
                world.close(EndId { connection, is_client: false });
            }
        });
    }
}

pub(crate) async fn connect(name: &str, port: u16, keep_alive: Option<KeepAlive>) -> io::Result<net::Socket> {
    let (flow, address) =
        world::with(|world| world.new_flow(name, port)).ok_or(ErrorKind::HostUnreachable)?;
    for pause in CONNECT_PAUSES {
        let round_trip = |world: &mut World| {
            let there = world.transit(&flow, true, PacketKind::Control)?;
            Some(there + world.transit(&flow, false, PacketKind::Control)?)
        };
        if let Some(round_trip) = world::with(round_trip) {
            delay(round_trip).await;
            if flow.server.is_on() {
                return Ok(Box::new(Socket(world::with(|world| {
                    world.establish(flow, address, keep_alive)
                })?)));
            }
        }
        delay(Duration::from_secs(pause)).await;
    }
    Err(ErrorKind::TimedOut.into())
}

impl World {
    fn new_flow(&mut self, name: &str, port: u16) -> Option<(Flow, SocketAddr)> {
        let (server, address) = self.resolve(name)?;
        let (id, caller) = (self.network.new_id(), self.current_thread());
        let (client, thread) = (self.host_of(caller.process), caller.name.to_string());
        let flow = Flow { id, client, thread, server, port, requests: 0, last_request: elapsed() };
        Some((flow, SocketAddr::new(address, port)))
    }

    /// Hands a new connection to the listener at `address`, and returns the client's end.
    fn establish(
        &mut self,
        flow: Flow,
        address: SocketAddr,
        keep_alive: Option<KeepAlive>,
    ) -> io::Result<EndId> {
        let addresses = [address, SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()))];
        let listeners = &mut self.network.listeners;
        let key = addresses
            .map(|address| (flow.server, address))
            .into_iter()
            .find(|key| listeners.contains_key(key));
        let backlog = key.and_then(|key| listeners.get_mut(&key)).ok_or(ErrorKind::ConnectionRefused)?;
        backlog.waiting.push_back(flow.id);
        backlog.waker.take().into_iter().for_each(Waker::wake);
        let (id, mut client) = (EndId { connection: flow.id, is_client: true }, End::default());
        client.keep_alive = keep_alive;
        self.network
            .connections
            .insert(flow.id, Connection { flow, ends: [Some(End::default()), Some(client)] });
        if let Some(settings) = keep_alive {
            self.schedule_tcp(settings.idle, Event::Probe(id, 0));
        }
        Ok(id)
    }

    fn read(&mut self, id: EndId, waker: &Waker, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (end, space) = (self.end(id).ok_or(ErrorKind::NotConnected)?, buffer.remaining());
        if end.inbox.is_empty() && !end.has_eof {
            end.reader = Some(waker.clone());
            return end.error.map_or(Poll::Pending, |error| Poll::Ready(Err(error.into())));
        }
        while let Some(bytes) = end.inbox.front_mut().filter(|_| buffer.remaining() > 0) {
            buffer.put_slice(&bytes.split_to(bytes.len().min(buffer.remaining())));
            end.inbox.pop_front_if(|bytes| bytes.is_empty());
        }
        if let Some(peer) = self.end(id.peer()) {
            peer.unread_bytes = peer.unread_bytes.saturating_sub(space - buffer.remaining());
            peer.writer.take().into_iter().for_each(Waker::wake);
        }
        Poll::Ready(Ok(()))
    }

    fn write(&mut self, id: EndId, waker: &Waker, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        // A killed process finishes its current turn, but nothing of that leaves it.
        if self.life(self.current_thread().process) == Life::Dead {
            return Poll::Pending;
        }
        let end = self.end(id).ok_or(ErrorKind::NotConnected)?;
        if let Some(error) = end.error {
            return Poll::Ready(Err(error.into()));
        }
        if end.unread_bytes >= WINDOW_BYTES {
            end.writer = Some(waker.clone());
            return Poll::Pending;
        }
        let mut bytes = parts.iter().map(|part| &**part).collect::<Vec<_>>().concat();
        bytes.truncate(WINDOW_BYTES - end.unread_bytes);
        let length = bytes.len();
        end.unread_bytes += length;
        if let Some(connection) = self.network.connections.get_mut(&id.connection).filter(|_| id.is_client) {
            connection.flow.requests += 1;
            connection.flow.last_request = elapsed();
        }
        let mut bytes = Bytes::from(bytes);
        while !bytes.is_empty() {
            let packet = bytes.split_to(bytes.len().min(self.network.packet_bytes.unwrap_or(usize::MAX)));
            self.send(id, Segment::Data(packet));
        }
        Poll::Ready(Ok(length))
    }
}

struct Socket(EndId);

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        world::with(|world| world.read(self.0, context.waker(), buffer))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        world::with(|world| world.write(self.0, context.waker(), parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        world::with(|world| world.send(self.0, Segment::Fin));
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        world::try_with(|world| world.close(self.0));
    }
}
