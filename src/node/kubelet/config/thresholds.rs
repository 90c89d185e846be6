//! Eviction signals and thresholds.
//!
//! An empty `evictionHard` means upstream's defaults. Otherwise, signals that it does not name have no hard
//! threshold, unless `mergeDefaultEvictionSettings` is set.

use std::{collections::BTreeMap, time::Duration};

use meta::quantity::Quantity;
use volume_node::Resource;

/// An eviction signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// `memory.available` of the node.
    Memory,
    /// `allocatableMemory.available`: memory that all pods together may use.
    PodsMemory,
    /// `nodefs.available`: the filesystem of volumes and logs.
    Nodefs,
    /// Free inodes of that filesystem.
    NodefsInodes,
    /// `imagefs.available`: the filesystem of images and writable layers.
    Imagefs,
    /// Free inodes of that filesystem.
    ImagefsInodes,
    /// `pid.available`.
    Pids,
}

/// Names of the signals in the configuration, with upstream's default hard thresholds.
const SIGNALS: [(&str, Signal, Option<&str>); 6] = [
    ("memory.available", Signal::Memory, Some("100Mi")),
    ("nodefs.available", Signal::Nodefs, Some("10%")),
    ("nodefs.inodesFree", Signal::NodefsInodes, Some("5%")),
    ("imagefs.available", Signal::Imagefs, Some("15%")),
    ("imagefs.inodesFree", Signal::ImagefsInodes, Some("5%")),
    ("pid.available", Signal::Pids, None),
];

/// Signals that are accepted but ignored, because with containerd, containerfs is the same as imagefs.
const IGNORED_SIGNALS: [&str; 2] = ["containerfs.available", "containerfs.inodesFree"];

/// A pressure condition, in the order in which thresholds are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// MemoryPressure.
    Memory,
    /// DiskPressure: space or inodes.
    Disk,
    /// PIDPressure.
    Pids,
}

impl Pressure {
    /// Type of the condition.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk => "DiskPressure",
            Self::Pids => "PIDPressure",
        }
    }
}

impl Signal {
    /// Name in the configuration and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        SIGNALS
            .iter()
            .find(|(_, one, _)| *one == self)
            .map_or("allocatableMemory.available", |(name, ..)| name)
    }

    /// The pressure condition that it causes.
    #[must_use]
    pub fn pressure(self) -> Pressure {
        match self {
            Self::Memory | Self::PodsMemory => Pressure::Memory,
            Self::Pids => Pressure::Pids,
            Self::Nodefs | Self::NodefsInodes | Self::Imagefs | Self::ImagefsInodes => Pressure::Disk,
        }
    }

    /// Name of the resource in messages.
    #[must_use]
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory | Self::PodsMemory => "memory",
            Self::Nodefs | Self::Imagefs => "ephemeral-storage",
            Self::NodefsInodes | Self::ImagefsInodes => "inodes",
            Self::Pids => "pids",
        }
    }
}

/// An amount or a percentage.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Amount {
    /// Bytes, inodes or process IDs.
    Units(Quantity),
    /// Percentage of the total.
    Percent(f64),
}

impl Amount {
    /// `100Mi` or `10%`.
    fn parse(text: &str) -> Option<Self> {
        if let Some(percent) = text.strip_suffix('%') {
            let percent = percent.parse().ok()?;
            return (0.0..=100.0).contains(&percent).then_some(Self::Percent(percent));
        }
        text.parse::<Quantity>().ok().filter(|units| units.sign() >= 0).map(Self::Units)
    }

    /// Converts the amount to units; a percentage is taken of `total`.
    #[must_use]
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a share of a disk need not be exact to the byte"
    )]
    pub fn of(self, total: u64) -> u64 {
        match self {
            Self::Units(min_available) => min_available.value().unsigned_abs(),
            // 0 % and 100 % both disable the threshold.
            Self::Percent(min_available) if min_available <= 0.0 || min_available >= 100.0 => 0,
            Self::Percent(min_available) => (total as f64 * min_available / 100.0).ceil() as u64,
        }
    }
}

/// An eviction threshold.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    /// The signal.
    pub signal: Signal,
    /// The threshold is met when less is available.
    pub min_available: Amount,
    /// Grace period of a soft threshold; `None` for a hard one.
    pub grace: Option<Duration>,
    /// `evictionMinimumReclaim`: amount to reclaim beyond the threshold.
    pub reclaim: Option<Amount>,
}

