//! The flags of automatic compaction.

use super::{FlagError, Flags, duration, invalid_flag};
use std::time::Duration;

/// How much history automatic compaction keeps.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Retention {
    /// All of it: only clients compact. The history therefore counts against the quota.
    Off,
    /// As much as fits the quota, which also limits the following two.
    Quota,
    /// This number of revisions.
    Revisions(i64),
    /// The revisions younger than this.
    Age(Duration),
}

pub(super) fn retention(flags: &Flags) -> Result<Retention, FlagError> {
    let Some(text) = flags.auto_compaction_retention.as_deref() else { return Ok(Retention::Quota) };
    let number = text.parse::<u64>().ok();
    let retention = match (flags.auto_compaction_mode.as_str(), number) {
        (_, Some(0)) => Retention::Off,
        ("revision", Some(number)) => Retention::Revisions(i64::try_from(number).unwrap_or(i64::MAX)),
        ("revision", None) => {
            return invalid_flag("auto-compaction-retention", "must be a number of revisions");
        }
        // A number alone means hours, as in etcd.
        (_, Some(hours)) => Retention::Age(Duration::from_secs(hours.saturating_mul(3600))),
        (_, None) => match duration(text) {
            Ok(age) => Retention::Age(age),
            Err(problem) => return invalid_flag("auto-compaction-retention", problem),
        },
    };
    Ok(retention)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_read_as_etcd_reads_it() {
        let check = |args: &str, expect: Retention| {
            assert_eq!(retention(&Flags::parsed(args).unwrap()).unwrap(), expect, "{args}");
        };
        check("", Retention::Quota);
        check("--auto-compaction-retention=0", Retention::Off);
        check("--auto-compaction-retention=2", Retention::Age(Duration::from_secs(7200)));
        check("--auto-compaction-retention=5m", Retention::Age(Duration::from_secs(300)));
        check("--auto-compaction-mode=revision --auto-compaction-retention=9", Retention::Revisions(9));
    }
}
