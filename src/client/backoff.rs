//! The back-off of a broken watch: client-go's, with a lower cap.

use kube::runtime::{utils::Backoff, watcher::DefaultBackoff};
use std::time::Duration;

/// The longest pause. With client-go's minute, a node that is back from a partition is Ready long before its proxy has
/// current routes and endpoints.
const LONGEST: Duration = Duration::from_secs(8);

/// Pauses between the attempts of a watch.
#[derive(Default)]
pub struct WatchBackoff(DefaultBackoff);

impl Iterator for WatchBackoff {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        // The cap has a jitter of its own, or all clients would return at once.
        Some(self.0.next()?.min(LONGEST.mul_f64(rand::random_range(0.5..=1.0))))
    }
}

impl Backoff for WatchBackoff {
    fn reset(&mut self) {
        self.0.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_the_cap_and_never_end() {
        let pauses: Vec<Duration> = WatchBackoff::default().take(100).collect();
        assert_eq!(pauses.len(), 100);
        assert!(pauses[0] < LONGEST / 2, "{pauses:?}");
        assert!(pauses[10..].iter().all(|pause| (LONGEST / 2..=LONGEST).contains(pause)), "{pauses:?}");
    }
}
