//! The simulated clients: writers, readers, watchers, lease holders and an administrator. They call a
//! member's services directly, through `call.rs`.
//!
//! Invariants: every call and response is recorded in the history; every written value is unique, so it
//! identifies its call.

use super::{
    call,
    recorder::Recorder,
    service,
    world::{HOSTS, Occupant, Scenario, World, url},
};
use crate::services::member::Member;
use etcd::pb::{self, cluster_server::Cluster, watch_request::RequestUnion};
use futures::StreamExt;
use guarantees::history::{Answer, Compare, Kv, Request, Span, Watch, Write};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Keys that are written.
const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];
/// Writers at each member.
const WRITERS: usize = 2;
/// The lease TTL in seconds.
pub(super) const TTL: i64 = 2;

/// A client of one member, with its own random generator.
struct Client {
    world: Rc<World>,
    number: usize,
    host: usize,
    server: Arc<Member>,
    random: SmallRng,
}

/// Runs all clients of a member. They start no new calls once `World::draining` is set.
pub(super) async fn run_all(world: &Rc<World>, host: usize, server: &Arc<Member>) {
    let start = world.starts.borrow()[host];
    let client = |number: usize| Client {
        world: world.clone(),
        number,
        host,
        server: server.clone(),
        random: SmallRng::seed_from_u64(world.seed ^ (((host as u64) << 40) | (start << 20) | number as u64)),
    };
    let writers = futures::future::join_all((0..WRITERS).map(|number| client(number).write()));
    match world.scenario {
        Scenario::Faults => {}
        Scenario::Failover => return drop(writers.await),
        Scenario::Ordeal => return service::run_clients(world, host, server).await,
    }
    tokio::join!(
        writers,
        client(10).read(),
        client(11).watch_all(),
        client(12).watch_briefly(),
        client(13).compact(),
        client(14).lease(),
        client(15).transfer_leadership(),
        client(16).administer(),
    );
}

impl Client {
    async fn pause_up_to(&mut self, max: u64) {
        let pause = self.random.random_range(1..=max);
        sleep(Duration::from_millis(pause)).await;
    }

    fn key(&mut self) -> String {
        KEYS[self.random.random_range(0..KEYS.len())].into()
    }

    /// A unique value.
    fn value(&mut self) -> String {
        // The history's text grows with the values, so few have the size that the seed has drawn.
        let padding =
            if self.random.random_ratio(1, 16) { self.world.conditions.get().value_bytes / 4 } else { 0 };
        format!("{}-{:x}{}", self.host, self.random.random::<u64>(), "-".repeat(padding))
    }

    fn draining(&self) -> bool {
        self.world.draining.get()
    }

    /// A random revision up to `max` before the newest.
    fn recent_revision(&mut self, max: i64) -> i64 {
        let newest = self.world.observer.borrow().revision();
        (newest - self.random.random_range(0..=max)).max(1)
    }

    /// Makes a call and records it. If the member crashes meanwhile, the call has no recorded end.
    async fn call(&self, request: Request) -> Answer {
        let call = self.world.recorder.borrow_mut().begin_call(self.number, self.host, request.clone());
        let _guard = OnDrop {
            world: self.world.clone(),
            end: move |recorder: &mut Recorder| _ = recorder.pending_calls.remove(&call),
        };
        let answer = call::send(&self.server, &request).await;
        self.world.recorder.borrow_mut().end_call(call, answer.clone());
        answer
    }

    async fn write(mut self) {
        let mut expected = 0;
        while !self.draining() {
            self.pause_up_to(40).await;
            let (key, value) = (self.key(), self.value());
            let request = match self.random.random_range(0..11) {
                0..4 => Request::Put { key, value },
                4..7 => Request::Delete { span: Span::key(key) },
                7..9 => compare_and_swap(key, expected, value),
                9 => {
                    Request::RangeAndPut { span: Span::all(), revision: self.recent_revision(40), key, value }
                }
                _ => put_both([KEYS[0].into(), KEYS[4].into()], &value, 0),
            };
            expected = next_expected(&self.call(request).await).unwrap_or(expected);
        }
    }

    async fn read(mut self) {
        while !self.draining() {
            self.pause_up_to(30).await;
            let (revision, serializable) = match self.random.random_range(0..4) {
                0 => (0, true),
                1 => (self.recent_revision(30), self.random.random()),
                _ => (0, false),
            };
            self.call(Request::Range { span: Span::all(), limit: 0, revision, serializable }).await;
        }
    }

