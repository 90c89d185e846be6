//! Makes an incomplete directory equal to the entries of a round.
//!
//! Invariants:
//! - Nothing outside the directory is touched. An entry's parent must be a directory of this round, and paths must
//!   ascend, so nothing that was checked is replaced by a symlink afterwards.
//! - A file is replaced, never changed, and has a stamp only while it is complete.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::{
        ffi::{OsStrExt, OsStringExt},
        fs::{FileExt, MetadataExt, symlink},
    },
    path::{Component, Path, PathBuf},
};

use rustix::fs::{CWD, FileType, Mode};

use super::{
    flags,
    wire::{self, Attributes, Entry, Frame, Pair, Reader},
};
use crate::{Error, error::Result, folders::target::Target, links, os::tree};

/// The space that is counted for a file besides its content.
const ENTRY_BYTES: usize = 4096;

pub(super) struct Mirror {
    root: PathBuf,
    stamps: BTreeMap<PathBuf, Vec<u8>>,
    /// The directories of this round. They get their attributes at its end, when their content no longer changes.
    directories: BTreeMap<PathBuf, Attributes>,
    previous: Option<PathBuf>,
}

impl Mirror {
    pub(super) fn new(root: &Path, stamps: Vec<Pair>) -> Self {
        let stamps = stamps.into_iter().map(|file| (OsStr::from_bytes(&file.name).into(), file.value));
        Self { root: root.to_owned(), stamps: stamps.collect(), directories: BTreeMap::new(), previous: None }
    }

    /// The paths of the complete files with their stamps, also after a round that was cut off.
    pub(super) fn into_stamps(self) -> Vec<Pair> {
        self.stamps
            .into_iter()
            .map(|(path, value)| Pair { name: path.into_os_string().into_vec(), value })
            .collect()
    }

    pub(super) fn apply(&mut self, target: &mut Target<'_>, reader: &mut Reader<'_>) -> Result<()> {
        let mut flags = flags::List::default();
        loop {
            match reader.read()? {
                Frame::Entry(entry) => self.add(entry, target, reader)?,
                Frame::Data(data) if data.bytes.is_empty() => flags.add(data.flags)?,
                Frame::End(_) if self.previous.is_some() => break,
                _ => return Err(wire::out_of_order()),
            }
        }
        self.directories.iter().try_for_each(|(path, attributes)| self.set_attributes(path, attributes))?;
        flags.apply(&self.root)
    }

    fn add(&mut self, mut entry: Entry, target: &mut Target<'_>, reader: &mut Reader<'_>) -> Result<()> {
        let path = self.next_path(&entry)?;
        if let Some(first) = &entry.hard_link {
            return self.link(&self.inner_path(first)?, &path);
        }
        let Some(attributes) = entry.attributes.take() else { return self.check_unchanged(&path, &entry) };
        target.reserve(ENTRY_BYTES)?;
        if attributes.file_type() == FileType::Directory {
            self.directories.insert(path.clone(), attributes);
            return self.make_directory(&path, &entry.names);
        }
        self.remove(&path)?;
        let place = self.root.join(&path);
        if attributes.file_type() == FileType::RegularFile {
            write_file(&place, entry.size, target, reader)?;
        } else {
            make_special(&place, &entry, &attributes).map_err(Error::file("create", &place))?;
        }
        self.set_attributes(&path, &attributes)?;
        if let Some(stamp) = entry.stamp {
            self.stamps.insert(path, stamp);
        }
        Ok(())
    }

    fn next_path(&mut self, entry: &Entry) -> Result<PathBuf> {
        let is_directory =
            entry.attributes.as_ref().is_some_and(|one| one.file_type() == FileType::Directory);
        let is_root = entry.path.is_empty() && is_directory;
        let path = if is_root { PathBuf::new() } else { self.inner_path(&entry.path)? };
        if self.previous.as_ref().is_some_and(|previous| *previous >= path) {
            return Err(wire::out_of_order());
        }
        self.previous = Some(path.clone());
        Ok(path)
    }

