//! An audit backend: a queue of events and the task that writes them.
//!
//! Invariants:
//! - The queue is bounded both in events and in bytes.
//! - In `batch` mode requests never wait; events that do not fit are dropped and counted.
//! - In the blocking modes a request waits until its event is written.

use super::{counts::Counts, event::Event};
use crate::flags::audit::{BatchSettings, Format, Mode, Queue};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

/// Maximum total size of the events in a queue, in KiB.
const MAX_QUEUE_KIB: u32 = 64 << 10;
/// Timeout for flushing the queue at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// A destination of events.
#[async_trait::async_trait]
pub(super) trait Sink: Send {
    /// Writes events. Must return promptly once `stop` is cancelled.
    async fn write(&mut self, events: Vec<Bytes>, stop: &CancellationToken) -> Result<(), String>;
}

struct Item {
    text: Bytes,
    written: Option<oneshot::Sender<bool>>,
    _space: OwnedSemaphorePermit,
}

/// The sending side of a backend's queue.
pub(super) struct Backend {
    name: &'static str,
    mode: Mode,
    format: Format,
    /// Maximum bytes per event.
    longest: usize,
    queue: mpsc::Sender<Item>,
    space: Arc<Semaphore>,
    counts: Counts,
}

/// The task that writes a backend's queued events to its sink.
pub(super) struct Writer {
    name: &'static str,
    queue: mpsc::Receiver<Item>,
    limits: Queue,
    sink: Box<dyn Sink>,
    counts: Counts,
}

/// Creates a backend's queue and writer.
pub(super) fn backend(
    name: &'static str,
    (mode, format): (Mode, Format),
    limits: Queue,
    sink: Box<dyn Sink>,
    counts: &Counts,
) -> (Backend, Writer) {
    let (sender, receiver) = mpsc::channel(limits.length.max(1));
    let space = Arc::new(Semaphore::new(MAX_QUEUE_KIB as usize));
    let longest = limits.event;
    let backend = Backend { name, mode, format, longest, queue: sender, space, counts: counts.clone() };
    (backend, Writer { name, queue: receiver, limits, sink, counts: counts.clone() })
}

/// The KiB that an event counts against the queue's size limit.
fn size(text: &Bytes) -> u32 {
    u32::try_from(text.len() / 1024 + 1).unwrap_or(MAX_QUEUE_KIB).min(MAX_QUEUE_KIB)
}

impl Backend {
    /// Encodes an event in the backend's format. An oversized event loses its objects; `None` if it is still
    /// too large.
    pub(super) fn render(&self, event: &Event) -> Option<Bytes> {
        let render = |event: &Event| match self.format {
            Format::Json => event.json(),
            Format::Legacy => event.legacy(),
        };
        let fits = |text: &Bytes| text.len() <= self.longest;
        let text = Some(render(event)).filter(fits);
        let text = text.or_else(|| Some(render(&event.truncated())).filter(fits));
        if text.is_none() {
            self.counts.count_errors(self.name, 1);
        }
        text
    }

    /// Whether a failed write must fail the request.
    pub(super) fn is_strict(&self) -> bool {
        self.mode == Mode::BlockingStrict
    }

    /// Queues an event and, in the blocking modes, waits for the write. Returns `false` if the event was
    /// lost.
    pub(super) async fn send(&self, text: Bytes) -> bool {
        if self.mode == Mode::Batch {
            return self.try_send(text);
        }
        let (written, done) = oneshot::channel();
        let Ok(space) = self.space.clone().acquire_many_owned(size(&text)).await else { return false };
        let item = Item { text, written: Some(written), _space: space };
        let sent = self.queue.send(item).await.is_ok();
        if !sent {
            self.counts.count_errors(self.name, 1);
        }
        sent && done.await.unwrap_or(false)
    }

    /// Queues an event without waiting. Returns `false` if the queue is full.
    pub(super) fn try_send(&self, text: Bytes) -> bool {
        let space = self.space.clone().try_acquire_many_owned(size(&text)).ok();
        let item = space.map(|space| Item { text, written: None, _space: space });
        let sent = item.is_some_and(|item| self.queue.try_send(item).is_ok());
        if !sent {
            self.counts.count_errors(self.name, 1);
        }
        sent
    }
}

