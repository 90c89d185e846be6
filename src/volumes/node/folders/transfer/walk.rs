//! Sends a directory: the list of all its files, with the content of those whose stamps the target lacks.
//!
//! tar(1) cannot do this. It opens listed files by their paths, in which a running pod can replace any directory.
//!
//! Invariants:
//! - A file's stamp and content come from one open file, which is reached without a symlink.
//! - A file gets a stamp only if every later change must alter its ctime.

use std::{
    collections::{HashMap, HashSet},
    ffi::OsStr,
    fs::{self, File, Metadata},
    io,
    os::{
        fd::OwnedFd,
        unix::{
            ffi::{OsStrExt, OsStringExt},
            fs::{FileExt, MetadataExt},
        },
    },
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use nix::{errno::Errno, fcntl::OFlag, sys::statfs};
use rustix::fs::{SeekFrom, seek};
use sha2::{Digest, Sha256};

use super::wire::{Attributes, CHUNK_BYTES, Data, Entry, Frame, Writer};
use crate::{
    Error,
    error::Result,
    os::tree::{self, fd_path},
};

/// Two changes of a file that are closer than this may have the same ctime. Some file systems count whole seconds.
pub(super) const TICK: Duration = if cfg!(test) { Duration::from_millis(30) } else { Duration::from_secs(2) };
const STAMP_BYTES: usize = 16;

/// Returns a time such that a file with an earlier ctime cannot change unnoticed.
///
/// A write to a mapped page alters the ctime only if the page was clean, so the disk is synced. A tmpfs has no clean
/// pages, and no such time.
pub(super) fn settle(folder: &Path) -> Result<Option<SystemTime>> {
    if statfs::statfs(folder).map_err(Error::errno("read", folder))?.filesystem_type() == statfs::TMPFS_MAGIC
    {
        return Ok(None);
    }
    let time = SystemTime::now().checked_sub(TICK);
    File::open(folder).and_then(|open| Ok(rustix::fs::syncfs(open)?)).map_err(Error::file("sync", folder))?;
    Ok(time)
}

/// Sends the entries of a folder. `known` are the target's stamps, and `settled` is the result of [`settle`].
pub(super) fn send(
    folder: &Path,
    known: &[Vec<u8>],
    settled: Option<SystemTime>,
    is_last: bool,
    writer: &mut Writer<'_>,
) -> Result<()> {
    let mut walk = Walk::new(folder, known, settled, is_last)?;
    while let Some(path) = walk.pending.pop() {
        if let Some(file) = walk.open(&path)? {
            walk.send(&path, &file, writer)?;
        }
    }
    Ok(())
}

/// A value that changes whenever a file in a directory does; `None` if one has just changed. No content is read.
pub(in crate::folders) fn digest(directory: &Path) -> Result<Option<String>> {
    let mut walk = Walk::new(directory, &[], settle(directory)?, false)?;
    let mut hash = Sha256::new();
    while let Some(path) = walk.pending.pop() {
        let Some(file) = walk.open(&path)? else { return Ok(None) };
        let found = fs::metadata(fd_path(&file)).map_err(Error::file("read", &path))?;
        if !walk.is_settled(&found) {
            return Ok(None);
        }
        // The number of an image's device changes with each mount.
        hash.update(stamp_on(0, &path, &found));
        if found.is_dir() {
            walk.enter(&path, &names(&file).map_err(Error::file("read", &path))?);
        }
    }
    Ok(Some(hex::encode(&hash.finalize()[..STAMP_BYTES])))
}

struct Walk<'a> {
    root: File,
    known: HashSet<&'a [u8]>,
    settled: Option<SystemTime>,
    is_last: bool,
    /// The first path of each file that has several, by device and inode.
    linked: HashMap<(u64, u64), Vec<u8>>,
    /// The paths that are still to be sent, the next one last.
    pending: Vec<PathBuf>,
}

impl<'a> Walk<'a> {
    fn new(folder: &Path, known: &'a [Vec<u8>], settled: Option<SystemTime>, is_last: bool) -> Result<Self> {
        let root = File::open(folder).map_err(Error::file("open", folder))?;
        let known = known.iter().map(Vec::as_slice).collect();
        Ok(Self { root, known, settled, is_last, linked: HashMap::new(), pending: vec![PathBuf::new()] })
    }

    fn enter(&mut self, directory: &Path, names: &[Vec<u8>]) {
        self.pending.extend(names.iter().rev().map(|name| directory.join(OsStr::from_bytes(name))));
    }

