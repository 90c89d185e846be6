//! The start times of the masters' problems. Each master's agent records them locally, because the store
//! cannot record when it lost its quorum.
//!
//! All times are from this host's clock. A start time is that of the last probe before the change, or of the
//! first probe after a boot.

use std::collections::BTreeMap;

use host_base::Result;
use jiff::Timestamp;
use machine::records::Record;
use serde::{Deserialize, Serialize};

/// The file is on tmpfs, because it is written every few seconds.
pub(crate) const FILE: &str = "/run/trireme-history.json";
/// After this many seconds without a probe, the history is stale.
const STALE_AFTER_SECONDS: i64 = 120;

/// A condition that a probe can find.
#[derive(Clone, Copy, Debug)]
pub(super) enum Finding<'a> {
    /// The master of this name is not ready.
    NotReady(&'a str),
    /// The number of store members that respond.
    Members(usize),
    Alarm(&'a str),
    /// The endpoint does not answer.
    NoApi,
}

impl Finding<'_> {
    fn key(self) -> String {
        match self {
            Self::NotReady(name) => format!("not ready: {name}"),
            Self::Members(count) => format!("members: {count}"),
            Self::Alarm(alarm) => format!("alarm: {alarm}"),
            Self::NoApi => "no API".into(),
        }
    }
}

/// The findings of the last probe, each with its start time.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct History {
    /// The time of the last probe.
    #[serde(rename = "looked")]
    pub(super) probed_at: Option<Timestamp>,
    findings: BTreeMap<String, Timestamp>,
}

impl History {
    /// Reads the agent's history; empty if the agent has not run.
    pub(super) fn read() -> Self {
        Record::public(FILE).find().unwrap_or_default()
    }

    pub(super) fn write(&self) -> Result<()> {
        Record::public(FILE).write(self)
    }

    /// The start time of a current finding; `None` if the history is stale.
    pub(super) fn since(&self, finding: Finding<'_>, now: Timestamp) -> Option<Timestamp> {
        let probed_at = self
            .probed_at
            .filter(|probed_at| now.as_second() - probed_at.as_second() <= STALE_AFTER_SECONDS)?;
        Some(self.findings.get(&finding.key()).copied().unwrap_or(probed_at))
    }

    /// The history after another probe.
    pub(super) fn after(&self, found: &[Finding<'_>], now: Timestamp) -> Self {
        let begun = |finding: &Finding<'_>| (finding.key(), self.since(*finding, now).unwrap_or(now));
        Self { probed_at: Some(now), findings: found.iter().map(begun).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_keeps_its_start_time_while_it_persists() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let down = Finding::NotReady("m2");
        let check = |looks: &[(i64, bool)], now: i64, expect: Option<i64>| {
            let look = |history: History, (second, is_down): &(i64, bool)| {
                history.after(is_down.then_some(down).as_slice(), at(*second))
            };
            let history = looks.iter().fold(History::default(), look);
            assert_eq!(history.since(down, at(now)), expect.map(at), "{looks:?}");
        };
        check(&[], 5, None);
        check(&[(10, false)], 15, Some(10));
        check(&[(10, false), (20, true), (30, true)], 35, Some(10));
        check(&[(10, true), (20, true)], 25, Some(10));
        check(&[(10, true), (20, false), (30, true)], 35, Some(20));
        check(&[(10, true)], 1000, None);
        check(&[(10, true), (1000, true)], 1005, Some(1000));
    }
}
