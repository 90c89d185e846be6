//! A reader's place in a log, which stays with its bytes when a rotation renames the file or moves them into a copy.
//!
//! Invariant: the file is read only under the lock of its [`Moves`], so never at an offset from before a move.

use std::{
    fs::{self, File},
    io::{self, Error, ErrorKind, Read, Result, Seek, SeekFrom},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use flate2::read::GzDecoder;

use super::{
    BLOCK_BYTES,
    collapse::{self, Moves},
    files, tail_start,
};

pub(super) struct Cursor {
    path: PathBuf,
    file: File,
    moves: Arc<Moves>,
    /// The number of moves after which `position` is an offset in the file.
    passed: usize,
    position: u64,
    /// The copy of the next move, at `position`.
    copy: Option<Box<dyn Read + Send>>,
    /// The bytes up to the end that the log had when it was opened; `None` for a follower.
    remaining: Option<u64>,
}

impl Cursor {
    pub(super) fn open(path: PathBuf, tail: Option<usize>, follow: bool) -> Result<Self> {
        let file = files::open(&path)?;
        let moves = collapse::moves_of(&file.metadata()?);
        let known = moves.read();
        let length = file.metadata()?.len();
        let position = match tail {
            Some(0) => length,
            Some(lines) => tail_start(&file, length, lines)?,
            None => 0,
        };
        let passed = known.len();
        drop(known);
        let remaining = (!follow).then_some(length - position);
        Ok(Self { path, file, moves, passed, position, copy: None, remaining })
    }

    /// The next bytes; none at the present end of the log.
    pub(super) fn next_block(&mut self) -> Result<Vec<u8>> {
        let mut block = vec![0; self.remaining.unwrap_or(u64::MAX).min(BLOCK_BYTES) as usize];
        if block.is_empty() {
            return Ok(block);
        }
        let mut count = self.read(&mut block)?;
        if let Some(remaining) = &mut self.remaining {
            if count == 0 {
                return Err(overtaken());
            }
            *remaining -= count as u64;
        } else if count == 0
            && let Some(next) = self.successor()
        {
            // The old file may have grown just before the rotation.
            count = self.read(&mut block)?;
            if count == 0 {
                *self = next;
                count = self.read(&mut block)?;
            }
        }
        block.truncate(count);
        Ok(block)
    }

    fn read(&mut self, block: &mut [u8]) -> Result<usize> {
        let moves = self.moves.read();
        while let Some(next) = moves.get(self.passed)
            && self.position >= next.copied
        {
            self.position -= next.removed;
            self.passed += 1;
            self.copy = None;
        }
        let count = match (moves.get(self.passed), &mut self.copy) {
            (None, _) => self.file.read_at(block, self.position)?,
            (Some(_), Some(copy)) => copy.read(block)?,
            (Some(next), copy) => copy.insert(open_copy(&next.copy, self.position)?).read(block)?,
        };
        self.position += count as u64;
        Ok(count)
    }

    /// The beginning of the log, if the runtime has begun a new one.
    fn successor(&self) -> Option<Self> {
        let moves = self.moves.read();
        let here = self.file.metadata().ok()?;
        // With `max-file` 1, Docker truncates its log.
        let is_truncated = moves.len() == self.passed && here.len() < self.position;
        drop(moves);
        if !is_truncated && here.ino() == fs::metadata(&self.path).ok()?.ino() {
            return None;
        }
        Self::open(self.path.clone(), None, true).ok()
    }
}

/// A later rotation may have compressed the copy, or deleted it.
fn open_copy(path: &Path, offset: u64) -> Result<Box<dyn Read + Send>> {
    if let Ok(mut plain) = files::open(path) {
        plain.seek(SeekFrom::Start(offset))?;
        return Ok(Box::new(plain));
    }
    let mut unpacked =
        GzDecoder::new(files::open(&path.with_added_extension("gz")).map_err(|_| overtaken())?);
    io::copy(&mut unpacked.by_ref().take(offset), &mut io::sink())?;
    Ok(Box::new(unpacked))
}

fn overtaken() -> Error {
    Error::new(ErrorKind::UnexpectedEof, "a rotation has deleted lines before they were read")
}
