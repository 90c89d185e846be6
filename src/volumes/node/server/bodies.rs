//! Connects the bodies of requests and responses to work that blocks its thread.

use std::{
    io::{self, Read},
    time::Duration,
};

use axum::body::{Body, BodyDataStream};
use bytes::{Buf, Bytes};
use futures::{
    FutureExt, StreamExt, TryStreamExt,
    future::{BoxFuture, Either},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::{Error, error::Result};

/// How long the body of a failed request is still read. Closing a socket with unread data resets it, and the client
/// would not get the reason.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
const QUEUED_CHUNKS: usize = 4;

/// A part of a body; `None` at its end.
type Chunk = io::Result<Option<Bytes>>;

/// A request's body for blocking reads. A body that is cut off or stalls ends with an error.
pub(super) struct Input {
    chunks: mpsc::Receiver<Chunk>,
    /// `None` after the end.
    current: Option<Bytes>,
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.as_ref().is_some_and(Bytes::is_empty) {
            self.current = self.chunks.blocking_recv().ok_or(io::ErrorKind::ConnectionAborted)??;
        }
        match &mut self.current {
            Some(current) => current.reader().read(buffer),
            None => Ok(0),
        }
    }
}

/// Passes a body to `work`, and discards what that does not read. `idle` is the longest pause in the body.
pub(super) async fn read_with<T, F: Future<Output = Result<T>>>(
    body: Body,
    idle: Duration,
    work: impl FnOnce(Input) -> F,
) -> Result<T> {
    let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS);
    let work = Box::pin(work(Input { chunks, current: Some(Bytes::new()) }));
    match futures::future::select(work, forward(body.into_data_stream(), idle, sender).boxed()).await {
        Either::Right(((), work)) => work.await,
        Either::Left((Ok(done), rest)) => {
            rest.await;
            Ok(done)
        }
        Either::Left((failed, rest)) => {
            tokio::spawn(timeout(LINGER_TIMEOUT, rest));
            failed
        }
    }
}

/// Reads a body to its end, also when nothing receives it any more.
async fn forward(body: BodyDataStream, idle: Duration, sender: mpsc::Sender<Chunk>) {
    let mut body = body.map_err(io::Error::other).boxed();
    loop {
        let stalled = |_| Err(io::Error::other(format!("no data for {} s", idle.as_secs())));
        let chunk = timeout(idle, body.try_next()).await.unwrap_or_else(stalled);
        let is_last = !matches!(chunk, Ok(Some(_)));
        let _ = sender.send(chunk).await;
        if is_last {
            return;
        }
    }
}

/// Work that writes a response's body.
pub(super) type Work = BoxFuture<'static, Result<()>>;

/// Waits until `work` has `started` its output, and returns that with the rest of the work. An earlier failure can
/// still have a status code.
pub(super) async fn wait_for_start<T>(started: oneshot::Receiver<T>, work: Work) -> Result<(T, Work)> {
    let (output, rest) = match futures::future::select(started, work).await {
        Either::Left(pair) => pair,
        Either::Right((ended, started)) => (started.await, async { ended }.boxed()),
    };
    match output {
        Ok(output) => Ok((output, rest)),
        Err(_) => rest.await.and(Err(Error::Volume("the copy has not started".into()))),
    }
}
