//! CronJob schedules: parsing of five fields or a macro such as `@daily`, and computing run times.
//!
//! Schedules match wall-clock time in their time zone. As upstream, a time that daylight saving skips has no
//! run, and a repeated time has two. Error messages are upstream's.

use jiff::{SignedDuration, Timestamp, civil::Date, tz::TimeZone};

/// A field's minimum, its maximum, and the names of its values starting at the minimum.
type Bounds = (u32, u32, &'static [&'static str]);

const FIELDS: [Bounds; 5] = [(0, 59, &[]), (0, 23, &[]), (1, 31, &[]), (1, 12, MONTHS), (0, 6, DAYS)];
const MONTHS: &[&str] = &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const DAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const MACROS: &[(&str, &str)] = &[
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

/// Days that are searched for a run: 29 February can be eight years away.
const MAX_SEARCH_DAYS: usize = 366 * 9;

/// A parsed cron schedule.
#[derive(Clone, Debug, PartialEq)]
pub struct Schedule {
    /// The time zone of the deprecated prefix syntax: `TZ=Europe/Rome 0 1 * * *`.
    zone: Option<TimeZone>,
    rule: Rule,
}

#[derive(Clone, Debug, PartialEq)]
enum Rule {
    /// `@every 90s`: the interval in seconds.
    Every(i64),
    Fields([Field; 5]),
}

/// The matching values of a field as a bit set, and whether the field is a plain `*`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Field {
    bits: u64,
    any: bool,
}

impl Field {
    fn has(self, number: impl Into<i64>) -> bool {
        self.bits >> number.into() & 1 == 1
    }
}

impl Schedule {
    /// Parses a cron schedule, including macros such as `@daily`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (zone, text) = match text.split_once(' ') {
            Some((zone, rest)) if zone.starts_with("TZ=") || zone.starts_with("CRON_TZ=") => {
                let name = zone.split_once('=').map_or("", |(_, name)| name);
                let known = crate::time::zone(name);
                let known = known.ok_or(format!("provided bad location {name}: unknown time zone {name}"))?;
                (Some(known), rest.trim())
            }
            _ => (None, text),
        };
        Ok(Self { zone, rule: rule(text)? })
    }

    /// The first run after `after`; `None` if the schedule never matches.
    #[must_use]
    pub fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let fields = match &self.rule {
            Rule::Every(seconds) => return after.checked_add(SignedDuration::from_secs(*seconds)).ok(),
            Rule::Fields(fields) => fields,
        };
        let zone = self.zone.as_ref().unwrap_or(zone);
        let from = minute(after) + 1;
        let mut day = Some(local(from, zone)?.date());
        for _ in 0..MAX_SEARCH_DAYS {
            let date = day?;
            if matches_date(fields, date) {
                let (start, end) = day_bounds(date, zone)?;
                if let Some(found) = (start.max(from)..end).find(|m| matches_minute(fields, *m, zone)) {
                    return instant(found);
                }
            }
            day = date.tomorrow().ok();
        }
        None
    }

    /// The last run that is later than `after` and no later than `until`.
    #[must_use]
    pub fn latest(&self, after: Timestamp, until: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let fields = match &self.rule {
            Rule::Every(seconds) => {
                let runs = until.duration_since(after).as_secs() / seconds;
                let last = after.checked_add(SignedDuration::from_secs(runs * seconds)).ok();
                return last.filter(|_| runs > 0);
            }
            Rule::Fields(fields) => fields,
        };
        let zone = self.zone.as_ref().unwrap_or(zone);
        let (from, to) = (minute(after) + 1, minute(until) + 1);
        let mut day = Some(local(to - 1, zone)?.date());
        for _ in 0..MAX_SEARCH_DAYS {
            let date = day?;
            let (start, end) = day_bounds(date, zone)?;
            if end <= from {
                return None;
            }
            if matches_date(fields, date)
                && let Some(found) =
                    (start.max(from)..end.min(to)).rev().find(|m| matches_minute(fields, *m, zone))
            {
                return instant(found);
            }
            day = date.yesterday().ok();
        }
        None
    }
}

/// Minutes since 1970.
fn minute(at: Timestamp) -> i64 {
    at.as_second().div_euclid(60)
}

fn instant(minute: i64) -> Option<Timestamp> {
    Timestamp::from_second(minute.checked_mul(60)?).ok()
}

fn local(minute: i64, zone: &TimeZone) -> Option<jiff::civil::DateTime> {
    instant(minute).map(|at| zone.to_datetime(at))
}

/// The start and end of a day in a time zone, in minutes since 1970.
fn day_bounds(date: Date, zone: &TimeZone) -> Option<(i64, i64)> {
    // Early offsets have seconds, so a day can begin within a minute. That minute belongs to the day before.
    let start =
        |date: Date| Some((date.to_zoned(zone.clone()).ok()?.timestamp().as_second() + 59).div_euclid(60));
    Some((start(date)?, start(date.tomorrow().ok()?)?))
}

