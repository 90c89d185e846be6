//! The gaps of many seeds, by fault: the median and the longest of each.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

/// The gaps in a report, and the time until the cluster had healed if the fault was a run's last.
const COLUMNS: [&str; 5] = ["write", "client", "scheduler", "controllers", "healed"];

/// A fault of `report.json`.
#[derive(Deserialize)]
pub(super) struct FaultGaps {
    kind: String,
    pub(super) verified: bool,
    gaps_ms: BTreeMap<String, f64>,
}

/// The samples in milliseconds, by fault and column.
#[derive(Default)]
pub(super) struct Table(BTreeMap<String, BTreeMap<String, Vec<f64>>>);

impl Table {
    /// Adds the faults of one run.
    pub(super) fn add(&mut self, faults: &[FaultGaps], healed_ms: Option<f64>) {
        let gaps = faults
            .iter()
            .flat_map(|fault| fault.gaps_ms.iter().map(move |(gap, time)| (fault, &**gap, *time)));
        let healed = faults.last().zip(healed_ms).map(|(fault, time)| (fault, COLUMNS[4], time));
        for (fault, column, time) in gaps.chain(healed) {
            self.0.entry(fault.kind.clone()).or_default().entry(column.into()).or_default().push(time);
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:<26}{:>6}", "GAPS (S): MEDIAN, LONGEST", "COUNT")?;
        COLUMNS.iter().try_for_each(|column| write!(out, "{:>16}", column.to_uppercase()))?;
        for (kind, samples) in &self.0 {
            write!(out, "\n{kind:<26}{:>6}", samples.get(COLUMNS[0]).map_or(0, Vec::len))?;
            for column in COLUMNS {
                let mut seconds: Vec<f64> =
                    samples.get(column).into_iter().flatten().map(|time| time / 1000.0).collect();
                seconds.sort_by(f64::total_cmp);
                let cell = seconds
                    .last()
                    .map(|longest| format!("{:.2}, {longest:.2}", seconds[(seconds.len() - 1) / 2]));
                write!(out, "{:>16}", cell.unwrap_or_default())?;
            }
        }
        writeln!(out)
    }
}