    async fn compact(mut self) {
        while !self.draining() {
            self.pause_up_to(1200).await;
            let back = self.random.random_range(0..5) * self.random.random_range(0..5);
            let revision = self.recent_revision(back);
            if revision > 1 && !self.draining() {
                self.call(Request::Compact { revision }).await;
            }
        }
    }

    /// Keeps a lease with keys alive for a while, then revokes it or lets it expire.
    async fn lease(mut self) {
        while !self.draining() {
            self.pause_up_to(400).await;
            let id = self.random.random_range(1..i64::MAX);
            if !self.call(Request::Grant { lease: id, ttl: TTL }).await.is_ok() {
                continue;
            }
            let keys = ["", "'"].map(|part| format!("lease-{id}{part}"));
            let value = self.value();
            self.call(put_both(keys, &value, id)).await;
            for _ in 0..self.random.random_range(0..8) {
                // The longer pause renews the lease just as it expires.
                let pause = if self.random.random() { 700 } else { self.random.random_range(1950..2150) };
                sleep(Duration::from_millis(pause)).await;
                if self.draining() || !self.call(Request::KeepAlive { lease: id }).await.is_ok() {
                    break;
                }
            }
            if self.random.random_range(0..3) == 0 {
                self.call(Request::Revoke { lease: id }).await;
            }
        }
    }

    async fn transfer_leadership(mut self) {
        while !self.draining() {
            self.pause_up_to(5000).await;
            if !self.draining() && self.server.node.leader() == Some(self.server.config.id) {
                let Some(next) = self.server.node.local.most_up_to_date() else { continue };
                self.world.count("hand-overs");
                let _ = self.server.node.transfer_leadership(next).await;
            }
        }
    }

    /// Adds and removes members, one change at a time.
    async fn administer(mut self) {
        while !self.draining() {
            self.pause_up_to(6000).await;
            if self.draining() || self.world.changing.get().is_some() {
                continue;
            }
            self.world.changing.set(Some(self.host));
            let members = self.world.members();
            let free = (0..HOSTS).find(|host| !members.contains(host));
            match free {
                Some(host) if members.len() <= 3 || self.random.random() => self.add(host, members).await,
                _ => {
                    let host = members[self.random.random_range(0..members.len())];
                    self.remove(host).await;
                }
            }
            self.world.changing.set(None);
        }
    }

