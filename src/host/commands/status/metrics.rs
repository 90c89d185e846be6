//! The findings of `trireme doctor` as metrics. A master's controller manager serves them beside its own.
//!
//! Invariants:
//! - Without a scrape, nothing is checked.
//! - A scrape never waits: it gets the last result, and starts the next run if that is due.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use host_base::{Error, Result, error::warn_once, os::exec};
use parking_lot::Mutex;
use process::Limit;
use prometheus_client::{
    collector::Collector, encoding::DescriptorEncoder, metrics::MetricType, registry::Registry,
};
use serde::{Deserialize, Serialize};

const INTERVAL: Duration = Duration::from_secs(60);
const MAX_LABEL_LENGTH: usize = 300;

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) enum Metric {
    Run,
    Problems,
    Problem,
    Quorum,
    Members,
    AnsweringMembers,
    CertificateExpiration,
    BackupVerified,
    BackupInterval,
    VolumeBackupVerified,
    VolumeBackupInterval,
    VolumeBackupDamaged,
}

impl Metric {
    /// The name, the labels and the help.
    fn row(self) -> (&'static str, &'static [&'static str], &'static str) {
        match self {
            Self::Run => ("doctor_run_timestamp_seconds", &[], "Time of the last run of trireme doctor."),
            Self::Problems => ("doctor_problems", &["check"], "Number of problems that a check has found."),
            Self::Problem => ("doctor_problem_info", &["check", "at", "what"], "A problem."),
            Self::Quorum => ("quorum", &[], "1 if the store answers a linearizable read."),
            Self::Members => ("quorum_members", &[], "Number of the store's members."),
            Self::AnsweringMembers => {
                ("quorum_answering_members", &[], "Number of voting members that answer.")
            }
            Self::CertificateExpiration => (
                "certificate_expiration_timestamp_seconds",
                &["host", "certificate"],
                "End of a certificate.",
            ),
            Self::BackupVerified => {
                ("backup_verified_timestamp_seconds", &["host"], "Time of the last verified backup, or 0.")
            }
            Self::BackupInterval => ("backup_interval_seconds", &["host"], "Time between two backups."),
            Self::VolumeBackupVerified => (
                "volume_backup_verified_timestamp_seconds",
                &["claim"],
                "Time of a volume's last backup if that is verified, or 0.",
            ),
            Self::VolumeBackupDamaged => {
                ("volume_backup_damaged", &["claim"], "1 if a volume's last backup is damaged.")
            }
            Self::VolumeBackupInterval => {
                ("volume_backup_interval_seconds", &["claim"], "Time between two backups of a volume.")
            }
        }
    }

    /// The encoder escapes nothing, and a label may have the text of a user or a node.
    pub(super) fn of(self, labels: &[&str], value: impl TryInto<i64>) -> Sample {
        let plain = |text: &&str| {
            format!("{text:.MAX_LABEL_LENGTH$}").replace(['"', '\\'], "'").replace(char::is_control, " ")
        };
        Sample(self, labels.iter().map(plain).collect(), value.try_into().unwrap_or(i64::MAX))
    }
}

/// A metric with the values of its labels, and its own.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Sample(Metric, Vec<String>, i64);

struct State {
    samples: Vec<Sample>,
    begun: Option<Instant>,
    last_error: String,
}

static STATE: Mutex<State> =
    Mutex::new(State { samples: Vec::new(), begun: None, last_error: String::new() });

/// Adds this master's metrics to those of a component.
pub fn register_metrics(registry: &mut Registry) {
    registry.sub_registry_with_prefix("trireme").register_collector(Box::new(Doctor));
}

#[derive(Debug)]
struct Doctor;

impl Collector for Doctor {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut state = STATE.lock();
        if state.begun.is_none_or(|begun| begun.elapsed() >= INTERVAL) {
            state.begun = Some(Instant::now());
            let _ = std::thread::Builder::new().name("doctor".into()).spawn(refresh);
        }
        // Prometheus rejects a series that comes twice.
        let mut all: BTreeMap<Metric, BTreeMap<_, _>> = BTreeMap::new();
        for Sample(metric, labels, value) in &state.samples {
            all.entry(*metric).or_default().insert(labels, value);
        }
        for (metric, series) in all {
            let (name, keys, help) = metric.row();
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (labels, value) in series {
                let labels: Vec<_> = keys.iter().copied().zip(labels.iter().map(String::as_str)).collect();
                family.encode_family(&labels)?.encode_gauge(value)?;
            }
        }
        Ok(())
    }
}

fn refresh() {
    let samples = run_doctor();
    let mut state = STATE.lock();
    let done = samples.map(|samples| state.samples = samples);
    warn_once(done, &mut state.last_error);
}

/// The checks run in a process of their own, because one that hangs leaves its thread behind.
fn run_doctor() -> Result<Vec<Sample>> {
    let text = process::run(exec::installed_program()?, &["doctor", "--samples"], Limit::BRIEF)?;
    serde_json::from_str(&text).map_err(Error::api("read the findings of trireme doctor"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nodes_text_stays_within_its_label() {
        let sample = || Metric::Problem.of(&["c", "n", "\"} 1\nup{a=\\"], 1);
        *STATE.lock() = State {
            samples: vec![sample(), sample()],
            begun: Some(Instant::now()),
            last_error: String::new(),
        };
        let mut registry = Registry::default();
        register_metrics(&mut registry);
        let text = serve::metrics::text(&registry).unwrap();
        let series: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(series, [r#"trireme_doctor_problem_info{check="c",at="n",what="'} 1 up{a='"} 1"#]);
    }
}
