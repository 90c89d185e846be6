//! The verdict and the measurements of one system. Serialized, a summary is the content of `report.json`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Serialize, Serializer};
use serde_json::json;

use super::measure::{Distribution, Elapsed, Gap, Successes, counted, latency};
use crate::history::{BALANCER, Call, Failure, Fault, Goal, History, SECOND, Setup, Time, seconds};
use crate::rules::Finding;

/// How long after the end of a fault its effects are still attributed to it.
/// It is shorter than the pause between two faults, so that the gap of the next one is not counted.
pub(super) const AFTERMATH: Time = 2 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Verdict {
    Pass,
    Fail,
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(if *self == Self::Pass { "PASS" } else { "FAIL" })
    }
}

/// The result of one rule for one system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Held,
    /// The history has no observation that the rule applies to.
    Unobserved,
    Broken,
    /// Upstream violated a rule that it does not promise.
    NotPromised,
}

impl Status {
    fn of(finding: &Finding, setup: &Setup) -> Self {
        match (finding.count, finding.checked) {
            (0, 0) => Self::Unobserved,
            (0, _) => Self::Held,
            _ if setup.upstream && !finding.rule.promised_upstream => Self::NotPromised,
            _ => Self::Broken,
        }
    }

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::Unobserved => "not observed",
            Self::Broken => "broken",
            Self::NotPromised => "not promised",
        }
    }
}

#[derive(Serialize)]
pub(super) struct Summary {
    pub(super) verdict: Verdict,
    pub(super) setup: Setup,
    #[serde(rename = "violations", serialize_with = "as_violations")]
    pub(super) findings: Vec<(Finding, Status)>,
    pub(super) requests: Requests,
    /// For each activity, the distribution of its longest interruption during each verified fault.
    #[serde(rename = "gaps_ms")]
    pub(super) gaps: BTreeMap<Gap, Distribution>,
    #[serde(rename = "gaps_ms_by_fault")]
    gaps_by_fault: BTreeMap<String, BTreeMap<Gap, Distribution>>,
    /// The time from the end of the last fault to the desired state, if that was reached.
    #[serde(rename = "healed_ms")]
    pub(super) healed: Option<Elapsed>,
    /// In the order in which they began.
    pub(super) faults: Vec<Impact>,
}

/// The requests of the key workload, at all servers.
#[derive(Serialize)]
pub(super) struct Requests {
    pub(super) total: usize,
    pub(super) failed: usize,
    pub(super) failed_through_balancer: usize,
    #[serde(rename = "latency_ms")]
    pub(super) latency: Distribution,
}

/// A fault, with what clients observed during it and its [`AFTERMATH`].
#[derive(Serialize)]
pub(super) struct Impact {
    pub(super) kind: String,
    pub(super) victims: Vec<String>,
    #[serde(serialize_with = "as_seconds")]
    pub(super) start: Time,
    #[serde(serialize_with = "as_seconds")]
    pub(super) end: Time,
    pub(super) verified: bool,
    pub(super) proof: String,
    /// Empty unless the fault was verified.
    #[serde(rename = "gaps_ms")]
    pub(super) gaps: BTreeMap<Gap, Elapsed>,
    /// The requests through the load balancer that failed.
    pub(super) failed_requests: usize,
    /// How many of the failed requests lost their connection.
    pub(super) connections_cut: usize,
}

impl Impact {
    fn new(fault: &Fault, successes: &[(Gap, Successes)], failed_calls: &[&Call]) -> Self {
        let Fault { kind, victims, start, end, verified, proof } = fault.clone();
        let window = start..end.saturating_add(AFTERMATH);
        let gaps = successes.iter().filter_map(|(gap, times)| Some((*gap, times.longest_gap(&window)?)));
        let gaps = if verified { gaps.collect() } else { BTreeMap::new() };
        let failed = failed_calls.iter().filter(|call| call.start < window.end && call.end >= window.start);
        let failed_requests = failed.clone().count();
        let connections_cut = failed.filter(|call| matches!(call.failure(), Some(Failure::Cut(_)))).count();
        Self { kind, victims, start, end, verified, proof, gaps, failed_requests, connections_cut }
    }
}

impl Summary {
    pub(super) fn new(history: &History, findings: Vec<Finding>) -> Self {
        let setup = history.setup.clone();
        let statuses: Vec<_> = findings.iter().map(|finding| Status::of(finding, &setup)).collect();
        let failed = history.calls.iter().filter(|call| call.failure().is_some());
        let balanced: Vec<_> = failed.clone().filter(|call| call.server == BALANCER).collect();
        let successes = Gap::ALL.map(|gap| (gap, gap.successes(history)));
        let mut faults: Vec<_> =
            history.faults.iter().map(|fault| Impact::new(fault, &successes, &balanced)).collect();
        faults.sort_by_key(|fault| fault.start);
        Self {
            verdict: if statuses.contains(&Status::Broken) { Verdict::Fail } else { Verdict::Pass },
            setup,
            findings: findings.into_iter().zip(statuses).collect(),
            requests: Requests {
                total: history.calls.len(),
                failed: failed.count(),
                failed_through_balancer: balanced.len(),
                latency: latency(&history.calls),
            },
            gaps: distributions(faults.iter()),
            gaps_by_fault: distributions_by_kind(&faults),
            healed: healed(history),
            faults,
        }
    }