/// Whether the schedule matches the date. If both day of month and day of week are restricted, either may
/// match.
fn matches_date([_, _, days, months, weekdays]: &[Field; 5], date: Date) -> bool {
    let by_day = days.has(date.day());
    let by_weekday = weekdays.has(date.weekday().to_sunday_zero_offset());
    let fits = if days.any || weekdays.any { by_day && by_weekday } else { by_day || by_weekday };
    months.has(date.month()) && fits
}

fn matches_minute([minutes, hours, ..]: &[Field; 5], minute: i64, zone: &TimeZone) -> bool {
    local(minute, zone).is_some_and(|time| minutes.has(time.minute()) && hours.has(time.hour()))
}

fn rule(text: &str) -> Result<Rule, String> {
    if let Some(duration) = text.strip_prefix("@every ") {
        let wrong = || format!("failed to parse duration {text}: time: invalid duration {duration:?}");
        return parse_interval(duration).map(Rule::Every).ok_or_else(wrong);
    }
    let named = MACROS.iter().find(|(name, _)| *name == text);
    if text.starts_with('@') && named.is_none() {
        return Err(format!("unrecognized descriptor: {text}"));
    }
    let words: Vec<&str> = named.map_or(text, |(_, fields)| fields).split_whitespace().collect();
    let [minutes, hours, days, months, weekdays] = words[..] else {
        return Err(format!("expected exactly 5 fields, found {}: [{}]", words.len(), words.join(" ")));
    };
    let [m, h, d, mo, w] = FIELDS;
    Ok(Rule::Fields([
        field(minutes, m)?,
        field(hours, h)?,
        field(days, d)?,
        field(months, mo)?,
        field(weekdays, w)?,
    ]))
}

/// Parses a Go duration (`1h30m`, `90s`) to seconds, with a minimum of one.
fn parse_interval(duration: &str) -> Option<i64> {
    let seconds = go_duration::seconds(duration).filter(|_| duration.is_ascii())?;
    // Cap at about a century, which is effectively never and cannot overflow.
    Some(seconds.clamp(1.0, 3e9) as i64)
}

fn field(text: &str, bounds: Bounds) -> Result<Field, String> {
    let mut field = Field { bits: 0, any: false };
    for part in text.split(',') {
        let part = range(part, bounds)?;
        field = Field { bits: field.bits | part.bits, any: field.any || part.any };
    }
    Ok(field)
}

/// `N`, `N-M`, `*`, each also with a step: `*/5`.
fn range(range: &str, bounds: Bounds) -> Result<Field, String> {
    let (least, most, _) = bounds;
    let mut parts = range.split('/');
    let (span, step) = (parts.next().unwrap_or_default(), parts.next());
    if parts.next().is_some() {
        return Err(format!("too many slashes: {range}"));
    }
    let mut ends = span.split('-');
    let low = ends.next().unwrap_or_default();
    let (start, end) = match (low, ends.next()) {
        ("*" | "?", _) => (least, most),
        (low, None) => {
            let start = number(low, bounds)?;
            (start, if step.is_some() { most } else { start })
        }
        (low, Some(high)) => (number(low, bounds)?, number(high, bounds)?),
    };
    if ends.next().is_some() {
        return Err(format!("too many hyphens: {range}"));
    }
    let step = step.map(|step| number(step, (0, 0, &[]))).transpose()?.unwrap_or(1);
    if start < least {
        Err(format!("beginning of range ({start}) below minimum ({least}): {range}"))
    } else if end > most {
        Err(format!("end of range ({end}) above maximum ({most}): {range}"))
    } else if start > end {
        Err(format!("beginning of range ({start}) beyond end of range ({end}): {range}"))
    } else if step == 0 {
        Err(format!("step of range should be a positive number: {range}"))
    } else {
        let bits = (start..=end).step_by(step as usize).fold(0, |bits, n| bits | 1 << n);
        Ok(Field { bits, any: matches!(low, "*" | "?") && step == 1 })
    }
}

