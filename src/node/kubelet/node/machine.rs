//! The machine's capacity, allocatable resources and system info, read from the kernel.

use std::{fs, path::Path};

use k8s_openapi::{
    api::core::v1::{NodeSwapStatus, NodeSystemInfo},
    apimachinery::pkg::api::resource::Quantity,
};
use serve::version::architecture;
use volume_node::os::free_bytes;

use crate::{
    Config,
    config::thresholds::Signal,
    os::{cpus, huge_pages},
    podspec::resources::{List, milli},
};

fn meminfo(key: &str) -> Option<u64> {
    bytes_in(&fs::read_to_string("/proc/meminfo").ok()?, key)
}

/// A value in the text of /proc/meminfo, in bytes.
pub(super) fn bytes_in(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with(key))?;
    line.split_whitespace().nth(1)?.parse::<u64>().ok().map(|kib| kib * 1024)
}

/// The node's capacity.
#[must_use]
pub(crate) fn capacity(config: &Config) -> List {
    let cpus = cpus::online();
    let memory = meminfo("MemTotal:").unwrap_or(0) / 1024;
    let storage = free_bytes(&config.root).map_or(0, |(_, total)| total) / 1024;
    [
        ("cpu", cpus.to_string()),
        ("memory", format!("{memory}Ki")),
        ("ephemeral-storage", format!("{storage}Ki")),
        ("pods", config.max_pods.to_string()),
    ]
    .into_iter()
    .filter(|(name, _)| *name != "ephemeral-storage" || config.storage_isolation)
    .map(|(name, text)| (name.to_owned(), Quantity(text)))
    .chain(
        huge_pages::pools()
            .into_iter()
            .map(|(size, pages)| (size.resource(), Quantity(format!("{}Ki", size.kib * pages)))),
    )
    .collect()
}

/// Capacity minus reserved resources and hard eviction thresholds, never below zero. Huge pages are subtracted from memory.
#[must_use]
pub(crate) fn allocatable(config: &Config, capacity: &List) -> List {
    subtract(capacity, |name, total| {
        let bytes = u64::try_from(total / 1000).unwrap_or(0);
        let free = match name {
            "memory" => config.thresholds.reserved(Signal::Memory, bytes),
            "ephemeral-storage" => config.thresholds.reserved(Signal::Nodefs, bytes),
            _ => 0,
        };
        let huge =
            capacity.iter().filter(|(other, _)| name == "memory" && other.starts_with(huge_pages::PREFIX));
        reserved(config, name)
            + i128::from(free) * 1000
            + huge.filter_map(|(_, amount)| milli(&amount.0)).sum::<i128>()
    })
}

/// The limit for all pods together: capacity minus reserved resources. The eviction thresholds are not
/// subtracted, because pods must be able to reach them.
#[must_use]
pub(crate) fn enforceable(config: &Config, capacity: &List) -> List {
    subtract(capacity, |name, _| reserved(config, name))
}

fn reserved(config: &Config, name: &str) -> i128 {
    config.reserved.get(name).into_iter().flatten().filter_map(|one| milli(&one.0)).sum()
}

/// Subtracts `taken(name, amount)` from each resource; amounts are in thousandths.
fn subtract(capacity: &List, taken: impl Fn(&str, i128) -> i128) -> List {
    let one = |(name, total): (&String, &Quantity)| {
        let milli = milli(&total.0).unwrap_or(0);
        let (taken, left) = (taken(name, milli), |taken: i128| (milli - taken).max(0));
        let text = match name.as_str() {
            _ if taken == 0 => total.0.clone(),
            "cpu" => format!("{}m", left(taken)),
            "memory" | "ephemeral-storage" if left(taken) % 1_024_000 == 0 => {
                format!("{}Ki", left(taken) / 1_024_000)
            }
            _ => (left(taken) / 1000).to_string(),
        };
        (name.clone(), Quantity(text))
    };
    capacity.iter().map(one).collect()
}

/// `NAME://VERSION`. The version is without a leading `v`, and without a suffix that a semantic version cannot have.
#[must_use]
pub(crate) fn runtime_version(name: &str, version: &str) -> String {
    let version = version.trim().trim_start_matches('v');
    let (numbers, suffix) =
        version.split_at(version.bytes().take_while(|byte| matches!(byte, b'0'..=b'9' | b'.')).count());
    let is_semantic = suffix.starts_with(['-', '+'])
        && suffix.chars().all(|c| c.is_ascii_alphanumeric() || "-+.".contains(c));
    format!("{name}://{}", if is_semantic || numbers.is_empty() { version } else { numbers })
}

/// The `nodeInfo` of the status.
#[must_use]
pub(crate) fn info(config: &Config, runtime: &str) -> NodeSystemInfo {
    let read = |path: &Path| fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default();
    let os = read(Path::new("/etc/os-release"));
    let pretty = os.lines().find_map(|line| line.strip_prefix("PRETTY_NAME=")).unwrap_or("Linux");
    let machine = read(Path::new("/etc/machine-id"));
    let uuid = read(Path::new("/sys/class/dmi/id/product_uuid"));
    let swap = meminfo("SwapTotal:").filter(|bytes| *bytes > 0);
    NodeSystemInfo {
        architecture: architecture().into(),
        boot_id: read(&config.boot_id_file),
        container_runtime_version: runtime.to_owned(),
        kernel_version: read(Path::new("/proc/sys/kernel/osrelease")),
        kube_proxy_version: String::new(),
        kubelet_version: serve::version::git_version().into(),
        system_uuid: if uuid.is_empty() { machine.clone() } else { uuid },
        machine_id: machine,
        operating_system: "linux".into(),
        os_image: pretty.trim_matches('"').to_owned(),
        swap: swap.map(|capacity| NodeSwapStatus { capacity: i64::try_from(capacity).ok() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_runtimes() {
        let shown =
            ["1.6.20~ds1", "v2.1.4", "v1.7.11-k3s2", "dev"].map(|version| runtime_version("r", version));
        assert_eq!(shown, ["r://1.6.20", "r://2.1.4", "r://1.7.11-k3s2", "r://dev"]);
    }

    #[test]
    fn reserved_amounts_are_subtracted() {
        let quantity = |text: &str| Quantity(text.to_owned());
        let capacity: List = [("cpu", "4"), ("memory", "8Gi"), ("pods", "110")]
            .map(|(name, text)| (name.to_owned(), quantity(text)))
            .into();
        let taken = |name: &str, _| match name {
            "cpu" => 500,
            "memory" => (1 << 30) * 1000,
            _ => 0,
        };
        let left = subtract(&capacity, taken);
        assert_eq!(
            (&left["cpu"].0[..], &left["memory"].0[..], &left["pods"].0[..]),
            ("3500m", "7340032Ki", "110")
        );
        assert_eq!(subtract(&capacity, |_, total| total + 1)["memory"].0, "0Ki");
    }
}
