//! Cgroup statistics that the container runtime does not report, read from the files of cgroup v1 or v2.

use std::{fs, path::PathBuf};

/// CFS throttling: how often a cgroup exhausted its CPU quota.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Throttling {
    pub(crate) periods: u64,
    pub(crate) throttled: u64,
    pub(crate) nanoseconds: u64,
}

/// Page cache and swap of a cgroup, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Memory {
    pub(crate) cache: u64,
    pub(crate) swap: u64,
}

/// The memory usage of a cgroup, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) total: u64,
    /// The total without inactive page cache.
    pub(crate) working_set: u64,
    /// The working set without the active page cache that is clean and not mapped, which the kernel can drop too.
    pub(crate) needed: u64,
    pub(crate) rss: Option<u64>,
}

/// The I/O of a cgroup on one block device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Disk {
    /// `/dev/sda`, or `MAJOR:MINOR` for a device without a name.
    pub(crate) device: String,
    pub(crate) reads: u64,
    pub(crate) read_bytes: u64,
    pub(crate) writes: u64,
    pub(crate) written_bytes: u64,
}

/// All statistics of a cgroup. Those that the kernel does not account are absent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CgroupStats {
    pub(crate) throttling: Option<Throttling>,
    pub(crate) memory: Option<Memory>,
    pub(crate) disks: Vec<Disk>,
}

/// The value of a `KEY NUMBER` line.
fn value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

impl Throttling {
    /// From `cpu.stat`; v1 counts the time in nanoseconds, v2 in microseconds.
    fn parse(text: &str) -> Option<Self> {
        Some(Self {
            periods: value(text, "nr_periods")?,
            throttled: value(text, "nr_throttled")?,
            nanoseconds: value(text, "throttled_time")
                .or_else(|| value(text, "throttled_usec").map(|time| time * 1000))?,
        })
    }
}

impl Memory {
    /// From `memory.stat`; v2 reports swap in a separate file.
    fn parse(text: &str, swap: Option<u64>) -> Option<Self> {
        let cache = value(text, "total_cache").or_else(|| value(text, "file"))?;
        Some(Self { cache, swap: swap.or_else(|| value(text, "total_swap")).unwrap_or(0) })
    }
}

/// Parses v2's `io.stat`, one device per line: `8:0 rbytes=1 wbytes=2 rios=3 wios=4 …`.
fn parse_io_v2(text: &str) -> Vec<Disk> {
    let disk = |line: &str| {
        let (device, rest) = line.split_once(' ')?;
        let value = |key: &str| {
            let found = rest.split(' ').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
            found.and_then(|value| value.parse().ok()).unwrap_or(0)
        };
        let (read_bytes, written_bytes) = (value("rbytes"), value("wbytes"));
        let device = device.to_owned();
        Some(Disk { device, reads: value("rios"), read_bytes, writes: value("wios"), written_bytes })
    };
    text.lines().filter_map(disk).collect()
}

/// Parses v1's two files, for bytes and for operations: `8:0 Read 1`.
fn parse_io_v1(bytes: &str, operations: &str) -> Vec<Disk> {
    let mut disks: Vec<Disk> = Vec::new();
    for (text, is_bytes) in [(bytes, true), (operations, false)] {
        for line in text.lines() {
            let mut words = line.split(' ');
            let (Some(device), Some(what), Some(Ok(count))) =
                (words.next(), words.next(), words.next().map(str::parse))
            else {
                continue;
            };
            let at = disks.iter().position(|disk| disk.device == device).unwrap_or_else(|| {
                disks.push(Disk { device: device.to_owned(), ..Disk::default() });
                disks.len() - 1
            });
            match (what, is_bytes) {
                ("Read", true) => disks[at].read_bytes = count,
                ("Write", true) => disks[at].written_bytes = count,
                ("Read", false) => disks[at].reads = count,
                ("Write", false) => disks[at].writes = count,
                _ => {}
            }
        }
    }
    disks
}

/// Replaces a device number such as `8:0` with its name, `/dev/sda`.
fn with_device_name(mut disk: Disk) -> Disk {
    let facts = fs::read_to_string(format!("/sys/dev/block/{}/uevent", disk.device)).unwrap_or_default();
    if let Some(name) = facts.lines().find_map(|line| line.strip_prefix("DEVNAME=")) {
        disk.device = format!("/dev/{name}");
    }
    disk
}

/// Makes the kernel count the I/O of a cgroup that has no statistics yet. With cgroup v1, recent kernels count
/// only on disks for which a limit has been set, so this sets the limit 0, which means none.
pub(super) fn enable_io_accounting(directories: &[PathBuf]) {
    let is_virtual = |name: &str| ["loop", "ram", "zram"].iter().any(|kind| name.starts_with(kind));
    let mut limits = directories.iter().map(|group| group.join("blkio.throttle.read_iops_device"));
    let Some(limits) = limits.find(|file| fs::read(file).is_ok_and(|set| set.is_empty())) else { return };
    let disks = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    for disk in disks.filter(|disk| !is_virtual(&disk.file_name().to_string_lossy())) {
        let number = fs::read_to_string(disk.path().join("dev"));
        if let Err(error) = number.and_then(|number| fs::write(&limits, format!("{} 0", number.trim()))) {
            tracing::debug!(%error, disk = ?disk.file_name(), "cannot count the I/O of containers");
        }
    }
}

