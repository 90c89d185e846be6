//! containerd's `config_path`: the folder in which it looks for `hosts.toml` files. An operator's folder is used as it
//! is. Otherwise one marked line is added to the configuration file, and nothing else in it changes.

use std::path::PathBuf;

use toml_edit::{DocumentMut, Item, Value};

use crate::runtime::containerd_config as config;

pub(super) const DEFAULT: &str = "/etc/containerd/certs.d";
/// The default of containerd 2. Some of its releases misread this list as a single folder name.
const DEFAULT_LIST: &str = "/etc/containerd/certs.d:/etc/docker/certs.d";
const MANAGED_MARKER: &str = " # Set by Trireme for the option registries.";
/// The plugin that pulls images, in versions 1 and 2 of the configuration, and from version 3 on.
const PLUGINS: [&str; 3] = ["cri", "io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"];

pub(crate) fn refusal(why: &str) -> String {
    format!(
        "cannot set the registries' config_path in {}: {why}. Set it to \"{DEFAULT}\" yourself",
        config::FILE
    )
}

fn registry(dump: &DocumentMut) -> Option<&Item> {
    PLUGINS.iter().rev().find_map(|plugin| dump.get("plugins")?.get(plugin)?.get("registry"))
}

/// The folder that containerd is configured with.
pub(crate) fn folder(dump: &str) -> Option<PathBuf> {
    let dump = dump.parse().ok()?;
    let list = registry(&dump)?.get("config_path")?.as_str().filter(|list| *list != DEFAULT_LIST)?;
    list.split(':').find(|folder| !folder.is_empty()).map(PathBuf::from)
}

/// Whether containerd's configuration `dump` has legacy registry settings. If those are combined with
/// `config_path`, the CRI plugin does not start.
pub(crate) fn has_old_settings(dump: &str) -> bool {
    let dump = dump.parse().unwrap_or_default();
    let entries = |key| {
        registry(&dump)
            .and_then(|all| all.get(key)?.as_table_like())
            .into_iter()
            .flat_map(|table| table.iter())
    };
    entries("mirrors").next().is_some() || entries("configs").any(|(_, host)| host.get("tls").is_some())
}

pub(crate) fn with_path(text: &str) -> Option<String> {
    let mut file: DocumentMut = text.parse().ok()?;
    if !file.contains_key("version") && !file.contains_key("plugins") {
        file["version"] = toml_edit::value(2);
    }
    let plugin = match file.get("version").and_then(Item::as_integer) {
        None | Some(1) => PLUGINS[0],
        Some(2) => PLUGINS[1],
        Some(_) => PLUGINS[2],
    };
    let table = config::table(file.as_table_mut(), &["plugins", plugin, "registry"])?;
    table["config_path"] = Item::Value(Value::from(DEFAULT).decorated(" ", MANAGED_MARKER));
    Some(file.to_string())
}

pub(crate) fn without_path(text: &str) -> Option<String> {
    let mut file: DocumentMut = text.parse().ok()?;
    let plugins = file.get_mut("plugins")?.as_table_mut()?.iter_mut();
    let tables = plugins.filter_map(|(_, plugin)| plugin.as_table_mut()?.get_mut("registry")?.as_table_mut());
    let is_marked =
        |path: &Item| path.as_value().is_some_and(|path| path.to_string().contains(MANAGED_MARKER));
    let table = tables.filter(|table| table.get("config_path").is_some_and(is_marked)).last()?;
    table.remove("config_path");
    // An empty table is omitted, unless that would drop a comment.
    let comment = table.decor().prefix().and_then(|prefix| prefix.as_str()).unwrap_or_default();
    table.set_implicit(!comment.contains('#'));
    Some(file.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: &str = "[plugins.\"io.containerd.grpc.v1.cri\".registry";

    #[test]
    fn one_line_is_added_and_removed_again() {
        let debian = "# Ours.\nversion = 2\n\n[plugins]\n  [plugins.\"io.containerd.grpc.v1.cri\"]\n    \
            [plugins.\"io.containerd.grpc.v1.cri\".cni]\n      bin_dir = \"/usr/lib/cni\" # Debian\n";
        let third = "version = 3\n\n[plugins.'io.containerd.cri.v1.images']\n  snapshotter = 'zfs'\n";
        let fourth = &third.replace('3', "4");
        for (file, plugin) in [
            (debian, PLUGINS[1]),
            (third, PLUGINS[2]),
            (fourth, PLUGINS[2]),
            ("[plugins.cri]\na = 1\n", "cri"),
        ] {
            let edited = with_path(file).unwrap();
            let parsed: DocumentMut = edited.parse().unwrap();
            assert_eq!(parsed["plugins"][plugin]["registry"]["config_path"].as_str(), Some(DEFAULT));
            assert_eq!(without_path(&edited).as_deref(), Some(file));
            assert_eq!(without_path(file), None);
        }
        assert!(with_path("").unwrap().starts_with(&format!("version = 2\n\n{SECOND}]\nconfig_path")));
        let replaced = with_path(&format!("version = 2\n{SECOND}]\n  config_path = \"\"\n")).unwrap();
        assert_eq!(folder(&replaced), Some(DEFAULT.into()));
        assert_eq!(with_path("version = "), None);
    }

    #[test]
    fn the_operators_settings_are_respected() {
        let dump =
            |list: &str| format!("[plugins.'io.containerd.cri.v1.images'.registry]\nconfig_path = '{list}'");
        let found = ["", DEFAULT_LIST, "/own:/other"].map(|list| folder(&dump(list)));
        assert_eq!(found, [None, None, Some("/own".into())]);
        assert_eq!(without_path(&dump(DEFAULT)), None);
        assert!(!has_old_settings(&format!("{SECOND}.mirrors]\n{SECOND}.configs.r.auth]\n")));
        assert!(has_old_settings(&format!("{SECOND}.mirrors.\"docker.io\"]\n")));
        assert!(has_old_settings(&format!("{SECOND}.configs.r.tls]\n")));
    }
}
