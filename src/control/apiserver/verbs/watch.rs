//! The `watch` verb: streams events from the cache's window of changes.
//!
//! The event type depends on the watcher's selectors: an object that starts to match is ADDED and one that
//! stops matching is DELETED, whatever happened to it in the store. A change that cannot be decrypted
//! ends the watch as expired: skipping it would lose it, and the object was not deleted.

mod view;
mod visibility;

use super::{context::Context, list, options::ListOptions};
use crate::{
    protocol::{
        respond::{self, Format},
        stalled,
    },
    tunnel::{forward::grace_period_over, websocket},
    watchcache::{Cursor, Entry, Event, EventType, TooOld, WatchCache},
};
use api::{codec::protobuf, meta::status::Status};
use axum::{
    extract::ws::{Message, Utf8Bytes, WebSocketUpgrade},
    response::Response,
};
use bytes::{Bytes, BytesMut};
use futures::{
    StreamExt,
    future::{OptionFuture, ready},
    stream,
};
use http::StatusCode;
use std::{collections::VecDeque, pin::Pin, sync::Arc, time::Duration};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use view::{PendingEvent, View};
use visibility::Visibility;

/// Maximum number of changes read at once.
const BATCH_SIZE: usize = 256;
/// The same in bytes. A client that does not read keeps them in memory after the cache has dropped them.
const BATCH_BYTES: usize = 256 << 10;
/// Size in bytes at which a chunk of events is sent.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum timeout of a watch in seconds: a year.
const MAX_TIMEOUT_SECONDS: u64 = 365 * 24 * 3600;
/// Interval between bookmarks, for watchers that allow them.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(30);
/// Size in bytes of the length that precedes a protobuf event in a body.
const LENGTH_BYTES: usize = 4;

/// Starts a watch, over WebSocket if the request is a handshake.
pub(super) async fn watch(ctx: &Context, socket: Option<Box<WebSocketUpgrade>>) -> api::Result<Response> {
    let content_type = match ctx.accept.format {
        Format::Json => respond::JSON,
        Format::Protobuf => protobuf::STREAM_TYPE,
        Format::Yaml => {
            return Err(Status::not_acceptable(&["application/json;stream=watch", protobuf::STREAM_TYPE]));
        }
    };
    // Boxed, because the stream moves its state for every chunk.
    let watcher = Box::new(Watcher::start(ctx).await?);
    if let Some(socket) = socket {
        return Ok(over_websocket(*socket, watcher));
    }
    let end_at = watcher.end_at;
    let chunks = stream::unfold(watcher, |mut watcher| async move {
        watcher.next_chunk().await.map(|chunk| (Ok(chunk), watcher))
    });
    let mut response = respond::raw(StatusCode::OK, content_type, Bytes::new());
    *response.body_mut() = stalled::bounded(chunks, Some(end_at));
    Ok(response)
}

