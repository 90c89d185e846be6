//! The image of a volume: a preallocated file with a Btrfs file system, mounted through a loop device.
//!
//! ```text
//! FOLDER/image          the file
//! FOLDER/mount/data     the subvolume that pods get
//! FOLDER/mount/copy-*   snapshots of it, each for as long as it is being copied
//! ```

use std::{
    ffi::OsStr,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use meta::rules::local_volume::IMAGE_DATA;
use nix::sys::statfs::{self, statfs};
use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags, ioctl_setflags};

use super::entries;
use crate::{
    Error,
    error::Result,
    volume::mountpoints::{is_mounted, resolve},
};

const FILE: &str = "image";
const MOUNT: &str = "mount";
const SNAPSHOT_PREFIX: &str = "copy-";
/// A discard would give the image's unused blocks back to the node's disk, which may not have them when they are needed.
const MOUNT_OPTIONS: &str = "loop,nodiscard,noatime,user_subvol_rm_allowed";

/// The image in a folder.
pub(super) struct Image<'a>(pub(super) &'a Path);

/// A read-only snapshot of an image's data, which is deleted on drop.
pub(super) struct Snapshot(pub(super) PathBuf);

impl Image<'_> {
    /// The size of the image; zero if there is none.
    pub(super) fn bytes(&self) -> u64 {
        fs::metadata(self.0.join(FILE)).map_or(0, |found| found.len())
    }

    /// Makes an empty file system in the allocated file, and mounts it. Without `--mixed`, a volume that was full once
    /// keeps all its space for data, and stays full for lack of space for metadata.
    pub(super) fn format(&self) -> Result<()> {
        run(
            "mkfs.btrfs",
            &["--quiet", "--nodiscard", "--mixed", "--metadata=single", "--data=single"],
            &[&self.0.join(FILE)],
        )?;
        fs::create_dir(self.0.join(MOUNT)).map_err(Error::file("create a directory in", self.0))?;
        self.mount()?;
        run("btrfs", &["subvolume", "create"], &[&self.0.join(IMAGE_DATA)]).map(drop)
    }

    /// Reserves the file's blocks on the node's disk. The file is created or enlarged as needed.
    pub(super) fn allocate(&self, bytes: u64) -> Result<()> {
        let path = self.0.join(FILE);
        let allocate = || {
            let file = File::options().create(true).truncate(false).write(true).open(&path)?;
            // On a disk with Btrfs, each write would otherwise need new blocks. Other file systems lack the flag.
            let _ = ioctl_getflags(&file).and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW));
            fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
            file.sync_all()
        };
        allocate().map_err(Error::file("reserve the space of", &path))
    }

    /// Mounts the image, unless it is mounted. mount(8) reuses a loop device that still has the file.
    pub(super) fn mount(&self) -> Result<()> {
        // The file's lock keeps two pods from mounting it at the same time.
        let turn = File::open(self.0.join(FILE)).and_then(|file| file.lock().map(|()| file));
        let (_turn, point) = (turn.map_err(Error::file("open the image in", self.0))?, self.0.join(MOUNT));
        if is_mounted(&point) {
            return Ok(());
        }
        // fstrim(8) or a copy may have made holes. The data are worth more than their reservation.
        if let Err(error) = self.allocate(self.bytes()) {
            tracing::warn!(error = error.chain(), "a local volume may not get all of its space");
        }
        run("mount", &["--types=btrfs", "--options", MOUNT_OPTIONS], &[&self.0.join(FILE), &point])?;
        // Direct I/O keeps the data from being cached twice. Not every disk supports it.
        let _ = self.on_device("--direct-io=on");
        Ok(())
    }

    /// Enlarges the mounted file system to the size of its file.
    pub(super) fn grow(&self) -> Result<()> {
        self.on_device("--set-capacity")?;
        run("btrfs", &["filesystem", "resize", "max"], &[&self.0.join(MOUNT)]).map(drop)
    }

    fn on_device(&self, option: &str) -> Result<()> {
        let point = resolve(&self.0.join(MOUNT));
        let device =
            run("findmnt", &["--noheadings", "--first-only", "--output=SOURCE", "--mountpoint"], &[&point])?;
        run("losetup", &[option], &[Path::new(device.trim())]).map(drop)
    }

    /// Writes the mounted file system's changes to the disk.
    pub(super) fn sync(&self) -> Result<()> {
        let point = self.0.join(MOUNT);
        File::open(&point).and_then(|open| Ok(rustix::fs::syncfs(open)?)).map_err(Error::file("sync", &point))
    }

    /// Takes a snapshot of the data. It is atomic, so it has a state that a loss of power could have left.
    pub(super) fn snapshot(&self) -> Result<Snapshot> {
        let path = self.0.join(MOUNT).join(format!("{SNAPSHOT_PREFIX}{}", uuid::Uuid::new_v4()));
        match run("btrfs", &["subvolume", "snapshot", "-r"], &[&self.0.join(IMAGE_DATA), &path]) {
            Err(error) if error.to_string().contains("No space left") => Err(too_full()),
            taken => taken.map(|_| Snapshot(path)),
        }
    }

    /// Deletes the snapshots that a former kubelet has left.
    pub(super) fn remove_snapshots(&self) -> Result<()> {
        let is_snapshot = |path: &PathBuf| {
            path.file_name().and_then(OsStr::to_str).is_some_and(|name| name.starts_with(SNAPSHOT_PREFIX))
        };
        entries(&self.0.join(MOUNT)).filter(is_snapshot).try_for_each(|path| delete_snapshot(&path))
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        if let Err(error) = delete_snapshot(&self.0) {
            tracing::warn!(%error, "a temporary snapshot of a local volume is deleted later");
        }
    }
}

