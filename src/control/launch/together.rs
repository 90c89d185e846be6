//! The lifecycle of the components in one process.
//!
//! Invariants:
//! - When one component exits, all are stopped.
//! - Components stop one at a time in reverse order, so the store outlives the API server, and the API server
//!   outlives the controllers.

use futures::future::{FutureExt, select_all};
use tokio_util::sync::CancellationToken;

/// Starts the components, and stops them when one exits or `stop` completes. Returns whether all exited without an
/// error. `start` returns a future of that for one component, which must run also while the future is not polled.
pub async fn run_together<C, E, F: Future<Output = bool>>(
    components: Vec<C>,
    start: impl Fn(C, CancellationToken) -> Result<F, E>,
    stop: impl Future<Output = ()>,
) -> Result<bool, E> {
    let mut running = Vec::new();
    for component in components {
        let stop = CancellationToken::new();
        running.push((start(component, stop.clone())?.shared(), stop));
    }
    tokio::select! {
        () = stop => {}
        _ = select_all(running.iter().map(|(exit, _)| exit.clone())) => {}
    }
    let mut success = true;
    for (exit, stop) in running.into_iter().rev() {
        stop.cancel();
        success &= exit.await;
    }
    Ok(success)
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future::pending};

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_failure_stops_the_others_in_reverse_order() {
        let (exits, mut order) = mpsc::unbounded_channel();
        let start = |name: &'static str, stop: CancellationToken| {
            let exits = exits.clone();
            let task = tokio::spawn(async move {
                if name != "failing" {
                    stop.cancelled().await;
                }
                exits.send(name).unwrap();
                name != "failing"
            });
            Ok::<_, Infallible>(task.map(Result::unwrap))
        };
        assert_eq!(run_together(vec!["first", "failing", "last"], start, pending()).await, Ok(false));
        let order: Vec<_> = std::iter::from_fn(|| order.try_recv().ok()).collect();
        assert_eq!(order, ["failing", "last", "first"]);
    }
}