fn number(text: &str, (least, _, names): Bounds) -> Result<u32, String> {
    if let Some(place) = (least..).zip(names).find(|(_, name)| text.eq_ignore_ascii_case(name)) {
        return Ok(place.0);
    }
    let invalid =
        |_| format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: invalid syntax");
    text.parse().map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_schedules() {
        let check = |schedule: &str, expect: &str| {
            assert_eq!(Schedule::parse(schedule), Err(expect.to_owned()), "{schedule}");
        };
        check("* * * *", "expected exactly 5 fields, found 4: [* * * *]");
        check("60 * * * *", "end of range (60) above maximum (59): 60");
        check("* * 0 * *", "beginning of range (0) below minimum (1): 0");
        check("5-1 * * * *", "beginning of range (5) beyond end of range (1): 5-1");
        check("*/0 * * * *", "step of range should be a positive number: */0");
        check("x * * * *", "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax");
        check("1/2/3 * * * *", "too many slashes: 1/2/3");
        check("1-2-3 * * * *", "too many hyphens: 1-2-3");
        check("@often", "unrecognized descriptor: @often");
        check("@every 5x", "failed to parse duration @every 5x: time: invalid duration \"5x\"");
        check("TZ=Mars 0 * * * *", "provided bad location Mars: unknown time zone Mars");
    }

    #[test]
    fn runs() {
        let check = |schedule: &str, zone: &str, after: &str, expect: &[&str]| {
            let (found, zone) = (Schedule::parse(schedule).unwrap(), crate::time::zone(zone).unwrap());
            let first: Timestamp = after.parse().unwrap();
            let mut last = first;
            for time in expect {
                let time: Timestamp = time.parse().unwrap();
                assert_eq!(found.next(last, &zone), Some(time), "{schedule} after {last}");
                assert_eq!(found.latest(first, time, &zone), Some(time), "{schedule} until {time}");
                let before = time - SignedDuration::from_secs(1);
                let previous = Some(last).filter(|last| *last != first);
                assert_eq!(found.latest(first, before, &zone), previous, "{schedule} until {before}");
                last = time;
            }
            if expect.is_empty() {
                assert_eq!(found.next(first, &zone), None, "{schedule}");
                let later = "2030-01-01T00:00:00Z".parse().unwrap();
                assert_eq!(found.latest(first, later, &zone), None, "{schedule}");
            }
        };
        let noon = "2026-01-01T12:00:00Z";
        check("* * * * *", "UTC", noon, &["2026-01-01T12:01:00Z", "2026-01-01T12:02:00Z"]);
        check("*/5 0-6,22 1 jan-MAR ?", "UTC", noon, &["2026-01-01T22:00:00Z", "2026-01-01T22:05:00Z"]);
        check("5/20 * * * *", "UTC", noon, &["2026-01-01T12:05:00Z", "2026-01-01T12:25:00Z"]);
        check("@hourly", "UTC", noon, &["2026-01-01T13:00:00Z"]);
        check("@every 1h30m", "UTC", noon, &["2026-01-01T13:30:00Z", "2026-01-01T15:00:00Z"]);
        check("0 0 29 2 *", "UTC", noon, &["2028-02-29T00:00:00Z"]);
        check("0 0 31 2 *", "UTC", noon, &[]);
        // With both day of month and day of week, either matches: Friday the 2nd, Monday the 5th.
        check("0 0 2 * MON", "UTC", noon, &["2026-01-02T00:00:00Z", "2026-01-05T00:00:00Z"]);
        // With `*` as the day of week, the stepped day of month must match.
        check("0 0 */2 * *", "UTC", noon, &["2026-01-03T00:00:00Z"]);
        check("30 9 * * *", "Asia/Kolkata", noon, &["2026-01-02T04:00:00Z"]);
        check("TZ=Asia/Kolkata 30 9 * * *", "UTC", noon, &["2026-01-02T04:00:00Z"]);
        // Clocks go from 2:00 to 3:00 on 29 March: there is no 2:30.
        let spring = "2026-03-28T12:00:00Z";
        check("30 2 * * *", "Europe/Rome", spring, &["2026-03-30T00:30:00Z"]);
        check("0 3 * * *", "Europe/Rome", spring, &["2026-03-29T01:00:00Z"]);
        // Rome was 49 minutes and 56 seconds ahead of UTC.
        check("59 * 19 1 *", "Europe/Rome", "1800-01-01T00:00:00Z", &["1800-01-19T00:10:00Z"]);
        // Clocks go from 3:00 back to 2:00 on 25 October: 2:30 occurs twice.
        let autumn = "2026-10-24T12:00:00Z";
        check("30 2 * * *", "Europe/Rome", autumn, &["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z"]);
    }

    #[test]
    fn fuzz_cron() {
        let seeds = [
            "*/5 1-3,7 ? jan-dec/2 mon",
            "TZ=Europe/Rome 30 2 * * *",
            "0 0 29 2 *",
            "@daily",
            "@every 1h1.5s",
        ];
        support::fuzz::text(seeds, |text| {
            let Ok(schedule) = Schedule::parse(text) else { return };
            let now = "2026-03-28T12:00:30Z".parse().unwrap();
            for after in [now, Timestamp::MIN, Timestamp::MAX] {
                if let Some(next) = schedule.next(after, &TimeZone::UTC) {
                    assert_eq!(schedule.latest(after, next, &TimeZone::UTC), Some(next));
                }
            }
        });
    }
}
