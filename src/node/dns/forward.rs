//! Forwards queries for names outside the cluster to the upstream resolvers of their domain, through the cache.
//!
//! Invariants: a reply is accepted only from the queried resolver, and only if it matches the query. Resolvers are asked
//! in their order, but a silent one delays only one query in [`FAILURE_PENALTY`], by [`HEDGE_DELAY`]. A query without a reply
//! is sent a second time, and then fails after a timeout. A truncated reply reaches the client as truncated, wherever it
//! was cut, so that the client retries over TCP.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_server::proto::op::Message;
use hickory_server::proto::rr::Name;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use crate::cache::{Cache, Key};

/// Timeout of a query to one resolver.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which a UDP query is sent again, because it or its reply may be lost.
const RESEND_DELAY: Duration = Duration::from_millis(700);
/// The time after which the next resolver is asked, too.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// How long a resolver is asked last after it has failed to answer.
const FAILURE_PENALTY: Duration = Duration::from_secs(30);
/// Maximum number of concurrent queries for one domain. Each has a socket and a buffer.
const MAX_CONCURRENT: usize = 1000;
/// Size of the buffer for a UDP reply. A larger reply counts as truncated.
const MAX_DATAGRAM: usize = 8192;
/// The TC bit in the header's third byte.
const TRUNCATED: u8 = 0x02;
/// The header's counts of answer, authority and additional records.
const RECORD_COUNTS: std::ops::Range<usize> = 6..12;

/// The addresses of resolvers by domain; the root domain stands for all other names.
pub(crate) type Domains = BTreeMap<Name, Vec<SocketAddr>>;

/// The upstream resolvers and the cache of their replies.
pub(crate) struct Forwarder {
    /// The longest domain comes first.
    domains: Vec<(Name, Resolvers)>,
    cache: Cache,
}

impl Forwarder {
    pub(crate) fn new(domains: &Domains, cache: Cache) -> Self {
        let mut domains: Vec<_> =
            domains.iter().map(|(name, all)| (name.clone(), Resolvers::new(all))).collect();
        domains.sort_by_key(|(name, _)| std::cmp::Reverse(name.num_labels()));
        Self { domains, cache }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.domains.is_empty()
    }

    /// Whether there are resolvers for a name.
    pub(crate) fn covers(&self, name: &Name) -> bool {
        self.resolvers(name).is_some()
    }

    fn resolvers(&self, name: &Name) -> Option<&Resolvers> {
        self.domains.iter().find(|(domain, _)| domain.zone_of(name)).map(|(_, resolvers)| resolvers)
    }

    /// The reply to `request`, a complete DNS message; `None` if no resolver replies.
    pub(crate) async fn query(&self, request: &[u8], over_tcp: bool) -> Option<Message> {
        let query = Message::from_vec(request).ok()?;
        let (key, resolvers) = (Key::of(&query)?, self.resolvers(query.queries.first()?.name())?);
        if let Some(reply) = self.cache.get(&key, Instant::now()) {
            return Some(reply);
        }
        let reply = resolvers.query(request, over_tcp).await?;
        self.cache.put(key, &reply, Instant::now());
        Some(reply)
    }
}

/// The resolvers of one domain.
struct Resolvers {
    /// Each address, with the time since which it is passed over.
    all: Mutex<Vec<(SocketAddr, Option<Instant>)>>,
    permits: Semaphore,
}

impl Resolvers {
    fn new(addresses: &[SocketAddr]) -> Self {
        let all = addresses.iter().map(|address| (*address, None)).collect();
        Self { all: Mutex::new(all), permits: Semaphore::new(MAX_CONCURRENT) }
    }

    /// The order for one query. A resolver that was passed over for long enough has its place in this query only.
    fn order(&self, now: Instant) -> Vec<SocketAddr> {
        let (mut first, mut last) = (Vec::new(), Vec::new());
        for (address, failed) in self.all.lock().iter_mut() {
            if failed.is_some_and(|since| now.duration_since(since) < FAILURE_PENALTY) {
                last.push(*address);
            } else {
                *failed = failed.and(Some(now));
                first.push(*address);
            }
        }
        [first, last].concat()
    }

    /// Records that `winner` has answered before the resolvers that precede it in `order`.
    fn record(&self, order: &[SocketAddr], winner: SocketAddr, now: Instant) {
        let overtaken = order.split(|address| *address == winner).next().unwrap_or_default();
        for (address, failed) in self.all.lock().iter_mut() {
            if *address == winner {
                *failed = None;
            } else if overtaken.contains(address) {
                *failed = Some(now);
            }
        }
    }