    /// `None` if a pod has removed the file, or replaced a directory above it.
    fn open(&self, path: &Path) -> Result<Option<OwnedFd>> {
        match tree::open(&self.root, Path::new(".").join(path).as_os_str(), OFlag::O_PATH) {
            Ok(file) => Ok(Some(file)),
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) if !self.is_last => Ok(None),
            Err(Errno::EXDEV) => Err(Error::Volume(format!(
                "a file system is mounted at {path:?} in the volume, and a move would leave it behind: unmount it"
            ))),
            Err(errno) => Err(Error::errno("open", path)(errno)),
        }
    }

    fn send(&mut self, path: &Path, file: &OwnedFd, writer: &mut Writer<'_>) -> Result<()> {
        let stat = || fs::metadata(fd_path(file)).map_err(Error::file("read", path));
        let found = stat()?;
        let entry = self.describe(path, file, &found).map_err(Error::file("read", path))?;
        self.enter(path, &entry.names);
        let has_content = found.is_file() && entry.attributes.is_some();
        writer.write(Frame::Entry(entry))?;
        if !has_content {
            return Ok(());
        }
        send_content(path, file, found.len(), writer)?;
        if self.is_last && stamp(path, &stat()?) != stamp(path, &found) {
            return Err(Error::Volume(format!(
                "{path:?} has changed, although no pod uses the volume's claim"
            )));
        }
        Ok(())
    }

    fn describe(&mut self, path: &Path, file: &OwnedFd, found: &Metadata) -> io::Result<Entry> {
        let mut entry =
            Entry { path: path.as_os_str().as_bytes().to_vec(), size: found.len(), ..Entry::default() };
        if found.is_dir() {
            entry.names = names(file)?;
        } else if let Some(first) = self.earlier_path(&entry.path, found) {
            return Ok(Entry { hard_link: Some(first), ..entry });
        } else {
            let stamp = stamp(path, found);
            if self.known.contains(stamp.as_slice()) {
                return Ok(Entry { stamp: Some(stamp), ..entry });
            }
            entry.stamp = self.is_settled(found).then_some(stamp);
        }
        if found.is_symlink() {
            entry.symlink = rustix::fs::readlinkat(file, "", Vec::new())?.into_bytes();
        }
        entry.attributes = Some(Attributes::read(&fd_path(file), found)?);
        Ok(entry)
    }

    /// The path under which the file was sent before in this round.
    fn earlier_path(&mut self, path: &[u8], found: &Metadata) -> Option<Vec<u8>> {
        if found.nlink() < 2 {
            return None;
        }
        let first = self.linked.entry((found.dev(), found.ino())).or_insert_with(|| path.to_vec());
        (first != path).then(|| first.clone())
    }

    fn is_settled(&self, found: &Metadata) -> bool {
        let nanos = Duration::from_nanos(found.ctime_nsec().unsigned_abs());
        let changed = SystemTime::UNIX_EPOCH + Duration::from_secs(found.ctime().unsigned_abs()) + nanos;
        self.settled.is_some_and(|settled| changed < settled)
    }
}

fn names(directory: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    let names = fs::read_dir(fd_path(directory))?.map(|entry| Ok(entry?.file_name().into_vec()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    // A name that is removed and created again meanwhile can be listed twice.
    names.dedup();
    Ok(names)
}

fn stamp(path: &Path, found: &Metadata) -> Vec<u8> {
    stamp_on(found.dev(), path, found)
}

fn stamp_on(device: u64, path: &Path, found: &Metadata) -> Vec<u8> {
    let mut hash = Sha256::new();
    let times =
        [found.ctime(), found.ctime_nsec(), found.mtime(), found.mtime_nsec()].map(i64::cast_unsigned);
    for number in [device, found.ino(), found.len()].into_iter().chain(times) {
        hash.update(number.to_be_bytes());
    }
    hash.update(path.as_os_str().as_bytes());
    hash.finalize()[..STAMP_BYTES].to_vec()
}

/// Sends the first `size` bytes of a regular file, without its holes.
fn send_content(path: &Path, file: &OwnedFd, size: u64, writer: &mut Writer<'_>) -> Result<()> {
    let file = File::open(fd_path(file)).map_err(Error::file("open", path))?;
    let mut content = Content { file, size, offset: 0, hole: 0 };
    loop {
        let data = content.read().map_err(Error::file("read", path))?;
        let is_end = data.bytes.is_empty();
        writer.write(Frame::Data(data))?;
        if is_end {
            return Ok(());
        }
    }
}

struct Content {
    file: File,
    size: u64,
    offset: u64,
    /// The offset of the next hole.
    hole: u64,
}

impl Content {
    /// The next part, which is empty at the end. The file's lock makes this wait for a long write, whose ctime is that
    /// of its beginning.
    fn read(&mut self) -> io::Result<Data> {
        if self.offset >= self.hole {
            match self.skip_hole() {
                Err(rustix::io::Errno::NXIO) => return Ok(Data::default()),
                skipped => skipped?,
            }
        }
        let offset = self.offset;
        let wanted = self.hole.min(self.size).saturating_sub(offset).min(CHUNK_BYTES as u64);
        let mut bytes = vec![0; wanted as usize];
        let count = self.file.read_at(&mut bytes, offset)?;
        bytes.truncate(count);
        self.offset += count as u64;
        Ok(Data { offset, bytes, ..Data::default() })
    }

    fn skip_hole(&mut self) -> rustix::io::Result<()> {
        self.offset = seek(&self.file, SeekFrom::Data(self.offset))?;
        // Preallocated space turns from data into a hole when it leaves the page cache.
        self.hole = seek(&self.file, SeekFrom::Hole(self.offset))?.max(self.offset + 1);
        Ok(())
    }
}
