//! Since when the masters are as they are. Each master's agent notes it on its own host, because the store cannot say when it
//! has lost its majority.
//!
//! Keeps true: all times are of this host's clock; a time is that of the last look before the change, or of the first look
//! after a start of the machine.

use std::{collections::BTreeMap, fs, path::Path};

use admin::Mode;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::Result;

/// Where it is kept: in memory, as it is written every few seconds.
pub(crate) const FILE: &str = "/run/trireme-history.json";
/// Seconds without a look after which anything may have happened unseen.
const GAP: i64 = 120;

/// What a look can find.
#[derive(Clone, Copy, Debug)]
pub(super) enum Finding<'a> {
    /// The master of this name is not ready.
    NotReady(&'a str),
    /// So many of the store's members answer.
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

/// The findings of the last look, each with its beginning.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct History {
    /// When that look was.
    pub(super) looked: Option<Timestamp>,
    findings: BTreeMap<String, Timestamp>,
}

impl History {
    /// What the agent has noted; nothing where it has not run.
    pub(super) fn read() -> Self {
        fs::read(FILE).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }

    pub(super) fn write(&self) -> Result<()> {
        let text = serde_json::to_string(self).expect("a History is plain data");
        Ok(admin::write(Path::new(FILE), &text, Mode::Public)?)
    }

    /// Since when something is so that is found now; unknown if nobody has looked for long.
    pub(super) fn since(&self, finding: Finding<'_>, now: Timestamp) -> Option<Timestamp> {
        let looked = self.looked.filter(|looked| now.as_second() - looked.as_second() <= GAP)?;
        Some(self.findings.get(&finding.key()).copied().unwrap_or(looked))
    }

    /// The history after a further look.
    pub(super) fn after(&self, found: &[Finding<'_>], now: Timestamp) -> Self {
        let begun = |finding: &Finding<'_>| (finding.key(), self.since(*finding, now).unwrap_or(now));
        Self { looked: Some(now), findings: found.iter().map(begun).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_keeps_its_beginning_while_it_lasts() {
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
