//! The watching clients. A witness watches all keys and resumes after every disconnect. A short watcher opens
//! several short-lived watches on one stream, at random revisions.
//!
//! Every message is recorded unchanged under its watch. A stream-wide progress notification is recorded for every watch
//! that was open on the stream.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etcd_client::{Client, EventType, WatchOptions, WatchStream};
use guarantees::history::{Event, Span, Watch, WatchResponse};
use guarantees::mix;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};

use super::{Shared, client};

/// The maximum distance of a short watcher's start revision from the newest revision.
const MAX_START_OFFSET: i64 = 100;
/// The interval of a witness's progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for opening watches.
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay before a failed attempt to open watches is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The watch ID of a response that applies to the whole stream.
const WHOLE_STREAM: i64 = -1;

/// The watches on one stream, by watch ID.
struct Session<'a> {
    shared: &'a Shared,
    watches: BTreeMap<i64, Watch>,
    stream: WatchStream,
}

impl<'a> Session<'a> {
    /// Opens watches on a new stream. Watch IDs start at 1.
    async fn open(shared: &'a Shared, watches: Vec<Watch>) -> Option<Self> {
        let member = watches.first()?.member;
        let begin = async {
            let mut client: Client = client::connect(&shared.urls[member]).await.ok()?;
            let mut watches: BTreeMap<i64, Watch> = (1..).zip(watches).collect();
            let mut stream: Option<WatchStream> = None;
            for (id, watch) in &mut watches {
                watch.invoked = shared.clock.now();
                let (from, options) = (watch.span.from.clone(), Some(options(watch).with_watch_id(*id)));
                match &mut stream {
                    Some(stream) => stream.watch(from, options).await.ok()?,
                    None => stream = Some(client.watch(from, options).await.ok()?),
                }
            }
            Some(Self { shared, watches, stream: stream? })
        };
        timeout(OPEN_TIMEOUT, begin).await.ok().flatten()
    }

    /// Records responses until `done` breaks, `until` passes, or the stream ends.
    async fn follow(
        &mut self,
        until: Instant,
        progress: Option<Duration>,
        mut done: impl FnMut(&BTreeMap<i64, Watch>) -> ControlFlow<()>,
    ) {
        let mut tick = interval(progress.unwrap_or(Duration::from_secs(3600)));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        tick.tick().await;
        loop {
            tokio::select! {
                message = self.stream.message() => match message {
                    Ok(Some(message)) => self.record(&message),
                    _ => return,
                },
                _ = tick.tick() => {
                    if self.stream.request_progress().await.is_err() {
                        return;
                    }
                }
                () = tokio::time::sleep_until(until) => return,
            }
            let open = self.watches.values().any(|w| !w.responses.last().is_some_and(|r| r.canceled));
            if !open || done(&self.watches).is_break() {
                return;
            }
        }
    }

    fn record(&mut self, message: &etcd_client::WatchResponse) {
        let response = self.response(message);
        self.shared.events.fetch_add(response.events.len(), Ordering::Relaxed);
        if message.watch_id() == WHOLE_STREAM {
            let created = |watch: &&mut Watch| watch.responses.first().is_some_and(|r| r.created);
            let open = |watch: &&mut Watch| watch.responses.last().is_some_and(|r| !r.canceled);
            for watch in self.watches.values_mut().filter(created).filter(open) {
                record_response(self.shared, watch, response.clone());
            }
        } else if let Some(watch) = self.watches.get_mut(&message.watch_id()) {
            record_response(self.shared, watch, response);
        }
    }

    fn response(&self, message: &etcd_client::WatchResponse) -> WatchResponse {
        let event = |event: &etcd_client::Event| Event {
            kv: event.kv().map(client::kv).unwrap_or_default(),
            deleted: event.event_type() == EventType::Delete,
            prev: event.prev_kv().map(client::kv),
        };
        WatchResponse {
            at: self.shared.clock.now(),
            revision: client::header_revision(message.header()),
            created: message.created(),
            canceled: message.canceled(),
            compacted: message.compact_revision(),
            events: message.events().iter().map(event).collect(),
        }
    }
}

/// Adds a response to its watch, and counts it.
fn record_response(shared: &Shared, watch: &mut Watch, response: WatchResponse) {
    shared.watches.fetch_add(usize::from(watch.responses.is_empty()), Ordering::Relaxed);
    shared.compacted.fetch_add(usize::from(response.compacted > 0), Ordering::Relaxed);
    shared.notifications.fetch_add(usize::from(response.is_progress()), Ordering::Relaxed);
    watch.responses.push(response);
}

