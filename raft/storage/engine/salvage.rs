//! Reads the intact batches in the write-ahead logs of a database that RocksDB refuses to open.

use super::{
    Engine, Usage,
    rocksdb::RocksDb,
    torn::{BLOCK_LEN, FIRST, FULL, HEADER_LEN, LAST, physical_record, write_ahead_logs},
};
use platform::disk::ColumnFamily;
use std::{fs, io, path::Path, sync::Arc};

/// Batches that were written one after the other, with none missing between them.
#[derive(Default)]
pub(crate) struct Run(Vec<Vec<u8>>);

impl Run {
    /// Creates a database with these batches. `families` must be in the order of the original database.
    /// `InvalidData` for an empty run.
    pub(crate) fn replay(&self, path: &Path, families: &'static [ColumnFamily]) -> io::Result<Engine> {
        if self.0.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the write-ahead log has no intact end"));
        }
        let database = RocksDb::open(path, families, Usage::Log)?;
        self.0.iter().try_for_each(|batch| database.write_encoded(batch))?;
        Ok(Arc::new(database))
    }
}

/// The runs of a database, oldest first. The last one is empty if the newest batch is damaged.
pub(crate) fn runs(database: &Path) -> io::Result<Vec<Run>> {
    let (mut runs, mut run) = (Vec::new(), Run::default());
    let mut next = None;
    for path in write_ahead_logs(database)? {
        for record in records(&fs::read(path)?) {
            let numbers = record.as_deref().and_then(sequence_numbers);
            if next.is_some() && numbers.map(|(first, _)| first) != next {
                runs.push(std::mem::take(&mut run));
            }
            next = numbers.map(|(_, next)| next);
            run.0.extend(record.filter(|_| numbers.is_some()));
        }
    }
    runs.push(run);
    Ok(runs)
}

/// The sequence numbers of a batch and of the next. A batch begins with its own, and the number of its writes.
fn sequence_numbers(batch: &[u8]) -> Option<(u64, u64)> {
    let (first, rest) = batch.split_first_chunk()?;
    let first = u64::from_le_bytes(*first);
    Some((first, first.checked_add(u32::from_le_bytes(*rest.first_chunk()?).into())?))
}

/// The records of a write-ahead log, with `None` wherever it is damaged.
fn records(log: &[u8]) -> Vec<Option<Vec<u8>>> {
    let mut records = Vec::new();
    let mut partial: Option<Vec<u8>> = None;
    let mut at = 0;
    while at < log.len() {
        let has_type = log.get(at + HEADER_LEN - 1).is_some_and(|kind| (FULL..=LAST).contains(kind));
        if BLOCK_LEN - at % BLOCK_LEN < HEADER_LEN {
            at = at.next_multiple_of(BLOCK_LEN);
        } else if has_type && let Some((kind, end)) = physical_record(log, at) {
            if [FULL, FIRST].contains(&kind) {
                partial = Some(Vec::new());
            }
            partial.iter_mut().for_each(|record| record.extend_from_slice(&log[at + HEADER_LEN..end]));
            if [FULL, LAST].contains(&kind) {
                records.push(partial.take());
            }
            at = end;
        } else {
            // The length of a broken record cannot be trusted: the next one may begin anywhere.
            partial = None;
            if records.last() != Some(&None) {
                records.push(None);
            }
            at += 1;
        }
    }
    records.extend(partial.map(|_| None));
    records
}
