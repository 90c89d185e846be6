//! Copies an image with `btrfs send` and `btrfs receive`. The snapshots arrive beside the target's empty subvolume for
//! pods, which the last one replaces.
//!
//! Invariant: a stream can change anything in its target's image, and nothing else. The receiver is confined to it, and
//! no link that it leaves there is followed.

use std::{
    collections::VecDeque,
    fs,
    io::{self, PipeReader, PipeWriter, Read, Write},
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use meta::rules::local_volume::is_name;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use sha2::{Digest, Sha256};

use super::{
    flags,
    wire::{self, CHUNK_BYTES, Data, Frame, Reader, Writer},
};
use crate::{
    Error,
    error::Result,
    folders::{
        data,
        image::{Image, Snapshot, delete_snapshot, resize::BALLAST_PREFIX},
        target::Target,
    },
    links,
    os::{program, tree},
};

/// The inode number of every subvolume's root.
const SUBVOLUME_INODE: u64 = 256;
/// The number of files that are compared after a round. The stream itself has checksums.
const FINGERPRINT_FILES: usize = 2000;
/// The options of setpriv(1) for the receiver. It must create any file for any owner, and search the file system's trees.
const CONFINEMENT: [&str; 3] = [
    "--no-new-privs",
    "--inh-caps=-all",
    "--bounding-set=-all,+chown,+dac_override,+fowner,+fsetid,+mknod,+setfcap,+sys_admin,+sys_chroot",
];
/// The subvolume that is about to replace the pods'.
const NEXT: &str = "next";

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
    let nested = Image(folder).nested_subvolumes()?;
    let Some(path) = nested.first() else { return Ok(()) };
    Err(Error::Volume(format!(
        "the volume contains the Btrfs subvolume {path:?}, which a copy would lack: replace it with a plain directory"
    )))
}

/// Sends a snapshot, or its difference from `base`. Returns its fingerprint.
pub(super) fn send(snapshot: &Snapshot, base: Option<&Snapshot>, writer: &mut Writer<'_>) -> Result<Vec<u8>> {
    let (input, output) = program::pipe()?;
    let send = program::command("btrfs").with(|command| {
        command.args(["--quiet", "send"]).stdout(output);
        if let Some(base) = base {
            command.arg("-p").arg(base.path());
        }
        command.arg(snapshot.path())
    });
    let check = || base.into_iter().chain([snapshot]).try_for_each(Snapshot::check);
    let (exit, framed) = program::together(|| send.output_while(check), || frame(input, writer));
    framed?;
    program::checked(exit?)?;
    let fingerprint = fingerprint(snapshot.path());
    snapshot.check()?;
    fingerprint.map_err(Error::file("read", snapshot.path()))
}

fn frame(mut input: PipeReader, writer: &mut Writer<'_>) -> Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match input.read(&mut buffer).map_err(Error::file("read the output of", Path::new("btrfs")))? {
            0 => return Ok(()),
            count => {
                writer.write(Frame::Data(Data { bytes: buffer[..count].to_vec(), ..Data::default() }))?
            }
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
    // The stream could otherwise create a file for the node's disk, and write to that.
    Image(&target.partial).allow_devices(false)?;
    let command = program::command("setpriv").named("btrfs receive").args(CONFINEMENT);
    let command = command
        .with(|command| command.args(["btrfs", "--quiet", "receive", "--chroot"]).arg(&top).stdin(input));
    let check = reader.check;
    let receive = || command.ignoring(|line| line.starts_with("Chroot to ")).output_while(check);
    let mut flags = flags::List::default();
    let (exit, expected) = program::together(receive, || unframe(reader, output, target, &mut flags));
    check().inspect_err(|_| reader.is_cut = true)?;
    let expected = expected?;
    exit.and_then(program::checked).map_err(|error| target.explain(error))?;
    let received = top.join(name);
    if !is_subvolume(&received)
        || expected != Some(fingerprint(&received).map_err(Error::file("read", &received))?)
    {
        return Err(Error::Volume(
            "the copy differs from the volume, so the next round starts afresh".into(),
        ));
    }
    flags.save(&target.partial, name)
}

/// Returns the source's fingerprint; `None` if the program has stopped reading.
fn unframe(
    reader: &mut Reader<'_>,
    mut output: PipeWriter,
    target: &mut Target<'_>,
    flags: &mut flags::List,
) -> Result<Option<Vec<u8>>> {
    loop {
        let bytes = match reader.read()? {
            Frame::Data(data) => flags.add(data.flags).map(|()| data.bytes)?,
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

pub(super) fn is_subvolume(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir() && found.ino() == SUBVOLUME_INODE)
}

/// Replaces the pods' subvolume in one step: with a received snapshot, or else with an empty one. [`prune`] comes before
/// and after it.
pub(super) fn replace_data(folder: &Path, snapshot: Option<&str>) -> Result<()> {
    let next = top(folder).join(NEXT);
    match snapshot.map(|name| top(folder).join(name)) {
        Some(path) if is_subvolume(&path) => {
            program::output("btrfs", &["subvolume", "snapshot"], &[&path, &next])?
        }
        Some(path) => return Err(Error::Volume(format!("the snapshot {} is missing", path.display()))),
        None => program::output("btrfs", &["subvolume", "create"], &[&next])?,
    };
    let mode = if is_subvolume(&data(folder)) { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
    // An earlier call may have made the root immutable.
    tree::unlock(
        fs::File::open(top(folder)).map_err(Error::file("open", folder))?,
        data(folder).file_name().unwrap_or_default(),
    );
    let exchanged = renameat_with(CWD, &next, CWD, data(folder), mode);
    exchanged.map_err(io::Error::from).map_err(Error::file("replace the data in", folder))?;
    snapshot.map_or(Ok(()), |name| flags::List::load(folder, name)?.apply(&data(folder)))
}

/// Makes the last snapshot of a move the data of its image.
pub(super) fn promote(folder: &Path, name: &str) -> Result<()> {
    prune(folder, &[name.into()])?;
    replace_data(folder, Some(name))?;
    prune(folder, &[])
}

/// Deletes the received snapshots, complete or not, except those to `keep`. Of all other entries, only ballast stays.
pub(super) fn prune(folder: &Path, keep: &[String]) -> Result<()> {
    for entry in links::list(&top(folder)).map_err(Error::file("read", folder))? {
        let path = entry.path();
        if is_subvolume(&path) {
            if path != data(folder) && keep.iter().all(|name| entry.file_name() != **name) {
                delete_snapshot(&path)?;
            }
        } else if !entry.file_type().is_ok_and(|kind| kind.is_file())
            || !entry.file_name().as_bytes().starts_with(BALLAST_PREFIX.as_bytes())
        {
            tree::remove(&path).map_err(Error::file("remove", &path))?;
        }
    }
    flags::prune(folder, keep)
}
