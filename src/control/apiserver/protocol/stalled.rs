//! Ends a streamed response whose client has stopped reading.
//!
//! A body is polled only when the connection can take more. So the body of a frozen client never sees its own timeout,
//! and keeps old versions of objects in memory. A task beside the body drops it, and the client then gets an error.

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use std::{io, sync::Arc, task::Poll, time::Duration};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

/// The time that a client has for one chunk, which may be an object of 3 MiB.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that a client has for it after the request's timeout.
pub(crate) const READ_GRACE: Duration = Duration::from_secs(10);

struct State<T> {
    /// `None` once the client is given up.
    chunks: Option<stream::BoxStream<'static, T>>,
    /// The time of the last chunk, while the connection has not asked for the next.
    unread_since: Option<Instant>,
}

/// A body that is dropped when a chunk stays unread for [`READ_TIMEOUT`], or for [`READ_GRACE`] after `timeout`.
pub(crate) fn bounded(
    chunks: impl Stream<Item = api::Result<Bytes>> + Send + 'static,
    timeout: Option<Instant>,
) -> Body {
    Body::from_stream(guarded(chunks, timeout).map(|chunk| chunk?.map_err(io::Error::other)))
}

/// Like [`bounded`], for any stream. After it is dropped, only errors follow.
pub(crate) fn guarded<T: 'static>(
    chunks: impl Stream<Item = T> + Send + 'static,
    timeout: Option<Instant>,
) -> impl Stream<Item = io::Result<T>> + Send + 'static {
    let state = State { chunks: Some(chunks.boxed()), unread_since: Some(Instant::now()) };
    let state = Arc::new(Mutex::new(state));
    let task = AbortOnDropHandle::new(tokio::spawn(give_up(state.clone(), timeout)));
    stream::poll_fn(move |context| {
        let _owned = &task;
        let mut state = state.lock();
        let Some(chunks) = &mut state.chunks else {
            return Poll::Ready(Some(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the client did not read",
            ))));
        };
        let next = chunks.poll_next_unpin(context);
        state.unread_since = next.is_ready().then(Instant::now);
        next.map(|chunk| chunk.map(Ok))
    })
}

/// The lock is only tried, because a body that holds it is being read, and may do blocking work.
async fn give_up<T>(state: Arc<Mutex<State<T>>>, timeout: Option<Instant>) {
    let limit = |since: Instant| {
        let usual = since + READ_TIMEOUT;
        timeout.map_or(usual, |timeout| usual.min(timeout.max(since) + READ_GRACE))
    };
    loop {
        let unread_since = state.try_lock().and_then(|state| state.unread_since);
        sleep_until(limit(unread_since.unwrap_or_else(Instant::now))).await;
        if let Some(mut state) = state.try_lock()
            && state.unread_since.is_some_and(|since| limit(since) <= Instant::now())
        {
            state.chunks = None;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    /// Whether an endless body with a chunk after each `quiet` is still held after each of the client's pauses.
    async fn is_held(quiet: u32, timeout: Option<u32>, pauses: &[u32]) -> bool {
        let objects = Arc::new(());
        let chunks = stream::unfold(objects.clone(), move |objects| async move {
            sleep(SECOND * quiet).await;
            Some((Ok(Bytes::from_static(b"chunk")), objects))
        });
        let mut body = bounded(chunks, timeout.map(|seconds| Instant::now() + SECOND * seconds));
        for pause in pauses {
            body.frame().await.unwrap().unwrap();
            sleep(SECOND * *pause).await;
        }
        let is_held = Arc::strong_count(&objects) > 1;
        assert_eq!(body.frame().await.unwrap().is_ok(), is_held);
        is_held
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_does_not_read_loses_its_body() {
        assert!(is_held(0, None, &[59, 59, 59]).await);
        assert!(!is_held(0, None, &[59, 61]).await);
        assert!(is_held(600, None, &[1, 1]).await);
        assert!(!is_held(600, None, &[1, 61]).await);
        assert!(is_held(0, Some(15), &[24, 9, 9]).await);
        assert!(!is_held(0, Some(15), &[26]).await);
        assert!(!is_held(0, Some(15), &[24, 11]).await);
    }
}
