//! Carries the flags of chattr(1), which `btrfs send` and tar(1) leave out, as a list: at the end of a stream, or at the
//! start of an [`archive`].
//!
//! Invariant: a copy gets its flags only when it is complete, because an immutable file cannot be changed any more.

pub(crate) mod archive;

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::ffi::{OsStrExt, OsStringExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use nix::{errno::Errno, fcntl::OFlag};
use parking_lot::Mutex;
use prost::Message;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use super::wire::{self, Data, Flagged, Frame, Writer};
use crate::{
    Error,
    error::Result,
    folders::records,
    links,
    os::tree::{self, fd_path},
};

const CASEFOLD: IFlags = IFlags::from_bits_retain(0x4000_0000);
/// The flags whose effect a program can see. The others say how one file system stores a file.
const KEPT: IFlags = IFlags::IMMUTABLE
    .union(IFlags::APPEND)
    .union(IFlags::SYNC)
    .union(IFlags::DIRSYNC)
    .union(IFlags::NOATIME)
    .union(IFlags::NODUMP)
    .union(CASEFOLD);
/// The directory beside an image with the list of each received snapshot, which is read-only.
const LISTS_DIR: &str = "flags";
const FILES_PER_FRAME: usize = 1000;
const MAX_LIST_BYTES: usize = 256 << 20;
/// The longest time without a frame, which must be below the stream's idle timeout.
const FRAME_INTERVAL: Duration = Duration::from_secs(10);
/// A search for a standby that takes longer is followed by a pause of `PAUSE_FACTOR` times its duration.
const SHORT_SEARCH: Duration = Duration::from_millis(250);
const PAUSE_FACTOR: u32 = 30;

/// The last search of each image that has a standby, by folder.
static SEARCHES: Mutex<BTreeMap<PathBuf, Search>> = Mutex::new(BTreeMap::new());

#[derive(Clone)]
struct Search {
    snapshot: PathBuf,
    found: Vec<PathBuf>,
    pause_ends: Instant,
}

/// The files of a tree whose flags are read.
enum Scope {
    All,
    /// All but those in mounts and those whose paths are too long, which the caller reports.
    Reachable,
    Only(Vec<PathBuf>),
}

/// Sends the flags of all files in a tree that nothing changes. Returns the paths that have any.
pub(super) fn send(root: &Path, writer: &mut Writer<'_>) -> Result<Vec<PathBuf>> {
    send_some(root, Scope::All, writer)
}

/// As [`send`], for a standby's cycle. During the pause after a long search, only the files that it found are read, unless
/// the folder `is_closed`.
pub(super) fn send_in_cycle(
    folder: &Path,
    snapshot: &Path,
    is_closed: bool,
    writer: &mut Writer<'_>,
) -> Result<()> {
    let begun = Instant::now();
    let recent = SEARCHES.lock().get(folder).filter(|last| !is_closed && begun < last.pause_ends).cloned();
    if let Some(recent) = recent {
        return send_some(snapshot, Scope::Only(recent.found), writer).map(drop);
    }
    let found = send(snapshot, writer)?;
    let pause = if begun.elapsed() > SHORT_SEARCH { begun.elapsed() * PAUSE_FACTOR } else { Duration::ZERO };
    let mut searches = SEARCHES.lock();
    searches.retain(|other, _| other.parent() != folder.parent() || other.exists());
    searches.insert(
        folder.into(),
        Search { snapshot: snapshot.into(), found, pause_ends: Instant::now() + pause },
    );
    Ok(())
}

/// Whether a standby with this snapshot may lack flags, and is to get them now.
pub(super) fn are_due(folder: &Path, snapshot: &Path, is_closed: bool) -> bool {
    match SEARCHES.lock().get(folder) {
        Some(last) => last.snapshot != snapshot && (is_closed || last.pause_ends <= Instant::now()),
        None => is_closed,
    }
}

#[cfg(test)]
pub(super) fn prolong_pause(folder: &Path) {
    SEARCHES.lock().get_mut(folder).unwrap().pause_ends += Duration::from_secs(3600);
}

fn send_some(root: &Path, scope: Scope, writer: &mut Writer<'_>) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    search(root, scope, |flags| {
        found.extend(flags.iter().map(|file| PathBuf::from(OsStr::from_bytes(&file.path))));
        writer.write_now(Frame::Data(Data { flags, ..Data::default() }))
    })?;
    Ok(found)
}

