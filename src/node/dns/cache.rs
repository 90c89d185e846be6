//! The cache for replies of upstream resolvers. Cluster names are never cached: the index has them.
//!
//! Invariants: a reply is served for no longer than its shortest TTL and the configured maximum, with TTLs that count
//! down. A negative reply is kept as long as its SOA record says (RFC 2308). Errors and truncated replies are not kept.
//! The size is bounded: when the newer of two generations is full, the older one is dropped.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use hickory_server::proto::op::{Message, ResponseCode};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The memory of an entry in addition to its message, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 256;
/// The capacity of a generation in bytes: about 10,000 ordinary replies.
const GENERATION_BYTES: usize = 4 << 20;

/// The parts of a query that determine the reply.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    name: Name,
    kind: RecordType,
    /// The bits RD, CD, AD and DO.
    flags: [bool; 4],
}

impl Key {
    pub(crate) fn of(query: &Message) -> Option<Self> {
        let question = query.queries.first()?;
        let dnssec = query.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok);
        let header = &query.metadata;
        let flags = [header.recursion_desired, header.checking_disabled, header.authentic_data, dnssec];
        Some(Self { name: question.name().to_lowercase(), kind: question.query_type(), flags })
    }
}

/// The metric label `type`: `denial` for a negative reply, else `success`.
type Label = [(&'static str, &'static str); 1];

struct Entry {
    label: Label,
    /// The encoded reply, which is far smaller than the decoded one.
    message: Box<[u8]>,
    stored: Instant,
    lifetime: Duration,
}

#[derive(Default)]
struct Generations {
    newer: HashMap<Key, Entry>,
    older: HashMap<Key, Entry>,
    /// The size of `newer`.
    bytes: usize,
}

/// The cache, with metrics under CoreDNS's names.
#[derive(Default)]
pub(crate) struct Cache {
    max_ttl: Duration,
    generations: Mutex<Generations>,
    entries: Family<Label, Gauge>,
    requests: Counter,
    hits: Family<Label, Counter>,
    misses: Counter,
}

impl Cache {
    /// A cache that keeps replies for at most `max_ttl`, and none if that is zero.
    pub(crate) fn new(max_ttl: Duration, registry: &mut Registry) -> Self {
        let cache = Self { max_ttl, ..Self::default() };
        let labels = [("server".into(), "dns://:53".into()), ("zones".into(), ".".into())];
        let registry = registry.sub_registry_with_labels(labels.into_iter());
        registry.register("coredns_cache_entries", "Replies in the cache", cache.entries.clone());
        registry.register("coredns_cache_requests", "Lookups in the cache", cache.requests.clone());
        registry.register("coredns_cache_hits", "Lookups that found a reply", cache.hits.clone());
        registry.register("coredns_cache_misses", "Lookups that found no reply", cache.misses.clone());
        cache
    }

    pub(crate) fn get(&self, key: &Key, now: Instant) -> Option<Message> {
        let reply = self.find(key, now);
        self.requests.inc();
        match &reply {
            Some(reply) => self.hits.get_or_create(&label(reply)).inc(),
            None => self.misses.inc(),
        };
        reply
    }

    fn find(&self, key: &Key, now: Instant) -> Option<Message> {
        let generations = self.generations.lock();
        let entry = generations.newer.get(key).or_else(|| generations.older.get(key))?;
        let age = Some(now.duration_since(entry.stored)).filter(|age| *age < entry.lifetime)?;
        let (mut reply, age) = (Message::from_vec(&entry.message).ok()?, u32::try_from(age.as_secs()).ok()?);
        for record in reply.answers.iter_mut().chain(&mut reply.authorities).chain(&mut reply.additionals) {
            record.ttl = ttl(record).saturating_sub(age);
        }
        Some(reply)
    }

    pub(crate) fn put(&self, key: Key, reply: &Message, now: Instant) {
        let lifetime = lifetime(reply, key.kind).min(self.max_ttl);
        let Some(message) = reply.to_vec().ok().filter(|_| !lifetime.is_zero()) else { return };
        let (mut generations, size) = (self.generations.lock(), message.len() + ENTRY_OVERHEAD_BYTES);
        if generations.bytes + size > GENERATION_BYTES {
            for dropped in generations.older.values() {
                self.entries.get_or_create(&dropped.label).dec();
            }
            *generations =
                Generations { older: std::mem::take(&mut generations.newer), ..Generations::default() };
        }
        let entry = Entry { label: label(reply), message: message.into(), stored: now, lifetime };
        self.entries.get_or_create(&entry.label).inc();
        generations.bytes += size;
        if let Some(replaced) = generations.newer.insert(key, entry) {
            self.entries.get_or_create(&replaced.label).dec();
            generations.bytes -= replaced.message.len() + ENTRY_OVERHEAD_BYTES;
        }
    }
}

