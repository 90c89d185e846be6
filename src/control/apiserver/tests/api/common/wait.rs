//! Polling helpers for the delayed effects of a write, in a watch cache or a controller.

use std::time::{Duration, Instant};

/// Time limit of a wait, which may span several synced writes on a busy disk.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Repeats `attempt` until it succeeds. After `TIMEOUT`, panics with the error of the last attempt.
pub async fn eventually<T>(attempt: impl AsyncFn() -> Result<T, String>) -> T {
    let begun = Instant::now();
    loop {
        match attempt().await {
            Ok(found) => return found,
            Err(last) => assert!(begun.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {last}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until a condition holds.
pub async fn until(holds: impl AsyncFn() -> bool) {
    eventually(async || if holds().await { Ok(()) } else { Err("the condition".into()) }).await;
}
