//! The format of an archive segment: an append-only file of log entries.
//!
//! Each record is preceded by its length and CRC-32, so a torn record is detected and reading stops there.
//! The first record identifies the member.

use crate::{
    mvcc::revision::Position,
    storage::{codec, frozen},
    types::Entry,
};
use serde::{Deserialize, Serialize};
use std::{
    fs::{File, OpenOptions},
    io::{self, BufReader, BufWriter, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    time::{Duration, Instant},
};

const MAGIC: &[u8; 16] = b"trireme archive\n";
/// More than this is synced without delay, because a busy store soon purges its log.
const MAX_UNSYNCED_BYTES: u64 = 64 << 10;

/// The member that wrote a segment.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Header {
    pub(crate) cluster: u64,
    pub(crate) member: u64,
    pub(crate) instance: u64,
}

/// A record of a segment. New variants go at the end.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Record {
    /// The first record.
    Header(Header),
    /// A log entry.
    Entry(#[serde(with = "frozen")] Entry),
    /// States that every change acknowledged up to the position's time is in the entries up to its index.
    Mark(Position),
}

/// A segment being written.
pub(crate) struct Writer {
    file: BufWriter<File>,
    pub(crate) bytes: u64,
    /// The time and the offset of the first unsynced record that is not a mark.
    unsynced: Option<(Instant, u64)>,
}

impl Writer {
    pub(crate) fn create(path: &Path, head: Header) -> io::Result<Self> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        let mut writer = Self { file: BufWriter::new(file), bytes: 0, unsynced: None };
        writer.file.write_all(MAGIC)?;
        writer.add(&Record::Header(head))?;
        writer.sync()?;
        Ok(writer)
    }

    pub(crate) fn add(&mut self, record: &Record) -> io::Result<()> {
        let bytes = framed(record)?;
        if !matches!(record, Record::Mark(_)) {
            self.unsynced.get_or_insert((Instant::now(), self.bytes));
        }
        self.bytes += bytes.len() as u64;
        self.file.write_all(&bytes)
    }

    /// Flushes and syncs the file.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.file.flush()?;
        self.unsynced = None;
        self.file.get_ref().sync_data()
    }

    /// Flushes the file, and syncs it if an entry is older than `delay`. Marks hold no data, and need no sync.
    pub(crate) fn sync_entries(&mut self, delay: Duration) -> io::Result<()> {
        let is_due = |(since, offset): (Instant, u64)| {
            since.elapsed() >= delay || self.bytes - offset > MAX_UNSYNCED_BYTES
        };
        if self.unsynced.is_some_and(is_due) { self.sync() } else { self.file.flush() }
    }
}

fn framed(record: &Record) -> io::Result<Vec<u8>> {
    let body = codec::encode(record);
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes()[..], &crc32fast::hash(&body).to_be_bytes(), &body].concat())
}

/// A segment being read.
pub(crate) struct Reader {
    file: BufReader<File>,
    /// The offset after the last intact record read.
    pub(crate) sound: u64,
    pub(crate) head: Header,
}

