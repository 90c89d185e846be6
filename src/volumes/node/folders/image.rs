//! The image of a volume: a preallocated file with a Btrfs file system, mounted through a loop device.
//!
//! ```text
//! FOLDER/image             the file
//! FOLDER/size.json         its `sizing::Record`
//! FOLDER/mount/data        the subvolume that pods get
//! FOLDER/mount/copy-*      snapshots of it, each for as long as it is being copied
//! FOLDER/mount/moment-*    snapshots that a volume and its standby share, named by their times
//! FOLDER/mount/ballast-*   headroom that pods must not use
//! ```

mod moments;
pub(super) mod resize;
pub(super) mod sizing;
pub(crate) mod usage;

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use jiff::Timestamp;
use meta::rules::local_volume::IMAGE_DATA;
use nix::sys::{
    statfs::{self, statfs},
    statvfs::{FsFlags, statvfs},
};
use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags, ioctl_setflags};

use self::sizing::Record;
use super::{entries, locked};
use crate::{
    Error,
    error::Result,
    os::{
        self,
        mountpoints::{is_mounted, resolve},
        program,
    },
};

const FILE: &str = "image";
const MOUNT: &str = "mount";
const SNAPSHOT_PREFIX: &str = "copy-";
/// Without `--mixed`, a volume that was full once keeps all its space for data, and has none for metadata.
/// `tests/volumes/bench` reads these options and the next from this file.
const FORMAT_OPTIONS: [&str; 5] = ["--quiet", "--nodiscard", "--mixed", "--metadata=single", "--data=single"];
/// A discard would give the image's unused blocks back to the node's disk, which may not have them when they are needed.
/// With `nodatacow`, new files are overwritten in place, whichever program creates them.
const MOUNT_OPTIONS: &str = "nodatacow,nodiscard,noatime,user_subvol_rm_allowed";

/// The image in a folder.
pub(super) struct Image<'a>(pub(super) &'a Path);

/// A read-only snapshot of an image's data.
pub(crate) struct Snapshot {
    path: PathBuf,
    /// Whether it is deleted on drop.
    is_temporary: bool,
    /// Set when the volume's pods need its space.
    is_revoked: Arc<AtomicBool>,
}