fn over_websocket(socket: WebSocketUpgrade, watcher: Box<Watcher>) -> Response {
    // A client that does not read would otherwise hold its connection for ever.
    let (end_at, stop) = (watcher.end_at + stalled::READ_GRACE, watcher.stop.clone());
    let limit = async move {
        let _ = tokio::time::timeout_at(end_at, grace_period_over(stop)).await;
    };
    let messages = stream::unfold(watcher, |mut watcher| async move {
        watcher.next_message().await.map(|message| (message, watcher))
    });
    let until_given_up = stalled::guarded(messages, None).scan((), |(), message| ready(message.ok()));
    websocket::send_all(socket, until_given_up, limit)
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
    /// Set if the user sees only some objects.
    visibility: Option<Visibility>,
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

impl Drop for Watcher {
    fn drop(&mut self) {
        self.view.ctx.server.metrics().watchers.dec();
    }
}

impl Watcher {
    async fn start(ctx: &Context) -> api::Result<Self> {
        let query = &ctx.info.query;
        let options = ListOptions::read(query, true)?;
        let initial = options.initial;
        let revision = options.version.map(list::revision).transpose()?;
        let bookmarks = query.flag("allowWatchBookmarks");
        let cache = ctx.cache().clone();
        let view = View::new(ctx)?;
        let shard = cache.shard(&ctx.stored).ok_or_else(Status::not_found_path)?;
        let is_foreign = !catch_up(&cache, revision, initial == Some(true)).await?;
        let reported = cache.applied();
        let wants_state = initial.unwrap_or(matches!(revision, None | Some(0)));
        let mut ready = VecDeque::new();
        let mut ended = false;
        let mut state = None;
        let (mut cursor, reported) = if wants_state {
            let (entries, version, cursor) = shard.snapshot(&view.prefix, view.selection.lookup(ctx));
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
            } else if Visibility::is_outdated(&view, since) {
                Err(format!("too old resource version: {since} (the user has ceased to see an object)"))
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
        match view.selection.indexed_field(&ctx.stored) {
            Some((field, value)) => cursor.narrow(field, value),
            None => cursor.narrow_to_labels(&view.prefix, &view.selection.required_labels),
        }
        let stop = ctx.server.draining().child_token();
        let end_at = Instant::now() + timeout(ctx, options.timeout_seconds);
        ctx.server.metrics().watchers.inc();
        Ok(Watcher {
            visibility: Visibility::of(&view, wants_state),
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

    /// Returns the next chunk of a response body; `None` ends the watch.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        self.wait_for_events().await?;
        let mut chunk = BytesMut::new();
        // The bytes that were read count too, because a table's rows are much shorter than its objects.
        let mut read = 0;
        while chunk.len().max(read) < CHUNK_BYTES && !self.ready.is_empty() {
            read += self.encode_next(&mut chunk);
        }
        if chunk.len().max(read) >= CHUNK_BYTES {
            // Other requests take their turn between the chunks of a long list.
            tokio::task::yield_now().await;
        }
        Some(chunk.freeze())
    }

    /// Returns the next event as a WebSocket message: JSON as text, and protobuf as bytes without their length.
    async fn next_message(&mut self) -> Option<Message> {
        self.wait_for_events().await?;
        let is_due = self.ready.len().is_multiple_of(BATCH_SIZE);
        let mut event = BytesMut::new();
        if self.encode_next(&mut event) >= CHUNK_BYTES || is_due {
            tokio::task::yield_now().await;
        }
        if self.view.ctx.accept.format == Format::Protobuf {
            return Some(Message::Binary(event.split_off(LENGTH_BYTES).freeze()));
        }
        Utf8Bytes::try_from(event.freeze()).ok().map(Message::Text)
    }

    /// Waits until an event is ready; `None` ends the watch.
    async fn wait_for_events(&mut self) -> Option<()> {
        loop {
            if !self.ready.is_empty() {
                return Some(());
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
            match self.cursor.read_within(BATCH_SIZE, BATCH_BYTES) {
                Err(TooOld(_)) => return None,
                Ok(events) if !events.is_empty() => self.queue(events).await?,
                Ok(_) => {
                    self.reported = self.reported.max(applied);
                    if self.queue_visibility_changes() {
                        continue;
                    }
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

    /// Queues the objects that the user has begun or ceased to see, and returns whether there are any.
    fn queue_visibility_changes(&mut self) -> bool {
        let Some(visibility) = &mut self.visibility else { return false };
        self.ready.extend(visibility.changes(&mut self.view));
        let has_changes = !self.ready.is_empty();
        // Their resourceVersions are old, and the client would resume from the last one.
        if has_changes && self.bookmarks {
            self.ready.push_back(PendingEvent::Encoded(self.view.bookmark(self.reported, false)));
        }
        has_changes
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
            Some(()) = OptionFuture::from(self.visibility.as_mut().map(Visibility::wait)) => {}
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

    /// Encodes the first pending event. Returns the size of its object.
    fn encode_next(&mut self, out: &mut BytesMut) -> usize {
        let mut read = 0;
        match self.ready.pop_front() {
            Some(PendingEvent::Encoded(line)) => out.extend_from_slice(&line),
            Some(PendingEvent::Object(kind, entry)) => {
                read = entry.len();
                self.view.write(kind, &entry, out);
            }
            None => {}
        }
        if self.ready.is_empty() {
            // The initial events may have made the queue large.
            self.ready.shrink_to(BATCH_SIZE);
        }
        read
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
