//! The time limits of `trireme status` and `trireme doctor`.
//!
//! A program, a disk or a name lookup can block for ever. Each task therefore has a thread of its own, which is
//! left behind at the deadline and ends with the process.

use std::{
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use host_base::{Result, printable, shorten};

/// The time for all tasks. It leaves 2 s of the promised 10 s for starting and printing on a busy host.
pub(super) const LIMIT: Duration = Duration::from_secs(8);
pub(super) const NO_ANSWER: &str = "no answer in time";

/// An answer, or the printable reason why there is none.
pub(super) type Answer<T> = std::result::Result<T, String>;

/// Work on another thread.
pub(super) struct Task<T>(mpsc::Receiver<T>);

impl<T: Send + 'static> Task<T> {
    pub(super) fn start(work: impl FnOnce() -> T + Send + 'static) -> Self {
        let (sender, receiver) = mpsc::channel();
        // A thread that cannot start drops the sender, and so gives no result.
        let _ = thread::Builder::new().spawn(move || drop(sender.send(work())));
        Self(receiver)
    }

    /// The result, if it is there at `end`.
    pub(super) fn wait(self, end: Instant) -> Option<T> {
        self.0.recv_timeout(end.saturating_duration_since(Instant::now())).ok()
    }
}

/// Runs a query for at most `limit`.
pub(super) fn ask<T>(
    limit: Duration,
    query: impl Future<Output = Result<T>>,
) -> impl Future<Output = Answer<T>> {
    let query = Box::pin(query);
    async move {
        let answer = tokio::time::timeout(limit, query).await.map_err(|_| NO_ANSWER)?;
        answer.map_err(|error| reason(&error))
    }
}

/// An error with its innermost cause, such as "Connection refused".
pub(super) fn reason(error: &host_base::Error) -> String {
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let text = causes.last().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"));
    printable(&shorten(&text))
}
