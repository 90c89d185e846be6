//! Chooses the objects that a check reads: each new one once, and the older ones in turn.

use std::time::Duration;

use backup::folder::Entry;
use host_config::time::before;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The time in which the samples add up to the whole repository.
const PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// How far the reading has come. It moves with each object, so a check that fails leaves nothing to read again.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Position {
    /// The objects that the bucket has written before this time, by its clock, were read.
    since: Option<Timestamp>,
    /// The keys of those of that second that were read too.
    recent: Vec<String>,
    /// The key of the last old object that was read.
    after: String,
    /// The time up to which old objects were read. Each one stands for its share of [`PERIOD`].
    sampled: Option<Timestamp>,
}

/// An object to read, and the position after it.
pub(super) type Step<'a> = (&'a Entry, Position);

impl Position {
    /// The steps that are due, for all objects in the order of their keys. `listed` is the bucket's time of the listing.
    pub(super) fn steps<'a>(
        &mut self,
        objects: &'a [Entry],
        listed: Timestamp,
        now: Timestamp,
    ) -> Vec<Step<'a>> {
        let was_read = |object: &Entry| {
            self.since.is_some_and(|since| since.as_second() == object.modified.as_second())
                && self.recent.contains(&object.key)
        };
        let is_new = |object: &&Entry| Some(object.modified) >= self.since && !was_read(object);
        let (mut new, mut old): (Vec<_>, Vec<_>) = objects.iter().partition(is_new);
        new.sort_by_key(|object| object.modified);
        let start = old.partition_point(|object| object.key <= self.after);
        old.rotate_left(start);
        // A time in the future comes from a wrong clock.
        let sampled = self.sampled.filter(|time| *time <= now).unwrap_or(now);
        let mut sampled = sampled.max(before(now, PERIOD));
        self.sampled = Some(sampled);
        let mut next = self.clone();
        let mut steps = Vec::new();
        for object in new {
            // Objects with the same second may still appear.
            let second = Timestamp::from_second(object.modified.min(listed).as_second()).unwrap_or(listed);
            if next.since.replace(second) != Some(second) {
                next.recent.clear();
            }
            next.recent.push(object.key.clone());
            steps.push((object, next.clone()));
        }
        let total: u64 = objects.iter().map(|object| object.size).sum();
        for object in old {
            let share =
                u128::from(PERIOD.as_secs()) * u128::from(object.size) * 1000 / u128::from(total.max(1));
            let end = sampled.checked_add(Duration::from_millis(share.try_into().unwrap_or(u64::MAX)));
            let Some(end) = end.ok().filter(|end| *end <= now) else { break };
            sampled = end;
            next = Self { after: object.key.clone(), sampled: Some(sampled), ..next };
            steps.push((object, next.clone()));
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_objects_are_read_once_and_old_ones_once_in_the_period() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let days = |count: i64| at(count * 24 * 3600);
        let entry =
            |(key, second): (&str, i64)| Entry { key: key.into(), size: 1 << 20, modified: at(second) };
        let mut objects = [("a", 2), ("b", 9), ("c", 1), ("d", 9)].map(entry).to_vec();
        let mut position = Position::default();
        let mut read = |objects: &[Entry], now: Timestamp, limit: usize| {
            let mut keys = String::new();
            for (object, next) in position.steps(objects, now, now).into_iter().take(limit) {
                keys += &object.key;
                position = next;
            }
            keys
        };
        assert_eq!(read(&objects, at(9), 3), "cab");
        objects.push(entry(("e", 9)));
        assert_eq!(read(&objects, at(10), 9), "de");
        assert_eq!(
            [1, 6, 7, 7, 19, 31].map(|day| read(&objects, days(day), 9)),
            ["", "", "a", "", "bc", "de"]
        );
        assert_eq!(read(&objects, days(900), 9), "abcde");
        objects[2].modified = days(901);
        assert_eq!([(); 2].map(|()| read(&objects, days(901), 9)), ["c", ""]);
        objects[2].modified = days(902);
        assert_eq!(read(&objects, days(902), 9), "c", "the last one that was read is replaced");
    }

    #[test]
    fn sampling_goes_on_from_a_frozen_position() {
        let mut position: Position =
            serde_json::from_str(r#"{"since": "1970-01-02T00:00:00Z", "after": "ab/ab12"}"#).unwrap();
        let objects = [Entry { key: "data/cd/cd34".into(), size: 1, modified: Timestamp::UNIX_EPOCH }];
        let now = Timestamp::now();
        assert_eq!([now, now + PERIOD].map(|time| position.steps(&objects, time, time).len()), [0, 1]);
    }
}