impl Threshold {
    /// Whether the threshold is met. While `reclaiming`, the minimum reclaim is added to it.
    #[must_use]
    pub fn is_met(&self, free: u64, total: u64, reclaiming: bool) -> bool {
        let min_available = self.min_available.of(total);
        let more = self.reclaim.filter(|_| reclaiming && min_available > 0).map_or(0, |more| more.of(total));
        free < min_available.saturating_add(more)
    }
}

/// Eviction fields of a KubeletConfiguration.
#[derive(Clone, Debug, Default)]
pub struct Settings<'a> {
    /// `evictionHard`.
    pub hard: BTreeMap<&'a str, &'a str>,
    /// `evictionSoft`.
    pub soft: BTreeMap<&'a str, &'a str>,
    /// `evictionSoftGracePeriod`.
    pub graces: BTreeMap<&'a str, &'a str>,
    /// `evictionMinimumReclaim`.
    pub reclaim: BTreeMap<&'a str, &'a str>,
    /// `mergeDefaultEvictionSettings`.
    pub merge: bool,
}

/// All eviction thresholds of a node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Thresholds(Vec<Threshold>);

impl Thresholds {
    /// Parses the configuration.
    ///
    /// # Errors
    /// When a signal is unknown, a threshold is neither a quantity nor a percentage, or a soft one has no grace period.
    pub fn new(settings: &Settings<'_>) -> Result<Self, String> {
        let Settings { hard, soft, graces, reclaim, merge } = settings;
        for (field, map) in [
            ("evictionHard", hard),
            ("evictionSoft", soft),
            ("evictionSoftGracePeriod", graces),
            ("evictionMinimumReclaim", reclaim),
        ] {
            let is_known = |name: &str| {
                IGNORED_SIGNALS.contains(&name) || SIGNALS.iter().any(|(known, ..)| *known == name)
            };
            if let Some(name) = map.keys().find(|name| !is_known(name)) {
                return Err(format!("{field}: unrecognized eviction signal \"{name}\""));
            }
        }
        let read = |field: &str, name: &str, text: &str| {
            let min_available = Amount::parse(text);
            min_available
                .ok_or_else(|| format!("{field}: {name}: \"{text}\" is not a quantity or percentage"))
        };
        let mut all = Vec::new();
        for (name, signal, default) in SIGNALS {
            let more =
                reclaim.get(name).map(|text| read("evictionMinimumReclaim", name, text)).transpose()?;
            let default = default.filter(|_| hard.is_empty() || *merge);
            if let Some(text) = hard.get(name).copied().or(default) {
                let min_available = read("evictionHard", name, text)?;
                all.push(Threshold { signal, min_available, grace: None, reclaim: more });
            }
            if let Some(text) = soft.get(name) {
                let min_available = read("evictionSoft", name, text)?;
                let grace = graces.get(name).ok_or_else(|| {
                    format!("evictionSoft: {name}: evictionSoftGracePeriod must name a grace period for it")
                })?;
                let grace = serve::flags::duration(grace)
                    .map_err(|error| format!("evictionSoftGracePeriod: {name}: {error}"))?;
                all.push(Threshold { signal, min_available, grace: Some(grace), reclaim: more });
            }
        }
        Ok(Self(all))
    }

    /// All thresholds. If node allocatable is enforced, the hard memory threshold also applies to the memory of all pods
    /// together.
    #[must_use]
    pub fn list(&self, enforced: bool) -> Vec<Threshold> {
        let memory =
            self.0.iter().filter(|one| enforced && one.signal == Signal::Memory && one.grace.is_none());
        let pods = memory.map(|one| Threshold { signal: Signal::PodsMemory, ..*one });
        self.0.iter().copied().chain(pods).collect()
    }

    /// The free amount of a disk's `total` below which the first of its thresholds is met.
    pub(crate) fn highest(&self, resource: Resource, total: u64) -> u64 {
        let signals = match resource {
            Resource::Bytes => [Signal::Nodefs, Signal::Imagefs],
            Resource::Inodes => [Signal::NodefsInodes, Signal::ImagefsInodes],
        };
        let relevant = self.0.iter().filter(|one| signals.contains(&one.signal));
        relevant.map(|one| one.min_available.of(total)).max().unwrap_or_default()
    }

