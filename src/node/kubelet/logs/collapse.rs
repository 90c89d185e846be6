//! Rotates the log of a Docker container that has no `max-size`. Docker never reopens a log, and a truncation would lose
//! the lines written at that moment. So the kernel removes the beginning of the open file, in whole blocks.
//!
//! Invariants:
//! - A line leaves the log only after its copy is on the disk.
//! - The rest of the last removed block becomes a line of spaces, which `docker logs` and the kubelet skip.
//! - The kubelet's readers find each move in [`Moves`], and never see half of one.

use std::{
    collections::BTreeMap,
    fs::{self, File, Metadata},
    io::{self, Error, Read, Result},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use parking_lot::{Mutex, RwLock};
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};

/// The end of a log that is searched for a line feed. A record of Docker is shorter.
const TAIL_BYTES: u64 = 128 << 10;

/// The first `copied` bytes of a log are now in `copy`, and the others have moved forward by `removed` bytes.
pub(super) struct Move {
    pub(super) copy: PathBuf,
    pub(super) copied: u64,
    pub(super) removed: u64,
}

/// The moves out of one file since its readers have opened it. Its length cannot show them, because it grows again.
pub(super) type Moves = RwLock<Vec<Move>>;

/// The caller must keep the file open, so that its inode is not reused.
pub(super) fn moves_of(file: &Metadata) -> Arc<Moves> {
    static OPEN_LOGS: Mutex<BTreeMap<(u64, u64), Weak<Moves>>> = Mutex::new(BTreeMap::new());
    let mut logs = OPEN_LOGS.lock();
    logs.retain(|_, moves| moves.strong_count() > 0);
    let known = logs.entry((file.dev(), file.ino())).or_default();
    let moves = known.upgrade().unwrap_or_default();
    *known = Arc::downgrade(&moves);
    moves
}

/// Moves the complete lines of `log` into the new file `copy`. Does nothing if they fill no block.
pub(super) fn move_lines(log: &Path, copy: &Path) -> Result<()> {
    let file = File::options().read(true).write(true).custom_flags(nix::libc::O_NOFOLLOW).open(log)?;
    let metadata = file.metadata()?;
    // An empty range is refused before the file system is asked, so this tries one that is not aligned.
    if fallocate(&file, FallocateFlags::COLLAPSE_RANGE, 1, 1) == Err(Errno::OPNOTSUPP) {
        return Err(Error::other(
            "Docker has created the container without the log option max-size, and its file system cannot shorten the \
             log: check that /etc/docker/daemon.json has the option, and restart Docker",
        ));
    }
    let copied = end_of_lines(&file, metadata.len())?;
    let removed = removed_bytes(copied, metadata.blksize());
    if removed == 0 {
        return Ok(());
    }
    let mut to = File::options().write(true).create_new(true).mode(metadata.mode() & 0o777).open(copy)?;
    let discard = |_: &Error| drop(fs::remove_file(copy));
    io::copy(&mut (&file).take(copied), &mut to).and_then(|_| to.sync_all()).inspect_err(discard)?;
    let moves = moves_of(&metadata);
    let mut moves = moves.write();
    fallocate(&file, FallocateFlags::COLLAPSE_RANGE, 0, removed).map_err(Error::from).inspect_err(discard)?;
    moves.push(Move { copy: copy.to_owned(), copied, removed });
    file.write_all_at(&vec![b' '; (copied - removed - 1) as usize], 0)
}

/// The distance by which a log's lines have moved if its copy has `copied` bytes. The kernel never removes a file's last byte.
fn removed_bytes(copied: u64, block: u64) -> u64 {
    copied.saturating_sub(1) / block.max(1) * block
}

/// The offset after the last line feed, or 0.
fn end_of_lines(file: &File, length: u64) -> Result<u64> {
    let start = length.saturating_sub(TAIL_BYTES);
    let mut tail = vec![0; (length - start) as usize];
    file.read_exact_at(&mut tail, start)?;
    Ok(tail.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| start + at as u64 + 1))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn no_line_is_lost_or_repeated_while_docker_writes() {
        const LINES: usize = 200_000;
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("id-json.log");
        let copy = folder.path().join("copy");
        let mut docker = File::options().create(true).append(true).open(&log).unwrap();
        let line = |number| format!("{{\"log\":\"{number}\"}}\n");
        let writer = std::thread::spawn(move || {
            (0..LINES).for_each(|number| docker.write_all(line(number).as_bytes()).unwrap());
        });
        let mut text = String::new();
        let mut is_last = false;
        while !is_last {
            is_last = writer.is_finished();
            move_lines(&log, &copy).unwrap();
            text += &fs::read_to_string(&copy).unwrap_or_default();
            let _ = fs::remove_file(&copy);
        }
        let rest = fs::read_to_string(&log).unwrap();
        assert!(rest.len() < text.len() / 10);
        text += &rest;
        let found = text.split_inclusive('\n').filter(|line| !line.trim().is_empty());
        assert!(found.eq((0..LINES).map(line)));
    }
}
