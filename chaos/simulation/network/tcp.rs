//! TCP connections with the timing of Linux: retransmission with backoff, keep-alive probes, user timeouts, and
//! resets from a host that no longer knows a connection. Congestion control and fast retransmission are left out.
//!
//! Invariant: the bytes of a connection arrive in order and once, until the connection fails.

use std::{collections::VecDeque, hash::Hash, io::ErrorKind, task::Waker, time::Duration};

use bytes::Bytes;
use platform::net::KeepAlive;

use super::{Flow, PacketKind, Verdict};
use crate::{
    Host, elapsed,
    world::{self, World},
};

/// The first and the longest retransmission timeout.
const RETRANSMISSION: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(120));
/// The time after which a connection without a user timeout gives up: `tcp_retries2`.
const DEFAULT_USER_TIMEOUT: Duration = Duration::from_secs(924);

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct EndId {
    pub(super) connection: u64,
    pub(super) is_client: bool,
}

impl EndId {
    pub(super) fn peer(self) -> Self {
        Self { is_client: !self.is_client, ..self }
    }
}

pub(super) struct Connection {
    pub(super) flow: Flow,
    /// The server's end and the client's; `None` if its host has forgotten the connection.
    pub(super) ends: [Option<End>; 2],
}

#[derive(Default)]
pub(super) struct End {
    /// The segments that have not left yet.
    outbox: VecDeque<Segment>,
    /// The bytes that were written here and not yet read by the peer.
    pub(super) unread_bytes: usize,
    pub(super) inbox: VecDeque<Bytes>,
    /// The time at which the last segment for this end arrives.
    last_arrival: Duration,
    pub(super) has_eof: bool,
    pub(super) error: Option<ErrorKind>,
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
    /// Whether the program has dropped its socket.
    is_closed: bool,
    /// The time since which a segment is unacknowledged.
    stalled_since: Option<Duration>,
    pub(super) keep_alive: Option<KeepAlive>,
}

pub(crate) enum Segment {
    Data(Bytes),
    Fin,
    Reset,
}

pub(crate) enum Event {
    Arrive(EndId, Segment),
    /// The retransmission timer, with its length.
    Retransmit(EndId, Duration),
    /// The keep-alive timer, with the number of unanswered probes.
    Probe(EndId, u32),
}

impl Connection {
    /// Removes the ends on a host. Returns whether one is left.
    pub(super) fn forget(&mut self, host: Host) -> bool {
        for (end, owner) in self.ends.iter_mut().zip([self.flow.server, self.flow.client]) {
            end.take_if(|_| owner == host);
        }
        self.ends.iter().any(Option::is_some)
    }
}

impl End {
    /// The bytes that have not left yet.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.outbox
            .iter()
            .map(|segment| if let Segment::Data(bytes) = segment { bytes.len() } else { 0 })
            .sum()
    }

    pub(super) fn wake(&mut self) {
        [self.reader.take(), self.writer.take()].into_iter().flatten().for_each(Waker::wake);
    }
}

impl World {
    pub(super) fn end(&mut self, id: EndId) -> Option<&mut End> {
        self.network.connections.get_mut(&id.connection)?.ends[usize::from(id.is_client)].as_mut()
    }

    /// Calls `act` with the flow of an end's connection.
    fn with_flow<T>(&mut self, id: EndId, act: impl FnOnce(&mut Self, &Flow) -> T) -> Option<T> {
        let flow = self.network.connections.get(&id.connection)?.flow.clone();
        Some(act(self, &flow))
    }

    pub(super) fn schedule_tcp(&mut self, after: Duration, event: Event) {
        self.schedule(elapsed() + after, world::Event::Tcp(event));
    }

    /// Queues a segment, and sends it unless earlier ones are unacknowledged.
    pub(super) fn send(&mut self, id: EndId, segment: Segment) {
        if let Some(end) = self.end(id).filter(|end| end.error.is_none()) {
            end.outbox.push_back(segment);
            self.transmit(id);
        }
    }

    /// Closes the socket of an end. The end remains until its segments have left.
    pub(super) fn close(&mut self, id: EndId) {
        if let Some(peer) = self.end(id.peer()) {
            peer.unread_bytes = 0;
            peer.writer.take().into_iter().for_each(Waker::wake);
        }
        let Some(end) = self.end(id) else { return };
        end.is_closed = true;
        end.inbox.clear();
        if end.error.is_some() { self.remove(id) } else { self.send(id, Segment::Fin) }
    }

    fn remove(&mut self, id: EndId) {
        let Some(connection) = self.network.connections.get_mut(&id.connection) else { return };
        connection.ends[usize::from(id.is_client)] = None;
        if connection.ends.iter().all(Option::is_none) {
            self.network.connections.remove(&id.connection);
        }
    }

    fn fail(&mut self, id: EndId, error: ErrorKind) {
        let Some(end) = self.end(id) else { return };
        end.error.get_or_insert(error);
        end.outbox.clear();
        end.wake();
        if end.is_closed {
            self.remove(id);
        }
    }

    fn transmit(&mut self, id: EndId) {
        while let Some(end) = self.end(id).filter(|end| end.stalled_since.is_none()) {
            match end.outbox.pop_front() {
                Some(segment) => {
                    _ = self.with_flow(id, |world, flow| world.transmit_segment(id, flow, segment))
                }
                None if end.is_closed => return self.remove(id),
                None => return,
            }
        }
    }

