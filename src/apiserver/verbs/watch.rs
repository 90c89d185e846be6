//! The `watch` verb: streams events from the cache's window of changes.
//!
//! The event type depends on the watcher's selectors: an object that starts to match is ADDED and one that
//! stops matching is DELETED, whatever happened to it in the store. A change that cannot be decrypted
//! ends the watch as expired: skipping it would lose it, and the object was not deleted.

use super::{context::Context, encode, list, options::ListOptions, select::Selection};
use crate::{
    conversion,
    protocol::{
        respond::{self, Accept, Format, Shape},
        table,
    },
    watchcache::{Cursor, Entry, Event, EventType, TooOld, WatchCache},
};
use api::{Object, catalog::Resource, codec::protobuf, meta::status::Status};
use axum::{body::Body, response::Response};
use bytes::{Bytes, BytesMut};
use futures::stream;
use http::StatusCode;
use serde_json::{Value, json};
use std::{
    cell::RefCell,
    collections::VecDeque,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Maximum number of changes read at once.
const BATCH_SIZE: usize = 256;
/// Size in bytes at which a chunk of events is sent.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum timeout of a watch in seconds: a year.
const MAX_TIMEOUT_SECONDS: u64 = 365 * 24 * 3600;
/// Interval between bookmarks, for watchers that allow them.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(30);
/// The number of encoded events that each thread caches, and the maximum bytes of each.
const ENCODED_CACHE_LIMITS: (usize, usize) = (32, 64 << 10);

thread_local! {
    /// Recently encoded events. The watchers of a change run one after another, and most need the same bytes.
    static ENCODED: RefCell<VecDeque<Encoded>> = const { RefCell::new(VecDeque::new()) };
}

/// An encoded event, with the entry, resource and format that it was encoded from. The entry and resource are
/// compared by address; the weak pointers keep the addresses from being reused without keeping the data
/// alive.
struct Encoded {
    entry: Weak<Entry>,
    resource: Weak<Resource>,
    form: (EventType, Accept),
    line: Bytes,
}

pub(super) async fn watch(ctx: &Context) -> api::Result<Response> {
    // Boxed, because the stream moves its state for every chunk.
    let watcher = Box::new(Watcher::start(ctx).await?);
    let kind = match ctx.accept.format {
        Format::Protobuf => protobuf::STREAM_TYPE,
        Format::Json | Format::Yaml => "application/json",
    };
    let mut response = respond::raw(StatusCode::OK, kind, Bytes::new());
    let server = ctx.server.clone();
    server.metrics().watchers.inc();
    let count = scopeguard(move || {
        server.metrics().watchers.dec();
    });
    let lines = stream::unfold((watcher, count), |(mut watcher, count)| async move {
        watcher.next().await.map(|bytes| (Ok::<Bytes, std::convert::Infallible>(bytes), (watcher, count)))
    });
    *response.body_mut() = Body::from_stream(lines);
    Ok(response)
}

struct Guard<F: FnMut()>(F);

impl<F: FnMut()> Drop for Guard<F> {
    fn drop(&mut self) {
        self.0();
    }
}

fn scopeguard<F: FnMut()>(f: F) -> Guard<F> {
    Guard(f)
}

/// Filters and encodes the events of one watcher.
struct View {
    selection: Selection,
    /// Keys must start with this.
    prefix: String,
    /// The encoder, if the client accepts protobuf.
    encoder: Option<protobuf::Encoder>,
    /// Whether a table with column definitions has been sent. Later tables omit them.
    has_columns: AtomicBool,
    ctx: Context,
}

/// A pending event. Objects are encoded only when they are sent, so a slow watcher holds no copies.
enum PendingEvent {
    Encoded(Bytes),
    Object(EventType, Arc<Entry>),
}

/// The initial objects, which a watcher gets before any change.
struct State {
    entries: Vec<Arc<Entry>>,
    /// Whether a bookmark marks the end of the initial events.
    marked: bool,
}

struct Watcher {
    view: View,
    cursor: Cursor,
    cache: Arc<WatchCache>,
    /// The initial objects, if the watch starts with them.
    state: Option<State>,
    ready: VecDeque<PendingEvent>,
    ended: bool,
    bookmarks: bool,
    /// The revision up to which all changes have been reported.
    reported: u64,
    end_at: Instant,
    /// Fires at the next bookmark or the timeout. This and `stopped` live as long as the watch: recreating
    /// them for every change would take locks that all watchers share.
    alarm: Pin<Box<Sleep>>,
    stopped: Pin<Box<WaitForCancellationFutureOwned>>,
    stop: CancellationToken,
}

impl Watcher {
    async fn start(ctx: &Context) -> api::Result<Self> {
        let query = &ctx.info.query;
        let options = ListOptions::read(query, true)?;
        let initial = options.initial;
        let revision = options.version.map(list::revision).transpose()?;
        let bookmarks = query.flag("allowWatchBookmarks");
        let cache = ctx.cache().clone();
        let view = View {
            selection: Selection::read(ctx)?,
            prefix: crate::store::keys::namespace_prefix(&ctx.stored, &ctx.namespace),
            encoder: encode::encoder(ctx),
            has_columns: AtomicBool::new(false),
            ctx: ctx.detached(),
        };
        let shard = cache.shard(&ctx.stored).ok_or_else(Status::not_found_path)?;
        let is_foreign = !catch_up(&cache, revision, initial == Some(true)).await?;
        let reported = cache.applied();
        let wants_state = initial.unwrap_or(matches!(revision, None | Some(0)));
        let mut ready = VecDeque::new();
        let mut ended = false;
        let mut state = None;
        let (mut cursor, reported) = if wants_state {
            let (entries, version, cursor) = shard.snapshot(&view.prefix, view.selection.node(&ctx.stored));
            let encrypted = list::check_damaged(ctx);
            if initial == Some(true) && encrypted > 0 {
                let kind = ctx.stored.group_resource();
                return Err(Status::internal(format!("{encrypted} of {kind} cannot be decrypted")));
            }
            state = Some(State { entries, marked: initial == Some(true) && bookmarks });
            (cursor, reported.max(version))
        } else {
            let since = revision.filter(|at| *at > 0).unwrap_or(reported);
            let cursor = if is_foreign {
                Err(format!(
                    "resource version {since} is not from this store's history, which ends at {reported}"
                ))
            } else {
                shard
                    .since(since)
                    .map_err(|TooOld(start)| format!("too old resource version: {since} ({start})"))
            };
            match cursor {
                Ok(cursor) => (cursor, since),
                Err(why) => {
                    ready.push_back(PendingEvent::Encoded(view.failure(&Status::expired(why))));
                    ended = true;
                    (shard.follow(), since)
                }
            }
        };
        if let Some((field, value)) = view.selection.indexed_field(&ctx.stored) {
            cursor.narrow(field, value);
        }
        let stop = ctx.server.draining().child_token();
        let end_at = Instant::now() + timeout(ctx, options.timeout_seconds);
        Ok(Watcher {
            view,
            cursor,
            cache,
            state,
            ready,
            ended,
            bookmarks,
            reported,
            end_at,
            alarm: Box::pin(tokio::time::sleep_until(next_deadline(bookmarks, end_at))),
            stopped: Box::pin(stop.clone().cancelled_owned()),
            stop,
        })
    }

    /// Returns the next chunk of events; `None` ends the watch.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if !self.ready.is_empty() {
                let piece = self.encode_chunk();
                if !self.ready.is_empty() {
                    // Other requests take their turn between the chunks of a long list.
                    tokio::task::yield_now().await;
                }
                return Some(piece);
            }
            if self.ended {
                return None;
            }
            if let Some(state) = self.state.take() {
                let chosen = self.view.selection.filter(&self.view.ctx, state.entries);
                let chosen = Box::pin(self.stop.run_until_cancelled(chosen)).await?;
                match chosen {
                    Ok(all) => {
                        self.ready.extend(all.into_iter().map(|e| PendingEvent::Object(EventType::Added, e)))
                    }
                    Err(status) => self.fail(&status),
                }
                if state.marked && !self.ended {
                    self.ready.push_back(PendingEvent::Encoded(self.view.bookmark(self.reported, true)));
                }
                continue;
            }
            // Read `applied` first: the changes read next then include everything up to that revision.
            let applied = self.cache.applied();
            match self.cursor.read(BATCH_SIZE) {
                Err(TooOld(_)) => return None,
                Ok(events) if !events.is_empty() => self.queue(events).await?,
                Ok(_) => {
                    self.reported = self.reported.max(applied);
                    if self.alarm.is_elapsed() { self.on_timer() } else { self.wait().await }
                }
            }
        }
    }

    /// Queues the events for changes. `None` if the server stops meanwhile.
    async fn queue(&mut self, mut events: Vec<Arc<Event>>) -> Option<()> {
        let encrypted = events.iter().position(|event| self.view.cannot_decrypt(event));
        events.truncate(encrypted.unwrap_or(events.len()));
        self.reported = self.reported.max(events.last().map_or(0, |e| e.revision));
        let events = if self.view.ctx.resource.webhook().is_some() {
            Box::pin(self.stop.run_until_cancelled(self.view.converted(events))).await?
        } else {
            Ok(events)
        };
        match events {
            Ok(events) => self.ready.extend(events.iter().filter_map(|e| self.view.event(e))),
            Err(status) => self.fail(&status),
        }
        if encrypted.is_some() && !self.ended {
            self.fail(&Status::expired("the watch has reached a change that cannot be decrypted"));
        }
        Some(())
    }

    /// Ends the watch with an error.
    fn fail(&mut self, status: &Status) {
        self.ready.push_back(PendingEvent::Encoded(self.view.failure(status)));
        self.ended = true;
    }

    async fn wait(&mut self) {
        tokio::select! {
            biased;
            () = self.cursor.wait() => {}
            () = &mut self.stopped => self.ended = true,
            // The caller reads the cursor once more, so that the bookmark has the latest revision.
            () = &mut self.alarm => {}
        }
    }

    /// Sends a bookmark, and ends the watch if its timeout has passed.
    fn on_timer(&mut self) {
        if self.bookmarks {
            self.ready.push_back(PendingEvent::Encoded(self.view.bookmark(self.reported, false)));
        }
        self.ended = self.alarm.deadline() >= self.end_at;
        self.alarm.as_mut().reset(next_deadline(self.bookmarks, self.end_at));
    }

    /// Encodes pending events into one chunk.
    fn encode_chunk(&mut self) -> Bytes {
        let mut out = BytesMut::new();
        while out.len() < CHUNK_BYTES
            && let Some(line) = self.ready.pop_front()
        {
            match line {
                PendingEvent::Encoded(line) => out.extend_from_slice(&line),
                PendingEvent::Object(kind, entry) => self.view.write(kind, &entry, &mut out),
            }
        }
        if self.ready.is_empty() {
            // The initial events may have made the queue large.
            self.ready.shrink_to(BATCH_SIZE);
        }
        out.freeze()
    }
}

