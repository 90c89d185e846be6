//! The figures of one round on one cluster, and the table of all rounds.

use crate::cluster::Cluster;
use crate::load::Latencies;
use crate::request::Result;

/// The unit of the figures for which more is better.
pub(crate) const RATE: &str = "per second";

/// A measurement: the work, the unit and the value.
pub(crate) type Figure = (String, &'static str, f64);

/// One round on one cluster.
pub(crate) struct Round {
    pub(crate) cluster: Cluster,
    /// Duration of each timed measurement.
    pub(crate) seconds: u32,
    pub(crate) figures: Vec<Figure>,
}

impl Round {
    pub(crate) fn record(&mut self, work: &str, unit: &'static str, value: f64) {
        self.figures.push((work.to_owned(), unit, value));
    }

    pub(crate) fn memory(&mut self, work: &str) -> Result<()> {
        self.cluster.megabytes().map(|megabytes| self.record(work, "MB", megabytes))
    }

    pub(crate) fn latencies(&mut self, work: &str, mut latencies: Latencies) {
        self.record(work, "p50, ms", latencies.percentile(50));
        self.record(work, "p99, ms", latencies.percentile(99));
    }
}

/// Prints the medians of each cluster's rounds, and the advantage of the last cluster over the first.
pub(crate) fn print(clusters: &[(&str, Vec<Vec<Figure>>)]) {
    let names: String = clusters.iter().map(|(name, _)| format!(" {name} |")).collect();
    println!("| Work | Figure |{names} Factor |\n|---|---|{}", "--:|".repeat(clusters.len() + 1));
    for (row, (work, unit, _)) in clusters[0].1[0].iter().enumerate() {
        let medians: Vec<f64> = clusters
            .iter()
            .map(|(_, rounds)| median(rounds.iter().map(|figures| figures[row].2).collect()))
            .collect();
        let ratio = medians[0] / medians[medians.len() - 1];
        let digits = |value: f64| usize::from(value < 100.0) + usize::from(value < 10.0);
        let cells: String = medians.iter().map(|value| format!(" {value:.*} |", digits(*value))).collect();
        println!("| {work} | {unit} |{cells} {:.1}× |", if *unit == RATE { 1.0 / ratio } else { ratio });
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}
