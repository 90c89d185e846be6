//! A reader of bbolt, the B+tree file in which etcd keeps its data. It reads the buckets at the top level.
//!
//! The file is a sequence of pages. The first two are meta pages, of which the valid one with the higher
//! transaction ID names the root. Every offset is checked and no page is read twice, so damage gives an error.

use bytes::Bytes;
use std::{collections::HashSet, fs::File, io, os::unix::fs::FileExt};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The size of a page's header, of an element's header, and of a bucket's header.
const HEADER_LEN: usize = 16;
/// The length of the part of a meta page that its checksum covers.
const META_LEN: usize = 56;
const BRANCH_PAGE: u16 = 1;
const LEAF_PAGE: u16 = 2;

/// A key with its value.
pub(super) struct Pair {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// The value's offset in the file.
    pub(super) offset: u64,
}

/// A page with its overflow pages.
struct Page {
    bytes: Bytes,
    offset: u64,
}

/// Whether the bytes begin as a bbolt file does.
pub(super) fn is_bolt(bytes: &[u8]) -> bool {
    u32_at(bytes, HEADER_LEN) == Some(MAGIC)
}

/// A bbolt file, of which one page at a time is in memory.
pub(super) struct Database<'a> {
    file: &'a File,
    length: u64,
    page_size: u64,
    root: u64,
}

impl<'a> Database<'a> {
    /// The database in the first `length` bytes of a file. `None` if neither meta page is valid.
    pub(super) fn open(file: &'a File, length: u64) -> Option<Self> {
        let database = Self { file, length, page_size: 0, root: 0 };
        let head = |start| database.read(start, (HEADER_LEN + META_LEN + 8) as u64);
        let page_size = u64::from(u32_at(&head(0)?, HEADER_LEN + 8)?);
        let meta = |start| {
            let meta = head(start)?.slice(HEADER_LEN..);
            let is_valid = u32_at(&meta, 0)? == MAGIC
                && u32_at(&meta, 4)? == VERSION
                && u64_at(&meta, META_LEN)? == fnv1a(&meta[..META_LEN]);
            is_valid.then_some((u64_at(&meta, 48)?, u64_at(&meta, 16)?))
        };
        let (_, root) = meta(0).max(meta(page_size))?;
        Some(Self { page_size, root, ..database })
    }

    /// Visits the contents of a bucket in key order, if there is such a bucket. `None` if the file is damaged, or if
    /// `visit` returns that.
    pub(super) fn bucket(&self, name: &str, visit: impl FnMut(Pair) -> Option<()>) -> Option<()> {
        let mut found = None;
        self.tree(self.page(self.root)?, |pair| {
            found = found.take().or((pair.key == name).then_some(pair));
            Some(())
        })?;
        let Some(Pair { value: header, offset, .. }) = found else { return Some(()) };
        let root = match u64_at(&header, 0)? {
            // A small bucket has its only page behind its header.
            0 => Page {
                bytes: part(&header, HEADER_LEN, header.len().checked_sub(HEADER_LEN)?)?,
                offset: offset + HEADER_LEN as u64,
            },
            root => self.page(root)?,
        };
        self.tree(root, visit)
    }

    fn read(&self, offset: u64, length: u64) -> Option<Bytes> {
        offset.checked_add(length).filter(|end| *end <= self.length)?;
        read_at(self.file, offset, usize::try_from(length).ok()?).ok()
    }

    fn page(&self, id: u64) -> Option<Page> {
        let offset = id.checked_mul(self.page_size)?;
        let header = self.read(offset, HEADER_LEN as u64).filter(|header| u64_at(header, 0) == Some(id))?;
        let pages = u64::from(u32_at(&header, 12)?) + 1;
        Some(Page { bytes: self.read(offset, pages.checked_mul(self.page_size)?)?, offset })
    }

    fn tree(&self, mut page: Page, mut visit: impl FnMut(Pair) -> Option<()>) -> Option<()> {
        let (mut pending, mut seen) = (Vec::new(), HashSet::new());
        loop {
            let elements = (1..=usize::from(u16_at(&page.bytes, 10)?)).map(|index| index * HEADER_LEN);
            match u16_at(&page.bytes, 8)? {
                BRANCH_PAGE => {
                    for element in elements.rev() {
                        pending.push(u64_at(&page.bytes, element + 8).filter(|child| seen.insert(*child))?);
                    }
                }
                LEAF_PAGE => {
                    for element in elements {
                        visit(pair(&page, element)?)?;
                    }
                }
                _ => return None,
            }
            let Some(next) = pending.pop() else { return Some(()) };
            page = self.page(next)?;
        }
    }
}

pub(super) fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Bytes> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes.into())
}

/// The key and the value of the leaf element at this offset.
fn pair(page: &Page, element: usize) -> Option<Pair> {
    let field = |offset| usize::try_from(u32_at(&page.bytes, element + offset)?).ok();
    let start = element.checked_add(field(4)?)?;
    let key = part(&page.bytes, start, field(8)?)?;
    let value = part(&page.bytes, start + key.len(), field(12)?)?;
    Some(Pair { offset: page.offset + (start + key.len()) as u64, key, value })
}

fn part(bytes: &Bytes, start: usize, length: usize) -> Option<Bytes> {
    let end = start.checked_add(length).filter(|end| *end <= bytes.len())?;
    Some(bytes.slice(start..end))
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    array(bytes, at).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    array(bytes, at).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    array(bytes, at).map(u64::from_le_bytes)
}

fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