    async fn query(&self, request: &[u8], over_tcp: bool) -> Option<Message> {
        let _permit = self.permits.try_acquire().ok()?;
        let order = self.order(Instant::now());
        let (mut waiting, mut asked) = (order.iter().copied(), FuturesUnordered::new());
        loop {
            if let Some(server) = waiting.next() {
                asked.push(attempt(server, request, over_tcp));
            }
            // After a timeout or a failure, the next resolver joins. The stream ends when all have failed.
            let Ok(outcome) = tokio::time::timeout(HEDGE_DELAY, asked.next()).await else { continue };
            if let Some((server, reply)) = outcome? {
                self.record(&order, server, Instant::now());
                return Some(reply);
            }
        }
    }
}

async fn attempt(server: SocketAddr, request: &[u8], over_tcp: bool) -> Option<(SocketAddr, Message)> {
    match tokio::time::timeout(QUERY_TIMEOUT, exchange(server, request, over_tcp)).await {
        Ok(Ok(reply)) => return Some((server, reply)),
        Ok(Err(error)) => tracing::debug!(%server, %error, "a resolver failed"),
        Err(_) => tracing::debug!(%server, "a resolver did not answer"),
    }
    None
}

async fn exchange(server: SocketAddr, request: &[u8], over_tcp: bool) -> std::io::Result<Message> {
    let mut request = request.to_vec();
    // Use a random query ID and a new source port: a spoofed reply has to match both.
    let id: [u8; 2] = rand::random();
    let place = request.get_mut(..2).ok_or_else(|| std::io::Error::other("the request is too short"))?;
    place.copy_from_slice(&id);
    let reply =
        if over_tcp { exchange_tcp(server, &request).await? } else { exchange_udp(server, &request).await? };
    if reply.get(..2) != Some(&id) {
        return Err(std::io::Error::other("the reply is to another question"));
    }
    let reply = decode(reply)?;
    let asked = Message::from_vec(&request).map_err(std::io::Error::other)?;
    if reply.queries != asked.queries {
        return Err(std::io::Error::other("the reply is to another question"));
    }
    Ok(reply)
}

/// Decodes a reply. Of a truncated one that was cut inside its records, only the header and the question are kept.
fn decode(mut reply: Vec<u8>) -> std::io::Result<Message> {
    let decoded = Message::from_vec(&reply);
    let is_cut = decoded.is_err() && reply.get(2).is_some_and(|flags| flags & TRUNCATED != 0);
    let Some(counts) = reply.get_mut(RECORD_COUNTS).filter(|_| is_cut) else {
        return decoded.map_err(std::io::Error::other);
    };
    counts.fill(0);
    Message::from_vec(&reply).map_err(std::io::Error::other)
}

async fn exchange_udp(server: SocketAddr, request: &[u8]) -> std::io::Result<Vec<u8>> {
    let any = if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(request).await?;
    let mut buffer = vec![0; MAX_DATAGRAM];
    let length = match tokio::time::timeout(RESEND_DELAY, socket.recv(&mut buffer)).await {
        Ok(received) => received?,
        Err(_) => {
            socket.send(request).await?;
            socket.recv(&mut buffer).await?
        }
    };
    if length == MAX_DATAGRAM {
        buffer[2] |= TRUNCATED;
    }
    buffer.truncate(length);
    Ok(buffer)
}

async fn exchange_tcp(server: SocketAddr, request: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(request.len()).map_err(std::io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), request].concat()).await?;
    let mut reply = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresponsive_resolver_is_tried_last_until_its_penalty_ends() {
        let [a, b] = ["192.0.2.1:53", "192.0.2.2:53"].map(|address| address.parse().unwrap());
        let (resolvers, start) = (Resolvers::new(&[a, b]), Instant::now());
        assert_eq!(resolvers.order(start), [a, b]);
        resolvers.record(&[a, b], b, start);
        assert_eq!(resolvers.order(start), [b, a]);
        let later = start + FAILURE_PENALTY;
        assert_eq!([resolvers.order(later), resolvers.order(later)], [[a, b], [b, a]], "one query tries it");
        resolvers.record(&[a, b], a, later);
        assert_eq!(resolvers.order(later), [a, b]);
    }
}