/// Waits until the cache is recent enough for a watch. `streams_list` is `sendInitialEvents=true`. Returns
/// `false` if the store has not reached `revision`. The client then got that revision before the store was
/// restored from a backup, and its watch would miss all changes up to that revision.
async fn catch_up(cache: &WatchCache, revision: Option<u64>, streams_list: bool) -> api::Result<bool> {
    let behind = |error| Status::too_many_requests(format!("the watch cannot start yet: {error}"), 1);
    match revision {
        Some(at) if at.max(1) <= cache.applied() => Ok(true),
        Some(at) if streams_list => {
            if cache.wait_for_revision(at).await {
                Ok(true)
            } else {
                Err(list::too_large(at, cache.applied()))
            }
        }
        Some(at) => cache.wait_until_fresh().await.map(|latest| at <= latest).map_err(behind),
        None => cache.wait_until_fresh().await.map(|_| true).map_err(behind),
    }
}

fn next_deadline(bookmarks: bool, end_at: Instant) -> Instant {
    if bookmarks { end_at.min(Instant::now() + BOOKMARK_INTERVAL) } else { end_at }
}

fn timeout(ctx: &Context, requested: Option<i64>) -> Duration {
    match requested {
        None | Some(0) => {}
        Some(seconds) => {
            return Duration::from_secs(u64::try_from(seconds).unwrap_or(0).min(MAX_TIMEOUT_SECONDS));
        }
    }
    // Add jitter, so that watches that started together do not end together.
    let least = ctx.server.config().flags.min_request_timeout as f64;
    Duration::from_secs_f64(least * (1.0 + rand::random::<f64>()))
}