/// Passes the files that have flags to `emit`, in batches. A long search emits empty ones, to keep a stream alive.
fn search(root: &Path, scope: Scope, mut emit: impl FnMut(Vec<Flagged>) -> Result<()>) -> Result<()> {
    let top = File::open(root).map_err(Error::file("open", root))?;
    let descends = !matches!(scope, Scope::Only(_));
    let skips_unreachable = matches!(scope, Scope::Reachable);
    let is_unreachable = |error: &io::Error| {
        matches!(error.kind(), io::ErrorKind::CrossesDevices | io::ErrorKind::InvalidFilename)
    };
    let mut pending = if let Scope::Only(paths) = scope { paths } else { vec![PathBuf::new()] };
    let mut batch = Vec::new();
    let mut emitted = Instant::now();
    while let Some(path) = pending.pop() {
        let failed = || Error::file("read the flags of", &path);
        let file = match open(&top, &path) {
            Ok(Some(file)) => file,
            Ok(None) => continue,
            Err(error) if skips_unreachable && is_unreachable(&error) => continue,
            Err(error) => return Err(failed()(error)),
        };
        if descends && file.metadata().map_err(failed())?.is_dir() {
            pending.extend(children(&file, &path).map_err(failed())?);
        }
        let flags = read(&file).map_err(failed())? & KEPT;
        if !flags.is_empty() {
            batch.push(Flagged { path: path.into_os_string().into_vec(), flags: flags.bits() });
        }
        if batch.len() >= FILES_PER_FRAME || emitted.elapsed() > FRAME_INTERVAL {
            emit(std::mem::take(&mut batch))?;
            emitted = Instant::now();
        }
    }
    if batch.is_empty() { Ok(()) } else { emit(batch) }
}

fn children(directory: &File, path: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(fd_path(directory))?.map(|entry| Ok(path.join(entry?.file_name()))).collect()
}

/// `None` if the path does not lead to a file that can have flags.
fn open(top: &File, path: &Path) -> io::Result<Option<File>> {
    match tree::open(top, Path::new(".").join(path).as_os_str(), OFlag::O_PATH) {
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        found => tree::open_for_flags(found?),
    }
}

fn read(file: &File) -> io::Result<IFlags> {
    match ioctl_getflags(file) {
        Err(rustix::io::Errno::NOTTY | rustix::io::Errno::NOTSUP) => Ok(IFlags::empty()),
        flags => Ok(flags?),
    }
}

/// The flags that have arrived.
#[derive(Message)]
pub(super) struct List {
    #[prost(message, repeated, tag = "1")]
    files: Vec<Flagged>,
    #[prost(uint64, tag = "2")]
    bytes: u64,
}

impl List {
    pub(super) fn add(&mut self, files: Vec<Flagged>) -> Result<()> {
        self.bytes += files.iter().map(|file| (size_of::<Flagged>() + file.path.len()) as u64).sum::<u64>();
        if self.bytes > MAX_LIST_BYTES as u64 {
            return Err(wire::invalid("too many files have flags of chattr"));
        }
        self.files.extend(files);
        Ok(())
    }

    /// Gives the files of a complete copy their flags.
    pub(super) fn apply(&self, root: &Path) -> Result<()> {
        let top = File::open(root).map_err(Error::file("open", root))?;
        self.files.iter().try_for_each(|Flagged { path, flags }| {
            let path = Path::new(OsStr::from_bytes(path));
            set(&top, path, IFlags::from_bits_retain(*flags) & KEPT).map_err(|error| {
                Error::Volume(format!(
                    "the copy of {path:?} cannot get its flags: {error}. Remove those that lsattr shows, or choose a node \
                     with the same file system"
                ))
            })
        })
    }

    /// Keeps the list of a received snapshot.
    pub(super) fn save(&self, folder: &Path, snapshot: &str) -> Result<()> {
        let path = folder.join(LISTS_DIR).join(snapshot);
        if self.files.is_empty() {
            records::remove(&path)
        } else {
            records::write(&path, &self.encode_to_vec())
        }
    }

    pub(super) fn load(folder: &Path, snapshot: &str) -> Result<Self> {
        let path = folder.join(LISTS_DIR).join(snapshot);
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            read => {
                read.and_then(|bytes| Ok(Self::decode(bytes.as_slice())?)).map_err(Error::file("read", &path))
            }
        }
    }
}

fn set(top: &File, path: &Path, flags: IFlags) -> io::Result<()> {
    let file = open(top, path)?.ok_or(io::ErrorKind::NotFound)?;
    ioctl_setflags(&file, read(&file)? | flags)?;
    // Some file systems ignore a flag that they lack.
    if read(&file)?.contains(flags) { Ok(()) } else { Err(io::ErrorKind::Unsupported.into()) }
}

/// Removes the lists of all snapshots but those to `keep`.
pub(super) fn prune(folder: &Path, keep: &[String]) -> Result<()> {
    let lists = links::list(&folder.join(LISTS_DIR)).map_err(Error::file("read", folder))?;
    let mut others = lists.iter().filter(|list| keep.iter().all(|name| list.file_name() != **name));
    others.try_for_each(|list| records::remove(&list.path()))
}
