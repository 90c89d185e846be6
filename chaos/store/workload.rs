//! Clients that send requests to a store and record their history.
//!
//! Invariants:
//! - Clients run outside the store's processes and use a third-party etcd client library.
//! - Each client has one request in flight and records it. Its pauses only shape the load; nothing relies on their
//!   length.
//! - A witness (a watcher of all keys) sees every revision before it is compacted, so the checkers know every revision.

mod client;
mod watcher;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, Txn, TxnOp};
use guarantees::history::{Answer, Call, History, Mark, MemberEvent, Request, Watch};
use guarantees::mix::{self, Generator, Mix};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::store::history::Clock;
use crate::{Error, Result};

/// Clients per member that read and write according to the mix.
const WORKERS: usize = 3;
/// Read-only clients per member. Their long timeout keeps requests pending at a paused member.
const READERS: usize = 4;
/// Clients per member that open short-lived watches.
const SHORT_WATCHERS: usize = 2;
/// The request timeout of the read-only clients.
const READER_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the last requests and watches may take.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The state that all clients of a workload share.
struct Shared {
    clock: Clock,
    urls: Vec<String>,
    /// The highest revision that any client has received.
    newest: AtomicI64,
    /// Everything up to this revision has been seen by a witness.
    witnessed: AtomicI64,
    /// Writes that were acknowledged.
    written: AtomicUsize,
    /// Requests that were answered.
    answered: AtomicUsize,
    /// Events that watches received.
    events: AtomicUsize,
    /// Compactions that were acknowledged.
    compactions: AtomicUsize,
    /// Watches that were answered.
    watches: AtomicUsize,
    /// Watches that ended because their revision was compacted.
    compacted: AtomicUsize,
    /// Progress notifications that watches received.
    notifications: AtomicUsize,
    /// Large entries that were committed.
    large_entries: AtomicUsize,
    /// Set to stop the clients.
    stop: watch::Sender<bool>,
    /// The final revision (0 until it is known), and the deadline for witnesses to see it.
    last: watch::Sender<(i64, Instant)>,
}

/// The activity counters of the workload.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Counts {
    /// Writes that were acknowledged.
    pub written: usize,
    /// Requests that were answered.
    pub answered: usize,
    /// Events that watches received.
    pub events: usize,
    /// Compactions that were acknowledged.
    pub compactions: usize,
    /// Watches that were answered.
    pub watches: usize,
    /// Watches that ended because their revision was compacted.
    pub compacted: usize,
    /// Progress notifications that watches received.
    pub notifications: usize,
    /// Large entries that were committed.
    pub large_entries: usize,
}

/// The running clients of a store.
pub struct Workload {
    shared: Arc<Shared>,
    calls: JoinSet<Vec<Call>>,
    watches: JoinSet<Vec<Watch>>,
    marks: Vec<Mark>,
}

impl Workload {
    /// Starts the clients of a store's members.
    pub fn start(urls: Vec<String>, mix: Mix, seed: u64) -> Self {
        let members = urls.len();
        let shared = Arc::new(Shared {
            clock: Clock::start(),
            urls,
            newest: AtomicI64::new(1),
            witnessed: AtomicI64::new(0),
            written: AtomicUsize::new(0),
            answered: AtomicUsize::new(0),
            events: AtomicUsize::new(0),
            compactions: AtomicUsize::new(0),
            watches: AtomicUsize::new(0),
            compacted: AtomicUsize::new(0),
            notifications: AtomicUsize::new(0),
            large_entries: AtomicUsize::new(0),
            stop: watch::Sender::new(false),
            last: watch::Sender::new((0, Instant::now())),
        });
        let mut this = Self { shared, calls: JoinSet::new(), watches: JoinSet::new(), marks: Vec::new() };
        let mut seeds = StdRng::seed_from_u64(seed);
        let mut clients = 0..;
        let mut next =
            |member: usize| (clients.next().unwrap_or_default(), member, StdRng::from_rng(&mut seeds));
        for member in 0..members {
            (0..WORKERS).for_each(|_| this.worker(mix, next(member)));
            (0..READERS).for_each(|_| this.reader(mix.misreports_reads, next(member)));
            (0..SHORT_WATCHERS).for_each(|_| this.short_watcher(mix.progress, next(member)));
            this.witness(mix.progress, next(member));
        }
        this.compactor(next(0));
        this
    }

    /// Adds a client that fills the log with entries of up to `bytes`. They change nothing, so the history omits them.
    pub fn add_large_entries(&mut self, bytes: usize, seed: u64) {
        let shared = self.shared.clone();
        self.calls.spawn(async move {
            Requester::new(&shared, 0, 0).fill_log(bytes, StdRng::seed_from_u64(seed)).await;
            Vec::new()
        });
    }

    fn worker(&mut self, mix: Mix, (client, member, random): (usize, usize, StdRng)) {
        let shared = self.shared.clone();
        self.calls.spawn(async move {
            let worker = Requester::new(&shared, client, member);
            worker.work(Generator::new(client, mix, random), 2..12, 200..500).await
        });
    }