impl View {
    /// Converts the objects of events to the requested version with the conversion webhook.
    async fn converted(&self, events: Vec<Arc<Event>>) -> api::Result<Vec<Arc<Event>>> {
        let ctx = &self.ctx;
        let own =
            |entry: &&Arc<Entry>| entry.key.starts_with(&self.prefix) && self.selection.matches_name(entry);
        let states = events.iter().flat_map(|event| [&event.old, &event.new]).flatten().filter(own);
        let images = conversion::entries(&ctx.server, &ctx.resource, states.cloned().collect()).await?;
        let mut images = images.into_iter();
        let mut image = |state: &Option<Arc<Entry>>| state.as_ref().filter(own).and_then(|_| images.next());
        let convert = |event: &Arc<Event>| {
            let old = image(&event.old);
            Arc::new(Event::new(event.revision, old, image(&event.new)))
        };
        Ok(events.iter().map(convert).collect())
    }

    fn event(&self, event: &Event) -> Option<PendingEvent> {
        let sees = |entry: &Option<Arc<Entry>>| entry.as_ref().is_some_and(|entry| self.matches(entry));
        let kind = match (sees(&event.old), sees(&event.new)) {
            (false, false) => return None,
            (false, true) => EventType::Added,
            (true, true) => EventType::Modified,
            (true, false) => EventType::Deleted,
        };
        event.object_for(kind).map(|entry| PendingEvent::Object(kind, entry))
    }

