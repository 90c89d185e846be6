//! Generates a client's next request from random numbers, its earlier responses and the newest revision. No I/O.
//!
//! Invariants: the same seed and the same responses give the same requests. Every written value is unique.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::history::{Answer, Call, Compare, Kv, Request, Span, Write};

/// How many keys there are.
const KEYS: usize = 10;
/// How many revisions back a historical read may go.
const MAX_READ_AGE: i64 = 100;

/// A kind of request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RequestKind {
    /// Reads a key.
    Get,
    /// Reads a key with a serializable read.
    StaleGet,
    /// Reads all keys.
    List,
    /// Reads some keys, with a limit.
    Page,
    /// Reads all keys with a serializable read.
    StaleList,
    /// Reads all keys at an old revision.
    OldList,
    /// Writes a key.
    Put,
    /// Deletes a key.
    Delete,
    /// Deletes some keys.
    DeleteRange,
    /// Writes a key if it is unchanged since the client has seen it.
    CasPut,
    /// Deletes a key if it is unchanged since the client has seen it.
    CasDelete,
    /// Writes a key and deletes or writes another, if both are unchanged.
    CasPair,
    /// Writes three keys in one transaction.
    PutMany,
}

/// A weighted mix of requests.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    /// The name in test output.
    pub name: &'static str,
    /// Kinds with their weights.
    pub kinds: &'static [(RequestKind, u32)],
    /// Whether watchers request progress notifications. Otherwise they get only the member's periodic ones.
    pub progress: bool,
    /// Whether clients send serializable reads but record them as linearizable, to test the checkers.
    pub misreports_reads: bool,
}

/// Kubernetes' pattern: lists, and writes with optimistic concurrency.
pub const OPTIMISTIC: Mix = Mix {
    name: "optimistic",
    kinds: &[
        (RequestKind::Get, 15),
        (RequestKind::List, 10),
        (RequestKind::StaleGet, 5),
        (RequestKind::StaleList, 5),
        (RequestKind::CasPut, 45),
        (RequestKind::CasDelete, 10),
        (RequestKind::CasPair, 10),
    ],
    progress: true,
    misreports_reads: false,
};

/// Every kind of request, on a few keys.
pub const EVERYTHING: Mix = Mix {
    name: "everything",
    kinds: &[
        (RequestKind::Get, 15),
        (RequestKind::StaleGet, 6),
        (RequestKind::List, 6),
        (RequestKind::Page, 4),
        (RequestKind::StaleList, 4),
        (RequestKind::OldList, 8),
        (RequestKind::Put, 25),
        (RequestKind::Delete, 7),
        (RequestKind::DeleteRange, 2),
        (RequestKind::CasPut, 10),
        (RequestKind::CasDelete, 4),
        (RequestKind::CasPair, 4),
        (RequestKind::PutMany, 5),
    ],
    progress: true,
    misreports_reads: false,
};

/// Reads that must not be stale.
pub const READS: Mix =
    Mix { name: "reads", kinds: &[(RequestKind::Get, 1), (RequestKind::List, 1)], ..OPTIMISTIC };

/// All keys of a workload.
pub fn all_keys() -> Span {
    Span::range("k0", "k:")
}

/// Some of the keys: one, a few, or all.
pub fn random_span(random: &mut StdRng) -> Span {
    match random.random_range(0..3) {
        0 => Span::key(key(random)),
        1 => {
            let first = random.random_range(0..KEYS - 2);
            Span::range(name(first), name(random.random_range(first + 2..KEYS)))
        }
        _ => all_keys(),
    }
}

fn name(number: usize) -> String {
    format!("k{number}")
}

fn key(random: &mut StdRng) -> String {
    name(random.random_range(0..KEYS))
}

/// The request generator of one client.
pub struct Generator {
    client: usize,
    mix: Mix,
    random: StdRng,
    written: usize,
    /// The last state of each key that the client has seen.
    seen: BTreeMap<String, Option<Kv>>,
}

impl Generator {
    /// A client that has seen nothing.
    pub fn new(client: usize, mix: Mix, random: StdRng) -> Self {
        Self { client, mix, random, written: 0, seen: BTreeMap::new() }
    }

    /// The client's random number generator.
    pub fn random(&mut self) -> &mut StdRng {
        &mut self.random
    }

