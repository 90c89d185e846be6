//! Reads the operator's configuration of this host, and finds the options that are in effect.

use std::{fs, path::Path};

use host_base::{Error, Result, os::files::read_text};
use host_config::{
    backup::BackupOptions,
    bucket, flags_file,
    options::Options,
    paths::{CONFIG, FLAGS},
    sources::Sources,
};

use crate::records::{
    Record,
    last_known_good::{LastKnownGood, UNITS},
};

/// The names that people give the configuration file by mistake, in any case.
const MISNAMED: [&str; 7] =
    ["config.yml", "config.yaml", "config.yaml.txt", "config.json", "config", "trireme.yaml", "trireme.yml"];

/// Reads the host's files.
pub fn read() -> Result<Sources> {
    read_with(Path::new(CONFIG))
}

/// Reads the host's files for a command. Unlike a start, a command refuses a misnamed `config.yaml`.
pub fn for_command() -> Result<Sources> {
    check_file_name(Path::new(CONFIG))?;
    if Path::new(FLAGS).exists() {
        eprintln!("note: {FLAGS} counts as the end of config.yaml: see \"Move flags\" in docs/upgrade.md");
    }
    read()
}

/// Reads another file in place of `config.yaml`.
pub fn with_config(file: &Path) -> Result<Sources> {
    fs::metadata(file).map_err(Error::file("read", file))?;
    read_with(file)
}

/// The file of flags counts, because a unit may start between the package's installation and the upgrade that moves it.
fn read_with(config: &Path) -> Result<Sources> {
    flags_file::convert(Sources { config: read_text(config)? }, &read_text(Path::new(FLAGS))?)
}

/// The options in effect: this host's own, with the cluster's bucket.
pub fn current_options() -> Options {
    let own = own_options();
    Options { backup: with_cluster_bucket(own.backup, |_| false), ..own }
}

/// The options in `config.yaml`, or the last ones that worked if that file cannot be parsed.
pub fn own_options() -> Options {
    let good = UNITS.into_iter().filter_map(|unit| LastKnownGood::read(unit).good);
    read().into_iter().chain(good).find_map(|sources| sources.options().ok()).unwrap_or_default()
}

/// `own` with the cluster's value for each shared key, unless that `stays`.
pub fn with_cluster_bucket(own: BackupOptions, stays: impl Fn(&str) -> bool) -> BackupOptions {
    let copy = Record::secret(bucket::file(bucket::OPTIONS_FILE)).find();
    copy.and_then(|copy| own.with(copy, stays)).unwrap_or(own)
}

/// Refuses a file that was meant to be `config`, such as `config.yml`, if `config` itself is missing.
pub fn check_file_name(config: &Path) -> Result<()> {
    let folder = config.parent().filter(|_| !config.exists());
    let files = folder.and_then(|folder| fs::read_dir(folder).ok()).into_iter().flatten().flatten();
    let mut misnamed =
        files.filter(|file| MISNAMED.iter().any(|name| file.file_name().eq_ignore_ascii_case(name)));
    misnamed.next().map_or(Ok(()), |file| {
        let (found, config) = (file.path(), config.display());
        Err(Error::Refused(format!("{} is not read: rename it to {config}, or remove it", found.display())))
    })
}