    /// The amount that the hard threshold of `signal` keeps free, in bytes, inodes or process IDs. This
    /// amount is not allocatable to pods.
    #[must_use]
    pub fn reserved(&self, signal: Signal, total: u64) -> u64 {
        let hard = self.0.iter().find(|one| one.signal == signal && one.grace.is_none());
        hard.map_or(0, |one| one.min_available.of(total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hard<'a>(pairs: &[(&'a str, &'a str)]) -> Settings<'a> {
        Settings { hard: pairs.iter().copied().collect(), ..Settings::default() }
    }

    #[test]
    fn thresholds_as_upstream_reads_them() {
        let check = |settings: Settings<'_>, memory: bool, disk: bool, inodes: bool| {
            let found = Thresholds::new(&settings).unwrap();
            let met = |signal, free, total| {
                found.list(true).iter().any(|one| one.signal == signal && one.is_met(free, total, false))
            };
            // 90 MiB of 1 GiB free memory, 9 % of the disk, 4 % of its inodes.
            let met = [
                met(Signal::Memory, 90 << 20, 1 << 30),
                met(Signal::Nodefs, 9_000, 100_000),
                met(Signal::NodefsInodes, 4, 100),
            ];
            assert_eq!(met, [memory, disk, inodes], "{settings:?}");
        };
        check(hard(&[]), true, true, true);
        check(hard(&[("memory.available", "50Mi")]), false, false, false);
        check(Settings { merge: true, ..hard(&[("memory.available", "50Mi")]) }, false, true, true);
        check(hard(&[("nodefs.available", "9.5%")]), false, true, false);
        check(hard(&[("nodefs.available", "1%"), ("memory.available", "10%")]), true, false, false);
        check(hard(&[("nodefs.available", "0%")]), false, false, false);
        check(hard(&[("nodefs.available", "10k")]), false, true, false);
        let defaults = Thresholds::new(&Settings::default()).unwrap();
        let kept = (defaults.reserved(Signal::Memory, 1 << 30), defaults.reserved(Signal::Nodefs, 1_000));
        assert_eq!(kept, (100 << 20, 100));
        assert_eq!([Resource::Bytes, Resource::Inodes].map(|one| defaults.highest(one, 1_000)), [150, 50]);
        assert!(defaults.list(true).iter().any(|one| one.signal == Signal::PodsMemory));
        assert!(defaults.list(false).iter().all(|one| one.signal != Signal::PodsMemory));
    }

    #[test]
    fn invalid_thresholds_are_reported() {
        let soft = Settings { soft: [("memory.available", "1Gi")].into(), ..Settings::default() };
        for (settings, expect) in [
            (
                hard(&[("nodefs.available", "much")]),
                "evictionHard: nodefs.available: \"much\" is not a quantity or percentage",
            ),
            (hard(&[("nodefs.free", "1%")]), "evictionHard: unrecognized eviction signal \"nodefs.free\""),
            (
                soft.clone(),
                "evictionSoft: memory.available: evictionSoftGracePeriod must name a grace period for it",
            ),
        ] {
            assert_eq!(Thresholds::new(&settings).unwrap_err(), expect);
        }
        let soft = Settings { graces: [("memory.available", "1m30s")].into(), ..soft };
        let found = Thresholds::new(&soft).unwrap();
        let soft = found.list(true).into_iter().find(|one| one.grace.is_some()).unwrap();
        assert_eq!((soft.signal, soft.grace), (Signal::Memory, Some(Duration::from_secs(90))));
    }

    #[test]
    fn a_threshold_stays_met_until_the_minimum_reclaim_is_reached() {
        let settings =
            Settings { reclaim: [("nodefs.available", "5%")].into(), ..hard(&[("nodefs.available", "10%")]) };
        let one = Thresholds::new(&settings).unwrap().list(true)[0];
        for (free, reclaiming, expect) in
            [(9, false, true), (10, false, false), (14, true, true), (15, true, false)]
        {
            assert_eq!(one.is_met(free, 100, reclaiming), expect, "{free} {reclaiming}");
        }
    }
}