    fn transmit_segment(&mut self, id: EndId, flow: &Flow, segment: Segment) {
        let (kind, bytes) = match &segment {
            Segment::Data(data) => (PacketKind::Data, data.len()),
            _ => (PacketKind::Control, 0),
        };
        match self.route(flow, id.is_client, kind, bytes) {
            (Verdict::Reset, _) => {
                [id, id.peer()].into_iter().for_each(|id| self.fail(id, ErrorKind::ConnectionReset))
            }
            (Verdict::Drop, _) => {
                if let Some(end) = self.end(id) {
                    end.outbox.push_front(segment);
                }
                self.stall(id);
            }
            (fate, latency) => {
                self.deliver(id.peer(), latency, segment);
                if fate == Verdict::KillSender {
                    self.kill(self.current_thread().process);
                }
                if self.transit(flow, !id.is_client, PacketKind::Ack).is_none() {
                    self.stall(id);
                }
            }
        }
    }

    /// Lets a segment arrive after `latency`, but not before an earlier one.
    fn deliver(&mut self, to: EndId, latency: Duration, segment: Segment) {
        let mut at = elapsed() + latency;
        if let Some(end) = self.end(to) {
            at = at.max(end.last_arrival);
            end.last_arrival = at;
        }
        self.schedule(at, world::Event::Tcp(Event::Arrive(to, segment)));
    }

    fn stall(&mut self, id: EndId) {
        if let Some(end) = self.end(id) {
            end.stalled_since = Some(elapsed());
            self.schedule_tcp(RETRANSMISSION.0, Event::Retransmit(id, RETRANSMISSION.0));
        }
    }

    pub(crate) fn handle_tcp(&mut self, event: Event) {
        match event {
            Event::Arrive(id, segment) => self.arrive(id, segment),
            Event::Retransmit(id, timeout) => self.retransmit(id, timeout),
            Event::Probe(id, unanswered) => self.probe(id, unanswered),
        }
    }

    fn arrive(&mut self, id: EndId, segment: Segment) {
        let length = if let Segment::Data(bytes) = &segment { bytes.len() } else { 0 };
        (elapsed(), id, length).hash(&mut self.trace);
        match (self.end(id).filter(|end| !end.is_closed && end.error.is_none()), segment) {
            (_, Segment::Reset) => self.fail(id, ErrorKind::ConnectionReset),
            (None, Segment::Fin) => {}
            (None, Segment::Data(_)) => self.reset(id.peer()),
            (Some(end), segment) => {
                match segment {
                    Segment::Data(bytes) => end.inbox.push_back(bytes),
                    _ => end.has_eof = true,
                }
                end.reader.take().into_iter().for_each(Waker::wake);
            }
        }
    }

    /// Answers an end with a reset, because its peer does not know the connection.
    fn reset(&mut self, id: EndId) {
        let transit =
            self.with_flow(id, |world, flow| world.transit(flow, !id.is_client, PacketKind::Control));
        if let Some(latency) = transit.flatten() {
            self.deliver(id, latency, Segment::Reset);
        }
    }

    /// Sends a probe, and returns whether the peer's host answers it, if only with a reset.
    fn reaches_peer(&mut self, id: EndId) -> bool {
        let round_trip = |world: &mut Self, flow: &Flow| {
            world.transit(flow, id.is_client, PacketKind::Control)?;
            world.transit(flow, !id.is_client, PacketKind::Ack)
        };
        let is_answered = self.with_flow(id, round_trip).flatten().is_some();
        if is_answered && self.end(id.peer()).is_none_or(|peer| peer.error.is_some()) {
            self.reset(id);
        }
        is_answered
    }

    fn retransmit(&mut self, id: EndId, timeout: Duration) {
        let is_answered = self.reaches_peer(id);
        let Some(end) = self.end(id).filter(|end| end.error.is_none()) else { return };
        let limit = end.keep_alive.and_then(|settings| settings.user_timeout).unwrap_or(DEFAULT_USER_TIMEOUT);
        let left = (end.stalled_since.unwrap_or_default() + limit).saturating_sub(elapsed());
        if is_answered {
            end.stalled_since = None;
            self.transmit(id);
        } else if left.is_zero() {
            self.fail(id, ErrorKind::TimedOut);
        } else {
            let timeout = (timeout * 2).min(RETRANSMISSION.1);
            self.schedule_tcp(timeout.min(left), Event::Retransmit(id, timeout));
        }
    }

    fn probe(&mut self, id: EndId, unanswered: u32) {
        let Some(end) = self.end(id).filter(|end| end.error.is_none() && !end.is_closed) else { return };
        let Some(settings) = end.keep_alive else { return };
        // The kernel sends no probes while it retransmits.
        if end.stalled_since.is_some() || unanswered < settings.probes && self.reaches_peer(id) {
            self.schedule_tcp(settings.idle, Event::Probe(id, 0));
        } else if unanswered < settings.probes {
            self.schedule_tcp(settings.interval, Event::Probe(id, unanswered + 1));
        } else {
            self.fail(id, ErrorKind::TimedOut);
        }
    }
}