    async fn add(&self, host: usize, mut members: Vec<usize>) {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url(host)], is_learner: false };
        let added = self.server.member_add(tonic::Request::new(request)).await;
        self.world.recorder.borrow_mut().tick(&("added", host, added.is_ok()));
        // If the outcome is unknown, start the member anyway: it finds out whether it was added.
        if !added.as_ref().is_err_and(call::is_refusal) {
            members.push(host);
            self.world.occupants.borrow_mut()[host] = Occupant::Member { joined: Some(members) };
            self.world.count("added-members");
        }
    }

    async fn remove(&self, host: usize) {
        let list = pb::MemberListRequest { linearizable: true };
        let Ok(list) = self.server.member_list(tonic::Request::new(list)).await else { return };
        let members = list.into_inner().members;
        let found = members.iter().find(|member| member.peer_ur_ls.contains(&url(host)));
        let Some(id) = found.map(|member| member.id).filter(|_| members.len() > 3) else { return };
        let removed = self.server.member_remove(tonic::Request::new(pb::MemberRemoveRequest { id })).await;
        self.world.recorder.borrow_mut().tick(&("removed", host, removed.is_ok()));
    }

    /// Watches all keys, resuming each watch where the previous one ended.
    async fn watch_all(mut self) {
        let mut from = self.recent_revision(10) + 1;
        loop {
            let watch = self.watch(from, Span::all(), None).await;
            from = watch.map_or(from, |watch| self.resume_revision(watch));
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// The first revision that a watch has not covered and that was not reported as compacted.
    fn resume_revision(&self, watch: usize) -> i64 {
        let recorder = self.world.recorder.borrow();
        let compacted = recorder.history.watches[watch].responses.last().map_or(0, |last| last.compacted);
        (recorder.watched_up_to[watch] + 1).max(compacted)
    }

    /// Opens short watches from random past and future revisions.
    async fn watch_briefly(mut self) {
        while !self.draining() {
            self.pause_up_to(200).await;
            let newest = self.server.node.local.machine.revision();
            let compacted = self.server.node.local.machine.compacted();
            let from = match self.random.random_range(0..4) {
                0 => newest - self.random.random_range(0..60),
                1 => newest + self.random.random_range(1..15),
                2 => compacted,
                _ => 0,
            };
            let span = if self.random.random() { Span::key(self.key()) } else { Span::all() };
            let max = Duration::from_millis(self.random.random_range(50..800));
            self.watch(from.max(0), span, Some(max)).await;
        }
    }

    async fn watch(&mut self, from: i64, span: Span, max: Option<Duration>) -> Option<usize> {
        let (requests, stream) = mpsc::channel(4);
        let create = pb::WatchCreateRequest {
            key: call::bytes(&span.from),
            range_end: call::bytes(&span.to),
            start_revision: from,
            progress_notify: true,
            prev_kv: true,
            ..Default::default()
        };
        let mut responses = self.server.watch_session(ReceiverStream::new(stream).map(Ok).boxed(), false);
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(request).await.ok()?;
        let created = responses.recv().await?.ok()?;
        let watch = Watch {
            client: self.number,
            member: self.host,
            invoked: 0,
            span,
            start: from,
            prev_kv: true,
            responses: Vec::new(),
            until: 0,
        };
        let watch = self.world.recorder.borrow_mut().begin_watch(watch, call::watch_response(created));
        let _guard = OnDrop {
            world: self.world.clone(),
            end: move |recorder: &mut Recorder| _ = recorder.open_watches.remove(&watch),
        };
        let listening = self.listen(watch, &requests, &mut responses);
        match max {
            Some(max) => drop(timeout(max, listening).await),
            None => listening.await,
        }
        Some(watch)
    }

    /// Records a watch's responses until it ends, and requests progress now and then.
    async fn listen(
        &mut self,
        watch: usize,
        requests: &mpsc::Sender<pb::WatchRequest>,
        responses: &mut mpsc::Receiver<Result<pb::WatchResponse, Status>>,
    ) {
        loop {
            let pause = Duration::from_millis(self.random.random_range(10..150));
            let response = match self.random.random_range(0..40) {
                // A client that stops reading for a while and then requests progress.
                0 => {
                    sleep(pause * 3).await;
                    None
                }
                _ => timeout(pause, responses.recv()).await.ok(),
            };
            let Some(response) = response else {
                let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                let _ = requests.try_send(pb::WatchRequest { request_union: Some(request) });
                continue;
            };
            let Some(Ok(response)) = response else { return };
            let canceled = response.canceled;
            self.world.recorder.borrow_mut().watch_response(watch, call::watch_response(response));
            if canceled {
                return;
            }
        }
    }
}

/// A transaction that writes one value to two keys.
fn put_both(keys: [String; 2], value: &str, lease: i64) -> Request {
    let then = keys.map(|key| Write::Put { key, value: value.into(), lease });
    Request::Txn { expect: Vec::new(), then: then.into() }
}

/// A transaction that writes a key if its mod revision is `modified`, and otherwise reads it.
fn compare_and_swap(key: String, modified: i64, value: String) -> Request {
    let found = (modified > 0).then(|| Kv { key: key.clone(), modified, ..Kv::default() });
    Request::Txn {
        expect: vec![Compare { key: key.clone(), found }],
        then: vec![Write::Put { key, value, lease: 0 }],
    }
}

/// The revision for a writer's next comparison: that of the first key read or deleted, else that of the header.
fn next_expected(answer: &Answer) -> Option<i64> {
    let first = match answer {
        Answer::Delete { prev: kvs, .. } | Answer::RangeAndPut { kvs, .. } => kvs.first(),
        Answer::Txn { succeeded: false, kvs, .. } => kvs.iter().flatten().next(),
        _ => None,
    };
    first.map(|kv| kv.modified).or(answer.revision())
}

/// A guard that records that a client has stopped waiting, also after a crash.
struct OnDrop<F: Fn(&mut Recorder)> {
    world: Rc<World>,
    end: F,
}

impl<F: Fn(&mut Recorder)> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.end)(&mut self.world.recorder.borrow_mut());
    }
}