    /// The name of the system. A history that was cut short may not have one.
    pub(super) fn name(&self) -> &str {
        if self.setup.system.is_empty() { "The cluster" } else { &self.setup.system }
    }

    /// The number of verified faults.
    pub(super) fn verified(&self) -> usize {
        self.faults.iter().filter(|fault| fault.verified).count()
    }

    /// The number of rules that have this status.
    pub(super) fn rules(&self, wanted: Status) -> usize {
        self.findings.iter().filter(|(_, status)| *status == wanted).count()
    }

    /// The rules that have violations, whether the system promises them or not.
    pub(super) fn violated(&self) -> impl Iterator<Item = &(Finding, Status)> {
        self.findings.iter().filter(|(finding, _)| finding.count > 0)
    }

    /// The reason for the verdict, in one sentence.
    pub(super) fn conclusion(&self) -> String {
        let rules = match self.rules(Status::Broken) {
            0 => "no rule".into(),
            broken => format!("{broken} of {}", counted(self.findings.len(), "rule")),
        };
        let (faults, requests) = (counted(self.verified(), "fault"), counted(self.requests.total, "request"));
        format!("{} broke {rules} in {faults} and {requests}", self.name())
    }
}

fn distributions<'a>(faults: impl Iterator<Item = &'a Impact> + Clone) -> BTreeMap<Gap, Distribution> {
    let of = |gap| faults.clone().filter_map(|fault| fault.gaps.get(&gap).copied()).collect();
    Gap::ALL.map(|gap| (gap, of(gap))).into()
}

fn distributions_by_kind(faults: &[Impact]) -> BTreeMap<String, BTreeMap<Gap, Distribution>> {
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for fault in faults.iter().filter(|fault| fault.verified) {
        kinds.entry(&fault.kind).or_default().push(fault);
    }
    kinds.into_iter().map(|(kind, faults)| (kind.clone(), distributions(faults.into_iter()))).collect()
}

fn healed(history: &History) -> Option<Elapsed> {
    let last_fault = history.faults.iter().map(|fault| fault.end).max()?;
    let check = history.checks.iter().rfind(|check| check.goal == Goal::DesiredState)?;
    check.at.checked_sub(last_fault).filter(|_| check.missing.is_none()).map(Elapsed)
}

fn as_seconds<S: Serializer>(time: &Time, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(seconds(*time))
}

/// Serializes the violations of all rules as one list.
fn as_violations<S: Serializer>(findings: &[(Finding, Status)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(findings.iter().flat_map(|(finding, status)| {
        finding.violations.iter().map(move |violation| {
            json!({
                "rule": finding.rule.name,
                "promised": *status != Status::NotPromised,
                "time": seconds(violation.at),
                "message": violation.message,
                "evidence": violation.evidence,
            })
        })
    }))
}

#[cfg(test)]
mod tests {
    use super::super::example::{self, NOT_PROMISED, PROMISED};
    use super::*;

    #[test]
    fn each_verified_fault_is_measured() {
        let mut history = example::history(3);
        history.calls.reverse();
        history.faults[2].verified = false;
        let json = serde_json::to_value(Summary::new(&history, vec![])).unwrap();
        let fault = &json["faults"][0];
        assert_eq!(fault["start"], 2.0);
        assert_eq!(fault["gaps_ms"], json!({"write": 600.0, "client": 1200.0, "scheduler": 2100.0}));
        assert_eq!([&fault["failed_requests"], &fault["connections_cut"]], [5, 1]);
        assert_eq!(json["faults"][2]["gaps_ms"], json!({}));
        assert_eq!(json["gaps_ms"]["write"], json!({"count": 2, "p50": 600.0, "p99": 600.0, "max": 600.0}));
        assert_eq!(json["gaps_ms_by_fault"]["kill-leader"], json["gaps_ms"]);
        assert_eq!(json["healed_ms"], 4000.0);
    }

    #[test]
    fn a_cluster_that_misses_its_desired_state_has_not_healed() {
        let mut history = example::history(1);
        history.checks[0].missing = Some("one pod".into());
        assert_eq!(healed(&history), None);
    }

    #[test]
    fn only_upstream_is_excused_from_a_rule_that_it_does_not_promise() {
        let verdict = |upstream, promised| {
            let history = History { setup: Setup { upstream, ..Setup::default() }, ..History::default() };
            Summary::new(&history, vec![example::broken(promised, "lost")]).verdict
        };
        assert_eq!(verdict(true, NOT_PROMISED), Verdict::Pass);
        assert_eq!(verdict(true, PROMISED), Verdict::Fail);
        assert_eq!(verdict(false, NOT_PROMISED), Verdict::Fail);
    }
}