fn label(reply: &Message) -> Label {
    [("type", if reply.answers.is_empty() { "denial" } else { "success" })]
}

/// A record's TTL. That of an SOA record is also the TTL of negative replies, which its `minimum` limits.
fn ttl(record: &Record) -> u32 {
    match &record.data {
        RData::SOA(soa) => record.ttl.min(soa.minimum),
        _ => record.ttl,
    }
}

/// How long the reply to a query of this type may be kept.
fn lifetime(reply: &Message, kind: RecordType) -> Duration {
    let has = |records: &[Record], kind| records.iter().any(|record| record.record_type() == kind);
    let is_complete = match reply.metadata.response_code {
        ResponseCode::NoError => has(&reply.answers, kind) || has(&reply.authorities, RecordType::SOA),
        ResponseCode::NXDomain => has(&reply.authorities, RecordType::SOA),
        _ => false,
    };
    let records = reply.answers.iter().chain(&reply.authorities).chain(&reply.additionals);
    let seconds = records.map(ttl).min().filter(|_| is_complete && !reply.metadata.truncation);
    Duration::from_secs(seconds.unwrap_or(0).into())
}

#[cfg(test)]
mod tests {
    use hickory_server::proto::op::Query;
    use hickory_server::proto::rr::rdata::{A, SOA};

    use super::*;

    fn key(name: &str) -> Key {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        Key::of(&query).unwrap()
    }

    /// A reply with addresses that have these TTLs, and with an SOA record that has this `minimum`.
    fn reply(code: ResponseCode, ttls: &[u32], minimum: Option<u32>) -> Message {
        let mut reply = Message::query().into_response();
        reply.metadata.response_code = code;
        let address = |ttl: &u32| Record::from_rdata(Name::root(), *ttl, RData::A(A::new(192, 0, 2, 1)));
        let soa = |minimum| RData::SOA(SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, minimum));
        reply.answers.extend(ttls.iter().map(address));
        reply.authorities.extend(minimum.map(|minimum| Record::from_rdata(Name::root(), 3600, soa(minimum))));
        reply
    }

    fn cache() -> Cache {
        Cache::new(Duration::from_secs(30), &mut Registry::default())
    }

    #[test]
    fn replies_are_kept_for_their_ttl() {
        use ResponseCode::{NXDomain, NoError, ServFail};
        let mut truncated = reply(NoError, &[60], None);
        truncated.metadata.truncation = true;
        for (reply, seconds) in [
            (reply(NoError, &[20, 10], None), 10),
            (reply(NoError, &[3600], None), 30),
            (reply(NoError, &[0], None), 0),
            (reply(NoError, &[], Some(7)), 7),
            (reply(NXDomain, &[], Some(7)), 7),
            (reply(NXDomain, &[], None), 0),
            (reply(ServFail, &[], Some(7)), 0),
            (truncated, 0),
        ] {
            let (cache, start) = (cache(), Instant::now());
            cache.put(key("example.org."), &reply, start);
            let is_kept =
                |age: &u64| cache.get(&key("EXAMPLE.org."), start + Duration::from_secs(*age)).is_some();
            assert_eq!((0..60).filter(is_kept).count(), seconds, "{reply}");
        }
    }

    #[test]
    fn ttls_count_down() {
        let (cache, start) = (cache(), Instant::now());
        cache.put(key("example.org."), &reply(ResponseCode::NoError, &[20], None), start);
        assert_eq!(
            cache.get(&key("example.org."), start + Duration::from_secs(5)).unwrap().answers[0].ttl,
            15
        );
    }

    #[test]
    fn the_oldest_replies_are_evicted() {
        let (cache, now, large) = (cache(), Instant::now(), reply(ResponseCode::NoError, &[20; 3000], None));
        let name = |number: usize| key(&format!("n{number}.example.org."));
        (0..200).for_each(|number| cache.put(name(number), &large, now));
        assert!(cache.get(&name(0), now).is_none() && cache.get(&name(150), now).is_some());
    }
}
