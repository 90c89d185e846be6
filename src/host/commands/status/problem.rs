//! The results of `trireme doctor`'s checks.

use std::fmt;

use jiff::Timestamp;
use serde::Serialize;

use super::metrics::Sample;

/// A problem of the cluster.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub(super) struct Problem {
    /// The host, or the part of the cluster.
    pub(super) at: String,
    pub(super) what: String,
    pub(super) since: Option<Timestamp>,
    pub(super) remedy: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = self.since.map(|time| format!(" (since {time:.0})")).unwrap_or_default();
        writeln!(f, "{}: {}{since}\n    {}", self.at, self.what, self.remedy.replace('\n', "\n    "))
    }
}

pub(super) fn problem(
    at: &str,
    what: impl Into<String>,
    since: Option<Timestamp>,
    remedy: impl Into<String>,
) -> Problem {
    Problem { at: at.into(), what: what.into(), since, remedy: remedy.into() }
}

/// The result of one check, or of all.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) problems: Vec<Problem>,
    /// The things that were not tested, each with the reason.
    pub(super) untested: Vec<String>,
    /// Whether too little was tested to say that nothing is wrong.
    pub(super) is_incomplete: bool,
    /// Whether a new machine could not get everything back from the bucket.
    pub(super) is_unprotected: bool,
    /// Lines that are printed with or without problems.
    pub(super) summary: String,
    pub(super) samples: Vec<Sample>,
}

impl Outcome {
    pub(super) fn incomplete(untested: impl Into<String>) -> Self {
        Self { untested: vec![untested.into()], is_incomplete: true, ..Self::default() }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.problems.extend(other.problems);
        self.untested.extend(other.untested);
        self.is_incomplete |= other.is_incomplete;
        self.is_unprotected |= other.is_unprotected;
        self.summary += &other.summary;
        self.samples.extend(other.samples);
    }
}

impl FromIterator<Problem> for Outcome {
    fn from_iter<I: IntoIterator<Item = Problem>>(problems: I) -> Self {
        Self { problems: problems.into_iter().collect(), ..Self::default() }
    }
}

/// The first few names, and the number of the others.
pub(super) fn some_of(names: &[impl AsRef<str>]) -> String {
    let (shown, others) = names.split_at(names.len().min(5));
    let shown = shown.iter().map(AsRef::as_ref).collect::<Vec<_>>().join(", ");
    if others.is_empty() { shown } else { format!("{shown} and {} more", others.len()) }
}
