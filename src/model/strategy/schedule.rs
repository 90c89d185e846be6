//! Validation of a CronJob's schedule and time zone.

use super::rules::{self, Check, Rule};
use api::{
    Object,
    meta::field::{FieldError, Path},
    rules::cron::Schedule,
};

const RULES: &[Check] = &[
    ("spec.startingDeadlineSeconds", Rule::NotNegative),
    ("spec.concurrencyPolicy", Rule::OneOf(&["Allow", "Forbid", "Replace"])),
    ("spec.successfulJobsHistoryLimit", Rule::NotNegative),
    ("spec.failedJobsHistoryLimit", Rule::NotNegative),
];

/// Maximum length of a CronJob's name, which leaves space for the time suffix of its Jobs' names.
const MAX_NAME_LEN: usize = 52;

/// Validates a CronJob's schedule and time zone. A time zone inside the schedule is allowed only if the old
/// object had one.
pub(super) fn validate(new: &Object, old: Option<&Object>) -> Vec<FieldError> {
    let spec = Path::new("spec");
    let (schedule, at) = (new.str_at("spec.schedule"), spec.child("schedule"));
    let zoned = |schedule: &str| schedule.contains("TZ");
    let kept = old.is_some_and(|old| zoned(old.str_at("spec.schedule")));
    let mut errors = rules::validate(RULES, new, old);
    if old.is_none() && new.name().len() > MAX_NAME_LEN {
        let path = Path::new("metadata").child("name");
        errors.push(FieldError::invalid(&path, new.name(), "must be no more than 52 characters"));
    }
    if schedule.is_empty() {
        errors.push(FieldError::required(&at, ""));
    } else if let Err(why) = Schedule::parse(schedule) {
        errors.push(FieldError::invalid(&at, schedule, why));
    }
    let zone = new.get("spec.timeZone").filter(|zone| !zone.is_null());
    if zoned(schedule) && !kept {
        let why = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
        errors.push(FieldError::invalid(&at, schedule, why));
    } else if zoned(schedule) && zone.is_some() {
        let why = "cannot use both timeZone field and TZ or CRON_TZ in schedule";
        errors.push(FieldError::invalid(&at, schedule, why));
    }
    let unchanged = old.is_some_and(|old| old.get("spec.timeZone") == zone);
    if let Some(zone) = zone.and_then(|zone| zone.as_str()).filter(|_| !unchanged)
        && let Some(why) = unknown_zone(zone)
    {
        errors.push(FieldError::invalid(&spec.child("timeZone"), zone, why));
    }
    errors
}

/// Why a time zone cannot be used.
fn unknown_zone(zone: &str) -> Option<String> {
    if zone.is_empty() {
        Some("timeZone must be nil or non-empty string".to_owned())
    } else if zone.eq_ignore_ascii_case("local") {
        let list = "https://www.iana.org/time-zones";
        Some(format!("timeZone must be an explicit time zone as defined in {list}"))
    } else if api::meta::time::zone(zone).is_none() {
        Some(format!("unknown time zone {zone}"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn time_zones() {
        let job = |schedule: &str, zone: &str| {
            Object::try_from(json!({"spec": {"schedule": schedule, "timeZone": zone}})).unwrap()
        };
        let check = |new: &Object, old: Option<&Object>, expect: &[&str]| {
            let errors: Vec<_> = validate(new, old).iter().map(ToString::to_string).collect();
            assert_eq!(errors, expect);
        };
        check(&job("* * * * *", "Etc/UTC"), None, &[]);
        check(&job("* * * * *", "US/Pacific"), None, &[]);
        let wrong = job("* * * * *", "Atlantis/Capital Town");
        let text = "spec.timeZone: Invalid value: \"Atlantis/Capital Town\": unknown time zone Atlantis/Capital Town";
        check(&wrong, None, &[text]);
        check(&wrong, Some(&wrong), &[]);
        let mut old = job("TZ=UTC * * * * *", "");
        old.remove("spec.timeZone");
        let text = "spec.schedule: Invalid value: \"TZ=UTC * * * * *\": cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
        check(&old, None, &[text]);
        check(&old, Some(&old), &[]);
    }
}
