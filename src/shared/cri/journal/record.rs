//! The journal's files. The record's lines are the boot ID, the keys of the safe parts, `name NAME` for each image that
//! is written, and `end`. Release 1.0.0 takes a name for a key that no part has.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use serve::file::Durability;
use tonic::{Result, Status};

use super::names::Written;

const RECORD: &str = "safe";
/// Each pull or import has a shared lock on this file.
const WRITERS: &str = "writers";
const NAME: &str = "name ";
const END: &str = "\nend\n";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

pub(super) fn folder(root: &Path) -> PathBuf {
    root.join("image-writes")
}

pub(super) fn exists(folder: &Path) -> bool {
    folder.join(RECORD).exists()
}

pub(super) struct Record {
    pub(super) is_of_this_boot: bool,
    pub(super) safe: BTreeSet<String>,
    pub(super) written: Written,
}

/// The journal's folder, which is locked until this is dropped.
pub(super) struct Folder<'a> {
    path: &'a Path,
    handle: File,
}

impl<'a> Folder<'a> {
    pub(super) fn lock(path: &'a Path) -> Result<Self> {
        attempt("lock", path, || {
            if !path.exists() {
                fs::create_dir_all(path)?;
                File::open(path.join(".."))?.sync_all()?;
            }
            let handle = File::open(path)?;
            handle.lock()?;
            Ok(Self { path, handle })
        })
    }

    /// Reads the record. One that a disk has damaged despite its sync is dropped, because it would doom all images.
    pub(super) fn read(&self) -> Result<Option<Record>> {
        if !exists(self.path) {
            return Ok(None);
        }
        attempt("read", self.path, || {
            let bytes = fs::read(self.path.join(RECORD))?;
            let text = str::from_utf8(&bytes).ok().filter(|text| !text.contains('\0'));
            let Some(text) = text.and_then(|text| text.strip_suffix(END)) else {
                return fs::remove_file(self.path.join(RECORD)).map(|()| None);
            };
            let mut lines = text.lines().map(str::to_owned);
            let is_of_this_boot = lines.next() == Some(boot_id()?);
            let (names, safe): (BTreeSet<_>, _) = lines.partition(|line| line.starts_with(NAME));
            let written = Written(names.iter().map(|line| line[NAME.len()..].to_owned()).collect());
            Ok(Some(Record { is_of_this_boot, safe, written }))
        })
    }

    pub(super) fn write(&self, safe: &BTreeSet<String>, written: &Written) -> Result<()> {
        attempt("write", self.path, || {
            let names = written.0.iter().map(|name| format!("{NAME}{name}"));
            let text =
                safe.iter().cloned().chain(names).fold(boot_id()?, |text, line| text + "\n" + &line) + END;
            serve::file::write(&self.path.join(RECORD), text.as_bytes(), 0o644, Durability::Synced)
        })
    }

    pub(super) fn clear(&self) -> Result<()> {
        attempt("close", self.path, || {
            fs::remove_file(self.path.join(RECORD))?;
            self.handle.sync_all()
        })
    }

    /// Counts the caller as a writer until the file is closed.
    pub(super) fn add_writer(&self) -> Result<File> {
        attempt("lock", self.path, || {
            let file = File::create(self.path.join(WRITERS))?;
            file.lock_shared()?;
            Ok(file)
        })
    }

    pub(super) fn has_writers(&self) -> Result<bool> {
        attempt("lock", self.path, || Ok(File::create(self.path.join(WRITERS))?.try_lock().is_err()))
    }
}

fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string(BOOT_ID)?.trim().to_owned())
}

fn attempt<T>(action: &str, folder: &Path, work: impl FnOnce() -> io::Result<T>) -> Result<T> {
    work().map_err(|error| {
        Status::internal(format!("cannot {action} the journal of images in {}: {error}", folder.display()))
    })
}