/// The memory usage of a cgroup, from the first of its directories that has the memory controller.
pub(super) fn usage(directories: &[PathBuf]) -> Option<Usage> {
    directories.iter().find_map(|group| {
        let read = |file: &str| fs::read_to_string(group.join(file)).ok();
        let total: u64 =
            read("memory.current").or_else(|| read("memory.usage_in_bytes"))?.trim().parse().ok()?;
        let parts = read("memory.stat")?;
        let part = |v1, v2| value(&parts, v1).or_else(|| value(&parts, v2));
        let bytes = |(v1, v2)| part(v1, v2).unwrap_or(0);
        let working_set = total.saturating_sub(bytes(("total_inactive_file", "inactive_file")));
        let busy = [
            ("total_dirty", "file_dirty"),
            ("total_writeback", "file_writeback"),
            ("total_mapped_file", "file_mapped"),
        ];
        let clean = bytes(("total_active_file", "active_file")).saturating_sub(busy.map(bytes).iter().sum());
        Some(Usage {
            total,
            working_set,
            needed: working_set.saturating_sub(clean),
            rss: part("total_rss", "anon"),
        })
    })
}

/// Reads the statistics of a cgroup, which has one directory per controller (v1) or a single one (v2).
pub(super) fn read(directories: &[PathBuf]) -> CgroupStats {
    let read = |file: &str| directories.iter().find_map(|group| fs::read_to_string(group.join(file)).ok());
    // On hybrid hosts the empty v2 hierarchy also has a `cpu.stat`, without the throttling counters.
    let throttling = directories
        .iter()
        .find_map(|group| Throttling::parse(&fs::read_to_string(group.join("cpu.stat")).ok()?));
    let swap = read("memory.swap.current").and_then(|text| text.trim().parse().ok());
    let disks = match read("io.stat") {
        Some(text) => parse_io_v2(&text),
        None => {
            let file = |name: &str| read(&format!("blkio.throttle.{name}")).unwrap_or_default();
            parse_io_v1(&file("io_service_bytes"), &file("io_serviced"))
        }
    };
    CgroupStats {
        throttling: throttling.filter(|found| found.periods > 0),
        memory: read("memory.stat").and_then(|text| Memory::parse(&text, swap)),
        disks: disks.into_iter().map(with_device_name).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_in_both_versions() {
        let expect = Some(Throttling { periods: 9, throttled: 2, nanoseconds: 5000 });
        assert_eq!(Throttling::parse("nr_periods 9\nnr_throttled 2\nthrottled_time 5000\n"), expect);
        let unified = "usage_usec 7\nnr_periods 9\nnr_throttled 2\nthrottled_usec 5\nnr_bursts 0\n";
        assert_eq!(Throttling::parse(unified), expect);
        assert_eq!(Throttling::parse("usage_usec 7\n"), None);
    }

    #[test]
    fn throttling_on_a_hybrid_host() {
        let (unified, cpu) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(unified.path().join("cpu.stat"), "usage_usec 7\nuser_usec 4\nsystem_usec 3\n").unwrap();
        fs::write(cpu.path().join("cpu.stat"), "nr_periods 9\nnr_throttled 2\nthrottled_time 5\n").unwrap();
        for order in [[&unified, &cpu], [&cpu, &unified]] {
            let found = read(&order.map(|group| group.path().to_owned())).throttling;
            assert_eq!(found, Some(Throttling { periods: 9, throttled: 2, nanoseconds: 5 }));
        }
    }

    #[test]
    fn memory_in_both_versions() {
        let expect = Some(Memory { cache: 7, swap: 3 });
        assert_eq!(Memory::parse("cache 1\nrss 2\ntotal_cache 7\ntotal_swap 3\n", None), expect);
        assert_eq!(Memory::parse("anon 1\nfile 7\nfile_mapped 5\n", Some(3)), expect);
        assert_eq!(Memory::parse("", None), None);
    }

    #[test]
    fn disks_in_both_versions() {
        let device = "8:0".to_owned();
        let expect = [Disk { device, reads: 3, read_bytes: 4096, writes: 1, written_bytes: 512 }];
        assert_eq!(parse_io_v2("8:0 rbytes=4096 wbytes=512 rios=3 wios=1 dbytes=0 dios=0\n"), expect);
        let bytes = "8:0 Read 4096\n8:0 Write 512\n8:0 Sync 4608\n8:0 Total 4608\nTotal 4608\n";
        assert_eq!(parse_io_v1(bytes, "8:0 Read 3\n8:0 Write 1\nTotal 4\n"), expect);
        assert_eq!(parse_io_v2(""), parse_io_v1("", ""));
    }
}
