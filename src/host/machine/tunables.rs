//! The sysctls whose defaults do not suit a node. They are set at each start of the kubelet's unit, and not by a file
//! in `sysctl.d`, which would also lower a value.
//!
//! Invariant: a value that the operator has chosen stays.

use std::{
    fs,
    path::{Path, PathBuf},
};

use nix::unistd::{AccessFlags, access};

#[derive(Clone, Copy)]
enum Wanted {
    AtLeast(i64),
    /// Replaces the kernel's default of 0, and no other value.
    InsteadOfZero(i64),
}

const TUNABLES: [(&str, Wanted); 5] = [
    // Each container's shim takes instances of root, which has 128 by default.
    ("fs.inotify.max_user_instances", Wanted::AtLeast(8192)),
    ("fs.inotify.max_user_watches", Wanted::AtLeast(524_288)),
    // Kubernetes' kubelet sets these three. With the first two, a node reboots instead of hanging.
    ("kernel.panic", Wanted::InsteadOfZero(10)),
    ("kernel.panic_on_oops", Wanted::InsteadOfZero(1)),
    ("vm.overcommit_memory", Wanted::InsteadOfZero(1)),
];

fn file(root: &Path, name: &str) -> PathBuf {
    root.join("proc/sys").join(name.replace('.', "/"))
}

/// The sysctls to set below `root`. In a container, they are read-only and belong to the machine outside.
fn plan(root: &Path) -> impl Iterator<Item = (&'static str, i64)> {
    let configured = configured(root);
    TUNABLES.into_iter().filter(move |(name, _)| !configured.iter().any(|one| one == name)).filter_map(
        |(name, wanted)| {
            access(&file(root, name), AccessFlags::W_OK).ok()?;
            let current: i64 = fs::read_to_string(file(root, name)).ok()?.trim().parse().ok()?;
            match wanted {
                Wanted::AtLeast(value) => (current < value).then_some((name, value)),
                Wanted::InsteadOfZero(value) => (current == 0).then_some((name, value)),
            }
        },
    )
}

/// The names of the sysctls in the operator's files.
fn configured(root: &Path) -> Vec<String> {
    let entries = fs::read_dir(root.join("etc/sysctl.d")).into_iter().flatten().flatten();
    let files =
        entries.map(|entry| entry.path()).filter(|file| file.extension().is_some_and(|end| end == "conf"));
    let texts: Vec<String> = files.filter_map(|file| fs::read_to_string(file).ok()).collect();
    let assignments = texts.iter().flat_map(|text| text.lines()).filter_map(|line| line.split_once('='));
    assignments.map(|(name, _)| name.trim().trim_start_matches('-').replace('/', ".")).collect()
}

/// The changes, for the operator's consent.
pub(crate) fn changes(root: &Path) -> impl Iterator<Item = String> {
    plan(root).map(|(name, value)| format!("the sysctl {name} will be set to {value}"))
}

/// The sysctls to set, as paths below `/proc/sys` with their values.
pub(crate) fn wanted(root: &Path) -> impl Iterator<Item = (String, String)> {
    plan(root).map(|(name, value)| (name.replace('.', "/"), value.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_raised_and_the_operators_values_stay() {
        let after = |values: [&str; 5], operators: &str| {
            let root = tempfile::tempdir().unwrap();
            let files = TUNABLES.map(|(name, _)| file(root.path(), name));
            let own = root.path().join("etc/sysctl.d/10-own.conf");
            for (file, text) in files.iter().zip(values).chain([(&own, operators)]) {
                pki::write(file, text, pki::Mode::Public).unwrap();
            }
            for (path, value) in wanted(root.path()) {
                fs::write(root.path().join("proc/sys").join(path), value).unwrap();
            }
            files.map(|file| fs::read_to_string(file).unwrap())
        };
        let defaults = ["128\n", "8192", "0", "0", "0"];
        assert_eq!(after(defaults, "#kernel.panic = 0"), ["8192", "524288", "10", "1", "1"]);
        assert_eq!(after(defaults, "kernel.panic = 0\n-vm/overcommit_memory=0")[2..], ["0", "1", "0"]);
        let chosen = ["9000", "1048576", "-1", "1", "2"];
        assert_eq!(after(chosen, ""), chosen);
    }
}
