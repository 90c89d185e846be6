//! The store's worker threads, its wall clock, and the switch for the simulator's injected bugs.

use std::{
    io,
    ops::ControlFlow,
    sync::OnceLock,
    time::{SystemTime, UNIX_EPOCH},
};
use tokio::sync::mpsc;

/// Whether the simulator's injected bug of this name is on. Always `false` outside tests.
#[cfg(not(test))]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}

#[cfg(test)]
macro_rules! mutant {
    ($name:ident) => {
        crate::sim::mutant::is(crate::sim::mutant::Mutant::$name)
    };
}

pub(crate) use mutant;

/// The sending end of a worker's queue.
pub(crate) type Sender<T> = mpsc::UnboundedSender<T>;

/// Takes the next item from a worker's queue without waiting.
pub(crate) type More<'a, T> = &'a mut dyn FnMut() -> Option<T>;

/// The first error of a worker, after which it does nothing more.
#[derive(Default)]
pub(crate) struct Failure(OnceLock<(io::ErrorKind, String)>);

impl Failure {
    /// Logs and keeps the first error, since later ones follow from it. `what` is "the log" or "the state".
    pub(crate) fn set(&self, what: &str, error: &io::Error) {
        self.0.get_or_init(|| {
            tracing::error!(%error, "{what} cannot be written: this member stops");
            (error.kind(), format!("{what} cannot be written: {error}"))
        });
    }

    /// A copy of the error, with its kind.
    pub(crate) fn get(&self) -> Option<io::Error> {
        self.0.get().map(|(kind, message)| io::Error::new(*kind, message.as_str()))
    }

    /// The error to return for work submitted after the failure.
    pub(crate) fn stopped(&self) -> io::Error {
        self.get().unwrap_or_else(|| io::Error::other("a writer has panicked"))
    }
}

/// Starts a worker that calls `turn` for queued items, until `turn` breaks or all senders are dropped.
pub(crate) fn spawn<T: Send + 'static>(
    name: &'static str,
    mut turn: impl FnMut(T, More<'_, T>) -> ControlFlow<()> + Send + 'static,
) -> io::Result<Sender<T>> {
    let (sender, mut queue) = mpsc::unbounded_channel();
    platform::threads::spawn(name, async move {
        while let Some(first) = queue.recv().await {
            if turn(first, &mut || queue.try_recv().ok()).is_break() {
                return;
            }
        }
    })?;
    Ok(sender)
}

/// Milliseconds since 1970, by this machine's clock.
pub(crate) fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
