//! `trireme backup`: saves the whole cluster to one file. A file under its final name is complete.

use std::{fs, path::PathBuf};

use tokio::runtime::Handle;

use crate::{
    Error, Result, Steps,
    backup::file::save,
    config::{components::Role, setup::Setup},
};

/// The flags of `trireme backup`.
#[derive(clap::Args, Clone, Debug)]
pub struct BackupFlags {
    /// The file to write.
    pub file: PathBuf,
}

/// Saves the cluster of this master.
pub(crate) fn backup(flags: &BackupFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let setup = Setup::read()?;
    if setup.host.role == Role::Worker {
        return Err(Error::Refused(
            "a worker has nothing of the cluster's state: type this on a master".into(),
        ));
    }
    if flags.file.exists() {
        return Err(Error::Refused(format!("{} exists: name another file", flags.file.display())));
    }
    let mut name = flags.file.clone().into_os_string();
    name.push(".part");
    let part = PathBuf::from(name);
    let saved = steps.step("save", |_| save(&setup, &part, handle));
    let size = saved.inspect_err(|_| drop(fs::remove_file(&part)))?;
    fs::rename(&part, &flags.file).map_err(Error::file("write", &flags.file))?;
    Ok(format!(
        "\n{} has the whole cluster in {size} bytes, its secrets and authorities included: keep it where only you \
         read it. trireme restore makes a first master of it.\n",
        flags.file.display()
    ))
}
