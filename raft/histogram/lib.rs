//! A replacement for the `base2histogram` crate, which openraft uses for its internal statistics.
//!
//! The original builds tables for every resolution. They take 26 MB per process, two thirds of the store's
//! memory in a small cluster (measured with heaptrack), and openraft uses only 2 kB of them. This crate has
//! only the API and the resolution that openraft uses. A percentile is reported as the lower bound of its
//! bucket, which is at most a fifth below the true value.
//!
//! Remove this crate and the `[patch]` in the root `Cargo.toml` when `base2histogram` builds only the tables
//! in use, or when openraft no longer requires it.

use std::{fmt, marker::PhantomData};

/// Base-2 logarithm of the number of buckets per octave (power of two).
const BITS: u32 = 2;
const PER_OCTAVE: usize = 1 << BITS;
/// The number of buckets that cover all of `u64`: one for each value below [`PER_OCTAVE`], and that many for
/// each octave above.
const BUCKETS: usize = PER_OCTAVE * (u64::BITS - BITS + 1) as usize;

/// Counts of values by bucket. `T` is the original's type of extra data, which openraft does not use.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Histogram<T = ()> {
    counts: Vec<u64>,
    beside: PhantomData<T>,
}

/// The number of samples and their percentiles.
#[allow(missing_docs, reason = "the names are percentiles: p0_1 is the 0.1th")]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

fn bucket(value: u64) -> usize {
    let octave = value.checked_ilog2().unwrap_or_default();
    let Some(shift) = octave.checked_sub(BITS) else { return value as usize };
    PER_OCTAVE * shift as usize + (value >> shift) as usize
}

/// The least value of a bucket.
fn least(bucket: usize) -> u64 {
    match (bucket / PER_OCTAVE).checked_sub(1) {
        None => bucket as u64,
        Some(shift) => ((PER_OCTAVE + bucket % PER_OCTAVE) as u64) << shift,
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Histogram<T> {
    /// An empty histogram.
    pub fn new() -> Self {
        Self { counts: vec![0; BUCKETS], beside: PhantomData }
    }

    /// Counts a value.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Counts a value `times` times.
    pub fn record_n(&mut self, value: u64, times: u64) {
        let count = &mut self.counts[bucket(value)];
        *count = count.saturating_add(times);
    }

    /// The percentiles of the recorded values; zeros if there are none.
    pub fn percentile_stats(&self) -> PercentileStats {
        let samples = self.counts.iter().fold(0, |sum: u64, count| sum.saturating_add(*count));
        let at = |thousandths: u64| {
            let rank = (u128::from(samples) * u128::from(thousandths)).div_ceil(1000);
            let mut seen = 0;
            let reached = self.counts.iter().position(|count| {
                seen += u128::from(*count);
                seen >= rank.max(1)
            });
            reached.map_or(0, least)
        };
        PercentileStats {
            samples,
            p0_1: at(1),
            p1: at(10),
            p5: at(50),
            p10: at(100),
            p50: at(500),
            p90: at(900),
            p99: at(990),
            p99_9: at(999),
        }
    }
}

/// Several histograms as text, one per line.
#[derive(Debug, Default)]
pub struct AsciiChart(Vec<(String, PercentileStats)>);

impl AsciiChart {
    /// An empty chart.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a line.
    #[must_use]
    pub fn add<T>(mut self, name: impl Into<String>, histogram: Histogram<T>) -> Self {
        self.0.push((name.into(), histogram.percentile_stats()));
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, stats)| writeln!(out, "{name}: {stats}"))
    }
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, p0_1, p1, p5, p10, p50, p90, p99, p99_9 } = self;
        write!(out, "{samples} samples, P0.1 {p0_1}, P1 {p1}, P5 {p5}, P10 {p10}, ")?;
        write!(out, "P50 {p50}, P90 {p90}, P99 {p99}, P99.9 {p99_9}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_begins_at_most_a_fifth_below_its_values() {
        let powers = (0..64).flat_map(|bit| [1_u64 << bit, (1 << bit) - 1, (1 << bit) | (1 << bit >> 1)]);
        for value in powers.chain(0..5_000).chain([u64::MAX]) {
            let from = least(bucket(value));
            assert!(from <= value && value - from <= value / 5, "{value} lies from {from}");
            assert_eq!(bucket(from), bucket(value), "{value}");
        }
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn percentiles_are_those_of_the_values() {
        let mut histogram = Histogram::<()>::new();
        assert_eq!(histogram.percentile_stats(), PercentileStats::default());
        histogram.record_n(8, 989);
        histogram.record_n(64, 10);
        histogram.record(1 << 40);
        let stats = histogram.percentile_stats();
        assert_eq!((stats.samples, stats.p0_1, stats.p50), (1000, 8, 8));
        assert_eq!((stats.p99, stats.p99_9), (64, 64));
        histogram.record_n(0, u64::MAX);
        assert_eq!(histogram.percentile_stats().p99_9, 0);
        let chart = AsciiChart::new().add("stage", histogram).to_string();
        assert!(chart.starts_with("stage: ") && chart.ends_with("P99.9 0\n"), "{chart}");
    }
}
