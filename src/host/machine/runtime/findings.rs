//! The result of a container runtime's preflight checks.

use std::path::PathBuf;

/// The socket of the system bus. With the systemd cgroup driver, the kubelet creates cgroups through it.
pub(crate) const SYSTEM_BUS: &str = "/run/dbus/system_bus_socket";

/// What the checks found. Each text says what to do.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// Missing packages, as Debian names them.
    pub packages: Vec<&'static str>,
    /// Reasons why pods cannot run.
    pub problems: Vec<String>,
    /// Limitations that the operator may accept.
    pub warnings: Vec<String>,
    /// Changes that the setup will make to the runtime's files.
    pub changes: Vec<String>,
}

/// The changes that a runtime needs before its host's first kubelet starts.
#[derive(Default)]
pub(crate) struct Preparation {
    /// The units to enable and start, the runtime's own first.
    pub(crate) units: Vec<&'static str>,
    /// The missing links to CNI plugins, each with its target.
    pub(crate) plugins: Vec<(PathBuf, PathBuf)>,
    /// Whether containerd gets the systemd cgroup driver. The kubelet reads the driver only at its start.
    pub(crate) changes_driver: bool,
}

#[cfg(test)]
impl Findings {
    /// Asserts that there is exactly one finding for each of `parts`, in order. Each finding is formatted as
    /// `KIND: TEXT` and must contain its part.
    #[track_caller]
    pub fn expect(&self, parts: &[&str]) {
        let packages = self.packages.iter().map(|name| format!("package: {name}"));
        let texts = [("problem", &self.problems), ("warning", &self.warnings), ("change", &self.changes)];
        let texts =
            texts.iter().flat_map(|(kind, all)| all.iter().map(move |text| format!("{kind}: {text}")));
        let found: Vec<String> = packages.chain(texts).collect();
        assert_eq!(found.len(), parts.len(), "{found:?}");
        assert!(found.iter().zip(parts).all(|(text, part)| text.contains(part)), "{found:?}");
    }
}
