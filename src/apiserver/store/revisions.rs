//! Questions for a member's latest revision, on a stream that stays open: every consistent read asks one, and a call costs
//! several times what a message does.
//!
//! Keeps true: a stream has one question at a time, and is used again only when that was answered, so an answer is never that
//! of an earlier question.

use super::link::{Answer, led};
use futures::FutureExt;
use raft::etcd::pb::batch::{RevisionRequest, RevisionResponse, batch_client::BatchClient};
use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, Ordering},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming, transport::Channel};

/// The questions of one connection.
#[derive(Default)]
pub(super) struct Revisions {
    idle: Mutex<Option<Box<Stream>>>,
    /// Whether the member has said that it has no such call, as etcd and earlier releases do.
    unimplemented: AtomicBool,
}

struct Stream {
    questions: mpsc::Sender<RevisionRequest>,
    answers: Streaming<RevisionResponse>,
}

impl Revisions {
    /// The member's latest revision; `None` if it has no such call.
    pub(super) async fn ask(&self, channel: &Channel) -> Answer<Option<u64>> {
        if self.unimplemented.load(Ordering::Relaxed) {
            return Ok(None);
        }
        match self.answer(channel).await {
            // Over TLS, etcd says so only after it has opened the stream.
            Err(status) if status.code() == Code::Unimplemented => {
                self.unimplemented.store(true, Ordering::Relaxed);
                Ok(None)
            }
            answer => answer.map(Some),
        }
    }

    async fn answer(&self, channel: &Channel) -> Answer<u64> {
        let idle = self.idle().take();
        let mut stream = match idle.and_then(Stream::ask_again) {
            Some(stream) => stream,
            None => Box::pin(Stream::open(channel.clone())).await?,
        };
        let answer = stream.answers.message().await?;
        let answer = answer.ok_or_else(|| Status::unavailable("the store ended the stream of revisions"))?;
        *self.idle() = Some(stream);
        Ok(answer.revision.max(0) as u64)
    }

    fn idle(&self) -> MutexGuard<'_, Option<Box<Stream>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Stream {
    /// A new stream, with its first question.
    async fn open(channel: Channel) -> Answer<Box<Self>> {
        let (questions, asked) = mpsc::channel(1);
        // The channel is open and empty.
        let _ = questions.try_send(RevisionRequest {});
        let answers = BatchClient::new(channel).revisions(led(ReceiverStream::new(asked))).await?;
        Ok(Box::new(Self { questions, answers: answers.into_inner() }))
    }

    /// The stream with its next question, unless it has ended meanwhile: its member may have been restarted since.
    fn ask_again(mut self: Box<Self>) -> Option<Box<Self>> {
        let is_open = self.answers.message().now_or_never().is_none();
        (is_open && self.questions.try_send(RevisionRequest {}).is_ok()).then_some(self)
    }
}