fn options(watch: &Watch) -> WatchOptions {
    let options = WatchOptions::new().with_start_revision(watch.start).with_progress_notify();
    let options = if watch.prev_kv { options.with_prev_key() } else { options };
    if watch.span.to.is_empty() { options } else { options.with_range(watch.span.to.as_str()) }
}

fn watch((client, member): (usize, usize), span: Span, start: i64, prev_kv: bool) -> Watch {
    Watch { client, member, invoked: 0, span, start, prev_kv, responses: Vec::new(), until: 0 }
}

/// The revision at which to resume a watch.
fn resume_revision(watch: &Watch) -> i64 {
    let last = watch.responses.iter().filter_map(WatchResponse::covered_revision).max();
    last.map_or(watch.start, |last| last + 1).max(watch.start)
}

/// Follows all keys at one member from the first revision to the last, over as many watches as it takes.
pub(super) async fn witness(shared: &Shared, who: (usize, usize), progress: bool) -> Vec<Watch> {
    let progress = progress.then_some(PROGRESS_INTERVAL);
    let mut watches = Vec::new();
    let mut start = 1;
    let mut last = shared.last.subscribe();
    loop {
        let (end, deadline) = *last.borrow_and_update();
        if end > 0 && (start > end || Instant::now() > deadline) {
            return watches;
        }
        let wanted = vec![watch(who, mix::all_keys(), start, true)];
        let Some(mut session) = Session::open(shared, wanted).await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        let mut seen = start - 1;
        let follow = session.follow(Instant::now() + Duration::from_secs(3600), progress, |watches| {
            let latest =
                watches.values().filter_map(|watch| watch.responses.last()?.covered_revision()).max();
            seen = latest.unwrap_or_default().max(seen);
            shared.witnessed.fetch_max(seen, Ordering::Relaxed);
            let (end, _) = *shared.last.borrow();
            if end > 0 && seen >= end { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        tokio::select! {
            () = follow => {}
            // Stop waiting for the final revision when its deadline passes.
            () = final_deadline(&mut last) => {}
        }
        for mut watch in session.watches.into_values() {
            start = resume_revision(&watch);
            let ended = watch.responses.last().is_some_and(|r| r.canceled);
            if let Some(compacted) = watch.responses.last().map(|r| r.compacted).filter(|c| *c > 0) {
                start = start.max(compacted);
            }
            let (end, deadline) = *last.borrow();
            let waited = start > end || (Instant::now() > deadline && !watch.responses.is_empty() && !ended);
            watch.until = if end > 0 && waited { end } else { 0 };
            watches.push(watch);
        }
    }
}

/// Returns when the deadline for reaching the final revision has passed.
async fn final_deadline(last: &mut tokio::sync::watch::Receiver<(i64, Instant)>) {
    loop {
        let (end, deadline) = *last.borrow_and_update();
        if end == 0 {
            // The sender lives as long as the watchers.
            let _ = last.changed().await;
        } else if timeout_at(deadline, last.changed()).await.is_err() {
            return;
        }
    }
}

/// Opens short-lived watches on random keys until the workload stops.
pub(super) async fn short_watcher(
    shared: &Shared,
    who: (usize, usize),
    progress: bool,
    mut random: StdRng,
) -> Vec<Watch> {
    let mut watches = Vec::new();
    let mut stop = shared.stop.subscribe();
    while !*stop.borrow_and_update() {
        let newest = shared.newest.load(Ordering::Relaxed);
        let count = random.random_range(1..=3);
        let wanted: Vec<Watch> = (0..count).map(|_| random_watch(&mut random, who, newest)).collect();
        let Some(mut session) = Session::open(shared, wanted).await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        let stay = Duration::from_millis(random.random_range(100..700));
        let progress =
            (progress && random.random()).then(|| Duration::from_millis(random.random_range(5..60)));
        tokio::select! {
            () = session.follow(Instant::now() + stay, progress, |_| ControlFlow::Continue(())) => {}
            _ = stop.changed() => {}
        }
        watches.extend(session.watches.into_values().filter(|watch| !watch.responses.is_empty()));
    }
    watches
}

fn random_watch(random: &mut StdRng, who: (usize, usize), newest: i64) -> Watch {
    let start = match random.random_range(0..6) {
        0 => 0,
        _ => (newest + random.random_range(-MAX_START_OFFSET..=MAX_START_OFFSET)).max(1),
    };
    watch(who, mix::random_span(random), start, random.random())
}
