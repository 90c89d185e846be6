//! Prepares a machine for network plugins that the operator installs, beside Trireme's network or in its place.
//!
//! Network plugins install their programs into `/opt/cni/bin` and call the standard ones (`bridge`,
//! `portmap`) from the same directory. Debian has those in `/usr/lib/cni`, the only directory that its
//! containerd searches. A symlink makes both the same directory, so containerd's configuration needs no
//! change.

use std::{
    fs,
    path::{Path, PathBuf},
};

use host_base::os::files;
use host_config::components::Host;
use serde_json::Value;

use crate::runtime::{
    NodeRuntime,
    cni_plugins::{DEFAULT, PACKAGED},
};

/// The state of the directory into which network plugins install their programs.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Directory {
    Searched,
    /// It can become a link to this directory, which containerd searches.
    Free(PathBuf),
    /// It has files that containerd does not find.
    Occupied,
}

/// The configuration of Trireme's network, which the kubelet writes.
pub fn own_file(host: &Host) -> PathBuf {
    host.paths.cni.join("10-trireme.conflist")
}

/// The programs that the node's CNI configuration names, and that containerd does not find.
pub fn missing_programs(host: &Host) -> Vec<String> {
    let mut names = programs(&host.paths.cni);
    let has = |directory: &str, name: &String| Path::new(directory).join(name).exists();
    let is_everywhere = |name| has(DEFAULT, name) && PACKAGED.iter().any(|directory| has(directory, name));
    // The query of containerd runs a program.
    if !host.is_node() || names.iter().all(is_everywhere) {
        return Vec::new();
    }
    let searched = NodeRuntime::of(host).cni_directories();
    names.retain(|name| !searched.is_empty() && !searched.iter().any(|directory| has(directory, name)));
    names
}

/// The programs of the first configuration in a directory, which is the only one that a runtime uses.
fn programs(directory: &Path) -> Vec<String> {
    let all = files::entries(directory).unwrap_or_default().into_iter();
    let first = all
        .filter(|file| {
            file.extension().is_some_and(|end| end == "conf" || end == "conflist" || end == "json")
        })
        .min();
    let config: Value =
        first.and_then(|file| serde_json::from_slice(&fs::read(file).ok()?).ok()).unwrap_or_default();
    let plugins = config["plugins"].as_array().into_iter().flatten().chain([&config]);
    let names = plugins.flat_map(|plugin| [&plugin["type"], &plugin["ipam"]["type"]]);
    names.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Compares `usual` with the `searched` directories. A runtime that names none searches it.
pub(crate) fn examine(usual: &Path, searched: &[impl AsRef<Path>]) -> Directory {
    let real = usual.canonicalize().ok();
    let is_usual = |one: &Path| one == usual || real.is_some() && one.canonicalize().ok() == real;
    let is_empty = || fs::read_dir(usual).is_ok_and(|mut entries| entries.next().is_none());
    match searched.first() {
        None => Directory::Searched,
        Some(_) if searched.iter().any(|one| is_usual(one.as_ref())) => Directory::Searched,
        Some(_) if usual.is_symlink() || usual.exists() && !is_empty() => Directory::Occupied,
        Some(target) => Directory::Free(target.as_ref().into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_cni_directory_is_linked_to_that_of_containerd() {
        let root = tempfile::tempdir().unwrap();
        let [debian, absent, empty, used] =
            ["debian", "opt/absent", "empty", "used"].map(|name| root.path().join(name));
        for directory in [&debian, &empty, &used.join("calico")] {
            fs::create_dir_all(directory).unwrap();
        }
        for usual in [&absent, &empty] {
            assert_eq!(examine(usual, &[&debian]), Directory::Free(debian.clone()));
            crate::runtime::cni_plugins::link(usual, &debian).unwrap();
            assert_eq!(examine(usual, &[&debian]), Directory::Searched);
        }
        assert_eq!(examine(&used, &[&debian]), Directory::Occupied);
        assert_eq!(examine(&used, &[&debian, &used]), Directory::Searched);
    }

    #[test]
    fn the_first_configuration_names_the_programs() {
        let folder = tempfile::tempdir().unwrap();
        let add = |name: &str, text: &str| {
            fs::write(folder.path().join(name), text).unwrap();
            programs(folder.path()).join(" ")
        };
        assert_eq!(add("0.bak", r#"{"type": "old"}"#), "");
        assert_eq!(
            add("10-a.conflist", r#"{"plugins": [{"type": "a", "ipam": {"type": "b"}}, {"type": "c"}]}"#),
            "a b c"
        );
        assert_eq!(add("00-multus.conf", r#"{"type": "multus"}"#), "multus");
    }
}