    /// Whether a change may concern the watcher, and its value cannot be decrypted.
    fn cannot_decrypt(&self, event: &Event) -> bool {
        let encrypted = event.new.as_ref().filter(|entry| entry.is_encrypted());
        encrypted.is_some_and(|entry| {
            entry.key.starts_with(&self.prefix) && self.selection.matches_key(&entry.key)
        })
    }

    fn matches(&self, entry: &Entry) -> bool {
        entry.key.starts_with(&self.prefix) && !entry.is_damaged() && self.selection.matches(entry)
    }

    fn write(&self, kind: EventType, entry: &Arc<Entry>, out: &mut BytesMut) {
        let Context { resource, accept, .. } = &self.ctx;
        if self.ctx.can_send_cached_json() {
            return entry.write_line(kind, out);
        }
        // Fast path: the garbage collector watches every resource as JSON metadata.
        if let (Shape::Partial(version), Format::Json) = (accept.shape, accept.format) {
            return entry.write_partial_line(kind, version, out);
        }
        let form = (kind, *accept);
        let is_same = |known: &&Encoded| {
            known.entry.as_ptr() == Arc::as_ptr(entry)
                && known.resource.as_ptr() == Arc::as_ptr(resource)
                && known.form == form
        };
        if let Some(line) =
            ENCODED.with_borrow(|all| all.iter().find(is_same).map(|known| known.line.clone()))
        {
            return out.extend_from_slice(&line);
        }
        let line = match &self.encoder {
            Some(encoder) => encode::message(&self.ctx, encoder, entry)
                .map(|message| protobuf::event(kind.name(), &encoder.object(&message)).into()),
            None => self.render(entry.parse()).map(|value| self.line(kind.name(), &value)),
        };
        let line = line.unwrap_or_else(|status| self.failure(&status));
        out.extend_from_slice(&line);
        // Tables are not cached, because they depend on the query and the time.
        if line.len() <= ENCODED_CACHE_LIMITS.1 && !matches!(accept.shape, Shape::Table(_)) {
            let (entry, resource) = (Arc::downgrade(entry), Arc::downgrade(resource));
            ENCODED.with_borrow_mut(|all| {
                all.truncate(ENCODED_CACHE_LIMITS.0 - 1);
                all.push_front(Encoded { entry, resource, form, line });
            });
        }
    }

    /// An event in the client's format.
    fn line(&self, kind: &str, object: &Value) -> Bytes {
        match self.ctx.accept.format {
            Format::Protobuf if let Some(object) = protobuf::write(object) => {
                protobuf::event(kind, &object).into()
            }
            _ => crate::watchcache::line(kind, object.to_string().as_bytes()),
        }
    }

    fn failure(&self, status: &Status) -> Bytes {
        self.line("ERROR", &serde_json::to_value(status).unwrap_or_default())
    }

    fn render(&self, object: Object) -> api::Result<Value> {
        let ctx = &self.ctx;
        let object = ctx.to_requested_version(object)?;
        match ctx.accept.shape {
            Shape::Plain => Ok(object.into_value()),
            Shape::Partial(version) => Ok(respond::partial(&object, version)),
            Shape::Table(version) => {
                let metadata = json!({"resourceVersion": object.resource_version()});
                let mut table =
                    table::render(&ctx.resource, &ctx.info.query, &[Arc::new(object)], version, metadata)?;
                if self.has_columns.swap(true, Ordering::Relaxed) {
                    table["columnDefinitions"] = Value::Null;
                }
                Ok(table)
            }
        }
    }

    fn bookmark(&self, revision: u64, initial: bool) -> Bytes {
        let ctx = &self.ctx;
        let mut metadata = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if initial {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let (version, kind) = match ctx.accept.shape {
            Shape::Partial(version) => {
                (format!("meta.k8s.io/{version}"), "PartialObjectMetadata".to_string())
            }
            Shape::Table(version) => (format!("meta.k8s.io/{version}"), "Table".to_string()),
            Shape::Plain => (ctx.resource.group_version(), ctx.resource.kind.clone()),
        };
        let mut object = json!({"kind": kind, "apiVersion": version, "metadata": metadata});
        if matches!(ctx.accept.shape, Shape::Table(_)) {
            object["columnDefinitions"] = Value::Null;
            object["rows"] = json!([]);
        }
        self.line("BOOKMARK", &object)
    }
}