impl Writer {
    /// Writes events until `stop`, then flushes the queue.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut throttle = self.limits.pace.throttle.map(|(rate, burst)| Throttle::new(rate, burst));
        let mut end = None;
        let mut items = Vec::new();
        while self.collect(&mut items, &stop).await {
            if let Some(throttle) = &mut throttle {
                stop.run_until_cancelled(throttle.acquire()).await;
            }
            let texts: Vec<Bytes> = items.iter().map(|item: &Item| item.text.clone()).collect();
            let late = async {
                stop.cancelled().await;
                tokio::time::sleep_until(*end.get_or_insert_with(|| Instant::now() + FLUSH_TIMEOUT)).await;
            };
            let write = async {
                for batch in batches(&texts, self.limits.batch) {
                    self.sink.write(batch.to_vec(), &stop).await?;
                }
                Ok::<_, String>(())
            };
            let result = tokio::select! {
                result = write => result,
                () = late => Err("the server is shutting down".into()),
            };
            if let Err(error) = &result {
                self.counts.count_errors(self.name, items.len() as u64);
                tracing::error!(backend = self.name, events = items.len(), error, "audit events are lost");
            }
            for written in items.drain(..).filter_map(|item| item.written) {
                let _ = written.send(result.is_ok());
            }
        }
    }

    /// Collects the next batch. Returns `false` once the queue is closed and empty.
    async fn collect(&mut self, items: &mut Vec<Item>, stop: &CancellationToken) -> bool {
        let BatchSettings { size, wait, .. } = self.limits.pace;
        let queue = &mut self.queue;
        if stop.run_until_cancelled(queue.recv_many(items, size)).await.is_none() {
            // A closed queue still hands out the events in it.
            queue.close();
            queue.recv_many(items, size).await;
        }
        if !wait.is_zero() {
            let more =
                async { while items.len() < size && queue.recv_many(items, size - items.len()).await > 0 {} };
            let _ = stop.run_until_cancelled(tokio::time::timeout(wait, more)).await;
        }
        !items.is_empty()
    }
}

/// Splits events into batches of at most `limit` bytes. A larger event is a batch of its own.
fn batches(mut texts: &[Bytes], limit: usize) -> Vec<&[Bytes]> {
    let mut batches = Vec::new();
    while !texts.is_empty() {
        let ends = texts.iter().scan(0, |end, text| {
            *end += text.len();
            Some(*end)
        });
        let (batch, rest) = texts.split_at(ends.take_while(|end| *end <= limit).count().max(1));
        batches.push(batch);
        texts = rest;
    }
    batches
}

/// A token bucket that limits writes per second.
struct Throttle {
    rate: f64,
    burst: f64,
    left: f64,
    at: Instant,
}

impl Throttle {
    fn new(rate: f64, burst: u32) -> Self {
        let burst = f64::from(burst.max(1));
        Self { rate, burst, left: burst, at: Instant::now() }
    }

