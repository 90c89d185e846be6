//! Coalesces the frames of an HTTP/2 connection into fewer writes.
//!
//! The HTTP/2 library flushes after every larger frame, and tokio runs the woken connection task ahead of all
//! others. Without coalescing, an event for many watchers costs a TLS record and a system call per watcher in
//! the server, the load balancer and the client. Buffered bytes wait only for runnable tasks, never for a
//! timer.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};

/// The buffer limit: the most that TLS accepts in one write.
const MAX_BUFFERED_BYTES: usize = 64 << 10;
/// The buffer is flushed once its oldest bytes have waited this long.
const MAX_DELAY: Duration = Duration::from_millis(2);

/// A stream whose writes are buffered until [`coalescing`] flushes them.
pub(crate) struct Coalesced<S>(Arc<Mutex<WriteBuffer<S>>>);

struct WriteBuffer<S> {
    stream: S,
    /// The buffered bytes. Holds no allocation while the connection is idle.
    buffered: Vec<u8>,
    /// How many bytes of `buffered` have been written to the stream.
    sent: usize,
    /// When the first byte was buffered.
    since: Instant,
    /// Whether bytes were buffered during the current poll of the task.
    grown: bool,
}

/// Drives a connection's future, and flushes the buffer as soon as a poll adds nothing to it.
pub(crate) async fn coalescing<S, F>(stream: S, work: impl FnOnce(Coalesced<S>) -> F)
where
    S: AsyncWrite + Unpin,
    F: Future<Output = ()>,
{
    let wire = WriteBuffer { stream, buffered: Vec::new(), sent: 0, since: Instant::now(), grown: false };
    let own = Coalesced(Arc::new(Mutex::new(wire)));
    let mut work = pin!(work(Coalesced(own.0.clone())));
    let turn = |cx: &mut Context<'_>| {
        let done = work.as_mut().poll(cx);
        let mut wire = own.wire();
        if done.is_pending() && std::mem::take(&mut wire.grown) && wire.since.elapsed() < MAX_DELAY {
            // A task that wakes itself is queued behind the other runnable tasks.
            cx.waker().wake_by_ref();
        } else if let Poll::Ready(Err(error)) = wire.flush(cx) {
            tracing::trace!(%error, "connection ended");
            return Poll::Ready(());
        }
        done
    };
    poll_fn(turn).await;
}

impl<S> Coalesced<S> {
    fn wire(&self) -> MutexGuard<'_, WriteBuffer<S>> {
        self.0.lock()
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    fn send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffered.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffered[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                taken => self.sent += taken,
            }
        }
        (self.buffered, self.sent) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }

    fn flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.send(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalesced<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire().stream).poll_read(cx, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalesced<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut wire = self.wire();
        if wire.buffered.len() == MAX_BUFFERED_BYTES {
            ready!(wire.send(cx))?;
        }
        if wire.buffered.is_empty() {
            wire.buffered.reserve_exact(MAX_BUFFERED_BYTES);
            wire.since = Instant::now();
        }
        let taken = bytes.len().min(MAX_BUFFERED_BYTES - wire.buffered.len());
        wire.buffered.extend_from_slice(&bytes[..taken]);
        wire.grown = true;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // An upgraded connection outlives the `coalescing` future, so it must flush for itself.
        let is_alone = Arc::strong_count(&self.0) == 1;
        if is_alone { self.wire().flush(cx) } else { Poll::Ready(Ok(())) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut wire = self.wire();
        ready!(wire.flush(cx))?;
        Pin::new(&mut wire.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn poll_once<F: Future>(work: F) -> Poll<F::Output> {
        pin!(work).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[tokio::test]
    async fn frames_are_coalesced_until_the_writer_is_idle() {
        let (near, mut far) = duplex(MAX_BUFFERED_BYTES);
        let mut seen = [0; 16];
        let work = async |mut near: Coalesced<_>| {
            for frame in [b"a", b"b", b"c"] {
                near.write_all(frame).await.unwrap();
                near.flush().await.unwrap();
            }
            assert!(poll_once(far.read(&mut seen)).is_pending(), "a flush sends nothing");
            assert_eq!(far.read(&mut seen).await.unwrap(), 3);
            assert_eq!(near.wire().buffered.capacity(), 0);
        };
        tokio::time::timeout(TIMEOUT, coalescing(near, work)).await.unwrap();
        assert_eq!(&seen[..3], b"abc");
    }

    #[tokio::test]
    async fn a_slow_reader_applies_backpressure_and_loses_no_data() {
        let (near, mut far) = duplex(1000);
        let bytes: Vec<u8> = (0..=250).cycle().take(3 * MAX_BUFFERED_BYTES + 7).collect();
        let work = async |mut near: Coalesced<_>| {
            near.write_all(&bytes).await.unwrap();
            assert!(near.wire().buffered.capacity() <= MAX_BUFFERED_BYTES);
            near.shutdown().await.unwrap();
        };
        let mut seen = Vec::new();
        let both = async { tokio::join!(coalescing(near, work), far.read_to_end(&mut seen)) };
        tokio::time::timeout(TIMEOUT, both).await.unwrap().1.unwrap();
        assert!(seen == bytes);
    }

    #[tokio::test]
    async fn the_writer_is_cancelled_when_the_reader_closes() {
        let (near, _) = duplex(MAX_BUFFERED_BYTES);
        let work = async |mut near: Coalesced<_>| {
            near.write_all(b"a").await.unwrap();
            std::future::pending::<()>().await;
        };
        tokio::time::timeout(TIMEOUT, coalescing(near, work)).await.unwrap();
    }

    #[tokio::test]
    async fn a_stream_that_outlives_the_work_flushes_by_itself() {
        let (near, mut far) = duplex(MAX_BUFFERED_BYTES);
        let mut kept = None;
        coalescing(near, async |near| kept = Some(near)).await;
        let mut near = kept.unwrap();
        near.write_all(b"a").await.unwrap();
        near.flush().await.unwrap();
        assert!(matches!(poll_once(far.read_u8()), Poll::Ready(Ok(b'a'))));
    }
}
