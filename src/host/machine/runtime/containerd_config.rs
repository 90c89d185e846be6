//! containerd's configuration file. It is replaced only by a text that containerd has accepted.

use std::{fs, io::ErrorKind};

use host_base::{Error, Result};
use process::Limit;
use toml_edit::{Item, Table};

pub(crate) const FILE: &str = "/etc/containerd/config.toml";
/// The plugin that runs containers: in version 2 of the file, and from version 3 on.
pub(crate) const RUNTIME_PLUGINS: [&str; 2] = ["io.containerd.grpc.v1.cri", "io.containerd.cri.v1.runtime"];

/// The plugin that runs containers in this version of the file. A later version that renames it does no harm, because
/// [`replace`] checks the effect of a change.
pub(crate) fn runtime_plugin(version: &Item) -> Option<&'static str> {
    match version.as_integer()? {
        2 => Some(RUNTIME_PLUGINS[0]),
        3.. => Some(RUNTIME_PLUGINS[1]),
        _ => None,
    }
}

/// The file's text, and the configuration that results from it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Config {
    pub(crate) file: String,
    pub(crate) dump: String,
}

impl Config {
    pub(crate) fn read() -> Result<Self> {
        Ok(Self { file: read()?, dump: dump()? })
    }
}

/// The file's text; empty if there is no file.
pub(crate) fn read() -> Result<String> {
    match fs::read_to_string(FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(Error::file("read", FILE)),
    }
}

/// The effective configuration, with defaults and imported files.
pub(crate) fn dump() -> Result<String> {
    Ok(process::run("containerd", &["config", "dump"], Limit::BRIEF)?)
}

/// The table at a path below another, which is created as needed; `None` if a key has another kind of value.
pub(crate) fn table<'a>(root: &'a mut Table, path: &[&str]) -> Option<&'a mut Table> {
    path.iter().try_fold(root, |table, key| {
        let mut implicit = Table::new();
        implicit.set_implicit(true);
        table.entry(key).or_insert(Item::Table(implicit)).as_table_mut()
    })
}

/// Replaces the file if containerd can load `text` and `has_effect` accepts the resulting dump. Returns
/// whether it was replaced.
pub(crate) fn replace(text: &str, has_effect: impl FnOnce(String) -> bool) -> Result<bool> {
    let file = fs::canonicalize(FILE).unwrap_or_else(|_| FILE.into());
    let new = file.with_added_extension("new");
    let folder = file.parent().unwrap_or(&file);
    fs::create_dir_all(folder).map_err(Error::file("create", folder))?;
    // Copying first preserves the file's mode, which may protect registry credentials.
    let _ = fs::copy(&file, &new);
    let written = fs::write(&new, text).and_then(|()| fs::File::open(&new)?.sync_all());
    written.map_err(Error::file("write", &new))?;
    let words = ["--config".as_ref(), new.as_os_str(), "config".as_ref(), "dump".as_ref()];
    let is_accepted = process::run("containerd", &words, Limit::BRIEF).is_ok_and(has_effect);
    let done = if is_accepted { fs::rename(&new, &file) } else { fs::remove_file(&new) };
    done.and_then(|()| fs::File::open(folder)?.sync_all())
        .map(|()| is_accepted)
        .map_err(Error::file("write", file))
}