impl Image<'_> {
    /// The size of the image; zero if there is none.
    pub(super) fn bytes(&self) -> u64 {
        fs::metadata(self.0.join(FILE)).map_or(0, |found| found.len())
    }

    /// The bytes that the image has of the node's disk.
    pub(super) fn allocated(&self) -> u64 {
        allocated(&self.0.join(FILE))
    }

    /// The bytes whose blocks fstrim(8) or a copy of the file has freed.
    pub(super) fn holes(&self) -> u64 {
        self.bytes().saturating_sub(self.allocated())
    }

    /// Reserves those blocks again, if the disk has them. The data are worth more than their reservation, so this never fails.
    pub(super) fn fill_holes(&self) {
        let (free, _) = os::free_bytes(self.0).unwrap_or_default();
        if !(1..free).contains(&self.holes()) {
            return;
        }
        if let Err(error) = self.allocate(self.bytes()) {
            tracing::warn!(error = error.chain(), "a local volume may not get all of its space");
        }
    }

    /// Empties an image that is about to be deleted, unless it has another link. Deleting alone frees nothing while a loop
    /// device or a starting child process still has the file open.
    pub(super) fn free_blocks(&self) {
        if let Ok(file) = File::options().write(true).open(self.0.join(FILE))
            && file.metadata().is_ok_and(|found| found.nlink() == 1)
        {
            let _ = file.set_len(0);
        }
    }

    /// Makes an empty file system in the allocated file, and mounts it.
    pub(super) fn format(&self) -> Result<()> {
        program::output("mkfs.btrfs", &FORMAT_OPTIONS, &[&self.0.join(FILE)])?;
        fs::create_dir(self.0.join(MOUNT)).map_err(Error::file("create a directory in", self.0))?;
        self.set_record(Record { limit: self.bytes(), is_new: true, ..Record::default() })?;
        self.mount()?;
        program::output("btrfs", &["subvolume", "create"], &[&self.0.join(IMAGE_DATA)]).map(drop)
    }

    /// Reserves the file's blocks on the node's disk. The file is created or enlarged as needed.
    pub(super) fn allocate(&self, bytes: u64) -> Result<()> {
        let path = self.0.join(FILE);
        let allocate = || {
            let file = File::options().create(true).truncate(false).write(true).open(&path)?;
            // On a disk with Btrfs, each write would otherwise need new blocks. Other file systems lack the flag.
            let _ = disable_copy_on_write(&file);
            // XFS can demand free space also for blocks that the file has.
            let start = if self.holes() > 0 { 0 } else { self.bytes() };
            if bytes > start {
                fallocate(&file, FallocateFlags::empty(), start, bytes - start)?;
            }
            file.sync_all()
        };
        allocate().map_err(Error::file("reserve the space of", &path))
    }

    /// Mounts the image, unless it is mounted. mount(8) reuses a loop device that still has the file.
    pub(super) fn mount(&self) -> Result<()> {
        // The file's lock keeps two pods from mounting it at the same time.
        let turn = File::open(self.0.join(FILE)).and_then(|file| file.lock().map(|()| file));
        let _turn = turn.map_err(Error::file("open the image in", self.0))?;
        let point = self.0.join(MOUNT);
        if is_mounted(&point) {
            return Ok(());
        }
        self.fill_holes();
        let options = format!("--options=loop,{MOUNT_OPTIONS}");
        program::output("mount", &["--types=btrfs", &options], &[&self.0.join(FILE), &point])?;
        // Direct I/O keeps the data from being cached twice. Not every disk supports it.
        let _ = self.on_device("--direct-io=on");
        Ok(())
    }

    /// Turns copy-on-write off for new files, also if the image is or will be mounted without `nodatacow`.
    pub(super) fn write_in_place(&self) -> Result<()> {
        if !self.mount_column("--output=OPTIONS")?.contains("nodatacow") {
            program::output(
                "mount",
                &[&format!("--options=remount,{MOUNT_OPTIONS}")],
                &[&self.0.join(MOUNT)],
            )?;
        }
        let data = self.0.join(IMAGE_DATA);
        let set = File::open(&data).and_then(|directory| disable_copy_on_write(&directory));
        set.map_err(Error::file("set the attributes of", &data))
    }

    /// Whether the pods' subvolume was made as a snapshot of another, as after a move.
    pub(super) fn began_as_snapshot(&self) -> Result<bool> {
        Ok(moments::Subvolume::read(&self.0.join(IMAGE_DATA))?.parent.is_some())
    }

    /// The paths of the subvolumes that pods have made in theirs. A snapshot has empty directories in their place.
    pub(super) fn nested_subvolumes(&self) -> Result<Vec<String>> {
        let list = program::output("btrfs", &["subvolume", "list", "-o"], &[&self.0.join(IMAGE_DATA)])?;
        Ok(list.lines().map(|line| line.split_once('/').unwrap_or_default().1.to_owned()).collect())
    }

    fn mount_column(&self, column: &str) -> Result<String> {
        let point = resolve(&self.0.join(MOUNT));
        program::output("findmnt", &["--noheadings", "--first-only", column, "--mountpoint"], &[&point])
    }

    fn on_device(&self, option: &str) -> Result<()> {
        let device = self.mount_column("--output=SOURCE")?;
        program::output("losetup", &[option], &[Path::new(device.trim())]).map(drop)
    }

    /// Writes the mounted file system's changes to the disk.
    pub(super) fn sync(&self) -> Result<()> {
        let point = self.0.join(MOUNT);
        File::open(&point).and_then(|open| Ok(rustix::fs::syncfs(open)?)).map_err(Error::file("sync", &point))
    }

    /// Takes a snapshot, for which `Space` has reserved the space. One without a `moment` is temporary.
    pub(super) fn snapshot(&self, moment: Option<Timestamp>) -> Result<Snapshot> {
        let snapshot = match moment {
            Some(time) => self.moment(time),
            None => Snapshot {
                path: self.new_entry(SNAPSHOT_PREFIX),
                is_temporary: true,
                is_revoked: Arc::default(),
            },
        };
        program::output(
            "btrfs",
            &["subvolume", "snapshot", "-r"],
            &[&self.0.join(IMAGE_DATA), &snapshot.path],
        )?;
        Ok(snapshot)
    }

    /// Sets whether the device files in the mounted image can be opened.
    pub(super) fn allow_devices(&self, is_allowed: bool) -> Result<()> {
        let point = self.0.join(MOUNT);
        let flags = statvfs(&point).map_err(Error::errno("read", &point))?.flags();
        if flags.contains(FsFlags::ST_NODEV) != is_allowed {
            return Ok(());
        }
        let option = format!("--options=remount,bind,{}", if is_allowed { "dev" } else { "nodev" });
        program::output("mount", &[&option], &[&point]).map(drop)
    }

    pub(super) fn snapshots(&self) -> impl Iterator<Item = PathBuf> {
        self.entries_with(SNAPSHOT_PREFIX)
    }

    /// Deletes all temporary snapshots, such as those that a former kubelet has left.
    pub(super) fn remove_snapshots(&self) -> Result<()> {
        self.snapshots().try_for_each(|path| delete_snapshot(&path))
    }

    fn new_entry(&self, prefix: &str) -> PathBuf {
        self.0.join(MOUNT).join(format!("{prefix}{}", uuid::Uuid::new_v4()))
    }

    fn entries_with(&self, prefix: &'static str) -> impl Iterator<Item = PathBuf> {
        entries(&self.0.join(MOUNT)).filter(move |path| {
            path.file_name().and_then(OsStr::to_str).is_some_and(|name| name.starts_with(prefix))
        })
    }
}

