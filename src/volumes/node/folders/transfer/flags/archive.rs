//! The flags in a tar archive: global headers of pax before its first file, each with a part of the list as its comment.
//!
//! Invariants:
//! - tar(1) ignores these headers, and no file's name or content can pass for one.
//! - A flag that cannot be set keeps no data from being restored. Unlike a move, a restore may have no other source.

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Cursor, Read, Write},
    os::unix::ffi::OsStrExt,
    path::Path,
};

use prost::Message;
use rustix::fs::IFlags;
use tar::{EntryType, Header, PaxExtensions};

use super::{CASEFOLD, Flagged, KEPT, List, Scope, search, set};
use crate::{Error, error::Result};

const NAME: &str = "trireme-flags";
const KEYWORD: &str = "comment";
const BLOCK_BYTES: usize = 512;
/// More than a batch of the longest paths takes.
const MAX_HEADER_BYTES: u64 = 16 << 20;
/// The groups in which flags are set. A file system may lack any, and the last forbids further changes.
const GROUPS: [IFlags; 6] = [
    CASEFOLD,
    IFlags::SYNC,
    IFlags::DIRSYNC,
    IFlags::NOATIME,
    IFlags::NODUMP,
    IFlags::APPEND.union(IFlags::IMMUTABLE),
];

/// Begins an archive with the flags of a tree. The search ends when `check` fails.
pub(in crate::folders) fn write(
    root: &Path,
    mut output: impl Write,
    check: impl Fn() -> Result<()>,
) -> Result<()> {
    search(root, Scope::Reachable, |files| {
        check()?;
        encode(files)
            .and_then(|blocks| output.write_all(&blocks))
            .map_err(Error::file("archive the flags of", root))
    })
}

fn encode(files: Vec<Flagged>) -> io::Result<Vec<u8>> {
    let rest = format!(" {KEYWORD}={}\n", hex::encode(List { files, bytes: 0 }.encode_to_vec()));
    // A record begins with its length, which counts its own digits.
    let with_digits = |length: usize| rest.len() + length.to_string().len();
    let record = format!("{}{rest}", with_digits(with_digits(rest.len())));
    let mut header = Header::new_ustar();
    header.set_path(NAME)?;
    header.set_entry_type(EntryType::XGlobalHeader);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(record.len() as u64);
    header.set_cksum();
    let mut blocks = [header.as_bytes(), record.as_bytes()].concat();
    blocks.resize(blocks.len().next_multiple_of(BLOCK_BYTES), 0);
    Ok(blocks)
}

/// The flags that an archive begins with.
#[derive(Default)]
pub(in crate::folders) struct Flags {
    list: List,
    /// Why the list lacks some.
    overflow: Option<Error>,
}

impl Flags {
    /// Returns them with the rest of the archive.
    pub(in crate::folders) fn read(mut archive: impl Read + Send) -> io::Result<(Self, impl Read + Send)> {
        let mut flags = Self::default();
        loop {
            let mut block = Vec::new();
            archive.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
            let Some(size) = size_of_own(&block) else {
                return Ok((flags, Cursor::new(block).chain(archive)));
            };
            let mut records = vec![0; size.next_multiple_of(BLOCK_BYTES)];
            archive.read_exact(&mut records)?;
            flags.overflow = flags.list.add(decode(&records[..size])?.files).err();
        }
    }

    /// Gives the files of a complete copy their flags, as far as its file system has them. A file of a directory in use may
    /// have vanished before it was archived.
    pub(in crate::folders) fn apply(self, root: &Path) -> Result<()> {
        let top = File::open(root).map_err(Error::file("open", root))?;
        let mut failure = self.overflow;
        for Flagged { path, flags } in &self.list.files {
            let path = Path::new(OsStr::from_bytes(path));
            let flags = IFlags::from_bits_retain(*flags) & KEPT;
            for group in GROUPS.into_iter().filter(|group| flags.intersects(*group)) {
                if let Err(error) = set(&top, path, flags & group)
                    && error.kind() != io::ErrorKind::NotFound
                {
                    failure = Some(Error::file("set a flag of", path)(error));
                }
            }
        }
        if let Some(error) = failure {
            tracing::warn!(copy = %root.display(), error = error.chain(), "a copy lacks flags of chattr");
        }
        Ok(())
    }
}

/// The size of the records after a block, if that is one of these headers.
fn size_of_own(block: &[u8]) -> Option<usize> {
    let header = (block.len() == BLOCK_BYTES).then(|| Header::from_byte_slice(block))?;
    let is_own = header.entry_type() == EntryType::XGlobalHeader && *header.path_bytes() == *NAME.as_bytes();
    header.entry_size().ok().filter(|size| is_own && *size <= MAX_HEADER_BYTES)?.try_into().ok()
}

fn decode(records: &[u8]) -> io::Result<List> {
    let record = PaxExtensions::new(records).next().ok_or(io::ErrorKind::InvalidData)??;
    let encoded = hex::decode(record.value_bytes()).map_err(io::Error::other)?;
    Ok(List::decode(encoded.as_slice())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(path: &[u8]) -> Vec<u8> {
        encode(vec![Flagged { path: path.into(), flags: IFlags::IMMUTABLE.bits() }]).unwrap()
    }

    /// The flagged paths, and the rest of an archive.
    fn split(archive: &[u8]) -> io::Result<(Vec<Vec<u8>>, Vec<u8>)> {
        let (flags, mut rest) = Flags::read(archive)?;
        let mut bytes = Vec::new();
        rest.read_to_end(&mut bytes)?;
        Ok((flags.list.files.into_iter().map(|file| file.path).collect(), bytes))
    }

    #[test]
    fn the_format_is_frozen() {
        let blocks = header(b"a");
        assert_eq!((blocks.len(), &blocks[..14], blocks[156]), (1024, &b"trireme-flags\0"[..], b'g'));
        assert!(blocks[512..].starts_with(b"26 comment=0a050a01611010\n\0"));
    }

    #[test]
    fn only_headers_at_the_start_of_an_archive_count() {
        let rest = [vec![7; 512], header(b"forged")].concat();
        for length in (0..600).chain([4095]) {
            let path = vec![0xff; length];
            let archive = [header(&path), encode(Vec::new()).unwrap(), header(b"b"), rest.clone()].concat();
            assert_eq!(split(&archive).unwrap(), (vec![path, b"b".into()], rest.clone()));
        }
        for plain in [&rest[..], &[0; 10240], b"short", b""] {
            assert_eq!(split(plain).unwrap(), (Vec::new(), plain.into()));
        }
        assert!(split(&header(b"cut")[..600]).is_err());
    }
}