    /// Generates the next request.
    pub fn next(&mut self, newest: i64) -> Request {
        let chosen = self.mix.kinds.choose_weighted(&mut self.random, |(_, weight)| *weight);
        let kind = chosen.map_or(RequestKind::Get, |(kind, _)| *kind);
        let key = key(&mut self.random);
        let read = |span, serializable| Request::Range { span, limit: 0, revision: 0, serializable };
        match kind {
            RequestKind::Get => read(Span::key(key), false),
            RequestKind::StaleGet => read(Span::key(key), true),
            RequestKind::List => read(all_keys(), false),
            RequestKind::StaleList => read(all_keys(), true),
            RequestKind::Page => {
                let limit = self.random.random_range(1..4);
                Request::Range {
                    span: random_span(&mut self.random),
                    limit,
                    revision: 0,
                    serializable: false,
                }
            }
            RequestKind::OldList => {
                let revision = (newest - self.random.random_range(0..MAX_READ_AGE)).max(1);
                let serializable = self.random.random();
                Request::Range { span: random_span(&mut self.random), limit: 0, revision, serializable }
            }
            RequestKind::Put => Request::Put { value: self.value(), key },
            RequestKind::Delete => Request::Delete { span: Span::key(key) },
            RequestKind::DeleteRange => Request::Delete { span: random_span(&mut self.random) },
            RequestKind::CasPut => {
                let then = vec![Write::Put { key: key.clone(), value: self.value(), lease: 0 }];
                Request::Txn { expect: vec![self.expect(key)], then }
            }
            RequestKind::CasDelete => {
                let then = vec![Write::Delete { key: key.clone() }];
                Request::Txn { expect: vec![self.expect(key)], then }
            }
            RequestKind::CasPair => self.cas_pair(),
            RequestKind::PutMany => Request::Txn { expect: Vec::new(), then: self.puts(3) },
        }
    }

    fn value(&mut self) -> String {
        self.written += 1;
        format!("{}.{}", self.client, self.written)
    }

    fn expect(&self, key: String) -> Compare {
        Compare { found: self.seen.get(&key).cloned().flatten(), key }
    }

    /// Puts to distinct keys.
    fn puts(&mut self, count: usize) -> Vec<Write> {
        let keys = rand::seq::index::sample(&mut self.random, KEYS, count);
        keys.into_iter().map(|key| Write::Put { key: name(key), value: self.value(), lease: 0 }).collect()
    }

    fn cas_pair(&mut self) -> Request {
        let mut then = self.puts(2);
        let expect = then.iter().map(|write| self.expect(write.key().into())).collect();
        if self.random.random() {
            then[1] = Write::Delete { key: then[1].key().into() };
        }
        Request::Txn { expect, then }
    }

    /// Updates the client's view of the keys from a response.
    pub fn observe(&mut self, call: &Call) {
        match (&call.request, &call.answer) {
            (Request::Range { span, revision: 0, limit: 0, .. }, Answer::Range { kvs, .. }) => {
                let keys = (0..KEYS).map(name).filter(|key| span.contains(key));
                let found = |key: String| (key.clone(), kvs.iter().find(|kv| kv.key == key).cloned());
                self.seen.extend(keys.map(found));
            }
            (Request::Put { key, value }, Answer::Put { revision, prev }) => {
                self.observe_write(key, Some(value), *revision, prev.as_ref());
            }
            (Request::Txn { then, .. }, Answer::Txn { revision, succeeded: true, kvs }) => {
                for (write, prev) in then.iter().zip(kvs) {
                    self.observe_write(write.key(), write.value(), *revision, prev.as_ref());
                }
            }
            (Request::Txn { expect, .. }, Answer::Txn { succeeded: false, kvs, .. }) => {
                self.seen.extend(expect.iter().map(|e| e.key.clone()).zip(kvs.iter().cloned()));
            }
            _ => {}
        }
    }

    fn observe_write(&mut self, key: &str, value: Option<&str>, modified: i64, prev: Option<&Kv>) {
        let kv = value.map(|value| Kv {
            key: key.into(),
            value: value.into(),
            create: prev.map_or(modified, |prev| prev.create),
            modified,
            version: prev.map_or(1, |prev| prev.version + 1),
            lease: 0,
        });
        self.seen.insert(key.into(), kv);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use rand::SeedableRng;

    use super::*;

    fn requests(seed: u64, mix: Mix) -> Vec<Request> {
        let mut generator = Generator::new(1, mix, StdRng::seed_from_u64(seed));
        (0..500).map(|_| generator.next(200)).collect()
    }

    #[test]
    fn a_seed_determines_the_requests() {
        assert_eq!(requests(7, EVERYTHING), requests(7, EVERYTHING));
        assert_ne!(requests(7, EVERYTHING), requests(8, EVERYTHING));
    }

    #[test]
    fn values_and_the_keys_of_a_transaction_differ() {
        let mut values = HashSet::new();
        for request in requests(1, EVERYTHING) {
            match request {
                Request::Put { value, .. } => assert!(values.insert(value)),
                Request::Txn { then, .. } => {
                    let keys: HashSet<&str> = then.iter().map(Write::key).collect();
                    assert_eq!(keys.len(), then.len());
                    for value in then.iter().filter_map(Write::value) {
                        assert!(values.insert(value.into()));
                    }
                }
                _ => {}
            }
        }
        assert!(values.len() > 100);
    }

    #[test]
    fn a_condition_uses_the_last_observed_value() {
        let kv = Kv { key: "k3".into(), value: "x".into(), create: 2, modified: 9, version: 4, lease: 0 };
        let mut generator = Generator::new(1, OPTIMISTIC, StdRng::seed_from_u64(1));
        let answer = Answer::Range { revision: 9, kvs: vec![kv.clone()], count: 1, more: false };
        let request = Request::Range { span: all_keys(), limit: 0, revision: 0, serializable: false };
        generator.observe(&Call { client: 1, member: 0, invoked: 1, returned: 2, request, answer });
        assert_eq!(generator.expect("k3".into()).found, Some(kv));
        assert_eq!(generator.expect("k4".into()).found, None);
    }
}