impl Snapshot {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that a copy may go on. Files that were read before a successful check are complete.
    pub(crate) fn check(&self) -> Result<()> {
        if self.path.exists() && !self.is_revoked.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Error::Volume(
            "the copy was ended, because the volume's pods need the space of its snapshot: free space on the node's \
             disk, and try again"
                .into(),
        ))
    }

    /// The flag that makes [`Self::check`] fail.
    pub(super) fn revocation(&self) -> Weak<AtomicBool> {
        Arc::downgrade(&self.is_revoked)
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        if self.is_temporary
            && self.path.exists()
            && let Err(error) = delete_snapshot(&self.path)
        {
            tracing::warn!(%error, "a temporary snapshot of a local volume is deleted later");
        }
    }
}

/// Btrfs' own sync wakes the kernel's thread that frees the space.
pub(super) fn delete_snapshot(path: &Path) -> Result<()> {
    locked::unlock_snapshot(path)?;
    program::output("btrfs", &["subvolume", "delete"], &[path])?;
    program::output("btrfs", &["filesystem", "sync"], &[path.parent().unwrap_or(path)]).map(drop)
}

fn disable_copy_on_write(file: &File) -> io::Result<()> {
    let flags = ioctl_getflags(file)?;
    if !flags.contains(IFlags::NOCOW) {
        ioctl_setflags(file, flags | IFlags::NOCOW)?;
    }
    Ok(())
}

/// The bytes of a file that have blocks; zero if it is missing.
pub(super) fn allocated(file: &Path) -> u64 {
    fs::metadata(file).map(|found| found.len().min(found.blocks() * 512)).unwrap_or_default()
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
        (is_installed("setpriv"), "setpriv is missing: install the package util-linux"),
    ];
    needs.into_iter().find(|(is_met, _)| !is_met).map(|(_, why)| why)
}
