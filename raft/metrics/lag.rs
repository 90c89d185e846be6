//! How far members are behind the committed log, in entries and in time.
//!
//! Invariant: a member's time is the age of the oldest committed entry that it lacks. So a member that keeps up under
//! any load has none, and that of a stuck member grows, also if it lacks only one entry.

use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// The most samples that are kept for a member. Later entries count as committed at the time of the last one.
const MAX_SAMPLES: usize = 600;

/// One member's distance from the commit index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lag {
    pub(crate) entries: u64,
    pub(crate) time: Duration,
}

/// The backlogs of the members that this member observes.
#[derive(Default)]
pub(crate) struct Lags(Mutex<State>);

#[derive(Default)]
struct State {
    /// The commit index of the last sample.
    committed: Option<u64>,
    backlogs: BTreeMap<u64, Backlog>,
}

struct Backlog {
    /// The index that the member has reached.
    reached: u64,
    /// The commit indexes beyond it, each with the time at which it was first seen.
    samples: VecDeque<(u64, Instant)>,
}

impl Lags {
    /// Records the commit index, and each member's ID with the index that it has reached. Returns their lags, and
    /// forgets other members. A new leader knows no index of a silent member, whose lag then counts from the election.
    pub(crate) fn sample(
        &self,
        committed: u64,
        members: impl IntoIterator<Item = (u64, Option<u64>)>,
        now: Instant,
    ) -> BTreeMap<u64, Lag> {
        let mut state = self.0.lock();
        let start = state.committed.replace(committed).unwrap_or(committed);
        let mut known = std::mem::take(&mut state.backlogs);
        let mut lags = BTreeMap::new();
        for (id, reached) in members {
            let mut backlog =
                known.remove(&id).unwrap_or(Backlog { reached: start, samples: VecDeque::new() });
            backlog.reached = reached.unwrap_or(backlog.reached);
            lags.insert(id, backlog.update(committed, now));
            state.backlogs.insert(id, backlog);
        }
        lags
    }
}

impl Backlog {
    fn update(&mut self, committed: u64, now: Instant) -> Lag {
        let is_full = self.samples.len() >= MAX_SAMPLES;
        match self.samples.back_mut() {
            Some((last, _)) if is_full || *last >= committed => *last = committed.max(*last),
            _ => self.samples.push_back((committed, now)),
        }
        self.samples.retain(|(index, _)| *index > self.reached);
        let time = self.samples.front().map_or(Duration::ZERO, |(_, since)| now - *since);
        Lag { entries: committed.saturating_sub(self.reached), time }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The entries and seconds of a member's lag after samples of the commit index and of its own, one a second.
    fn lag(samples: impl IntoIterator<Item = (u64, Option<u64>)>) -> (u64, u64) {
        let (lags, start) = (Lags::default(), Instant::now());
        let sample = |((committed, reached), second)| {
            lags.sample(committed, [(7, reached)], start + Duration::from_secs(second))[&7]
        };
        let all: Vec<Lag> = samples.into_iter().zip(0..).map(sample).collect();
        assert!(lags.0.lock().backlogs[&7].samples.len() <= MAX_SAMPLES);
        all.last().map(|lag| (lag.entries, lag.time.as_secs())).unwrap()
    }

    #[test]
    fn the_time_is_the_age_of_the_oldest_missing_entry() {
        assert_eq!(lag([(5, Some(5)); 30]), (0, 0), "idle");
        assert_eq!(lag((1..30).map(|n| (n * 1000, Some(n * 1000 - 50)))), (50, 0), "busy");
        assert_eq!(lag([(6, Some(5)); 31]), (1, 30), "stuck");
        assert_eq!(lag((0..=40).map(|n| (n * 10, Some(n * 5)))), (200, 19), "half as fast");
        assert_eq!(lag((0..=5000).map(|n| (n + 6, Some(5)))), (5001, 5000), "stuck for long");
        assert_eq!(lag([(6, Some(5)), (7, Some(5)), (8, Some(8))]), (0, 0), "caught up");
        assert_eq!(lag([(900, None), (901, None), (903, None)]), (3, 1), "silent since the election");
    }

    #[test]
    fn a_member_that_is_no_longer_observed_is_forgotten() {
        let (lags, start) = (Lags::default(), Instant::now());
        lags.sample(9, [(7, Some(1))], start);
        assert!(lags.sample(9, [], start).is_empty());
        let later = lags.sample(9, [(7, Some(1))], start + Duration::from_secs(60));
        assert_eq!(later[&7], Lag { entries: 8, time: Duration::ZERO });
    }
}
