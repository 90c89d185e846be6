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
const MOST: usize = 64 << 10;
/// The buffer is flushed once its oldest bytes have waited this long.
const LONGEST: Duration = Duration::from_millis(2);

/// A stream whose writes are buffered until [`gathering`] flushes them.
pub(crate) struct Gathered<S>(Arc<Mutex<Wire<S>>>);

struct Wire<S> {
    stream: S,
    /// The buffered bytes. Holds no allocation while the connection is idle.
    held: Vec<u8>,
    /// How many bytes of `held` have been written to the stream.
    sent: usize,
    /// When the first byte was buffered.
    since: Instant,
    /// Whether bytes were buffered during the current poll of the task.
    grown: bool,
}

/// Drives a connection's future, and flushes the buffer as soon as a poll adds nothing to it.
pub(crate) async fn gathering<S, F>(stream: S, work: impl FnOnce(Gathered<S>) -> F)
where
    S: AsyncWrite + Unpin,
    F: Future<Output = ()>,
{
    let wire = Wire { stream, held: Vec::new(), sent: 0, since: Instant::now(), grown: false };
    let own = Gathered(Arc::new(Mutex::new(wire)));
    let mut work = pin!(work(Gathered(own.0.clone())));
    let turn = |cx: &mut Context<'_>| {
        let done = work.as_mut().poll(cx);
        let mut wire = own.wire();
        if done.is_pending() && std::mem::take(&mut wire.grown) && wire.since.elapsed() < LONGEST {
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

impl<S> Gathered<S> {
    fn wire(&self) -> MutexGuard<'_, Wire<S>> {
        self.0.lock()
    }
}

impl<S: AsyncWrite + Unpin> Wire<S> {
    fn send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.held.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.held[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                taken => self.sent += taken,
            }
        }
        (self.held, self.sent) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }

    fn flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.send(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Gathered<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire().stream).poll_read(cx, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gathered<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut wire = self.wire();
        if wire.held.len() == MOST {
            ready!(wire.send(cx))?;
        }
        if wire.held.is_empty() {
            wire.held.reserve_exact(MOST);
            wire.since = Instant::now();
        }
        let taken = bytes.len().min(MOST - wire.held.len());
        wire.held.extend_from_slice(&bytes[..taken]);
        wire.grown = true;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // An upgraded connection outlives the `gathering` future, so it must flush for itself.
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

    const PATIENCE: Duration = Duration::from_secs(60);

    fn at_once<F: Future>(work: F) -> Poll<F::Output> {
        pin!(work).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[tokio::test]
    async fn frames_go_out_together_when_no_more_come() {
        let (near, mut far) = duplex(MOST);
        let mut seen = [0; 16];
        let work = async |mut near: Gathered<_>| {
            for frame in [b"a", b"b", b"c"] {
                near.write_all(frame).await.unwrap();
                near.flush().await.unwrap();
            }
            assert!(at_once(far.read(&mut seen)).is_pending(), "a flush sends nothing");
            assert_eq!(far.read(&mut seen).await.unwrap(), 3);
            assert_eq!(near.wire().held.capacity(), 0);
        };
        tokio::time::timeout(PATIENCE, gathering(near, work)).await.unwrap();
        assert_eq!(&seen[..3], b"abc");
    }

    #[tokio::test]
    async fn a_slow_reader_holds_the_writer_up_and_gets_everything() {
        let (near, mut far) = duplex(1000);
        let bytes: Vec<u8> = (0..=250).cycle().take(3 * MOST + 7).collect();
        let work = async |mut near: Gathered<_>| {
            near.write_all(&bytes).await.unwrap();
            assert!(near.wire().held.capacity() <= MOST);
            near.shutdown().await.unwrap();
        };
        let mut seen = Vec::new();
        let both = async { tokio::join!(gathering(near, work), far.read_to_end(&mut seen)) };
        tokio::time::timeout(PATIENCE, both).await.unwrap().1.unwrap();
        assert!(seen == bytes);
    }

    #[tokio::test]
    async fn the_work_ends_with_its_reader() {
        let (near, _) = duplex(MOST);
        let work = async |mut near: Gathered<_>| {
            near.write_all(b"a").await.unwrap();
            std::future::pending::<()>().await;
        };
        tokio::time::timeout(PATIENCE, gathering(near, work)).await.unwrap();
    }

    #[tokio::test]
    async fn a_stream_that_outlives_the_work_flushes_by_itself() {
        let (near, mut far) = duplex(MOST);
        let mut kept = None;
        gathering(near, async |near| kept = Some(near)).await;
        let mut near = kept.unwrap();
        near.write_all(b"a").await.unwrap();
        near.flush().await.unwrap();
        assert!(matches!(at_once(far.read_u8()), Poll::Ready(Ok(b'a'))));
    }
}
