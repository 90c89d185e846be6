//! Waits for a condition. An attempt fails while it is not met. One that can also end the wait with an error returns
//! `Ok(Err(error))`.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{Error, Result, StepProgress};

/// The pause between attempts that cost little.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of [`wait`].
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Polls `check` until it succeeds or times out. Its errors are shown as progress notes.
pub async fn wait<T>(
    what: &str,
    hint: &str,
    progress: &mut StepProgress,
    check: impl AsyncFnMut() -> std::result::Result<T, String>,
) -> Result<T> {
    let mut done = poll(what, WAIT_TIMEOUT, INTERVAL, progress, check).await;
    if let Err(Error::Late { hint: why, .. }) = &mut done {
        *why = format!("{why}; {hint}");
    }
    done
}

/// As [`wait`], with the caller's time limit and interval.
pub async fn poll<T>(
    what: &str,
    limit: Duration,
    interval: Duration,
    progress: &mut StepProgress,
    mut check: impl AsyncFnMut() -> std::result::Result<T, String>,
) -> Result<T> {
    let attempt = async || check().await.inspect_err(|why| progress.waiting(why));
    let late = |hint| Error::Late { what: what.into(), seconds: limit.as_secs(), hint };
    retry(limit, interval, attempt).await.map_err(late)
}

/// Repeats `attempt` until it succeeds, or returns its first error after `limit`.
pub async fn retry<T, E>(
    limit: Duration,
    interval: Duration,
    mut attempt: impl AsyncFnMut() -> std::result::Result<T, E>,
) -> std::result::Result<T, E> {
    let begun = Instant::now();
    loop {
        match attempt().await {
            Err(_) if begun.elapsed() < limit => {}
            done => return done,
        }
        sleep(interval).await;
    }
}

/// As [`retry`], for a thread that may block.
pub fn retry_blocking<T, E>(
    limit: Duration,
    interval: Duration,
    mut attempt: impl FnMut() -> std::result::Result<T, E>,
) -> std::result::Result<T, E> {
    let begun = std::time::Instant::now();
    loop {
        match attempt() {
            Err(_) if begun.elapsed() < limit => std::thread::sleep(interval),
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_poll_ends_with_its_result_or_its_last_reason() {
        for (limit, expect) in
            [(Duration::MAX, "done"), (Duration::ZERO, "timed out after 0 s waiting for it: busy")]
        {
            let mut answers = vec![Ok("done".to_owned()), Err("busy".to_owned())];
            let mut progress = crate::Steps::quiet().progress();
            let done =
                poll("it", limit, Duration::ZERO, &mut progress, async || answers.pop().unwrap()).await;
            assert_eq!(done.unwrap_or_else(|error| error.to_string()), expect);
        }
    }
}