    async fn acquire(&mut self) {
        let earned = self.at.elapsed().as_secs_f64() * self.rate;
        self.at = Instant::now();
        self.left = (self.left + earned).min(self.burst) - 1.0;
        if self.left < 0.0 {
            let missing = Duration::try_from_secs_f64(-self.left / self.rate).unwrap_or(Duration::MAX);
            sleep(missing).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use parking_lot::Mutex;

    /// A sink that records every write, and fails it if the flag is set.
    struct Kept(Arc<Mutex<Vec<Vec<Bytes>>>>, bool);

    #[async_trait::async_trait]
    impl Sink for Kept {
        async fn write(&mut self, events: Vec<Bytes>, _: &CancellationToken) -> Result<(), String> {
            self.0.lock().push(events);
            if self.1 { Err("broken".into()) } else { Ok(()) }
        }
    }

    fn start(
        mode: Mode,
        length: usize,
        pace: BatchSettings,
        broken: bool,
    ) -> (Backend, Writer, Arc<Mutex<Vec<Vec<Bytes>>>>) {
        let kept = Arc::new(Mutex::default());
        let sink = Box::new(Kept(kept.clone(), broken));
        let limits = Queue { length, pace, batch: 100, event: 400 };
        let (backend, writer) = backend("test", (mode, Format::Json), limits, sink, &Counts::default());
        (backend, writer, kept)
    }

    #[tokio::test]
    async fn a_batch_is_sent_when_full_or_after_the_maximum_wait() {
        let pace = BatchSettings { size: 3, wait: Duration::from_millis(300), throttle: Some((100.0, 1)) };
        let (backend, writer, kept) = start(Mode::Batch, 10, pace, false);
        let stop = CancellationToken::new();
        let begun = Instant::now();
        let sizes = || kept.lock().iter().map(Vec::len).collect::<Vec<_>>();
        for _ in 0..4 {
            assert!(backend.send("e".into()).await);
        }
        let task = tokio::spawn(writer.run(stop.clone()));
        while sizes().len() < 2 {
            sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(sizes(), [3, 1]);
        assert!(begun.elapsed() >= pace.wait, "the second write waits for more");
        assert!(backend.send("e".into()).await);
        stop.cancel();
        task.await.unwrap();
        assert_eq!(sizes(), [3, 1, 1], "what is left is written at the end");
    }

    #[test]
    fn batches_are_split_at_the_byte_limit() {
        let check = |sizes: &[usize], expect: &[usize]| {
            let texts: Vec<Bytes> = sizes.iter().map(|size| vec![b'x'; *size].into()).collect();
            assert_eq!(
                batches(&texts, 10).into_iter().map(<[_]>::len).collect::<Vec<_>>(),
                expect,
                "{sizes:?}"
            );
        };
        check(&[], &[]);
        check(&[4, 4, 4], &[2, 1]);
        check(&[5, 5, 20, 1], &[2, 1, 1]);
    }

    #[tokio::test]
    async fn long_events_lose_their_objects() {
        let (backend, ..) = start(Mode::Batch, 2, BatchSettings::UNBATCHED, false);
        let object = |size: usize| Some("x".repeat(size).into());
        let event = |request_object, request_uri| Event { request_object, request_uri, ..Event::default() };
        let short = backend.render(&event(object(10), String::new())).unwrap();
        assert!(short.windows(3).any(|part| part == b"xxx"));
        let truncated = backend.render(&event(object(1000), String::new())).unwrap();
        assert!(truncated.ends_with(br#""annotations":{"audit.k8s.io/truncated":"true"}}"#), "{truncated:?}");
        assert_eq!(backend.render(&event(None, "u".repeat(1000))), None);
        assert_eq!(backend.counts.errors("test"), 1);
    }

    #[tokio::test]
    async fn a_full_queue_does_not_block() {
        let (backend, _writer, _) = start(Mode::Batch, 2, BatchSettings::UNBATCHED, false);
        let large = Bytes::from(vec![b'x'; 40 << 20]);
        for (text, expect) in [("a".into(), true), (large.clone(), true), (large, false), ("b".into(), false)]
        {
            assert_eq!(backend.send(text).await, expect);
        }
        assert_eq!(backend.counts.errors("test"), 2);
    }

    #[tokio::test]
    async fn all_backends_get_the_event_when_the_client_disconnects() {
        use crate::audit::{Auditor, Policy};
        use futures::FutureExt;
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}")
            .unwrap();
        // The writers are not running, so the blocking backend never completes.
        let (log, _hanging, _) = start(Mode::Blocking, 4, BatchSettings::UNBATCHED, false);
        let (webhook, writer, _) = start(Mode::Batch, 4, BatchSettings::UNBATCHED, false);
        let backends = [log, webhook].map(|backend| Backend { longest: usize::MAX, ..backend }).into();
        let policy = Policy::load(file.path()).unwrap();
        let audit =
            Arc::new(Auditor { policy, backends, budgets: None, counts: Counts::default() }).context("id");
        let (parts, ()) = http::Request::new(()).into_parts();
        let info = crate::protocol::request_info::parse(&parts.method, &parts.uri);
        let peer = serve::Peer::new(([127, 0, 0, 1], 0).into(), Vec::new());
        let is_exempt = std::future::ready(false);
        let done =
            audit.received(&Default::default(), &info.attributes(), &peer, &parts, is_exempt).now_or_never();
        assert!(done.is_none());
        assert_eq!(writer.queue.len(), 1);
    }

    #[tokio::test]
    async fn blocking_waits_for_the_write() {
        for broken in [false, true] {
            let (backend, writer, kept) = start(Mode::Blocking, 2, BatchSettings::UNBATCHED, broken);
            let task = tokio::spawn(writer.run(CancellationToken::new()));
            assert_eq!(backend.send("a".into()).await, !broken);
            assert_eq!(*kept.lock(), [[Bytes::from("a")]]);
            assert_eq!(backend.counts.errors("test"), u64::from(broken));
            task.abort();
        }
    }
}
