//! Repeats the setup of a volume while a master fills or moves it. The wait is part of the application's downtime.
//!
//! A node may not watch PersistentVolumes, so this polls. It does so quickly only at first, and after a master has
//! changed a folder of this node, which it does shortly before it releases the volume.

use std::time::Duration;

use tokio::{sync::Notify, time::Instant};

use crate::{Error, error::Result};

const FAST_INTERVAL: Duration = Duration::from_millis(300);
const FAST_PERIOD: Duration = Duration::from_secs(15);
const SLOW_INTERVAL: Duration = Duration::from_secs(3);
/// A wait that is shorter than this is normal, and causes no warning.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// Repeats `attempt` as long as its volume is busy, and passes the reason to `report` from time to time.
pub(super) async fn retry_while_busy<T, F: Future<Output = Result<T>>>(
    changes: &Notify,
    attempt: impl Fn() -> F,
    report: impl Fn(&Error),
) -> Result<T> {
    let mut fast_until = Instant::now() + FAST_PERIOD;
    let mut report_at = Instant::now() + QUIET_PERIOD;
    loop {
        let changed = changes.notified();
        let error = match attempt().await {
            Err(error) if error.is_volume_busy() => error,
            done => return done,
        };
        let now = Instant::now();
        if now >= report_at {
            report(&error);
            report_at = now + SLOW_INTERVAL;
        }
        let pause = if now < fast_until { FAST_INTERVAL } else { SLOW_INTERVAL };
        if tokio::time::timeout(pause, changed).await.is_ok() {
            fast_until = Instant::now() + FAST_PERIOD;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_is_cheap_and_ends_soon_after_the_switch() {
        let changes = Notify::new();
        let relabelled = Instant::now() + Duration::from_secs(601);
        let released = relabelled + Duration::from_millis(3100);
        let attempts = Cell::new(0);
        let attempt = || async {
            attempts.set(attempts.get() + 1);
            if Instant::now() < released {
                Err(volume_node::Error::Busy("busy".into()).into())
            } else {
                Ok(())
            }
        };
        let master = async {
            tokio::time::sleep_until(relabelled).await;
            changes.notify_waiters();
        };
        tokio::join!(retry_while_busy(&changes, attempt, |_| ()), master).0.unwrap();
        assert!(released.elapsed() <= FAST_INTERVAL && attempts.get() < 300, "{}", attempts.get());
    }
}
