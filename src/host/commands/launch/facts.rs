//! The properties of a machine on which the command lines of its components depend.

use std::{
    fs::{self, File},
    os::unix::fs::{OpenOptionsExt, symlink},
    path::Path,
};

use backup::folder::store_flags;
use host_base::{Error, Result, error::warn, os::disks};
use host_config::{
    components::Inventory,
    hardening::{self, AUDIT_LOG},
    options::Options,
    setup::Setup,
};
use machine::inventory::{self, kubelet_settings};
use pki::Mode;

/// A link to the store's archive, which leads nowhere while the disk of the backups is missing.
pub(super) const ARCHIVE_LINK: &str = "/run/trireme-archive";

#[derive(Default)]
pub(crate) struct Facts {
    pub(crate) inventory: Inventory,
    /// The keys in the kubelet's file.
    pub(crate) kubelet_keys: Vec<String>,
    /// The store's flags that follow from the disk of the backups.
    pub(crate) archive_flags: Vec<String>,
    /// Whether the store and the API keep running after a failure of kube-proxy.
    pub(crate) outlives_proxy: bool,
    /// The store must not create its archive below the mount point of a missing disk. It gets [`ARCHIVE_LINK`] instead,
    /// and retries until that leads to the archive.
    pub(crate) lacks_archive_disk: bool,
    /// The API server would not start without its audit log, so that goes to the journal instead.
    pub(crate) lacks_audit_log: bool,
}

impl Facts {
    /// Only a command line with the store waits for the disk of the backups.
    pub(crate) fn read(Setup { cluster, host }: &Setup, options: &Options, has_store: bool) -> Self {
        let archive_flags = || store_flags(&options.backup, &cluster.settings, &host.paths.pki());
        Self {
            inventory: inventory::read(cluster, host),
            kubelet_keys: kubelet_settings(host).into_iter().map(|(key, _)| key).collect(),
            archive_flags: if has_store { archive_flags() } else { Vec::new() },
            ..Self::default()
        }
    }

    /// Prepares the places that a unit's `words` name, and notes those that are missing.
    pub(crate) fn prepare_places(&mut self, words: &[String]) {
        let value = |flag| words.iter().find_map(|word| word.strip_prefix(flag));
        for (path, text) in hardening::files(words) {
            warn(pki::write(Path::new(&path), text, Mode::Public).map_err(Error::from));
        }
        if value("--audit-log-path=") == Some(AUDIT_LOG) {
            warn(open_audit_log().inspect_err(|_| self.lacks_audit_log = true));
        }
        if let Some(archive) = value("--archive-dir=").map(Path::new)
            && let Err(missing) = disks::check(archive)
        {
            tracing::warn!("backups and the archive are paused: {missing}");
            disks::request_mount(archive);
            let _ = fs::remove_file(ARCHIVE_LINK);
            warn(symlink(archive, ARCHIVE_LINK).map_err(Error::file("create", ARCHIVE_LINK)));
            self.lacks_archive_disk = true;
        }
    }
}

/// Fails if the default audit log cannot be opened.
fn open_audit_log() -> Result<()> {
    let created = Path::new(AUDIT_LOG).parent().into_iter().try_for_each(fs::create_dir_all);
    let opened = created.and_then(|()| File::options().append(true).create(true).mode(0o600).open(AUDIT_LOG));
    opened.map(drop).map_err(Error::file("open", AUDIT_LOG))
}
