//! Sends requests to a member on long-lived streams. A gRPC call costs both sides several times as much as a
//! message.
//!
//! Invariants:
//! - A stream carries one request at a time and is reused only after the response, so responses cannot be
//!   mixed up.
//! - A request is sent once.

use super::link::{RpcResult, require_leader};
use futures::FutureExt;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

/// Maximum number of idle streams to keep.
const MAX_IDLE: usize = 4;

/// The streams of one method on one connection.
pub(super) struct Streams<Q, A> {
    idle: Mutex<Vec<Stream<Q, A>>>,
    /// Whether the member reported the method as unimplemented, as etcd does.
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
    /// `false` once the member has reported the method as unimplemented.
    pub(super) fn may_exist(&self) -> bool {
        !self.unimplemented.load(Ordering::Relaxed)
    }

    /// Sends a request and returns the response. Returns `None`, with no effect, if the member does not
    /// implement the method. `call` opens a stream.
    pub(super) async fn exchange<F>(
        &self,
        request: Q,
        call: impl FnOnce(Request<ReceiverStream<Q>>) -> F,
    ) -> RpcResult<Option<A>>
    where
        F: Future<Output = RpcResult<Response<Streaming<A>>>>,
    {
        let answer = async {
            let mut stream = match self.send_on_idle(request) {
                Ok(stream) => stream,
                Err(request) => {
                    let (requests, sent) = mpsc::channel(1);
                    // The channel is open and empty.
                    let _ = requests.try_send(request);
                    let answers = Box::pin(call(require_leader(ReceiverStream::new(sent)))).await?;
                    Stream { requests, answers: Box::new(answers.into_inner()) }
                }
            };
            let answer = stream.answers.message().await?;
            let answer = answer.ok_or_else(|| Status::unavailable("the store ended the stream"))?;
            self.keep(stream);
            Ok::<_, Status>(answer)
        };
        match answer.await {
            // Over TLS, etcd reports this only after it has opened the stream.
            Err(status) if status.code() == Code::Unimplemented => {
                self.unimplemented.store(true, Ordering::Relaxed);
                Ok(None)
            }
            answer => answer.map(Some),
        }
    }

    /// Sends the request on an idle stream, or returns it if there is none. An idle stream may have ended
    /// because its member restarted.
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
        if idle.len() < MAX_IDLE {
            idle.push(stream);
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Stream<Q, A>>> {
        self.idle.lock()
    }
}
