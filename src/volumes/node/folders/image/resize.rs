//! Changes the size of a mounted image, and keeps its record.
//!
//! Ballast is preallocated files beside the pods' subvolume. It takes free space away at once, whereas shrinking moves data
//! and needs free space itself.
//!
//! Invariant: the file is never shorter than its file system, also after a loss of power.

use std::{
    fs::{self, File},
    io,
    path::PathBuf,
};

use meta::rules::local_volume::IMAGE_DATA;
use rustix::fs::{FallocateFlags, fallocate};

use super::{
    FILE, Image, MOUNT,
    sizing::{RELIEF_BYTES, Record},
};
use crate::{Error, error::Result, folders::records, os::program};

const RECORD: &str = "size.json";
pub(crate) const BALLAST_PREFIX: &str = "ballast-";

impl Image<'_> {
    /// The image's record. An image without one has no headroom, and was made without `nodatacow`.
    pub(crate) fn record(&self) -> Result<Record> {
        // The size is read first, because the record is written before the file grows.
        let bytes = self.bytes();
        let assumed = Record { claimed: bytes, limit: bytes, always_copies: true, ..Record::default() };
        let path = self.0.join(RECORD);
        match fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(assumed),
            read => read.map_err(Error::file("read", &path)),
        }
    }

    /// Writes the record, unless it is unchanged.
    pub(crate) fn set_record(&self, record: Record) -> Result<()> {
        let path = self.0.join(RECORD);
        if path.exists() && self.record()? == record {
            return Ok(());
        }
        let json =
            serde_json::to_vec(&record).map_err(io::Error::other).map_err(Error::file("encode", &path))?;
        records::write(&path, &json)
    }

    /// Enlarges the file system to the size of its file.
    pub(crate) fn grow(&self) -> Result<()> {
        self.on_device("--set-capacity")?;
        self.resize("max")
    }

    /// Gives the space beyond `bytes` back to the node's disk.
    pub(crate) fn shrink(&self, bytes: u64) -> Result<()> {
        self.remove_ballast(u64::MAX)?;
        self.resize(&bytes.to_string())?;
        self.sync()?;
        let path = self.0.join(FILE);
        if self.level()?.size > bytes {
            return Err(Error::Volume(format!("the file system in {} did not shrink", path.display())));
        }
        let file = File::options().write(true).open(&path);
        file.and_then(|file| file.set_len(bytes)).map_err(Error::file("shorten", &path))?;
        self.on_device("--set-capacity")
    }

    fn resize(&self, size: &str) -> Result<()> {
        program::output("btrfs", &["filesystem", "resize", size], &[&self.0.join(MOUNT)]).map(drop)
    }

    /// Rewrites fragmented files, which frees their partly overwritten extents.
    pub(crate) fn defragment(&self) -> Result<()> {
        let mut options = vec!["filesystem", "defragment", "-r", "-f", "-t", "32M"];
        if !self.record()?.always_copies {
            // Only then are extents between holes rewritten. Files with `nodatacow` are not compressed.
            options.push("-czlib");
        }
        program::output("btrfs", &options, &[&self.0.join(IMAGE_DATA)])?;
        self.sync()
    }

    /// The sizes and paths of the ballast's files.
    pub(super) fn ballast(&self) -> impl Iterator<Item = (u64, PathBuf)> {
        self.entries_with(BALLAST_PREFIX).filter_map(|path| Some((fs::metadata(&path).ok()?.len(), path)))
    }

    /// Adds files of doubling sizes, because only the deletion of a whole file works in a full image.
    pub(crate) fn add_ballast(&self, bytes: u64) -> Result<()> {
        let mut added = 0;
        while added < bytes {
            let piece = added.max(RELIEF_BYTES).min(bytes - added);
            let path = self.new_entry(BALLAST_PREFIX);
            let made =
                File::create(&path).and_then(|file| Ok(fallocate(file, FallocateFlags::empty(), 0, piece)?));
            if let Err(error) = made {
                let _ = fs::remove_file(&path);
                return Err(Error::file("allocate", &path)(error));
            }
            added += piece;
        }
        if added > 0 { self.sync() } else { Ok(()) }
    }

    /// Frees at least `bytes`, or all the ballast.
    pub(crate) fn remove_ballast(&self, bytes: u64) -> Result<()> {
        let mut pieces: Vec<_> = self.ballast().collect();
        pieces.sort();
        let mut removed = 0;
        for (size, path) in pieces {
            if removed < bytes {
                fs::remove_file(&path).map_err(Error::file("remove", &path))?;
                removed += size;
            }
        }
        if removed > 0 { self.sync() } else { Ok(()) }
    }
}
