//! The thresholds of image garbage collection.

use std::time::Duration;

/// Thresholds of image garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageLimits {
    high: u64,
    low: u64,
    /// Minimum age of an image before it may be removed.
    pub(crate) min_age: Duration,
}

impl ImageLimits {
    /// Above `high` percent of disk usage, images older than `min_age` are removed until usage is down to `low`.
    ///
    /// # Errors
    /// When `high` exceeds 100, or `low` is not below `high`.
    pub fn new(high: u64, low: u64, min_age: Duration) -> Result<Self, String> {
        match (high, low) {
            (101.., _) => Err(format!("--image-gc-high-threshold={high}: must be between 0 and 100")),
            _ if low >= high => Err(format!(
                "--image-gc-low-threshold={low}: must be less than --image-gc-high-threshold={high}"
            )),
            _ => Ok(Self { high, low, min_age }),
        }
    }

    /// The number of bytes to free on this disk. A high threshold of 100 disables garbage collection.
    #[must_use]
    pub fn bytes_to_free(self, free: u64, total: u64) -> u64 {
        let part = |percent: u64| u128::from(total) * u128::from(percent) / 100;
        let used = u128::from(total.saturating_sub(free));
        if self.high == 100 || used < part(self.high) {
            return 0;
        }
        u64::try_from(used.saturating_sub(part(self.low))).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_follows_the_thresholds() {
        let check = |high: u64, low: u64, free: u64, expect: u64| {
            let limits = ImageLimits::new(high, low, Duration::ZERO).unwrap();
            assert_eq!(limits.bytes_to_free(free, 1000), expect, "{high} {low} {free}");
        };
        check(85, 80, 151, 0);
        check(85, 80, 150, 50);
        check(85, 80, 0, 200);
        check(100, 80, 0, 0);
        check(1, 0, 900, 100);
        for (high, low) in [(101, 80), (80, 80), (80, 85)] {
            assert!(ImageLimits::new(high, low, Duration::ZERO).is_err(), "{high} {low}");
        }
    }
}
