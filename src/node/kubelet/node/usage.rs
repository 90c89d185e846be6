//! Resource usage of the whole machine. The values correspond to upstream's for the root cgroup, on cgroup v1 and v2.

use std::{fs, path::Path};

use nix::sys::statvfs::statvfs;
use serde_json::{Value, json};

use super::machine::bytes_in;

/// Memory in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Memory {
    /// Installed memory.
    pub(crate) total: u64,
    /// Anonymous memory and the page cache. The kernel's own memory does not count, as much of it is reclaimable.
    pub(crate) used: u64,
    /// The working set: used memory without inactive page cache.
    pub(crate) working: u64,
    /// The working set without the active page cache that is clean and not mapped, which the kernel can drop too.
    pub(crate) needed: u64,
    /// Anonymous memory (RSS).
    pub(crate) resident: u64,
}

/// The machine's memory.
#[must_use]
pub(crate) fn memory() -> Option<Memory> {
    memory_in(&fs::read_to_string("/proc/meminfo").ok()?)
}

fn memory_in(meminfo: &str) -> Option<Memory> {
    let bytes = |key: &str| bytes_in(meminfo, key).unwrap_or(0);
    let (total, resident) = (bytes_in(meminfo, "MemTotal:")?, bytes("AnonPages:"));
    let used = resident + bytes("Cached:") + bytes("Buffers:");
    let working = used.saturating_sub(bytes("Inactive(file):"));
    let clean =
        bytes("Active(file):").saturating_sub(bytes("Dirty:") + bytes("Writeback:") + bytes("Mapped:"));
    Some(Memory { total, used, working, needed: working.saturating_sub(clean), resident })
}

/// The file system statistics of a path, in the format of `/stats/summary`.
#[must_use]
pub(crate) fn filesystem(path: &Path, now: &str) -> Option<Value> {
    let stat = statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks * stat.fragment_size();
    Some(json!({
        "time": now,
        "availableBytes": bytes(stat.blocks_available()),
        "capacityBytes": bytes(stat.blocks()),
        "usedBytes": bytes(stat.blocks().saturating_sub(stat.blocks_free())),
        "inodesFree": stat.files_free(),
        "inodes": stat.files(),
        "inodesUsed": stat.files().saturating_sub(stat.files_free()),
    }))
}

/// Network statistics of all interfaces; the top-level values are those of the default route's interface.
#[must_use]
pub(crate) fn network(now: &str) -> Option<Value> {
    let devices = procfs::net::dev_status().ok()?;
    let routes = procfs::net::route().unwrap_or_default();
    let main = routes.iter().find(|route| route.destination.is_unspecified()).map(|route| &route.iface);
    let one = |name: &String| {
        let device = devices.get(name)?;
        Some(json!({"name": name, "rxBytes": device.recv_bytes, "rxErrors": device.recv_errs,
            "txBytes": device.sent_bytes, "txErrors": device.sent_errs}))
    };
    let mut names: Vec<&String> = devices.keys().filter(|name| *name != "lo").collect();
    names.sort();
    let mut all = main.and_then(one).unwrap_or_else(|| json!({"name": ""}));
    all["time"] = now.into();
    all["interfaces"] = names.into_iter().filter_map(one).collect();
    Some(all)
}

/// The maximum and the current number of processes.
#[must_use]
pub(crate) fn processes() -> Option<(u64, u64)> {
    let limit = |file: &str| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"].into_iter().filter_map(limit);
    let load = fs::read_to_string("/proc/loadavg").ok()?;
    let present: u64 = load.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()?;
    Some((limits.min()?, present))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_memory_is_not_in_the_working_set() {
        let meminfo = "MemTotal: 1000 kB\nMemFree: 100 kB\nBuffers: 20 kB\nCached: 300 kB\nSwapCached: 0 kB\n\
            Inactive(file): 120 kB\nAnonPages: 400 kB\nSlab: 180 kB\nActive(file): 150 kB\nDirty: 10 kB\nMapped: 40 kB\n";
        let Memory { total, used, working, needed, resident } = memory_in(meminfo).unwrap();
        assert_eq!(
            [total, used, working, needed, resident].map(|bytes| bytes / 1024),
            [1000, 720, 600, 500, 400]
        );
    }
}
