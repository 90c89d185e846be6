//! Recovery of a write-ahead log whose last record was torn by a power loss.
//!
//! Invariant: only unacknowledged data is truncated. Each record is synced before the next is written, so a
//! torn record is the last in the newest file and has a sector of zeros. Any other broken record is
//! corruption, and the file is left unchanged.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io,
    path::{Path, PathBuf},
};

/// Physical records never cross a block boundary. A header has a checksum, a length and a type.
pub(super) const BLOCK_LEN: usize = 32 << 10;
pub(super) const HEADER_LEN: usize = 7;
/// The unit that a disk writes atomically.
const SECTOR_LEN: usize = 512;

/// Types of physical records: a complete record, and the fragments of a longer one.
pub(super) const FULL: u8 = 1;
pub(super) const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
pub(super) const LAST: u8 = 4;

/// Removes the last record of the newest write-ahead log if it is torn. Returns whether it did.
pub(super) fn truncate(database: &Path) -> io::Result<bool> {
    let Some(path) = newest(database)? else { return Ok(false) };
    let Some(end) = torn_offset(&fs::read(&path)?) else { return Ok(false) };
    let file = OpenOptions::new().write(true).open(&path)?;
    file.set_len(end as u64)?;
    file.sync_all()?;
    tracing::warn!(path = %path.display(), end, "removed an unacknowledged record that a power loss had torn");
    Ok(true)
}

/// The write-ahead log with the highest number.
fn newest(database: &Path) -> io::Result<Option<PathBuf>> {
    Ok(write_ahead_logs(database)?.pop())
}

/// The write-ahead logs, oldest first.
pub(super) fn write_ahead_logs(database: &Path) -> io::Result<Vec<PathBuf>> {
    let files = fs::read_dir(database)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    let number = |path: &PathBuf| path.file_stem()?.to_str()?.parse::<u64>().ok();
    let logs = files.into_iter().filter(|path| path.extension().is_some_and(|kind| kind == "log"));
    let numbered: BTreeMap<u64, PathBuf> = logs.filter_map(|path| Some((number(&path)?, path))).collect();
    Ok(numbered.into_values().collect())
}

/// The offset of the last record, if it is torn.
fn torn_offset(log: &[u8]) -> Option<usize> {
    let begin = end_of_intact(log);
    let rest = log.get(begin..)?;
    let (first, sectors) = rest.split_at(rest.len().min(SECTOR_LEN - begin % SECTOR_LEN));
    let unwritten = |sector: &[u8]| !sector.is_empty() && sector.iter().all(|byte| *byte == 0);
    let is_torn = unwritten(first) || sectors.chunks(SECTOR_LEN).any(unwritten);
    // The length of a broken record cannot be trusted: the next one may begin anywhere.
    let begins = |at: usize| [FULL, FIRST].contains(&log[at + 6]) && physical_record(log, at).is_some();
    let is_last = || !(begin + 1..log.len().saturating_sub(HEADER_LEN)).any(begins);
    (is_torn && is_last()).then_some(begin)
}

/// The offset after the last intact record.
fn end_of_intact(log: &[u8]) -> usize {
    let (mut at, mut whole) = (0, 0);
    while let Some((kind, end)) = physical_record(log, at) {
        // No header fits into the last bytes of a block.
        at = if BLOCK_LEN - end % BLOCK_LEN < HEADER_LEN { end.next_multiple_of(BLOCK_LEN) } else { end };
        if ![FIRST, MIDDLE].contains(&kind) {
            whole = at;
        }
    }
    whole
}

/// The type and end offset of the physical record at `at`, if it is intact.
pub(super) fn physical_record(log: &[u8], at: usize) -> Option<(u8, usize)> {
    let [a, b, c, d, low, high, kind] = *log.get(at..)?.first_chunk::<HEADER_LEN>()?;
    let end = at + HEADER_LEN + usize::from(u16::from_le_bytes([low, high]));
    let body = log.get(at + 6..end).filter(|_| end <= (at + 1).next_multiple_of(BLOCK_LEN))?;
    // RocksDB's checksum mask.
    let sum = crc32c(body).rotate_right(15).wrapping_add(0xa282_ead8);
    (sum == u32::from_le_bytes([a, b, c, d])).then_some((kind, end))
}