    fn reader(&mut self, misreports_reads: bool, (client, member, random): (usize, usize, StdRng)) {
        let shared = self.shared.clone();
        let long = u64::try_from(READER_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
        self.calls.spawn(async move {
            let reader =
                Requester { pinned: true, misreports_reads, ..Requester::new(&shared, client, member) };
            reader.work(Generator::new(client, mix::READS, random), 1..300, long..long + 1).await
        });
    }

    fn compactor(&mut self, (client, member, random): (usize, usize, StdRng)) {
        let shared = self.shared.clone();
        self.calls.spawn(async move { Requester::new(&shared, client, member).compact(random).await });
    }

    fn short_watcher(&mut self, progress: bool, (client, member, random): (usize, usize, StdRng)) {
        let shared = self.shared.clone();
        self.watches
            .spawn(async move { watcher::short_watcher(&shared, (client, member), progress, random).await });
    }

    fn witness(&mut self, progress: bool, (client, member, _): (usize, usize, StdRng)) {
        let shared = self.shared.clone();
        self.watches.spawn(async move { watcher::witness(&shared, (client, member), progress).await });
    }

    /// The activity counters of the workload.
    pub fn counts(&self) -> Counts {
        let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
        let shared = &self.shared;
        Counts {
            written: count(&shared.written),
            answered: count(&shared.answered),
            events: count(&shared.events),
            compactions: count(&shared.compactions),
            watches: count(&shared.watches),
            compacted: count(&shared.compacted),
            notifications: count(&shared.notifications),
            large_entries: count(&shared.large_entries),
        }
    }

    /// The highest revision that any client has received.
    pub fn newest(&self) -> i64 {
        self.shared.newest.load(Ordering::Relaxed)
    }

    /// Waits for `more` further acknowledged writes and twice as many responses.
    pub async fn wait_for_writes(&self, more: usize) -> Result<()> {
        let (before, start) = (self.counts(), Instant::now());
        loop {
            let Counts { written, answered, .. } = self.counts();
            let (written, answered) = (written - before.written, answered - before.answered);
            if written >= more && answered >= 2 * more {
                return Ok(());
            }
            if start.elapsed() > PROGRESS_TIMEOUT {
                let what = format!("{more} acknowledged writes among {} answers", 2 * more);
                let hint = format!("there were {written} among {answered}; see the members' logs");
                return Err(Error::Timeout { what, seconds: PROGRESS_TIMEOUT.as_secs(), hint });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records an action on a member. Call it before the action.
    pub fn mark(&mut self, member: usize, what: MemberEvent) {
        self.marks.push(Mark { at: self.shared.clock.now(), member, what });
    }

    /// Stops the clients, makes a final write and read at every member, and waits for the witnesses (the
    /// watchers of all keys) to catch up. Returns the history and the final revision.
    pub async fn finish(mut self) -> Result<(History, i64)> {
        self.shared.stop.send_replace(true);
        let mut calls: Vec<Call> = Vec::new();
        while let Some(done) = self.calls.join_next().await {
            calls.extend(done.map_err(Error::api("wait for a client"))?);
        }
        let last = self.last_calls(&mut calls).await?;
        self.shared.last.send_replace((last, Instant::now() + PROGRESS_TIMEOUT));
        let mut watches = Vec::new();
        while let Some(done) = self.watches.join_next().await {
            watches.extend(done.map_err(Error::api("wait for a watcher"))?);
        }
        Ok((History { calls, watches, marks: self.marks }, last))
    }

    /// Writes at each member, then reads at each. Returns the revision of the last write.
    async fn last_calls(&self, calls: &mut Vec<Call>) -> Result<i64> {
        let members = 0..self.shared.urls.len();
        let mut client = calls.iter().map(|call| call.client).max().unwrap_or_default();
        let mut send = async |member, request| {
            client += 1;
            let mut requester = Requester { pinned: true, ..Requester::new(&self.shared, client, member) };
            let call = requester.send(request, PROGRESS_TIMEOUT).await;
            calls.push(call.clone());
            call
        };
        let mut last = 0;
        for member in members.clone() {
            let request = |value| Request::Put { key: "k0".into(), value };
            let mut put = send(member, request(format!("last.{member}"))).await;
            if put.answer.revision().is_none() {
                // Retry once: a leader with a slow disk transfers leadership even without a fault, which drops a
                // forwarded write.
                put = send(member, request(format!("last.{member}.again"))).await;
            }
            let Some(revision) = put.answer.revision() else {
                let action = format!("write at member {member} after all faults");
                return Err(Error::Api { action, source: format!("{:?}", put.answer).into() });
            };
            last = last.max(revision);
        }
        for member in members {
            for serializable in [false, true] {
                let span = mix::all_keys();
                send(member, Request::Range { span, limit: 0, revision: 0, serializable }).await;
            }
        }
        Ok(last)
    }
}

/// Turns a read into a serializable one.
fn as_serializable(request: &Request) -> Request {
    match request.clone() {
        Request::Range { span, limit, revision, .. } => {
            Request::Range { span, limit, revision, serializable: true }
        }
        other => other,
    }
}

/// A client that sends requests sequentially.
struct Requester<'a> {
    shared: &'a Shared,
    client: usize,
    member: usize,
    connection: Option<Client>,
    /// Whether the client keeps its member when that member is unreachable.
    pinned: bool,
    /// Whether the client sends serializable reads but records them as linearizable, to test the checkers.
    misreports_reads: bool,
    calls: Vec<Call>,
}

impl<'a> Requester<'a> {
    fn new(shared: &'a Shared, client: usize, member: usize) -> Self {
        Self {
            shared,
            client,
            member,
            connection: None,
            pinned: false,
            misreports_reads: false,
            calls: Vec::new(),
        }
    }

    async fn connection(&mut self) -> Result<&mut Client> {
        match self.connection.take() {
            Some(connection) => Ok(self.connection.insert(connection)),
            None => {
                let connection = Box::pin(client::connect(&self.shared.urls[self.member])).await?;
                Ok(self.connection.insert(connection))
            }
        }
    }

    async fn send(&mut self, request: Request, request_timeout: Duration) -> Call {
        let (shared, member) = (self.shared, self.member);
        let sent = if self.misreports_reads { as_serializable(&request) } else { request.clone() };
        let invoked = shared.clock.now();
        let answer = match self.connection().await {
            Ok(connection) => Box::pin(client::call(connection, &sent, request_timeout)).await,
            Err(error) => Answer::Refused { text: error.to_string() },
        };
        let returned = shared.clock.now();
        if let Some(revision) = answer.revision() {
            shared.newest.fetch_max(revision, Ordering::Relaxed);
            shared.answered.fetch_add(1, Ordering::Relaxed);
            shared.written.fetch_add(usize::from(answer.wrote()), Ordering::Relaxed);
        }
        if client::is_unreachable(&answer) {
            self.connection = None;
            self.member = if self.pinned { member } else { (member + 1) % shared.urls.len() };
        }
        let call = Call { client: self.client, member, invoked, returned, request, answer };
        self.calls.push(call.clone());
        call
    }

    /// Sends the requests that `generator` generates until the workload stops. `pause` and `request_timeout` are
    /// milliseconds.
    async fn work(
        mut self,
        mut generator: Generator,
        pause: std::ops::Range<u64>,
        request_timeout: std::ops::Range<u64>,
    ) -> Vec<Call> {
        let mut stop = self.shared.stop.subscribe();
        while !*stop.borrow_and_update() {
            let request = generator.next(self.shared.newest.load(Ordering::Relaxed));
            let request_timeout =
                Duration::from_millis(generator.random().random_range(request_timeout.clone()));
            let call = self.send(request, request_timeout).await;
            generator.observe(&call);
            let pause = Duration::from_millis(generator.random().random_range(pause.clone()));
            let _ = tokio::time::timeout(pause, stop.changed()).await;
        }
        self.calls
    }

    /// Sends transactions whose comparison fails, with a large value that is never written.
    async fn fill_log(mut self, bytes: usize, mut random: StdRng) {
        let mut stop = self.shared.stop.subscribe();
        while !*stop.borrow_and_update() {
            let never = Compare::version("large", CompareOp::Greater, 0);
            let put = TxnOp::put("large", vec![0; random.random_range(0..bytes)], None);
            let txn = Txn::new().when([never]).and_then([put]);
            let send = async { self.connection().await.ok()?.txn(txn).await.ok() };
            if let Ok(Some(_)) = tokio::time::timeout(Duration::from_millis(200), Box::pin(send)).await {
                self.shared.large_entries.fetch_add(1, Ordering::Relaxed);
            } else {
                self.connection = None;
                self.member = (self.member + 1) % self.shared.urls.len();
            }
            let _ =
                tokio::time::timeout(Duration::from_millis(random.random_range(5..30)), stop.changed()).await;
        }
    }

    /// Compacts periodically, only up to a revision that a witness has seen.
    async fn compact(mut self, mut random: StdRng) -> Vec<Call> {
        let mut stop = self.shared.stop.subscribe();
        let mut compacted = 0;
        while !*stop.borrow_and_update() {
            let pause = Duration::from_millis(random.random_range(100..200));
            let _ = tokio::time::timeout(pause, stop.changed()).await;
            let revision = self.shared.witnessed.load(Ordering::Relaxed) - random.random_range(0..30);
            if revision > compacted {
                self.member = random.random_range(0..self.shared.urls.len());
                self.connection = None;
                let call = self.send(Request::Compact { revision }, Duration::from_millis(500)).await;
                let done = call.answer.revision().is_some();
                self.shared.compactions.fetch_add(usize::from(done), Ordering::Relaxed);
                compacted = revision;
            }
        }
        self.calls
    }
}