impl Reader {
    /// Opens a segment and reads its head.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let mut file = BufReader::new(File::open(path)?);
        let mut magic = [0; MAGIC.len()];
        file.read_exact(&mut magic)?;
        if &magic != MAGIC {
            return Err(invalid("the file is not an archive segment"));
        }
        let head = Header { cluster: 0, member: 0, instance: 0 };
        let mut reader = Self { file, sound: MAGIC.len() as u64, head };
        match reader.next()? {
            Some(Record::Header(head)) => Ok(Self { head, ..reader }),
            _ => Err(invalid("the segment has no head record")),
        }
    }

    /// The next record; `None` at the end. A truncated or corrupt record is an error.
    pub(crate) fn next(&mut self) -> io::Result<Option<Record>> {
        let mut head = [0; 8];
        match self.file.read(&mut head[..1])? {
            0 => return Ok(None),
            read => self.file.read_exact(&mut head[read..])?,
        }
        let (length, sum) = head.split_at(4);
        let length = u32::from_be_bytes(length.try_into().map_err(io::Error::other)?);
        if length as usize > codec::LIMIT {
            return Err(invalid("a record is too long"));
        }
        let mut body = vec![0; length as usize];
        self.file.read_exact(&mut body)?;
        if crc32fast::hash(&body).to_be_bytes() != sum {
            return Err(invalid("a record is damaged"));
        }
        let record = codec::decode(&body)?;
        self.sound += 8 + u64::from(length);
        Ok(Some(record))
    }
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::command::{Batch, Command, Put};
    use openraft::{EntryPayload, entry::RaftEntry};
    use proptest::prelude::*;

    const HEAD: Header = Header { cluster: 1, member: 2, instance: 3 };

    fn entry(index: u64, value: Vec<u8>) -> Entry {
        let put = Put { key: "k".into(), value: value.into(), ..Put::default() };
        let batch = Batch { time: 9, commands: [Command::Put(put)].into_iter().collect() };
        let id = openraft::testing::log_id::<crate::types::TypeConfig>(1, 1, index);
        Entry::new(id, EntryPayload::Normal(batch))
    }

    fn write(path: &Path, records: &[Record]) -> Vec<u8> {
        let mut writer = Writer::create(path, HEAD).unwrap();
        records.iter().for_each(|record| writer.add(record).unwrap());
        writer.sync().unwrap();
        std::fs::read(path).unwrap()
    }

    fn read(path: &Path) -> (Vec<Record>, bool) {
        let Ok(mut reader) = Reader::open(path) else { return (Vec::new(), false) };
        let mut records = Vec::new();
        loop {
            match reader.next() {
                Ok(Some(record)) => records.push(record),
                ended => return (records, ended.is_ok()),
            }
        }
    }

    #[test]
    fn the_format_is_frozen() {
        let folder = tempfile::tempdir().unwrap();
        let mark = Record::Mark(Position { index: 5, revision: 300, time: 9 });
        let bytes = write(&folder.path().join("s"), &[Record::Entry(entry(5, vec![7])), mark]);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let expect = concat!(
            "7472697265 6d65206172636869766 50a",
            "00000005 161ffd72 02 00 010203",
            "00000012 4a100241 02 01 010105 01 12 0109 00 016b 0107 00000000",
            "00000007 7d9c1d48 02 02 05 fb5802 12"
        );
        assert_eq!(hex, expect.replace(' ', ""));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]

        /// After truncation or a flipped bit, only the intact records before the damage are read.
        #[test]
        fn reading_stops_at_the_first_damaged_record(
            values in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 1..20),
            at in any::<prop::sample::Index>(), bit in 0..8,
        ) {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("s");
            let records: Vec<_> =
                (1..).zip(values).map(|(index, value)| Record::Entry(entry(index, value))).collect();
            let bytes = write(&path, &records);
            prop_assert_eq!(read(&path), (records.clone(), true));
            let at = at.index(bytes.len());
            let mut flipped = bytes.clone();
            flipped[at] ^= 1u8 << bit;
            for changed in [&bytes[..at], &flipped[..]] {
                std::fs::write(&path, changed).unwrap();
                let (found, _) = read(&path);
                prop_assert!(records.starts_with(&found) && found.len() < records.len());
            }
        }
    }

    #[test]
    fn entries_are_readable_at_once_and_synced_when_old_or_many() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("segment");
        let mut writer = Writer::create(&path, Header { cluster: 1, member: 2, instance: 3 }).unwrap();
        for (index, bytes, delay, is_synced) in
            [(1, 1, 3600, false), (2, 1, 0, true), (3, 40_000, 3600, false), (4, 40_000, 3600, true)]
        {
            let record = Record::Entry(entry(index, vec![0; bytes]));
            writer.add(&record).unwrap();
            writer.sync_entries(Duration::from_secs(delay)).unwrap();
            assert_eq!(read(&path).0.last(), Some(&record));
            assert_eq!(writer.unsynced.is_none(), is_synced, "entry {index}");
        }
    }
}
