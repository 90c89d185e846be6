//! Mounts the file system on the block device of a `local` PersistentVolume.
//!
//! A device is formatted only if it can be read and blkid(8) finds no signature of any kind on it.

use std::{fs, io::Read, os::unix::fs::FileTypeExt, path::Path, time::Duration};

use volume_node::os::{mountpoints::is_mounted, program};

use super::{files::make_private_dir, mount, setup::Setup};
use crate::{Error, error::Result, os::blocking};

const DEFAULT_TYPE: &str = "ext4";
/// mkfs(8) first discards the whole device, and would begin anew after a kill.
const FORMAT_TIMEOUT: Duration = Duration::from_hours(3);
/// The exit code of blkid(8) for a device without a signature, and also for one that it cannot read.
const NOTHING_FOUND: i32 = 2;

/// Whether the path is, or links to, a block device.
pub(super) fn is_device(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.file_type().is_block_device())
}

/// The file system on a device.
pub(super) struct Filesystem<'a> {
    pub(super) device: &'a Path,
    pub(super) kind: Option<&'a str>,
    pub(super) options: &'a [String],
    /// Whether a blank device gets a file system.
    pub(super) may_format: bool,
}

impl Filesystem<'_> {
    /// Mounts the file system at `target`, unless that is a mount point. Several pods can mount one device.
    pub(super) async fn mount(&self, setup: &Setup<'_>, target: &Path) -> Result<()> {
        if is_mounted(target) {
            return Ok(());
        }
        let kind = self.kind.filter(|kind| !kind.is_empty());
        // The type becomes part of a program's name.
        if let Some(kind) = kind.filter(|kind| !kind.chars().all(|letter| letter.is_ascii_alphanumeric())) {
            return Err(Error::Volume(format!("fsType {kind:?} is not the name of a file system")));
        }
        let device = self.device.display().to_string();
        let arguments = mount::arguments(kind.unwrap_or("auto"), self.options, &device, target);
        let arguments = arguments.map_err(Error::Volume)?;
        if self.may_format && self.is_blank(setup).await? {
            let program = format!("mkfs.{}", kind.unwrap_or(DEFAULT_TYPE));
            program::checked(program::run_on(&program, &[device], self.device, FORMAT_TIMEOUT).await?)?;
        }
        make_private_dir(target)?;
        mount::run(&arguments, target).await
    }

    async fn is_blank(&self, setup: &Setup<'_>) -> Result<bool> {
        let readable = setup.run_blocking(self.device, blocking::TIMEOUT, |device, _| {
            let read =
                fs::File::open(device).and_then(|file| file.take(1 << 20).read_to_end(&mut Vec::new()));
            read.map_err(Error::file("read", device))
        });
        readable.await?;
        let arguments = ["--probe".to_owned(), "--".to_owned(), self.device.display().to_string()];
        let exit = program::run_on("blkid", &arguments, self.device, blocking::TIMEOUT).await?;
        Ok(exit.status.code() == Some(NOTHING_FOUND) && exit.errors.is_empty())
    }
}
