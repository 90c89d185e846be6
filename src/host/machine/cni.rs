//! Prepares a machine for network plugins that the operator installs, beside Trireme's network or in its place.
//!
//! Network plugins install their programs into `/opt/cni/bin` and call the standard ones (`bridge`,
//! `portmap`) from the same directory. Debian has those in `/usr/lib/cni`, the only directory that its
//! containerd searches. A symlink makes both the same directory, so containerd's configuration needs no
//! change.

use std::{fs, os::unix::fs::symlink, path::Path};

use host_base::{Error, Result, os::files};
use host_config::{components::Host, settings::NetworkPlugin, setup::Setup};
use serde_json::Value;

use crate::runtime::{
    NodeRuntime,
    cni_plugins::{DEFAULT, PACKAGED},
};

/// Makes sure that containerd finds the programs of network plugins. Removes Trireme's CNI configuration if one replaces it.
pub fn configure(setup: &Setup) -> Result<()> {
    let searched = NodeRuntime::of(&setup.host).cni_directories();
    let searched: Vec<&Path> = searched.iter().map(Path::new).collect();
    let linked = link(Path::new(DEFAULT), &searched);
    // Trireme's network needs no link, and `missing_programs` finds a plugin that does.
    if setup.cluster.settings.network_plugin == NetworkPlugin::Trireme {
        return Ok(());
    }
    files::remove(&setup.host.paths.cni.join("10-trireme.conflist"))?;
    if !linked? {
        tracing::warn!(
            "containerd does not search {DEFAULT}, where network plugins install their programs. Move its files \
             into containerd's bin_dir, then run 'trireme config apply'"
        );
    }
    Ok(())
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

/// Makes `usual` a symlink to the first of the `searched` directories, unless it is already one of them.
/// Returns `false` if the link cannot be made because `usual` is not empty.
fn link(usual: &Path, searched: &[&Path]) -> Result<bool> {
    let real = usual.canonicalize().ok();
    let is_usual =
        |directory: &&Path| *directory == usual || real.is_some() && directory.canonicalize().ok() == real;
    let Some(target) = searched.first().filter(|_| !searched.iter().any(is_usual)) else { return Ok(true) };
    if usual.symlink_metadata().is_ok() && fs::remove_dir(usual).is_err() {
        return Ok(false);
    }
    let parent = usual.parent().map_or(Ok(()), fs::create_dir_all);
    parent.and_then(|()| symlink(target, usual)).map_err(Error::file("create the link", usual))?;
    Ok(true)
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
        for usual in [&absent, &absent, &empty] {
            assert!(link(usual, &[&debian]).unwrap());
            assert_eq!(usual.read_link().unwrap(), debian);
        }
        assert!(!link(&used, &[&debian]).unwrap());
        assert!(link(&used, &[&debian, &used]).unwrap());
        assert!(used.join("calico").exists());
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
