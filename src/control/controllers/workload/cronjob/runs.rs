//! Computes the due run and the next run of a CronJob.
//!
//! Invariants:
//! - Of several missed runs, only the latest is started.
//! - After the clock is set back, the schedule does not stall until the clock catches up. A run is repeated only if the
//!   step exceeds `MAX_CLOCK_SKEW`, and its Job was deleted.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp, tz::TimeZone};
use meta::rules::cron::Schedule;

/// A last run further in the future than this was recorded by a wrong clock.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(5);
/// More missed runs than this are worth a warning.
const MAX_MISSED_RUNS: usize = 100;

/// The evaluation of a schedule at one point in time.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Runs {
    /// The run to start now.
    pub(super) due: Option<Timestamp>,
    /// A run whose starting deadline has passed.
    pub(super) missed: Option<Timestamp>,
    /// Whether more than [`MAX_MISSED_RUNS`] runs were missed.
    pub(super) too_many: bool,
    /// The next run; `None` if the schedule matches no future time.
    pub(super) next: Option<Timestamp>,
}

/// Returns `written`, or `now` if `written` is so far in the future that the clock must have been set back.
pub(super) fn clamp_future_time(written: Timestamp, now: Timestamp) -> Timestamp {
    if written.duration_since(now) > MAX_CLOCK_SKEW { now } else { written }
}

/// Finds the runs after `last`. `deadline` is how late a run may start.
pub(super) fn runs(
    schedule: &Schedule,
    zone: &TimeZone,
    last: Timestamp,
    deadline: Option<Duration>,
    now: Timestamp,
) -> Runs {
    let next = schedule.next(now, zone);
    let Some(found) = schedule.latest(last, now, zone) else { return Runs { next, ..Runs::default() } };
    // Compare whole seconds; otherwise a deadline of zero would reject every run.
    if deadline.is_some_and(|most| now.duration_since(found).as_secs() > seconds(most)) {
        return Runs { missed: Some(found), next, ..Runs::default() };
    }
    let window = deadline.and_then(|most| now.checked_sub(SignedDuration::from_secs(seconds(most))).ok());
    let after = window.map_or(last, |begin| begin.max(last));
    let missed = std::iter::successors(schedule.next(after, zone), |run| schedule.next(*run, zone));
    let too_many = missed.take_while(|run| *run <= now).take(MAX_MISSED_RUNS + 1).count() > MAX_MISSED_RUNS;
    Runs { due: Some(found), too_many, next, ..Runs::default() }
}

fn seconds(duration: Duration) -> i64 {
    // The cap exceeds any real deadline and keeps timestamp arithmetic from overflowing.
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX).min(100_000_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::testing::at;

    #[test]
    fn due_and_missed_runs() {
        let check =
            |schedule: &str, last: &str, deadline: Option<u64>, now: &str, expect: (&str, &str, bool)| {
                let schedule = Schedule::parse(schedule).unwrap();
                let deadline = deadline.map(Duration::from_secs);
                let found = runs(&schedule, &TimeZone::UTC, at(last), deadline, at(now));
                let text = |time: Option<Timestamp>| time.map(|t| t.to_string()).unwrap_or_default();
                let found = (text(found.due), text(found.missed), found.too_many);
                assert_eq!(found, (expect.0.to_owned(), expect.1.to_owned(), expect.2), "{last} {now}");
            };
        let noon = "2026-01-01T12:00:00Z";
        check("* * * * *", noon, None, "2026-01-01T12:00:59Z", ("", "", false));
        check("* * * * *", noon, None, "2026-01-01T12:01:00Z", ("2026-01-01T12:01:00Z", "", false));
        check("* * * * *", noon, Some(0), "2026-01-01T12:01:00.4Z", ("2026-01-01T12:01:00Z", "", false));
        check("* * * * *", noon, Some(10), "2026-01-01T12:01:30Z", ("", "2026-01-01T12:01:00Z", false));
        check("* * * * *", noon, None, "2026-01-01T12:09:30Z", ("2026-01-01T12:09:00Z", "", false));
        check("* * * * *", noon, None, "2026-01-03T12:00:30Z", ("2026-01-03T12:00:00Z", "", true));
        check("* * * * *", noon, Some(200), "2026-01-03T12:00:30Z", ("2026-01-03T12:00:00Z", "", false));
        check("0 0 31 2 *", noon, None, "2027-01-01T12:00:00Z", ("", "", false));
    }

    #[test]
    fn clocks_that_were_put_back() {
        let check = |written: &str, expect: &str| {
            assert_eq!(clamp_future_time(at(written), at("2026-01-01T12:00:00Z")), at(expect), "{written}");
        };
        check("2026-01-01T11:00:00Z", "2026-01-01T11:00:00Z");
        check("2026-01-01T12:03:00Z", "2026-01-01T12:03:00Z");
        check("2027-01-01T12:00:00Z", "2026-01-01T12:00:00Z");
    }
}
