//! The machine's CPUs.

use std::fs;

/// The number of CPUs in a list such as `0-3,8`.
pub(crate) fn count_list(cpus: &str) -> Option<usize> {
    let ranges = cpus.trim().split(',').map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last) = (first.parse::<usize>().ok()?, last.parse::<usize>().ok()?);
        (last + 1).checked_sub(first)
    });
    ranges.sum::<Option<usize>>().filter(|count| *count > 0)
}

/// The number of online CPUs, regardless of this process's affinity.
#[must_use]
pub(crate) fn online() -> usize {
    let online = fs::read_to_string("/sys/devices/system/cpu/online").ok();
    let own = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    online.and_then(|text| count_list(&text)).unwrap_or_else(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_cpus() {
        for (text, expect) in [
            ("0-1\n", Some(2)),
            ("0", Some(1)),
            ("0-3,8,10-11", Some(7)),
            ("", None),
            ("3-1", None),
            ("x", None),
        ] {
            assert_eq!(count_list(text), expect, "{text:?}");
        }
    }
}
