//! Parsing and formatting of times and durations on the command line.

use std::{str::FromStr, time::Duration};

use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use serde::{Deserialize, Serialize};

/// A duration in Go's notation, such as `1h30m`, in which days and weeks are units too.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct Period {
    text: String,
    pub duration: Duration,
}

impl FromStr for Period {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(Self { duration: duration(text)?, text: text.into() })
    }
}

impl TryFrom<String> for Period {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Period> for String {
    fn from(period: Period) -> Self {
        period.text
    }
}

/// Parses a duration. Weeks come first, then days, then Go's units.
fn duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid duration {text:?}: expected for example 90s, 1h30m, 7d or 2w");
    let (mut rest, mut total) = (text, Duration::ZERO);
    for (unit, days) in [('w', 7), ('d', 1)] {
        if let Some((number, tail)) = rest.split_once(unit) {
            let is_number = number.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
            let hours = serve::flags::duration(&format!("{number}h")).ok().filter(|_| is_number);
            total = total.saturating_add(hours.ok_or_else(invalid)?.saturating_mul(days * 24));
            rest = tail;
        }
    }
    if rest.is_empty() && !text.is_empty() {
        return Ok(total);
    }
    Ok(total.saturating_add(serve::flags::duration(rest).map_err(|_| invalid())?))
}

/// Parses `text` as a time with a UTC offset, as a local time in `zone`, or as a duration before `now`.
pub fn parse(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, String> {
    let ago = || duration(text).ok().map(|duration| before(now, duration));
    let local = || zone.to_timestamp(text.parse::<DateTime>().ok()?).ok();
    match text.parse().ok().or_else(ago).or_else(local) {
        Some(time) if time <= now => Ok(time),
        Some(time) => Err(format!("{time} is in the future: it is {now:.0} now")),
        None => Err("expected a time such as 2026-11-25T17:40:00Z or \"2026-11-25 18:40\" (this host's time zone), or a \
                     duration such as 90m"
            .into()),
    }
}

/// `time` minus `duration`, but not before 1970.
pub fn before(time: Timestamp, duration: Duration) -> Timestamp {
    time.checked_sub(duration).unwrap_or_default().max(Timestamp::UNIX_EPOCH)
}

/// The age of `time`, in a readable unit.
pub fn age(time: Timestamp, now: Timestamp) -> String {
    match (now.as_second() - time.as_second()).max(0) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_and_weeks_are_units() {
        for (text, hours) in [("0", 0), ("7d", 168), ("1.5d", 36), ("2w", 336), ("1w1d1h", 193), ("120m", 2)]
        {
            assert_eq!(duration(text), Ok(Duration::from_secs(hours * 3600)), "{text}");
        }
        for text in ["", "d", "7", "7days", "1h2d", "1d1w", "-1d", "daily"] {
            assert!(duration(text).unwrap_err().contains("7d"), "{text}");
        }
    }

    #[test]
    fn times_are_absolute_local_or_relative() {
        let (now, zone) = ("2026-11-25T18:00:00Z".parse().unwrap(), TimeZone::fixed(jiff::tz::offset(1)));
        let read = |text: &str| parse(text, now, &zone).map(|time| time.to_string());
        for text in ["2026-11-25T17:40:00Z", "2026-11-25T12:40:00-05:00", "2026-11-25 18:40", "20m"] {
            assert_eq!(read(text).as_deref(), Ok("2026-11-25T17:40:00Z"), "{text}");
        }
        assert_eq!(read("99999999999h").as_deref(), Ok("1970-01-01T00:00:00Z"));
        assert!(read("2026-11-25T18:00:01Z").unwrap_err().contains("in the future"));
        for text in ["", "yesterday", "-5m", "18:40"] {
            assert!(read(text).unwrap_err().starts_with("expected"), "{text}");
        }
    }

    #[test]
    fn fuzz_periods() {
        support::fuzz::text(["1w1.5d1h30m", "2026-11-25T12:40:00-05:00", "2026-11-25 18:40"], |text| {
            let now = Timestamp::constant(1_800_000_000, 0);
            match parse(text, now, &TimeZone::UTC) {
                Ok(time) => assert!(time <= now, "{}", age(time, now)),
                Err(_) => assert!(duration(text).is_err()),
            }
        });
    }
}