    /// Checks that a path names an entry of one of this round's directories.
    fn inner_path(&self, bytes: &[u8]) -> Result<PathBuf> {
        // This drops a final slash, with which a symlink would be followed.
        let path: PathBuf = Path::new(OsStr::from_bytes(bytes)).components().collect();
        let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
        if is_plain && path.parent().is_some_and(|parent| self.directories.contains_key(parent)) {
            return Ok(path);
        }
        Err(wire::invalid(format!("{path:?} is not in a directory of the volume")))
    }

    fn check_unchanged(&self, path: &Path, entry: &Entry) -> Result<()> {
        let has_stamp = entry.stamp.is_some() && self.stamps.get(path) == entry.stamp.as_ref();
        let found = fs::symlink_metadata(self.root.join(path));
        if has_stamp && found.is_ok_and(|found| found.len() == entry.size) {
            return Ok(());
        }
        Err(Error::Volume(format!(
            "the copy of {path:?} differs from the file, so the next round starts afresh"
        )))
    }

    /// Makes sure that a directory exists, and has no other entries than `names`.
    fn make_directory(&mut self, path: &Path, names: &[Vec<u8>]) -> Result<()> {
        let place = self.root.join(path);
        if !fs::symlink_metadata(&place).is_ok_and(|found| found.is_dir()) {
            self.remove(path)?;
            return fs::create_dir(&place).map_err(Error::file("create", &place));
        }
        for entry in links::list(&place).map_err(Error::file("read", &place))? {
            if names.binary_search(&entry.file_name().into_vec()).is_err() {
                self.remove(&path.join(entry.file_name()))?;
            }
        }
        Ok(())
    }

    fn link(&mut self, first: &Path, path: &Path) -> Result<()> {
        let original = self.root.join(first);
        let place = self.root.join(path);
        let inode = fs::symlink_metadata(&original).map_err(Error::file("read", &original))?.ino();
        if fs::symlink_metadata(&place).is_ok_and(|found| found.ino() == inode) {
            return Ok(());
        }
        self.remove(path)?;
        fs::hard_link(original, &place).map_err(Error::file("create", &place))
    }

    /// Removes a file or a tree with its stamps.
    fn remove(&mut self, path: &Path) -> Result<()> {
        let following = self.stamps.range(path.to_owned()..).map(|(one, _)| one);
        let below: Vec<PathBuf> = following.take_while(|one| one.starts_with(path)).cloned().collect();
        for one in below {
            self.stamps.remove(&one);
        }
        let place = self.root.join(path);
        tree::remove(&place).map_err(Error::file("remove", &place))
    }

    fn set_attributes(&self, path: &Path, attributes: &Attributes) -> Result<()> {
        let place = self.root.join(path);
        attributes.apply(&place).map_err(Error::file("set the attributes of", &place))
    }
}

fn write_file(place: &Path, size: u64, target: &mut Target<'_>, reader: &mut Reader<'_>) -> Result<()> {
    let file = File::create_new(place).map_err(Error::file("create", place))?;
    loop {
        let Frame::Data(data) = reader.read()? else { return Err(wire::out_of_order()) };
        if data.bytes.is_empty() {
            return file.set_len(size).map_err(Error::file("write to", place));
        }
        target.reserve(data.bytes.len())?;
        file.write_all_at(&data.bytes, data.offset).map_err(Error::file("write to", place))?;
    }
}

/// Creates a symlink, a FIFO, a socket or a device.
fn make_special(place: &Path, entry: &Entry, attributes: &Attributes) -> io::Result<()> {
    match attributes.file_type() {
        FileType::Symlink => symlink(OsStr::from_bytes(&entry.symlink), place),
        other => Ok(rustix::fs::mknodat(CWD, place, other, Mode::empty(), attributes.device)?),
    }
}
