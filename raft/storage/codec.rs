//! Bytes of everything this store writes to its disk (but for keys' records, `mvcc/record.rs`) or sends to a peer.
//!
//! Keeps true: one format in one place (a version byte, then bincode 2's standard configuration with a limit), so
//! that a format can be replaced; bytes of another version or with a tail are refused, never guessed at. What the
//! values mean is left to their modules. The formats are frozen by the test at the end.

use serde::{Serialize, de::DeserializeOwned};
use std::{cell::RefCell, io};

/// The format of every record and message.
const VERSION: u8 = 2;

/// No record or message is larger: a snapshot travels in chunks, append batches are cut well below.
pub(crate) const LIMIT: usize = 64 << 20;

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<LIMIT>()
}

/// Bytes that a thread keeps for its next value, at most.
const SCRATCH: usize = 1 << 20;

thread_local! {
    /// Where a value grows before its size is known.
    static GROWING: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The versioned bytes of a value.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    grow(&[VERSION], value)
}

/// The bytes of a value that will be part of another one.
pub(crate) fn pack<T: Serialize>(value: &T) -> Vec<u8> {
    grow(&[], value)
}

fn grow<T: Serialize>(head: &[u8], value: &T) -> Vec<u8> {
    GROWING.with_borrow_mut(|bytes| {
        bytes.clear();
        bytes.extend_from_slice(head);
        bincode::serde::encode_into_std_write(value, bytes, bincode::config::standard())
            .expect("values of this crate are plain data and memory does not refuse writes");
        let exact = bytes.clone();
        bytes.clear();
        bytes.shrink_to(SCRATCH);
        exact
    })
}

/// The value of versioned bytes; `Unsupported` for those of another version, or with a variant that a newer build has
/// added; `InvalidData` for anything else.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    match bytes.split_first() {
        Some((&VERSION, rest)) => decode_body(rest),
        Some((version, _)) => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!("format version {version} is not known to this program"),
        )),
        None => Err(invalid("empty record".into())),
    }
}

/// So many values that [`pack`] made bytes of, one after the other; `InvalidData` for anything else.
pub(crate) fn unpack<T: DeserializeOwned>(mut bytes: &[u8], count: usize) -> io::Result<Vec<T>> {
    // No value is without a byte.
    let mut values = Vec::with_capacity(count.min(bytes.len()));
    for _ in 0..count {
        let (value, rest) = first(bytes)?;
        values.push(value);
        bytes = rest;
    }
    if bytes.is_empty() { Ok(values) } else { Err(trailing()) }
}

fn decode_body<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    let (value, rest) = first(body)?;
    if rest.is_empty() { Ok(value) } else { Err(trailing()) }
}

fn first<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<(T, &[u8])> {
    let (value, used) = bincode::serde::decode_from_slice(bytes, config()).map_err(|error| {
        let text = error.to_string();
        // serde's words: bincode has no kind of its own for it.
        let is_newer = text.contains("expected variant index");
        if is_newer { io::Error::new(io::ErrorKind::Unsupported, text) } else { invalid(text) }
    })?;
    Ok((value, &bytes[used..]))
}

fn trailing() -> io::Error {
    invalid("trailing bytes after a record".into())
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// The bytes that a test has in hexadecimal.
#[cfg(test)]
pub(crate) fn from_hex(digits: &str) -> Vec<u8> {
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::command::{
        Alarm, AlarmKind, Batch, Command, Compare, Comparison, KeyValue, Op, Put, Target, Txn,
    };
    use bytes::Bytes;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    #[test]
    fn formats_are_frozen() {
        // As peers send it; on the disk it is another, `mvcc/record.rs`.
        let record = KeyValue {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            create: 2,
            modified: 300,
            version: 3,
            lease: 7,
        };
        assert_eq!(hex(&encode(&record)), "02016b017604fb5802060e");
        let put = Put { key: Bytes::from_static(b"k"), value: Bytes::from_static(b"v"), ..Put::default() };
        let txn = Command::Txn(Txn {
            compare: vec![Compare {
                key: Bytes::from_static(b"k"),
                end: Bytes::new(),
                comparison: Comparison::Equal,
                target: Target::Modified(5),
            }],
            success: vec![Op::Put(put)],
            failure: vec![],
        });
        assert_eq!(hex(&encode(&txn)), "020201016b0000020a0101016b01760000000000");
        assert_eq!(decode::<Command>(&encode(&txn)).unwrap(), txn);
        let alarm = Command::Alarm { alarm: Alarm { kind: AlarmKind::Corrupt, member: 9 }, raise: true };
        assert_eq!(hex(&encode(&alarm)), "0207010901");
        assert_eq!(hex(&encode(&AlarmKind::DiskFull)), "0202");
        assert_eq!(hex(&encode(&Command::Skip(3))), "020806");
        assert_eq!(hex(&encode(&Command::Level(3))), "020903");
        let commands = [Command::Compact(5), Command::Revoke(7)];
        let batch = Batch { time: 1_764_000_000_000, commands: commands.clone().into_iter().collect() };
        assert_eq!(hex(&encode(&batch)), "02fd00d02f6d350300000204030a050e");
        assert_eq!(decode::<Batch>(&encode(&batch)).unwrap().commands.open().unwrap(), commands);
    }

    #[test]
    fn what_a_newer_build_has_added_is_no_damage() {
        let kind = |bytes: &[u8]| decode::<Command>(bytes).unwrap_err().kind();
        assert_eq!(kind(&[VERSION + 1, 0]), io::ErrorKind::Unsupported);
        assert_eq!(kind(&[VERSION, 200]), io::ErrorKind::Unsupported);
        assert_eq!(kind(&[VERSION, 7, 1]), io::ErrorKind::InvalidData, "the end is missing");
    }

    #[test]
    fn foreign_bytes_are_refused() {
        for bytes in [&[][..], &[1, 1], &[2], &[2, 3, b'a', b'b'], &[2, 1, b'a', b'b']] {
            assert!(decode::<Bytes>(bytes).is_err(), "{bytes:?}");
        }
        for (bytes, count) in [(&[][..], 1), (&[3, 10], 2), (&[3, 10, 3], 1), (&[], usize::MAX)] {
            assert!(unpack::<Command>(bytes, count).is_err(), "{count} of {bytes:?}");
        }
    }
}
