//! Requests to a member on streams that stay open: a call costs both sides several times what a message does.
//!
//! Keeps true: a stream has one request at a time, and is used again only when that was answered, so an answer is never that
//! of an earlier request; a request is sent once.

use super::link::{Answer, led};
use futures::FutureExt;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

/// Idle streams that are kept, at most.
const IDLE: usize = 4;

/// The streams of one method on one connection.
pub(super) struct Streams<Q, A> {
    idle: Mutex<Vec<Stream<Q, A>>>,
    /// Whether the member has said that it has no such method, as etcd and earlier releases do.
    unimplemented: AtomicBool,
}

struct Stream<Q, A> {
    requests: mpsc::Sender<Q>,
    answers: Box<Streaming<A>>,
}

impl<Q, A> Default for Streams<Q, A> {
    fn default() -> Self {
        Self { idle: Mutex::default(), unimplemented: AtomicBool::new(false) }
    }
}

impl<Q, A> Streams<Q, A> {
    /// Whether the member may have the method.
    pub(super) fn may_exist(&self) -> bool {
        !self.unimplemented.load(Ordering::Relaxed)
    }

    /// The answer to a request; `None`, and nothing was done, if the member has no such method. `call` opens a stream.
    pub(super) async fn ask<F>(
        &self,
        request: Q,
        call: impl FnOnce(Request<ReceiverStream<Q>>) -> F,
    ) -> Answer<Option<A>>
    where
        F: Future<Output = Answer<Response<Streaming<A>>>>,
    {
        let answer = async {
            let mut stream = match self.send_on_idle(request) {
                Ok(stream) => stream,
                Err(request) => {
                    let (requests, sent) = mpsc::channel(1);
                    // The channel is open and empty.
                    let _ = requests.try_send(request);
                    let answers = Box::pin(call(led(ReceiverStream::new(sent)))).await?;
                    Stream { requests, answers: Box::new(answers.into_inner()) }
                }
            };
            let answer = stream.answers.message().await?;
            let answer = answer.ok_or_else(|| Status::unavailable("the store ended the stream"))?;
            self.keep(stream);
            Ok::<_, Status>(answer)
        };
        match answer.await {
            // Over TLS, etcd says so only after it has opened the stream.
            Err(status) if status.code() == Code::Unimplemented => {
                self.unimplemented.store(true, Ordering::Relaxed);
                Ok(None)
            }
            answer => answer.map(Some),
        }
    }

    /// An idle stream with the request on it, or the request. A stream may have ended meanwhile, with a restart of its member.
    fn send_on_idle(&self, request: Q) -> Result<Stream<Q, A>, Q> {
        let idle = self.idle().pop();
        let Some(mut stream) = idle else { return Err(request) };
        if stream.answers.message().now_or_never().is_some() {
            return Err(request);
        }
        stream.requests.try_send(request).map_err(mpsc::error::TrySendError::into_inner)?;
        Ok(stream)
    }

    fn keep(&self, stream: Stream<Q, A>) {
        let mut idle = self.idle();
        if idle.len() < IDLE {
            idle.push(stream);
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Stream<Q, A>>> {
        self.idle.lock()
    }
}
