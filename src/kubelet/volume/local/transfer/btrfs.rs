//! Moves an image with `btrfs send` and `btrfs receive`. The snapshots arrive beside the target's empty subvolume for
//! pods, which the last one replaces.

use std::{
    collections::VecDeque,
    fs,
    io::{self, PipeReader, PipeWriter, Read, Write},
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use meta::rules::local_volume::is_name;
use sha2::{Digest, Sha256};

use super::wire::{self, CHUNK_BYTES, Data, Frame, Reader, Writer};
use crate::{
    Error,
    error::Result,
    volume::{
        links,
        local::{data, image::Snapshot, target::Target},
        program::{self, Exit},
    },
};

/// The inode number of every subvolume's root.
const SUBVOLUME_INODE: u64 = 256;
/// The number of files that are compared after a round. The stream itself has checksums.
const FINGERPRINT_FILES: usize = 2000;

pub(super) fn name(snapshot: &Snapshot) -> String {
    snapshot.path().file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The root of a mounted image's file system.
fn top(folder: &Path) -> PathBuf {
    let mut path = data(folder);
    path.pop();
    path
}

/// Fails if a pod has made a subvolume in its image, because a snapshot leaves that out.
pub(super) fn check_not_nested(folder: &Path) -> Result<()> {
    let list = program::output("btrfs", &["subvolume", "list", "-o"], &[&data(folder)])?;
    let Some(line) = list.lines().next() else { return Ok(()) };
    let (_, path) = line.split_once('/').unwrap_or_default();
    Err(Error::Volume(format!(
        "the volume contains the Btrfs subvolume {path:?}, which a move would lose: replace it with a plain directory"
    )))
}

/// Sends a snapshot, or its difference from `base`. Returns its fingerprint.
pub(super) fn send(snapshot: &Snapshot, base: Option<&Snapshot>, writer: &mut Writer<'_>) -> Result<Vec<u8>> {
    let (input, output) = program::pipe()?;
    let mut command = program::command("btrfs");
    command.args(["--quiet", "send"]).stdout(output);
    if let Some(base) = base {
        command.arg("-p").arg(base.path());
    }
    command.arg(snapshot.path());
    let check = || base.into_iter().chain([snapshot]).try_for_each(Snapshot::check);
    let (exit, framed) = program::together(|| program::run(command, check), || frame(input, writer));
    framed?;
    exit?.into_result()?;
    let fingerprint = fingerprint(snapshot.path());
    snapshot.check()?;
    fingerprint.map_err(Error::file("read", snapshot.path()))
}

fn frame(mut input: PipeReader, writer: &mut Writer<'_>) -> Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match input.read(&mut buffer).map_err(Error::file("read the output of", Path::new("btrfs")))? {
            0 => return Ok(()),
            count => writer.write(Frame::Data(Data { offset: 0, bytes: buffer[..count].to_vec() }))?,
        }
    }
}

/// Receives the snapshot `name`, and compares it with the source's.
pub(super) fn receive(target: &mut Target<'_>, name: &str, reader: &mut Reader<'_>) -> Result<()> {
    if !is_name(name) {
        return Err(wire::invalid("the snapshot has no valid name"));
    }
    let top = top(&target.partial);
    let (input, output) = program::pipe()?;
    let mut command = program::command("btrfs");
    command.args(["--quiet", "receive", "--chroot"]).arg(&top).stdin(input);
    let receive = || program::run_ignoring(command, |line| line.starts_with("Chroot to "), || Ok(()));
    let (exit, expected) = program::together(receive, || unframe(reader, output, target));
    let expected = expected?;
    exit.and_then(Exit::into_result).map_err(|error| target.explain(error))?;
    let received = top.join(name);
    if expected != Some(fingerprint(&received).map_err(Error::file("read", &received))?) {
        return Err(Error::Volume(
            "the copy differs from the volume, so the next round starts afresh".into(),
        ));
    }
    Ok(())
}

/// Returns the source's fingerprint; `None` if the program has stopped reading.
fn unframe(
    reader: &mut Reader<'_>,
    mut output: PipeWriter,
    target: &mut Target<'_>,
) -> Result<Option<Vec<u8>>> {
    loop {
        let bytes = match reader.read()? {
            Frame::Data(data) => data.bytes,
            Frame::End(fingerprint) => return Ok(Some(fingerprint)),
            _ => return Err(wire::out_of_order()),
        };
        target.reserve(bytes.len())?;
        if output.write_all(&bytes).is_err() {
            return Ok(None);
        }
    }
}

/// A hash of the names, modes, owners and sizes of the files that are closest to a snapshot's root.
fn fingerprint(snapshot: &Path) -> io::Result<Vec<u8>> {
    let mut hash = Sha256::new();
    let mut queue = VecDeque::from([snapshot.to_owned()]);
    let mut left = FINGERPRINT_FILES;
    while let Some(path) = queue.pop_front() {
        let found = fs::symlink_metadata(&path)?;
        let size = if found.is_file() { found.len() } else { 0 };
        hash.update(path.file_name().unwrap_or_default().as_bytes());
        hash.update(format!("/{} {} {} {size}/", found.mode(), found.uid(), found.gid()));
        if !found.is_dir() {
            continue;
        }
        let entries = fs::read_dir(&path)?.take(left + 1).map(|entry| Ok(entry?.path()));
        let mut entries = entries.collect::<io::Result<Vec<_>>>()?;
        // A part of a directory would depend on the order of its entries.
        if entries.len() <= left {
            left -= entries.len();
            entries.sort();
            queue.extend(entries);
        }
    }
    Ok(hash.finalize().to_vec())
}

/// Makes a received snapshot the data of its image.
pub(super) fn promote(folder: &Path, name: &str) -> Result<()> {
    program::output("btrfs", &["subvolume", "delete"], &[&data(folder)])?;
    program::output("btrfs", &["subvolume", "snapshot"], &[&top(folder).join(name), &data(folder)])?;
    delete_snapshots(folder, None)
}

/// Deletes the received snapshots, complete or not, except the one to `keep`.
pub(super) fn delete_snapshots(folder: &Path, keep: Option<&str>) -> Result<()> {
    for entry in links::list(&top(folder)).map_err(Error::file("read", folder))? {
        let is_kept = entry.path() == data(folder) || keep.is_some_and(|name| entry.file_name() == name);
        if !is_kept && entry.metadata().map_err(Error::file("read", folder))?.ino() == SUBVOLUME_INODE {
            program::output("btrfs", &["subvolume", "delete"], &[&entry.path()])?;
        }
    }
    Ok(())
}
