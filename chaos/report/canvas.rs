//! The geometry of the timeline: the time axis, vertical scales and SVG paths. Coordinates are whole pixels.

use std::ops::Range;

use crate::history::{SECOND, Time};

/// The number of intervals into which a run is divided. It bounds the size of a chart, however long the run is.
pub(super) const BUCKETS: usize = 264;
pub(super) const BUCKET_WIDTH: usize = 4;
pub(super) const WIDTH: usize = BUCKETS * BUCKET_WIDTH;

/// Maps the times of a run to horizontal positions. Later times are drawn at its end.
#[derive(Clone, Copy)]
pub(super) struct Axis {
    end: Time,
}

impl Axis {
    pub(super) fn new(end: Time) -> Self {
        Self { end: end.max(SECOND) }
    }

    pub(super) fn x(self, at: Time) -> usize {
        (at.min(self.end) as f64 / self.end as f64 * WIDTH as f64) as usize
    }

    /// The pixels that an interval covers: at least one.
    pub(super) fn span(self, start: Time, end: Time) -> Range<usize> {
        self.x(start)..self.x(end).max(self.x(start) + 1)
    }

    /// The interval of time that a bucket covers.
    pub(super) fn window(self, bucket: usize) -> Range<Time> {
        let start = |bucket: usize| (self.end as f64 * bucket as f64 / BUCKETS as f64) as Time;
        start(bucket)..start(bucket + 1)
    }

    /// Sorts records into buckets by their time.
    pub(super) fn buckets<T>(self, records: &[T], time: impl Fn(&T) -> Time) -> Vec<Vec<&T>> {
        let mut buckets = vec![Vec::new(); BUCKETS];
        for record in records {
            buckets[(self.x(time(record)) / BUCKET_WIDTH).min(BUCKETS - 1)].push(record);
        }
        buckets
    }

    /// The positions and labels of at most 16 round times.
    pub(super) fn ticks(self) -> impl Iterator<Item = (usize, String)> {
        let length = self.end / SECOND;
        let mut steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800].into_iter();
        let step = steps.find(|step| length / step < 16).unwrap_or(length.div_ceil(15 * 3600) * 3600);
        (0..=length / step).map(move |index| (self.x(index * step * SECOND), format!("{} s", index * step)))
    }
}

/// Maps values to vertical positions in a lane. Values out of range are drawn at the lane's edge.
pub(super) struct Scale {
    pub(super) height: usize,
    pub(super) range: Range<u64>,
    pub(super) logarithmic: bool,
}

impl Scale {
    /// A linear scale from zero to the largest value.
    pub(super) fn fitting(values: &[Option<u64>], height: usize) -> Self {
        Self { height, range: 0..values.iter().flatten().copied().fold(1, u64::max), logarithmic: false }
    }

    pub(super) fn y(&self, value: u64) -> usize {
        let Range { start, end } = self.range;
        let project = |value: u64| if self.logarithmic { (value as f64).ln() } else { value as f64 };
        let share = (project(value.clamp(start, end)) - project(start)) / (project(end) - project(start));
        // Rounding up keeps the smallest values visible.
        self.height - (share * self.height as f64).ceil() as usize
    }

    /// The path of a line through one value for each bucket. A missing value interrupts the line.
    pub(super) fn line(&self, values: &[Option<u64>]) -> String {
        let segments = values.iter().enumerate().filter_map(|(bucket, value)| {
            let (x, y) = (bucket * BUCKET_WIDTH, self.y((*value)?));
            let continues = bucket > 0 && values[bucket - 1].is_some();
            Some(if continues { format!("V{y}h{BUCKET_WIDTH}") } else { format!("M{x} {y}h{BUCKET_WIDTH}") })
        });
        segments.collect()
    }

    /// The path of one bar for each bucket.
    pub(super) fn bars(&self, values: &[Option<u64>]) -> String {
        let bars = values.iter().enumerate().filter_map(|(bucket, value)| {
            let (x, y) = (bucket * BUCKET_WIDTH, self.y((*value)?));
            (y < self.height).then(|| rectangle(&(x..x + BUCKET_WIDTH), y..self.height))
        });
        bars.collect()
    }
}

/// The path of a rectangle.
pub(super) fn rectangle(x: &Range<usize>, y: Range<usize>) -> String {
    format!("M{} {}H{}V{}H{}z", x.start, y.start, x.end, y.end, x.start)
}

/// Assigns each span to the first row in which it overlaps no other. The spans must be ordered by their start.
pub(super) fn pack<T: Ord + Copy>(spans: impl Iterator<Item = Range<T>>) -> Vec<usize> {
    let mut ends = Vec::new();
    let place = |span: Range<T>| {
        let row = ends.iter().position(|&end| end <= span.start).unwrap_or(ends.len());
        match ends.get_mut(row) {
            Some(end) => *end = span.end,
            None => ends.push(span.end),
        }
        row
    };
    spans.map(place).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_spans_get_separate_rows() {
        assert_eq!(pack([0..10, 2..5, 4..12, 5..6, 10..11].into_iter()), [0, 1, 2, 1, 0]);
    }

    #[test]
    fn a_run_of_any_length_has_a_few_ticks() {
        for end in [0, 130 * SECOND, 3600 * SECOND, 100_000 * SECOND, Time::MAX] {
            assert!((2..=16).contains(&Axis::new(end).ticks().count()), "{end}");
        }
    }

    #[test]
    fn a_line_is_interrupted_where_values_are_missing() {
        let scale = Scale { height: 20, range: 1..100, logarithmic: true };
        assert_eq!(scale.line(&[Some(0), Some(10), None, Some(5000)]), "M0 20h4V10h4M12 0h4");
    }
}