/// The commit starts the kernel's work of freeing the space.
fn delete_snapshot(path: &Path) -> Result<()> {
    run("btrfs", &["subvolume", "delete", "--commit-after"], &[path]).map(drop)
}

pub(super) fn too_full() -> Error {
    Error::Volume(
        "the volume has too little free space to keep a snapshot while it is copied: expand its claim, or delete files"
            .into(),
    )
}

/// The reason why a node cannot hold images in the directory `volumes`, with the way out.
pub(crate) fn obstacle(volumes: &Path) -> Option<&'static str> {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let is_installed =
        |program: &str| std::env::split_paths(&paths).any(|folder| folder.join(program).exists());
    // The device exists also while the kernel's module is not loaded.
    let has_btrfs = Path::new("/dev/btrfs-control").exists()
        || fs::read_to_string("/proc/filesystems").is_ok_and(|list| list.contains("btrfs"));
    let disk = volumes.ancestors().find_map(|path| statfs(path).ok()).map(|found| found.filesystem_type());
    let can_reserve =
        [statfs::EXT4_SUPER_MAGIC, statfs::XFS_SUPER_MAGIC, statfs::BTRFS_SUPER_MAGIC].map(Some);
    let needs = [
        (has_btrfs, "the kernel has no Btrfs: use a kernel that has"),
        (
            File::open("/dev/loop-control").is_ok(),
            "there are no loop devices: load the module loop, or run the node outside a container",
        ),
        (
            can_reserve.contains(&disk),
            "the disk cannot reserve space: put the local volumes on ext4, XFS or Btrfs",
        ),
        (
            ["mkfs.btrfs", "btrfs"].into_iter().all(is_installed),
            "Btrfs' programs are missing: install the package btrfs-progs",
        ),
    ];
    needs.into_iter().find(|(is_met, _)| !is_met).map(|(_, why)| why)
}

/// Runs a program, and returns its output.
fn run(program: &str, options: &[&str], paths: &[&Path]) -> Result<String> {
    let what = || format!("{program} {}", options.join(" "));
    let output =
        Command::new(program).args(options).args(paths).env("LC_ALL", "C").stdin(Stdio::null()).output();
    match output {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => {
            Err(Error::Volume(format!("{}: {}", what(), String::from_utf8_lossy(&output.stderr).trim())))
        }
        Err(error) => Err(Error::Volume(format!("{}: {error}", what()))),
    }
}
