//! The bucket's files on this machine, which the masters get: the password, the credentials and the CAs.
//!
//! Invariant: a password is made only for a cluster that has none.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use host_base::{Error, Result, os::files::read_text, sha256_hex};
use host_config::{
    backup::BackupOptions,
    bucket::PASSWORD,
    paths::{BUCKET_CA_FILE, BUCKET_CREDENTIALS_FILE, PASSWORD_FILE},
};

use crate::survey::Site;

/// The paths on the masters.
pub(crate) const PLACES: [&str; 3] = [BUCKET_CREDENTIALS_FILE, BUCKET_CA_FILE, PASSWORD_FILE];

/// Files on this machine, by their paths on the masters.
pub(crate) type Sources = BTreeMap<&'static str, PathBuf>;

/// The texts that the masters must have.
#[derive(Default)]
pub(crate) struct Files {
    /// By path.
    pub(crate) texts: BTreeMap<&'static str, String>,
    /// Whether this machine lacks the password.
    pub(crate) is_password_unsaved: bool,
}

/// Replaces the relative paths in `options` with those on the masters, and returns them.
pub(crate) fn relocate(options: &mut BackupOptions) -> Sources {
    let paths = [&mut options.s3_credentials_file, &mut options.s3_ca_file, &mut options.password_file];
    let relocate = |(place, path): (&'static str, &mut Option<PathBuf>)| {
        let local = path.take_if(|path| path.is_relative())?;
        // The default needs no key, which release 1.0.0 would refuse.
        *path = (place != PASSWORD_FILE).then(|| place.into());
        Some((place, local))
    };
    PLACES.into_iter().zip(paths).filter_map(relocate).collect()
}

impl Files {
    pub(crate) fn read(sources: &Sources, hosts: &[Site]) -> Result<Self> {
        let mut files = Self::default();
        for (place, path) in sources {
            let text = if *place == PASSWORD_FILE {
                let saved = read_text(path)?;
                files.is_password_unsaved = saved.trim().is_empty();
                password(path, saved.trim(), hosts)? + "\n"
            } else {
                path.metadata().map_err(Error::file("read", path)).and_then(|_| read_text(path))?
            };
            files.texts.insert(place, text);
        }
        Ok(files)
    }

    /// Whether a host has them.
    pub(crate) fn are_on(&self, site: &Site) -> bool {
        self.texts.iter().all(|(place, text)| {
            site.facts.sums.contains(&format!("{}  {place}", sha256_hex(text.as_bytes())))
        })
    }
}

/// The cluster's password, or else the one that is `saved` in `file`, or else a new one.
fn password(file: &Path, saved: &str, hosts: &[Site]) -> Result<String> {
    let members = || hosts.iter().filter(|site| site.setup().is_some());
    let names_file =
        |site: &Site| site.facts.file.get("backup").is_some_and(|keys| keys.get(PASSWORD).is_some());
    let of_cluster = members().find_map(|site| site.facts.cluster_password.as_deref());
    match of_cluster.or(members().find_map(|site| site.facts.password.as_deref())) {
        Some(present) if saved.is_empty() || saved == present => Ok(present.into()),
        Some(_) => Err(Error::Refused(format!(
            "{} is not the password of the cluster's bucket, and nothing was changed. Move it away, and this command saves the \
             right one. To change the cluster's, put the new one into {PASSWORD_FILE} on a master, and run trireme backup \
             --change-password there",
            file.display()
        ))),
        None if saved.is_empty() && members().any(names_file) => Err(Error::Refused(format!(
            "the hosts have a password for the bucket, and nothing was changed. Copy the file that backup.password-file or \
                 backup.volumes-password-file names in their config.yaml to {}",
            file.display()
        ))),
        None if saved.is_empty() => {
            let mut random = [0; 32];
            let read = File::open("/dev/urandom").and_then(|mut source| source.read_exact(&mut random));
            read.map(|()| sha256_hex(&random)).map_err(Error::api("make a password"))
        }
        None => Ok(saved.into()),
    }
}