/// CRC-32C. No existing dependency provides it.
fn crc32c(bytes: &[u8]) -> u32 {
    const TABLE: [u32; 256] = {
        let mut table = [0; 256];
        let mut place = 0;
        while place < 256 {
            let (mut value, mut bit) = (place as u32, 0);
            while bit < 8 {
                value = (value >> 1) ^ (0x82f6_3b78 & 0u32.wrapping_sub(value & 1));
                bit += 1;
            }
            table[place] = value;
            place += 1;
        }
        table
    };
    !bytes.iter().fold(!0, |sum, byte| (sum >> 8) ^ TABLE[usize::from(sum.to_le_bytes()[0] ^ byte)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::engine::{self, Usage};

    const PART: &str = "p";

    /// Writes records with these value sizes and copies the open database, as a power loss would leave it.
    /// Returns the copy, its write-ahead log and the offset of the last record.
    fn written(sizes: &[usize]) -> (tempfile::TempDir, PathBuf, usize) {
        let (open, left) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let engine = engine::open(open.path(), &[PART], Usage::Log).unwrap();
        let length = || fs::metadata(newest(open.path()).unwrap().unwrap()).unwrap().len();
        let mut begin = 0;
        for (key, size) in (0u8..).zip(sizes) {
            begin = length();
            let mut batch = engine.batch();
            batch.put(PART, &[key], &vec![0xa5; *size]).unwrap();
            batch.write().unwrap();
            engine.sync().unwrap();
        }
        for entry in fs::read_dir(open.path()).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), left.path().join(entry.file_name())).unwrap();
        }
        let log = newest(left.path()).unwrap().unwrap();
        (left, log, usize::try_from(begin).unwrap())
    }

    /// The number of records that survive when `harm` modifies the write-ahead log.
    fn left(sizes: &[usize], harm: impl Fn(&mut [u8], usize)) -> Result<usize, io::ErrorKind> {
        let (folder, log, begin) = written(sizes);
        let mut bytes = fs::read(&log).unwrap();
        harm(&mut bytes, begin);
        fs::write(&log, bytes).unwrap();
        let engine = engine::open(folder.path(), &[PART], Usage::Log).map_err(|error| error.kind())?;
        let mut found = 0;
        engine
            .scan(PART, &[], &mut |_, _| {
                found += 1;
                Ok(true)
            })
            .unwrap();
        Ok(found)
    }

    #[test]
    fn a_torn_last_record_is_not_corruption() {
        for sizes in [[100, 100, 2000], [40_000, 10, 100_000], [10, 32_700, 600]] {
            assert_eq!(left(&sizes, |_, _| {}), Ok(3), "{sizes:?}");
            let unwritten = |from: usize, to: usize| {
                left(&sizes, |log, begin| {
                    let last = &mut log[begin..];
                    // Sector boundaries are relative to the file, not to the record.
                    let place = |sector: usize| {
                        (sector * SECTOR_LEN).saturating_sub(begin % SECTOR_LEN).min(last.len())
                    };
                    let range = place(from)..place(to);
                    last[range].fill(0);
                })
            };
            let sectors = sizes[2] / SECTOR_LEN;
            for sector in (0..sectors).step_by(sectors.div_ceil(20)) {
                assert_eq!(unwritten(sector, sector + 1), Ok(2), "{sizes:?}, sector {sector}");
                assert_eq!(
                    unwritten(sector, usize::MAX / SECTOR_LEN),
                    Ok(2),
                    "{sizes:?}, from sector {sector}"
                );
            }
        }
    }

    #[test]
    fn a_damaged_fully_written_record_is_corruption() {
        let sizes = [100, 5000, 3000];
        let flipped = left(&sizes, |log, begin| log[begin + 1000] ^= 1);
        assert_eq!(flipped, Err(io::ErrorKind::InvalidData), "no sector of it is missing");
        let followed = left(&sizes, |log, begin| log[begin - 2 * SECTOR_LEN..begin - 10].fill(0));
        assert_eq!(followed, Err(io::ErrorKind::InvalidData), "another record follows");
    }
}
