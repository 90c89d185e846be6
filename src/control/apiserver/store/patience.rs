//! Tells a member that is stuck from a store that is slow. A failover loses the outcome of the writes in flight, and
//! helps only if another member is faster. So an overdue request starts a race of reads between the members.
//!
//! Invariant: a member that answers reads about as fast as the others is given up only after [`MAX_ATTEMPT`].

use std::time::Duration;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};

/// The age of a request at which its member is tested.
const OVERDUE: Duration = Duration::from_secs(2);
/// The time limit of one attempt.
pub(super) const MAX_ATTEMPT: Duration = Duration::from_secs(15);
/// The interval between the tests of a member. All overdue requests share a result for this long.
const TEST_INTERVAL: Duration = Duration::from_secs(1);
/// The time by which a member's read begins before those of the others, and may end after them.
const HEAD_START: Duration = Duration::from_millis(500);

/// The time and the result of a member's last test.
#[derive(Default)]
pub(super) struct Patience(Mutex<Option<(Instant, bool)>>);

impl Patience {
    /// Returns when a request that begins now is to be given up. `test` finds out whether its member keeps up.
    pub(super) async fn until_exhausted<F: Future<Output = bool>>(&self, test: impl Fn() -> F) {
        sleep(OVERDUE).await;
        let tests = async { while tokio::join!(self.shared(&test), sleep(TEST_INTERVAL)).0 {} };
        // Boxed, or every request would carry this large and rarely used future.
        let _ = Box::pin(timeout(MAX_ATTEMPT - OVERDUE, tests)).await;
    }

    async fn shared<F: Future<Output = bool>>(&self, test: impl Fn() -> F) -> bool {
        let mut last = self.0.lock().await;
        if let Some((_, has_passed)) = last.filter(|(at, _)| at.elapsed() < TEST_INTERVAL) {
            return has_passed;
        }
        let has_passed = Box::pin(test()).await;
        *last = Some((Instant::now(), has_passed));
        has_passed
    }
}

/// Whether a member's read `own` succeeds in about twice the time of the fastest other member. `other` ends when one
/// of those has answered, with the time of its read.
pub(super) async fn wins_race(
    own: impl Future<Output = bool>,
    other: impl Future<Output = Duration>,
) -> bool {
    let outrun = async {
        sleep(HEAD_START).await;
        sleep(other.await.max(HEAD_START)).await;
    };
    tokio::select! {
        biased;
        has_answered = own => has_answered,
        () = outrun => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, future::join_all};
    use std::cell::Cell;

    const NEVER: u64 = 1_000_000;

    /// The seconds until a request is given up, if reads take these milliseconds on its member and on another.
    async fn patience(own: u64, succeeds: bool, other: u64) -> u64 {
        let read = |time| sleep(Duration::from_millis(time)).map(move |()| Duration::from_millis(time));
        let begun = Instant::now();
        Patience::default().until_exhausted(|| wins_race(read(own).map(|_| succeeds), read(other))).await;
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_is_given_up_early_only_if_it_fails_or_another_is_faster() {
        assert_eq!(patience(NEVER, true, 1).await, 3, "it gets no entries");
        assert_eq!(patience(2000, true, 1).await, 3, "it lags");
        assert_eq!(patience(0, false, NEVER).await, 3, "it has no leader");
        assert_eq!(patience(1, true, 1).await, 15, "only syncs are slow");
        assert_eq!(patience(4000, true, 2000).await, 15, "all members are distant");
        assert_eq!(patience(NEVER, true, NEVER).await, 15, "no other member answers");
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_requests_share_one_test() {
        let (patience, tests) = (Patience::default(), Cell::new(0));
        let test = || {
            tests.update(|count| count + 1);
            sleep(HEAD_START).map(|()| false)
        };
        join_all((0..100).map(|_| patience.until_exhausted(test))).await;
        assert_eq!(tests.get(), 1);
    }
}
